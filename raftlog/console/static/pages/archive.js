// The Archive page: how much data would be lost if all disks failed now.

import { chart } from "../chart.js";
import { command, inlineCommand, problemList, shell, state } from "../controls.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { table } from "../table.js";
import { brokerLink, responds } from "./broker.js";
import { fact } from "./group.js";

export function open(view) {
  view.live(async () => {
    const [seen, status] = await Promise.all([view.get("archive"), view.get("status")]);
    shell.variables = status.variables; // needed for the command shown below
    if (seen.url === null) {
      const how = inlineCommand("raftlog start --archive URL");
      return view.show(h("h1", {}, "Archive"), h("p", { class: "empty" }, "This cluster has no archive, so it cannot survive the loss of most of its disks. To add one, use ", how, "."));
    }
    const untold = status.problems.length > 1 ? seen.problems.filter((each) => !status.says.includes(each.what)) : []; // skip problems that the health banner already shows
    view.show(
      h("header", {}, h("h1", {}, "Archive"), h("code", { class: "muted long" }, seen.url)),
      untold.length > 0 && problemList(untold),
      h(
        "section",
        { class: "facts", "aria-label": "Key figures" },
        fact(seen.unsaved_s === null ? "?" : `${seen.is_exact ? "" : "≥ "}${duration(seen.unsaved_s)}`, "of writes would be lost if all disks failed now"),
        seen.left_out > 0 && fact(h("span", { class: "warn" }, count(seen.left_out)), "offline or damaged partitions lack even more"),
        fact(lastChecked(seen.brokers.filter(responds)), "last verified, by listing and sample reads"),
        fact(count(seen.waiting_topics), "topics acknowledge only archived writes"),
      ),
      h("section", { class: "card" }, h("h2", {}, "Archive lag over the last 15 minutes"), chart({
        lines: [{ label: "lag", points: seen.history }], format: (seconds) => (seconds < 10 ? `${seconds}s` : duration(seconds)), label: "Archive lag", span: 900,
      })),
      h("section", {}, h("h2", {}, "Brokers"), table({ columns: COLUMNS, rows: seen.brokers, key: (each) => each.id, label: "Archive status by broker" })),
      command("raftlog archive status"),
    );
  });
}

/** Says when these brokers had all checked their files in the archive. */
const lastChecked = (brokers) =>
  brokers.every((each) => each.checked_s !== null) ? `${duration(Math.max(...brokers.map((each) => each.checked_s)))} ago` : "not yet";

function says(broker) {
  if (!responds(broker)) return "The broker does not respond.";
  const faults = [
    broker.taken_by && `Cluster ${broker.taken_by} has taken over the archive.`,
    broker.fault && `Cannot write to the archive: ${broker.fault}`,
    broker.missing.length > 0 && `Missing from the archive: ${broker.missing.join(", ")}`,
    broker.rewritten.length > 0 && `Was missing and has been uploaded again: ${broker.rewritten.join(", ")}`,
    broker.unremoved && `Cannot delete obsolete objects: ${broker.unremoved}`,
  ].filter(Boolean);
  return faults.length ? faults.map((each) => h("div", { class: "bad long" }, each)) : "No faults reported.";
}

const COLUMNS = [
  { label: "Broker", cell: (each) => brokerLink(each.id) },
  { label: "State", cell: (each) => state(each.state) },
  { label: "Last verified", wide: true, cell: (each) => (responds(each) ? lastChecked([each]) : "?") },
  { label: "Archive status", cell: says },
];
