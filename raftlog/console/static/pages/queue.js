// The page for a single queue: its workers, its settings, and its task counts in each partition.

import { chart } from "../chart.js";
import { link, tabs } from "../controls.js";
import { h } from "../dom.js";
import { amount, count, duration, rate } from "../format.js";
import { List, table } from "../table.js";
import { fact, FAILURE } from "./group.js";
import { age, dead, queueLink, tasksIn, workers } from "./queues.js";

export function open(view) {
  const { topic, group } = view.query;
  view.title(topic);
  const list = new List(view, "partition");
  list.refresh = view.live(async () => {
    const queue = await view.get("queue", { topic, group, ...list.query });
    const seen = queue.summary;
    view.show(
      queueHead(seen, "/queue"),
      h(
        "section",
        { class: "facts", "aria-label": "Key figures" },
        fact(dead(seen), seen.dead === 1 ? "dead letter" : "dead letters", queueLink(seen, "/dead-letters")),
        ["waiting", "running", "delayed"].map((state) => fact(tasksIn(seen, state), state, link("/tasks", { topic, group, state }))),
        fact(tasksIn(seen, "failed"), "of these have failed before"),
        fact(age(seen), "age of the oldest task"),
        fact(workers(seen), seen.workers === 1 ? "worker" : "workers"),
      ),
      queue.failing_tasks.length > 0 && h("section", {}, h("h2", {}, "Failing tasks"), table({
        columns: FAILING, rows: queue.failing_tasks, key: (each) => `${each.partition} ${each.offset}`, label: "Failing tasks",
      })),
      h("section", { class: "card" }, h("h2", {}, "Unfinished tasks over the last hour"), chart({
        lines: [{ label: "tasks", points: seen.history }], format: rate, label: "Tasks", span: 3600,
      })),
      h("section", {}, h("h2", {}, "Workers"), table({
        columns: WORKERS, rows: queue.workers, key: ([name]) => name, label: "Workers",
        empty: seen.unavailable.length ? "No leader reports a worker." : "The queue has no workers right now.",
      })),
      h("section", {}, h("h2", {}, "Settings"), table({
        columns: SETTINGS, rows: Object.entries(queue.settings ?? {}), key: ([name]) => name, label: "Settings",
        empty: queue.partitions.total ? "No worker has stored its settings yet." : "Unknown during the outage.",
      })),
      h("section", {}, h("h2", {}, "Partitions"), list.table(queue.partitions, {
        columns: PARTITIONS, key: (each) => each.partition, label: "Partitions", what: "partition",
      })),
    );
  });
}

/** Renders the header and tabs of a queue's three pages. `numbers` overrides the sampled counts with newer ones. */
export function queueHead(queue, here, numbers = {}) {
  const { tasks = queue.unavailable?.length ? null : queue.waiting + queue.running + queue.delayed, letters = queue.dead } = numbers;
  const tab = (name, path, number, isBad) => ({ name, href: queueLink(queue, path), number, isBad, isHere: path === here });
  return [
    h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/queues" }, "Queues")),
    h(
      "header",
      {},
      h("h1", {}, queue.topic, queue.group !== "workers" && h("span", { class: "muted" }, ` (group ${queue.group})`)),
      h("a", { class: "button", href: `/topics/${encodeURIComponent(queue.topic)}` }, "Topic"),
    ),
    tabs("Queue sections", [tab("Summary", "/queue"), tab("Tasks", "/tasks", tasks), tab("Dead letters", "/dead-letters", letters, letters > 0)]),
  ];
}

const FAILING = [
  { label: "Task", cell: (task) => `partition ${task.partition}, offset ${task.offset}${task.schedule === null ? "" : `, of schedule ${task.schedule}`}` },
  { label: "Failing for", right: true, cell: (task) => duration(task.failing_s) },
  ...FAILURE,
];

const WORKERS = [
  { label: "Process", cell: ([name]) => h("code", {}, name) },
  { label: "Tasks", right: true, cell: ([, tasks]) => count(tasks) },
];

const UNITS = { retry_delay: " s", time_limit: " s", rate_limit: " per second", key_rate_limit: " per second" };

function setting(name, value) {
  if (value === null) return h("span", { class: "muted" }, "not set");
  return name in UNITS ? `${Number(value.toPrecision(6))}${UNITS[name]}` : String(value);
}

const SETTINGS = [
  { label: "Setting", cell: ([name]) => h("code", {}, name) },
  { label: "Value", cell: ([name, value]) => setting(name, value) },
];

const PARTITIONS = [
  { name: "partition", label: "Partition", sorts: true, cell: (each) => each.partition },
  { name: "waiting", label: "Waiting", right: true, sorts: true, cell: (each) => amount(each.waiting) },
  { name: "running", label: "Running", right: true, sorts: true, cell: (each) => amount(each.running) },
  { name: "delayed", label: "Delayed", right: true, sorts: true, cell: (each) => amount(each.delayed) },
  { name: "failed", label: "Failed before", right: true, wide: true, sorts: true, cell: (each) => amount(each.failed) },
  { name: "start", label: "First unfinished offset", right: true, wide: true, sorts: true, cell: (each) => count(each.start) },
  { name: "end", label: "End", right: true, wide: true, sorts: true, cell: (each) => count(each.end) },
];
