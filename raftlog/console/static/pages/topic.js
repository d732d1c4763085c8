// The page for a single topic: its partitions, the groups that read it, and its settings.

import { chart } from "../chart.js";
import { button, state } from "../controls.js";
import { h } from "../dom.js";
import { bytes, count, counted, figure, rate, total } from "../format.js";
import { sendRecord } from "../send.js";
import { settingTables } from "../settings.js";
import { List } from "../table.js";
import { alterTopic, deleteTopic } from "../topic_forms.js";
import { behindBy, isWell } from "./broker.js";
import { fact } from "./group.js";
import { withHeldBack } from "./groups.js";
import { deadBadge, doubted, groupLink, readerLink, retention } from "./topics.js";

export function open(view) {
  const name = view.params.topic;
  const list = new List(view, "index");
  list.refresh = view.live(async () => {
    const topic = await view.get(`topics/${encodeURIComponent(name)}`, list.query);
    const seen = topic.summary;
    view.show(
      h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/topics" }, "Topics")),
      h(
        "header",
        {},
        h("h1", {}, name),
        button("Change…", () => alterTopic(view, topic, list.refresh)),
        button("Delete…", () => deleteTopic(view, name)),
        button("Send a record…", () => sendRecord(view, name, list.refresh)),
        h("a", { class: "button main", href: `/records?topic=${name}` }, "Records"),
      ),
      h(
        "section",
        { class: "facts", "aria-label": "Key figures" },
        fact(total(seen.records), "records"),
        fact(seen.rate === null ? "–" : `${rate(seen.rate)}/s`, "written"),
        fact(total(seen.size_bytes, bytes), "stored per replica"),
        fact(`${count(seen.partitions)} × ${seen.replicas}`, "partitions × replicas"),
        fact(retention(seen), "retention"),
      ),
      h(
        "section",
        { class: "charts" },
        h(
          "div",
          { class: "card" },
          h("h2", {}, "Records per second"),
          chart({ lines: [{ label: "written", points: topic.traffic }], format: rate, label: "Records per second", span: 900 }),
        ),
        h("div", { class: "card" }, h("h2", {}, "Read by"), groups(name, topic.groups, seen.has_all_groups), writers(topic.writers)),
      ),
      h("section", {}, h("header", {}, h("h2", {}, "Partitions"), h("a", { href: `/transactions?topic=${name}` }, "Open transactions")), list.table(topic.partitions, {
        columns: partitions(name), key: (each) => each.index, label: "Partitions", what: "partition",
      })),
      h("section", {}, h("h2", {}, "Settings"), settingTables(topic.settings)),
    );
  });
}

const writers = (names) =>
  names.length > 0 && [
    h("h2", { class: "writers" }, "Written by"),
    h("p", { class: "readers", "aria-label": "Written by" }, names.map((name) => h("a", { key: name, href: groupLink(name) }, name))),
  ];

function behind(reader) {
  const [lag, isComplete] = reader.lag;
  if (!lag) return !isComplete ? "unknown" : reader.held_back ? "held back" : "up to date";
  const what = (known) => (reader.is_queue ? `${counted(known, "task")} not finished` : `${counted(known, "offset")} behind`);
  return total(reader.lag, what) + doubted(reader);
}

function groups(topic, found, hasAll) {
  if (!found.length) return h("p", { class: "muted" }, hasAll ? "No group has read this topic." : "Unknown during the outage.");
  const most = Math.max(...found.map(({ lag: [known] }) => known), 1);
  return h("ul", { class: "bars" }, found.map((reader, at) =>
    h(
      "li",
      { key: `${at} ${reader.group}` },
      h("span", {}, h("a", { href: readerLink(topic, reader) }, reader.group), deadBadge(topic, reader)),
      h("span", {}, behind(reader)),
      h("meter", { max: most, value: reader.lag[0], "aria-hidden": "true" }),
    ),
  ));
}

/** Renders a partition's replicas: the in-sync ones on one line, and each of the others on its own line. */
const replicas = ({ states }) =>
  h(
    "div",
    { class: "replicas" },
    states.some(isWell) && h("span", {}, states.filter(isWell).map((each) => each.broker).join(", "), h("span", { class: "muted" }, " in\u00a0sync")),
    states.filter((each) => !isWell(each)).map((each) =>
      h("span", { class: "behind" }, `${each.broker} `, state(each.state), (each.lag || each.lag_entries) > 0 && `, ${behindBy(each)} behind`, h("span", { class: "muted" }, `: ${each.reason}`))),
  );

const partitions = (topic) => [
  {
    name: "index", label: "Partition", sorts: true,
    cell: (each) => h("a", { href: `/records?topic=${topic}&partitions=${each.index}`, title: "Show this partition's records" }, each.index),
  },
  {
    name: "leader", label: "Leader", sorts: true,
    cell: (each) => (each.leader === null ? h("span", { class: "bad" }, "none") : h("a", { href: `/brokers/${each.leader}` }, `broker\u00a0${each.leader}`)),
  },
  { label: "Replicas on", cell: replicas },
  { name: "records", label: "Records", right: true, sorts: true, cell: (each) => withHeldBack(figure(each.records), each) },
  { label: "Offsets", right: true, wide: true, cell: (each) => (each.records === null ? "?" : `${count(each.start_offset)} – ${count(each.end_offset)}`) },
  { name: "size_bytes", label: "Size", right: true, wide: true, sorts: true, cell: (each) => figure(each.size_bytes, bytes) },
  { name: "rate", label: "Records/s", right: true, wide: true, sorts: true, cell: (each) => (each.rate === null ? "–" : rate(each.rate)) },
];
