// The page for a single broker: the state of its replicas, and its settings.

import { inlineCommand, state } from "../controls.js";
import { h } from "../dom.js";
import { amount, bytes, counted, total } from "../format.js";
import { settingTables } from "../settings.js";
import { List } from "../table.js";
import { fact } from "./group.js";

export function open(view) {
  const id = view.params.broker;
  view.title(`Broker ${id}`);
  const list = new List(view, "state");
  list.refresh = view.live(async () => {
    const broker = await view.get(`brokers/${encodeURIComponent(id)}`, { ...list.query, rows: 10 });
    const places = [["at", broker.address], ["Kafka clients at", broker.kafka], ["node", broker.node.slice(0, 12)], ["pod", broker.pod], ["worker group", broker.worker_group]].filter(([, place]) => place);
    view.show(
      h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/" }, "Overview")),
      h("header", {}, h("h1", {}, `Broker ${id}`), places.map(([what, place]) => h("span", { class: "muted" }, `${what} `, h("code", {}, place)))),
      broker.storage_fault && h("ul", { class: "problems" }, h("li", { class: "failing" }, broker.storage_fault)),
      h(
        "section",
        { class: "facts", "aria-label": "Key figures" },
        fact(state(broker.state), "state"),
        fact(total(broker.holds), broker.holds[0] === 1 ? "replica" : "replicas"),
        fact(total(broker.leads), "of them are leaders"),
        fact(h("span", { class: broker.behind[0] ? "warn" : null }, total(broker.behind)), "of them are behind"),
        fact(broker.free_bytes === null ? "–" : bytes(broker.free_bytes), "free disk space"),
      ),
      h("section", {}, h("header", {}, h("h2", {}, "Replicas"), list.search("Search replicas")), list.table(broker.replicas, {
        columns: COLUMNS, key: (each) => `${each.topic} ${each.partition}`, label: "Replicas", what: "replica",
        empty: "This broker has no topic replicas.",
      })),
      h("section", {}, h("h2", {}, "Settings"), settings(broker)),
    );
  });
}

function settings(broker) {
  if (broker.settings) {
    return [settingTables(broker.settings), h("p", { class: "muted" }, "A broker gets its settings when it starts, from ", inlineCommand("raftlog start --config"), ".")];
  }
  const why = !responds(broker) ? "The broker does not respond." : "The broker did not report its settings. You need the describe-configs permission on the cluster.";
  return h("p", { class: "empty" }, why);
}

export const responds = ({ state }) => ["alive", "draining"].includes(state);

export const brokerLink = (id) => h("a", { href: `/brokers/${id}`, "aria-label": `Broker ${id}` }, h("strong", {}, id));

export const isWell = (replica) => ["leader", "in sync"].includes(replica.state);

/** Renders the name of a replica's partition, such as "orders[3]". */
export function replicaName({ topic, partition, is_internal }) {
  if (!topic) return "cluster metadata";
  return h(is_internal ? "span" : "a", { href: !is_internal && `/topics/${topic}`, class: "long" }, `${topic}[${partition}]`);
}

/**
 * Formats a replica's lag. For an unreachable broker, only the leader knows the lag, and only in Raft log entries.
 */
export function behindBy({ lag, lag_entries }) {
  if (lag) return counted(lag, "offset");
  if (lag_entries) return `${amount(lag_entries)} ${lag_entries === 1 ? "entry" : "entries"}`;
  return lag === null && lag_entries === null ? "?" : "0";
}

const COLUMNS = [
  { name: "topic", label: "Partition", sorts: true, cell: replicaName },
  { name: "state", label: "State", sorts: true, cell: ({ replica }) => [state(replica.state), h("div", { class: "narrow muted" }, replica.reason)] },
  { name: "lag", label: "Behind by", right: true, sorts: true, cell: ({ replica }) => (isWell(replica) ? "–" : behindBy(replica)) },
  { label: "Reason", wide: true, cell: ({ replica }) => replica.reason },
];
