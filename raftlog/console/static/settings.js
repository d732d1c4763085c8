// The settings of topics and brokers (raftlog/console/settings.py).

import { h } from "./dom.js";
import { table } from "./table.js";

const COLUMNS = [
  { label: "Setting", cell: (each) => h("code", {}, each.name) },
  { label: "Value", cell: (each) => h(each.differs ? "strong" : "span", { class: each.value?.length > 20 ? "long" : null }, each.value ?? "–") },
  { label: "Default", wide: true, cell: (each) => h("span", { class: "muted" }, each.default ?? "–") },
  { label: "What it does", wide: true, cell: (each) => h("span", { class: "muted" }, each.about) },
];

/** Those that differ from their defaults, and the others behind a click. */
export function settingTables(rows) {
  const show = (some, label) => table({ columns: COLUMNS, rows: some, key: (each) => each.name, label });
  const own = rows.filter((each) => each.differs);
  const others = rows.filter((each) => !each.differs);
  return [
    own.length ? show(own, "Settings that differ from their defaults") : h("p", { class: "muted" }, "All settings have their defaults."),
    h("details", {}, h("summary", {}, `${others.length} settings with their defaults`), show(others, "Settings with their defaults")),
  ];
}
