// The Overview page: the cluster's health, its traffic, and the activity of each broker.

import { chart } from "../chart.js";
import { state } from "../controls.js";
import { h } from "../dom.js";
import { amount, bytes, count, counted, figure, rate, total } from "../format.js";
import { table } from "../table.js";
import { behindBy, brokerLink, replicaName, responds } from "./broker.js";
import { fact } from "./group.js";

const SPAN_S = 900;

export function open(view) {
  view.live(async () => {
    const seen = await view.get("overview");
    if (!seen.brokers) return view.show(h("h1", {}, "Overview"), h("p", { class: "empty" }, "No broker has responded yet."));
    view.show(
      h("h1", {}, "Overview"),
      numbers(seen),
      seen.behind.length > 0 && h("section", {}, h("h2", {}, "Replicas that are behind"), behind(seen)),
      h("section", { class: "charts" }, traffic(seen.traffic, !seen.trouble)),
      h("section", {}, h("h2", {}, "Brokers"), brokers(seen.brokers)),
    );
  });
}

function numbers(seen) {
  const alive = seen.brokers.filter(responds).length;
  return h(
    "section",
    { class: "facts", "aria-label": "Key figures" },
    fact(seen.trouble ? "?" : alive === seen.brokers.length ? alive : `${alive} of ${seen.brokers.length}`, alive === 1 ? "broker alive" : "brokers alive"),
    fact(amount(seen.topics), seen.topics === 1 ? "topic" : "topics", "/topics"),
    fact(amount(seen.partitions), `${seen.partitions === 1 ? "partition" : "partitions"}${seen.internal ? `, and\u00a0${count(seen.internal)}\u00a0internal` : ""}`),
    fact(total(seen.records), "records"),
    fact(total(seen.size_bytes, bytes), "stored per replica"),
    fact(total(seen.groups), seen.groups[0] === 1 ? "group" : "groups", "/groups"),
    seen.dead !== null && fact(h("span", { class: seen.dead[0] ? "bad" : null }, total(seen.dead)), seen.dead[0] === 1 ? "dead letter" : "dead letters", seen.dead_in_queues ? "/queues?sort=-dead" : "/groups?sort=-dead"),
  );
}

function traffic({ records_in, bytes_in, bytes_out }, isCurrent) {
  const now = (points, format) => (isCurrent && points.length ? `${format(points.at(-1)[1])}/s` : "?");
  const card = (title, value, drawing) => h("div", { class: "card" }, h("h2", {}, title), h("p", { class: "now" }, value), drawing);
  return [
    card(
      "Records",
      now(records_in, rate),
      chart({ lines: [{ label: "in", points: records_in }], format: rate, label: "Records per second", span: SPAN_S }),
    ),
    (bytes_in.length > 0 || !records_in.length) && card(
      "Bytes",
      `${now(bytes_in, bytes)} in, ${now(bytes_out, bytes)} out`,
      chart({
        lines: [{ label: "in", points: bytes_in }, { label: "out", points: bytes_out }],
        format: (value) => `${bytes(value)}/s`,
        label: "Bytes per second",
        span: SPAN_S,
      }),
    ),
  ];
}

function behind({ behind: causes, more_behind }) {
  const many = ({ partitions, internal }) => `${counted(partitions, "partition")}${internal ? `, and ${count(internal)} internal` : ""}`;
  const which = ({ partitions, named, has_metadata }) => [
    named.map((row, at) => [at ? ", " : "", replicaName(row)]),
    partitions > named.length && ` and ${count(partitions - named.length)} more`,
    has_metadata && (partitions ? ", and the cluster metadata" : "cluster metadata"),
  ];
  const columns = [
    { label: "Broker", cell: (cause) => brokerLink(cause.broker) },
    { label: "State", cell: (cause) => [state(cause.state), h("div", { class: "narrow muted" }, cause.reason, h("br"), many(cause))] },
    { label: "Partitions", right: true, wide: true, cell: (cause) => [count(cause.partitions), cause.internal > 0 && h("div", { class: "muted" }, `and ${count(cause.internal)} internal`)] },
    { label: "Behind by up to", right: true, cell: behindBy },
    { label: "Reason", wide: true, cell: (cause) => cause.reason },
    { label: "Affected", wide: true, cell: which },
  ];
  return [
    table({ columns, rows: causes, key: (cause) => `${cause.broker} ${cause.state} ${cause.reason}`, label: "Replicas that are behind" }),
    more_behind > 0 && h("p", { class: "muted" }, `The broker pages show ${counted(more_behind, "more reason")}.`),
  ];
}

function brokers(found) {
  const columns = [
    { label: "Broker", cell: (broker) => brokerLink(broker.id) },
    { label: "State", cell: (broker) => state(broker.state) },
    { label: "Activity", cell: doing },
    { label: "Leaders", right: true, wide: true, cell: (broker) => figure(broker.leaders, count) },
    { label: "Replicas", right: true, wide: true, cell: (broker) => count(broker.replicas) },
    { label: "Disk free", right: true, cell: (broker) => (broker.free_bytes === null ? "–" : bytes(broker.free_bytes)) },
    { label: found.some((broker) => broker.pod) ? "Pod" : "Node", wide: true, cell: (broker) => h("code", { title: broker.node }, broker.pod || broker.node.slice(0, 12)) },
    { label: "Address", wide: true, cell: (broker) => h("code", {}, broker.address) },
  ];
  return table({ columns, rows: found, key: (broker) => broker.id, label: "Brokers" });
}

function doing(broker) {
  if (broker.state === "joining") return "starting";
  if (!responds(broker)) return "not responding";
  const all = [];
  if (broker.storage_fault) all.push(h("span", { class: "bad" }, broker.storage_fault));
  if (broker.state === "draining") all.push(`handing over ${counted(broker.replicas, "replica")}`);
  if (broker.behind) all.push(`behind on ${counted(broker.behind, "replica")}`);
  if (broker.rates?.elections) all.push(`won ${counted(broker.rates.elections, "election")}`);
  if (broker.rates?.records_in) all.push(`writes ${rate(broker.rates.records_in)} records/s`);
  if (broker.rates?.bytes_out) all.push(`sends ${bytes(broker.rates.bytes_out)}/s`);
  return all.length ? all.flatMap((each, at) => (at ? [", ", each] : [each])) : broker.rates ? "idle" : "–";
}
