// The Tasks page of a queue: lists the unfinished tasks, and looks up any task by its id.

import { button, command, state } from "../controls.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { taskDialogs } from "../queue_forms.js";
import { timeOf } from "../record.js";
import { table } from "../table.js";
import { isWhole, LIST_MS, pager, preview, showDetails } from "../task.js";
import { queueHead } from "./queue.js";

const UNFINISHED = ["waiting", "running", "delayed"];

export function open(view) {
  const { topic, group = "workers" } = view.query;
  view.title(`Tasks in ${topic}`);
  const { remove, revive, repeat } = taskDialogs(view, topic, group, () => refresh());
  const show = (id) => showDetails(view, {
    path: "task", query: { topic, group, id }, title: `Task ${id}`, facts,
    shows: command("raftlog tasks show", [topic, id], group === "workers" ? [] : [["--group", group]]),
    actions: (task) => [
      (UNFINISHED.includes(task.state) || task.letter) && ["Remove…", remove(id)],
      task.letter && ["Revive…", revive(id)],
      !UNFINISHED.includes(task.state) && task.state !== "failed" && ["Run again…", repeat(id)],
    ].filter(Boolean),
  });
  const columns = [
    { label: "Task", cell: (task) => [button(task.id, () => show(task.id), { class: "link" }), h("div", { class: "narrow" }, state(task.state), preview(task.value))] },
    { label: "State", wide: true, cell: (task) => [state(task.state), h("span", { class: "muted" }, doing(task))] },
    { label: "Failed before", right: true, wide: true, cell: (task) => count(task.failed) },
    { label: "Age", right: true, wide: true, cell: (task) => h("span", { title: timeOf(task.timestamp_ms) }, duration((Date.now() - task.timestamp_ms) / 1000)) },
    { label: "Value", wide: true, cell: (task) => preview(task.value) },
    { label: "", right: true, cell: (task) => button("Remove…", remove(task.id), { class: "small", "aria-label": `Remove task ${task.id}` }) },
  ];
  const only = (name) => button(name || "all", () => {
    view.setQuery({ state: name, after: null });
    refresh();
  }, { "aria-pressed": `${name === (view.query.state ?? "")}` });
  const finder = () => h("input", {
    type: "search", own: true, placeholder: "Find a task by id  /", "aria-label": "Find a task by id", "aria-keyshortcuts": "/",
    onkeydown: (event) => event.key === "Enter" && event.target.value.trim() && show(event.target.value.trim()),
  });
  const refresh = view.live(async () => {
    const { state: chosen, after } = view.query;
    const [queue, found] = await Promise.all([view.get("queue", { topic, group, rows: 1 }), view.get("tasks", { topic, group, state: chosen, after })]);
    view.show(
      queueHead(queue.summary, "/tasks", isWhole(view, found) && !chosen ? { tasks: found.rows.length } : {}),
      h("div", { class: "tools" }, h("span", { class: "choice", role: "group", "aria-label": "Filter by state" }, ["", ...UNFINISHED].map(only)), finder()),
      table({ columns, rows: found.rows, key: (task) => task.id, label: "Tasks", empty: after ? "There are no more tasks." : chosen ? `No task is ${chosen}.` : "All tasks have finished." }),
      pager(view, found, refresh),
    );
  }, LIST_MS);
}

const progress = (task) => (task.progress === null ? null : `${Math.round(task.progress * 100)}% ${task.note ?? ""}`.trim());

function doing(task) {
  if (task.due_ms !== null) return ` for ${duration((task.due_ms - Date.now()) / 1000)}`;
  return task.progress === null ? "" : ` ${progress(task)}`;
}

const facts = (task) => [
  ["State", state(task.state)],
  ["Enqueued at", task.timestamp_ms === null ? "unknown, because the task's record was deleted" : timeOf(task.timestamp_ms)],
  ["Due at", task.due_ms && timeOf(task.due_ms)],
  ["Failed attempts", task.failed],
  ["Progress", progress(task)],
  ["Dead letter", task.letter],
];
