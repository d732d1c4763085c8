// The Dead letters page of a queue: the tasks that have failed permanently.

import { act } from "../action.js";
import { button, command } from "../controls.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { timeOf } from "../record.js";
import { table } from "../table.js";
import { isWhole, LIST_MS, pager, preview, showDetails } from "../task.js";
import { queueHead } from "./queue.js";

export function open(view) {
  const { topic, group = "workers" } = view.query;
  view.title(`Dead letters in ${topic}`);
  let stored; // the dead-letter topic in the queue's settings, if there is one
  const chosenSource = () => view.query.source || stored;
  const change = (action, verb) => (letter) => () => act(view, {
    action,
    title: letter === "all" ? `${verb} all dead letters of ${topic}?` : `${verb} dead letter ${letter}?`,
    does: letter === "all" ? `${verb} all` : verb,
    wish: () => ({ topic, letter, source: chosenSource() }),
    done: refresh,
  });
  const [revive, remove] = [change("revive-letters", "Revive"), change("remove-letters", "Remove")];
  const show = (id) => {
    const source = chosenSource();
    showDetails(view, {
      path: "dead-letter", query: { topic, id, source }, title: `Dead letter ${id}`, facts,
      shows: command("raftlog dead-letters show", [topic, id], source ? [["--from", source]] : []),
      actions: () => [["Remove…", remove(id)], ["Revive…", revive(id)]],
    });
  };
  const why = (letter) => h("span", { class: "line bad", title: letter.reason }, letter.reason ?? "no reason given");
  const small = (verb, open, { id }) => button(`${verb}…`, open(id), { class: "small", "aria-label": `${verb} dead letter ${id}` });
  const columns = [
    { label: "Id", cell: (letter) => [button(letter.id, () => show(letter.id), { class: "link id" }), h("div", { class: "narrow" }, why(letter), preview(letter.value))] },
    { label: "Failure reason", wide: true, cell: why },
    { label: "Value", wide: true, cell: (letter) => preview(letter.value) },
    { label: "Attempts", right: true, wide: true, cell: (letter) => (letter.attempts === null ? "–" : count(letter.attempts)) },
    { label: "Age", right: true, wide: true, cell: (letter) => h("span", { title: timeOf(letter.timestamp_ms) }, duration((Date.now() - letter.timestamp_ms) / 1000)) },
    { label: "", right: true, cell: (letter) => h("span", { class: "buttons" }, small("Revive", revive, letter), small("Remove", remove, letter)) },
  ];
  const from = () => h("label", { class: "source" }, "Dead-letter topic ", h("input", {
    own: true, value: view.query.source ?? "", placeholder: stored ?? `${topic}.dead`, autocapitalize: "off", spellcheck: "false",
    onchange: (event) => {
      view.setQuery({ source: event.target.value.trim(), after: null });
      refresh();
    },
  }));
  const refresh = view.live(async () => {
    const { source, after } = view.query;
    const queue = await view.get("queue", { topic, group, rows: 1 });
    stored = queue.dead_letter_topic ?? undefined;
    const found = await view.get("dead-letters", { topic, source: chosenSource(), after });
    const disabled = !found.rows.length && !after;
    view.show(
      queueHead(queue.summary, "/dead-letters", isWhole(view, found) ? { letters: found.rows.length } : source ? { letters: null } : {}),
      h("div", { class: "tools" }, from(), button("Remove all…", remove("all"), { disabled }), button("Revive all…", revive("all"), { class: "main", disabled })),
      table({ columns, rows: found.rows, key: (letter) => letter.id, label: "Dead letters", empty: after ? "There are no more dead letters." : "There are no dead letters." }),
      pager(view, found, refresh),
    );
  }, LIST_MS);
}

const facts = (letter) => [
  ["Task", letter.task],
  ["Group", letter.group],
  ["Enqueued at", timeOf(letter.timestamp_ms)],
  ["Attempts", letter.attempts],
];
