// The dialogs that make, change and delete a topic.

import { act, choice, field, row, text } from "./action.js";
import { tell } from "./controls.js";
import { h } from "./dom.js";

/** The settings that most people look for: [label, what an empty field means, hint]. */
const USUAL = {
  retention_ms: ["Keep records for", "ever", "such as 2h or 7d"],
  retention_bytes: ["Keep in a partition", "any size", "such as 1GB or 1GiB"],
  cleanup_policy: ["Clean up", "", "compact: the newest of a key"],
};

/** What is in a setting's field at first: nothing if it has its default. */
const initial = (setting) => (setting.differs ? setting.value ?? "" : "");

function settingField(setting) {
  const [label, empty, hint] = USUAL[setting.name] ?? [h("code", {}, setting.name), setting.default ?? "none", setting.about];
  const others = setting.choices.filter((each) => each !== setting.default).map((each) => [each, each]);
  const input = setting.choices.length
    ? choice(setting.name, [["", setting.default], ...others], initial(setting))
    : text(setting.name, { value: initial(setting), placeholder: empty });
  return field(label, input, hint);
}

function settingFields(settings) {
  const others = settings.filter((each) => !(each.name in USUAL));
  return [
    row(Object.keys(USUAL).map((name) => settingField(settings.find((each) => each.name === name)))),
    others.filter((each) => each.differs).map(settingField),
    h("details", {}, h("summary", {}, "More settings"), others.filter((each) => !each.differs).map(settingField)),
  ];
}

/** The settings whose fields were changed. Others may have changed the rest meanwhile. */
const changed = (settings, values) =>
  Object.fromEntries(settings.filter((each) => values[each.name].trim() !== initial(each)).map((each) => [each.name, values[each.name]]));

export async function createTopic(view) {
  let settings;
  try {
    settings = await view.get("topic-settings");
  } catch (error) {
    return view.signal.aborted || tell(error.message, true);
  }
  if (document.querySelector("dialog[open]")) return; // a second click came before the answer
  act(view, {
    action: "create-topic", title: "New topic", does: "Create the topic",
    fields: [
      field("Name", text("topic", { required: true })),
      row(
        field("Partitions", text("partitions", { inputmode: "numeric", placeholder: "1" }), "records are ordered within each"),
        field("Replicas", text("replicas", { placeholder: "auto" }), "auto: 3, or one on each broker"),
      ),
      settingFields(settings),
    ],
    wish: (values) => ({ topic: values.topic.trim(), partitions: values.partitions, replicas: values.replicas, settings: changed(settings, values) }),
    done: ({ topic }) => view.go(`/topics/${topic}`),
  });
}

/** found: the answer to "topics/<name>". */
export function alterTopic(view, { summary, settings: all }, done) {
  const settings = all.filter((each) => each.name !== "segment_bytes"); // it cannot be changed
  const other = (values, name) => (values[name].trim() === `${summary[name]}` ? "" : values[name]);
  act(view, {
    action: "alter-topic", title: `Change ${summary.name}`, does: "Change the topic", done,
    fields: [
      row(
        field("Partitions", text("partitions", { inputmode: "numeric", value: summary.partitions }), "more, but never fewer"),
        field("Replicas", text("replicas", { value: summary.replicas }), "a number, or auto"),
      ),
      settingFields(settings),
    ],
    wish: (values) => ({ topic: summary.name, partitions: other(values, "partitions"), replicas: other(values, "replicas"), settings: changed(settings, values) }),
  });
}

export function deleteTopic(view, topic) {
  act(view, { action: "delete-topic", title: `Delete ${topic}?`, does: "Delete the topic", wish: () => ({ topic }), done: () => view.go("/topics", true) });
}
