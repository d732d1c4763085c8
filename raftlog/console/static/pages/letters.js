// The Dead letters page: the tasks of a queue, or the records of a processor, that have failed permanently.

import { act } from "../action.js";
import { button, command, link } from "../controls.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { timeOf } from "../record.js";
import { table } from "../table.js";
import { isWhole, LIST_MS, pager, preview, showDetails } from "../task.js";
import { queueHead } from "./queue.js";

/** Without `group` in its query, the page lists the dead letters of all groups that read the topic. */
export function open(view) {
  const { topic } = view.query;
  const group = view.query.group || undefined;
  view.title(`Dead letters in ${topic}`);
  let source; // the dead-letter topic of the rows on the screen, if commands have to name it
  const whose = group ? `group ${group} in ${topic}` : `all groups in ${topic}`;
  const change = (action, verb) => (letter) => () => {
    const wish = { topic, letter, group, source };
    act(view, {
      action,
      title: letter === "all" ? `${verb} the dead letters of ${whose}?` : `${verb} dead letter ${letter}?`,
      does: letter === "all" ? `${verb} all` : verb,
      wish: () => wish,
      done: refresh,
    });
  };
  const [revive, remove] = [change("revive-letters", "Revive"), change("remove-letters", "Remove")];
  const show = (id) => showDetails(view, {
    path: "dead-letter", query: { topic, id, source }, title: `Dead letter ${id}`, facts,
    shows: command("raftlog dead-letters show", [topic, id], source ? [["--from", source]] : []),
    actions: () => [["Remove…", remove(id)], ["Revive…", revive(id)]],
  });
  const why = (letter) => h("span", { class: "line bad", title: letter.reason }, letter.reason ?? "no reason given");
  const origin = (letter) => [letter.group ?? "unknown", letter.topic && letter.topic !== topic && ` in ${letter.topic}`];
  const small = (verb, open, { id }) => button(`${verb}…`, open(id), { class: "small", "aria-label": `${verb} dead letter ${id}` });
  const columns = (showsOrigin) => [
    {
      label: "Id",
      cell: (letter) => [
        button(letter.id, () => show(letter.id), { class: "link id" }),
        h("div", { class: "narrow" }, showsOrigin && h("span", { class: "line muted" }, origin(letter)), why(letter), preview(letter.value)),
      ],
    },
    showsOrigin && { label: "Group", wide: true, cell: origin },
    { label: "Failure reason", wide: true, cell: why },
    { label: "Value", wide: true, cell: (letter) => preview(letter.value) },
    { label: "Attempts", right: true, wide: true, cell: (letter) => (letter.attempts === null ? "–" : count(letter.attempts)) },
    { label: "Age", right: true, wide: true, cell: (letter) => h("span", { title: timeOf(letter.timestamp_ms) }, duration((Date.now() - letter.timestamp_ms) / 1000)) },
    { label: "", right: true, cell: (letter) => h("span", { class: "buttons" }, small("Revive", revive, letter), small("Remove", remove, letter)) },
  ].filter(Boolean);
  const from = (usual) => h("label", { class: "source" }, "Dead-letter topic ", h("input", {
    own: true, value: view.query.source ?? "", placeholder: usual, autocapitalize: "off", spellcheck: "false",
    onchange: (event) => {
      view.setQuery({ source: event.target.value.trim(), after: null });
      refresh();
    },
  }));

  const refresh = view.live(async () => {
    const { source: typed, after } = view.query;
    const owner = await view.get("dead-letters/owner", { topic, group });
    const chosen = typed || owner.source || undefined;
    // If the list fails, the page must lose its old rows, but keep the field in which to correct the topic.
    const found = await view.get("dead-letters", { topic, group, source: chosen, after }).catch((error) => {
      if (!error.status || error.status === 401) throw error;
      return { rows: [], error };
    });
    const queue = owner.is_queue && (await view.get("queue", { topic, group, rows: 1 }));
    source = chosen;

    const disabled = Boolean(found.error) || (!found.rows.length && !after);
    const letters = !found.error && isWhole(view, found) ? found.rows.length : typed ? null : undefined;
    const showsOrigin = !group || found.rows.some((letter) => letter.topic && letter.topic !== topic);
    view.show(
      queue ? queueHead(queue.summary, "/dead-letters", { letters }) : head(topic, group),
      h("div", { class: "tools" }, from(owner.usual_source), button("Remove all…", remove("all"), { disabled }), button("Revive all…", revive("all"), { class: "main", disabled })),
      found.error
        ? h("div", {}, h("p", { class: "failure", role: "alert" }, found.error.message))
        : table({ columns: columns(showsOrigin), rows: found.rows, key: (letter) => letter.id, label: "Dead letters", empty: after ? "There are no more dead letters." : "There are no dead letters." }),
      !found.error && pager(view, found, refresh),
      group && h("p", { class: "muted" }, `These are the dead letters of group ${group}. `, h("a", { href: link("/dead-letters", { topic, source: typed }) }, "Show those of all groups")),
    );
  }, LIST_MS);
}

/** Renders the header for the dead letters of a processor, or of all groups. */
const head = (topic, group) => [
  h("nav", { class: "trail", "aria-label": "Breadcrumb" }, group ? h("a", { href: link("/group", { name: group }) }, group) : h("a", { href: "/topics" }, "Topics")),
  h(
    "header",
    {},
    h("h1", {}, `Dead letters of ${topic}`, h("span", { class: "muted" }, group ? ` (group ${group})` : " (all groups)")),
    h("a", { class: "button", href: `/topics/${encodeURIComponent(topic)}` }, "Topic"),
  ),
];

const facts = (letter) => [
  ["Task", letter.task],
  ["Group", letter.group],
  ["Enqueued at", timeOf(letter.timestamp_ms)],
  ["Attempts", letter.attempts],
];
