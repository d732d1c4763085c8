// The Queues page: each queue's task counts and workers.

import { spark } from "../chart.js";
import { link } from "../controls.js";
import { h } from "../dom.js";
import { amount, duration, total } from "../format.js";
import { List } from "../table.js";

export function open(view) {
  const list = new List(view, "-waiting");
  list.refresh = view.live(async () => {
    const found = await view.get("queues", list.query);
    view.show(
      h("header", {}, h("h1", {}, "Queues"), list.search("Search queues")),
      list.table(found, {
        columns: COLUMNS,
        key: (queue) => `${queue.topic} ${queue.group}`,
        label: "Task queues",
        what: "queue",
        empty: "No worker has taken tasks from a topic yet.",
      }),
    );
  });
}

export const age = ({ oldest_s, unavailable }) => (oldest_s === null ? (unavailable.length ? "?" : "–") : total([oldest_s, !unavailable.length], duration));

/** Formats one of a queue's counts, which leave out the partitions that have no leader. */
export const tasksIn = (queue, name) => total([queue[name], !queue.unavailable.length]);

/** Renders a queue's number of workers, as a warning if tasks are waiting and there are no workers. */
export function workers(queue) {
  if (queue.workers || queue.unavailable.length) return tasksIn(queue, "workers");
  return h("span", { class: queue.waiting ? "warn" : null }, "none");
}

/** Renders a queue's number of dead letters. */
export const dead = (queue) => (queue.dead === null ? h("span", { title: "Unknown: the leader of the dead-letter topic did not report a count" }, "?") : h("span", { class: queue.dead ? "bad" : null }, amount(queue.dead)));

export const queueLink = ({ topic, group }, path = "/queue") => link(path, { topic, group });

const COLUMNS = [
  { name: "topic", label: "Queue", sorts: true, cell: (queue) => h("a", { href: queueLink(queue), class: "name" }, queue.topic) },
  { name: "group", label: "Group", wide: true, sorts: true, cell: (queue) => queue.group },
  { name: "dead", label: "Dead", right: true, sorts: true, cell: (queue) => h("a", { href: queueLink(queue, "/dead-letters"), title: "Show the dead letters" }, dead(queue)) },
  { name: "waiting", label: "Waiting", right: true, sorts: true, cell: (queue) => tasksIn(queue, "waiting") },
  { name: "running", label: "Running", right: true, wide: true, sorts: true, cell: (queue) => tasksIn(queue, "running") },
  { name: "delayed", label: "Delayed", right: true, wide: true, sorts: true, cell: (queue) => tasksIn(queue, "delayed") },
  { name: "failed", label: "Failed before", right: true, wide: true, sorts: true, cell: (queue) => tasksIn(queue, "failed") },
  { name: "oldest_s", label: "Oldest", right: true, wide: true, sorts: true, cell: age },
  { name: "workers", label: "Workers", right: true, sorts: true, cell: workers },
  { label: "Last hour", wide: true, cell: (queue) => spark(queue.history, `Unfinished tasks in ${queue.topic} over the last hour`) },
];
