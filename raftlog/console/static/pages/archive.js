// Archive: what the loss of all disks would cost now.

import { chart } from "../chart.js";
import { command, problemList, shell, state } from "../controls.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { table } from "../table.js";
import { brokerLink } from "./broker.js";
import { fact } from "./group.js";

export function open(view) {
  view.live(async () => {
    const [seen, status] = await Promise.all([view.get("archive"), view.get("status")]);
    shell.variables = status.variables; // the shown command needs them
    if (seen.url === null) {
      const how = h("code", {}, "raftlog start --archive URL");
      return view.show(h("h1", {}, "Archive"), h("p", { class: "empty" }, "This cluster has no archive, so it does not survive the loss of most of its disks. ", how, " gives it one."));
    }
    const untold = status.problems.length > 1 ? seen.problems.filter((each) => !status.says.includes(each.what)) : []; // above the page
    view.show(
      h("header", {}, h("h1", {}, "Archive"), h("code", { class: "muted long" }, seen.url)),
      untold.length > 0 && problemList(untold),
      h(
        "section",
        { class: "facts", "aria-label": "In numbers" },
        fact(seen.unsaved_s === null ? "?" : `${seen.is_exact ? "" : "≥ "}${duration(seen.unsaved_s)}`, "would be missing if all disks were lost now"),
        fact(h("span", { class: seen.left_out ? "warn" : null }, count(seen.left_out)), "partitions lack their newest records there"),
        fact(count(seen.waiting_topics), "topics acknowledge only what it has"),
      ),
      h("section", { class: "card" }, h("h2", {}, "What it has lacked, over the last 15 minutes"), chart({
        lines: [{ label: "lacks", points: seen.history }], format: (seconds) => (seconds < 10 ? `${seconds}s` : duration(seconds)), label: "What the archive lacks", span: 900,
      })),
      h("section", {}, h("h2", {}, "Brokers"), table({ columns: COLUMNS, rows: seen.brokers, key: (each) => each.id, label: "What brokers say of the archive" })),
      command("raftlog archive status"),
    );
  });
}

function says(broker) {
  if (broker.state === "lost") return "It does not answer.";
  const faults = [
    broker.taken_by && `Cluster ${broker.taken_by} has gone on from it.`,
    broker.fault && `It cannot write there: ${broker.fault}`,
    broker.missing.length > 0 && `Missing there: ${broker.missing.join(", ")}`,
    broker.rewritten.length > 0 && `Was missing, and is written again: ${broker.rewritten.join(", ")}`,
    broker.unremoved && `It cannot remove what nobody needs: ${broker.unremoved}`,
  ].filter(Boolean);
  return faults.length ? faults.map((each) => h("div", { class: "bad long" }, each)) : "It knows of no fault.";
}

const COLUMNS = [
  { label: "Broker", cell: (each) => brokerLink(each.id) },
  { label: "State", cell: (each) => state(each.state) },
  { label: "Of the archive", cell: says },
];
