// The dialogs that create, change and delete a topic.

import { act, check, choice, field, row, text } from "./action.js";
import { tell } from "./controls.js";
import { h } from "./dom.js";

/** The most commonly used settings, as [label, placeholder for an empty field, hint]. */
const USUAL = {
  retention_ms: ["Keep records for", "ever", "such as 2h or 7d"],
  retention_bytes: ["Size limit per partition", "no limit", "such as 1GB or 1GiB"],
  cleanup_policy: ["Cleanup policy", "", "compact keeps the newest record per key"],
};

/** Returns the initial text of a setting's field, which is empty if the setting has its default. */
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

/** Returns only the settings that the user edited, so that concurrent changes to the others are not overwritten. */
const changed = (settings, values) =>
  Object.fromEntries(settings.filter((each) => values[each.name].trim() !== initial(each)).map((each) => [each.name, values[each.name]]));

export async function createTopic(view) {
  let settings;
  try {
    settings = await view.get("topic-settings");
  } catch (error) {
    return view.signal.aborted || tell(error.message, true);
  }
  if (document.querySelector("dialog[open]")) return; // the user clicked twice, and the dialog is already open
  act(view, {
    action: "create-topic", title: "New topic", does: "Create the topic",
    fields: [
      field("Name", text("topic", { required: true })),
      row(
        field("Partitions", text("partitions", { inputmode: "numeric", placeholder: "1" }), "records are ordered per partition"),
        field("Replicas", text("replicas", { placeholder: "auto" }), "auto: 3, or one per broker if there are fewer"),
      ),
      settingFields(settings),
    ],
    wish: (values) => ({ topic: values.topic.trim(), partitions: values.partitions, replicas: values.replicas, settings: changed(settings, values) }),
    done: ({ topic }) => view.go(`/topics/${topic}`),
  });
}

/** Opens the dialog that changes a topic. The second argument is the response of "topics/<name>". */
export function alterTopic(view, { summary, settings: all }, done) {
  const settings = all.filter((each) => each.name !== "segment_bytes"); // this setting is fixed when the topic is created
  const other = (values, name) => (values[name].trim() === `${summary[name]}` ? "" : values[name]);
  act(view, {
    action: "alter-topic", title: `Change ${summary.name}`, does: "Change the topic", done,
    fields: [
      row(
        field("Partitions", text("partitions", { inputmode: "numeric", value: summary.partitions }), "can only be increased"),
        field("Replicas", text("replicas", { value: summary.replicas }), "a number, or auto"),
      ),
      check("force", "Force more partitions, even if results become wrong"),
      settingFields(settings),
    ],
    wish: (values) => ({ topic: summary.name, partitions: other(values, "partitions"), replicas: other(values, "replicas"), force: values.force, settings: changed(settings, values) }),
  });
}

export function deleteTopic(view, topic) {
  act(view, { action: "delete-topic", title: `Delete ${topic}?`, does: "Delete the topic", wish: () => ({ topic }), done: () => view.go("/topics", true) });
}
