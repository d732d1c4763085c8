// The Topics page: each topic's size, write rate and retention, and the lag of the groups that read it.

import { button, link } from "../controls.js";
import { h } from "../dom.js";
import { amount, bytes, count, counted, rate, total } from "../format.js";
import { List } from "../table.js";
import { createTopic } from "../topic_forms.js";

export function open(view) {
  const list = new List(view, "name");
  list.refresh = view.live(async () => {
    const found = await view.get("topics", list.query);
    view.show(
      h("header", {}, h("h1", {}, "Topics"), list.search("Search topics"), button("New topic…", () => createTopic(view), { class: "main" })),
      list.table(found, {
        columns: COLUMNS,
        key: (topic) => topic.name,
        label: "Topics",
        what: "topic",
        empty: "There are no topics yet.",
      }),
    );
  });
}

export const groupLink = (name) => link("/group", { name });

/** Returns the URL of the page for a reader of a topic, which is either a consumer group or a queue. */
export const readerLink = (topic, { group, is_queue }) => (is_queue ? link("/queue", { topic, group }) : groupLink(group));

/** Renders a badge that links to a queue's dead letters, if it has any. */
export const deadBadge = (topic, { group, dead }) =>
  dead > 0 && h("a", { class: "badge bad", href: link("/dead-letters", { topic, group }) }, counted(dead, "dead letter"));

/** Describes a topic's retention in words. */
export function retention(topic) {
  const kept = topic.kept.join(" or ");
  if (topic.cleanup === "compact") return kept ? `compacted, ${kept}` : "compacted";
  return kept || "unlimited";
}

const COLUMNS = [
  {
    name: "name", label: "Topic", sorts: true,
    cell: (topic) => [
      h("a", { href: `/topics/${topic.name}`, class: "name" }, topic.name),
      topic.leaderless > 0 && h("span", { class: "badge bad" }, `${count(topic.leaderless)} without leader`),
      topic.behind > 0 && h("span", { class: "badge warn" }, `${count(topic.behind)} under-replicated`),
    ],
  },
  { name: "partitions", label: "Partitions", right: true, wide: true, sorts: true, cell: (topic) => `${count(topic.partitions)} × ${topic.replicas}` },
  { name: "records", label: "Records", right: true, wide: true, sorts: true, cell: (topic) => total(topic.records) },
  { name: "size_bytes", label: "Size", right: true, wide: true, sorts: true, cell: (topic) => total(topic.size_bytes, bytes) },
  { name: "rate", label: "Records/s", right: true, sorts: true, cell: (topic) => (topic.rate === null ? "–" : rate(topic.rate)) },
  { name: "retention", label: "Retention", wide: true, cell: retention },
  { name: "lag", label: "Groups and their lag", sorts: true, right: false, cell: readers },
];

/** Returns a suffix such as ", not committed" for a group whose lag is counted from the first record. */
export const doubted = ({ doubt }) => (doubt ? `, ${doubt}` : "");

function readers(topic) {
  if (!topic.groups.length) return h("span", { class: "muted" }, topic.has_all_groups ? "no group" : "?");
  return h(
    "div",
    { class: "readers" },
    topic.groups.map((reader, at) => h(
      "span",
      { key: `${at} ${reader.group}` },
      h("a", { href: readerLink(topic.name, reader) }, reader.group, " ", h("span", { class: "lag" }, total(reader.lag, reader.is_queue ? (tasks) => counted(tasks, "task") : amount), doubted(reader))),
      deadBadge(topic.name, reader),
    )),
    topic.more_groups > 0 && h("a", { href: `/topics/${topic.name}` }, `and ${count(topic.more_groups)} more`),
  );
}
