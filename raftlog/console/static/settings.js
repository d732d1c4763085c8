// Tables of topic and broker settings. The data comes from raftlog/console/settings.py.

import { h } from "./dom.js";
import { table } from "./table.js";

const COLUMNS = [
  { label: "Setting", cell: (each) => h("code", {}, each.name) },
  { label: "Value", cell: (each) => h(each.differs ? "strong" : "span", { class: each.value?.length > 20 ? "long" : null }, each.value ?? "–") },
  { label: "Default", wide: true, cell: (each) => h("span", { class: "muted" }, each.default ?? "–") },
  { label: "Description", wide: true, cell: (each) => h("span", { class: "muted" }, each.about) },
];

/** Returns a table of the settings that differ from their defaults, and a collapsed table of the others. */
export function settingTables(rows) {
  const show = (some, label) => table({ columns: COLUMNS, rows: some, key: (each) => each.name, label });
  const own = rows.filter((each) => each.differs);
  const others = rows.filter((each) => !each.differs);
  return [
    own.length ? show(own, "Settings that differ from their defaults") : h("p", { class: "muted" }, "All settings have their default values."),
    h("details", {}, h("summary", {}, `${others.length} settings with default values`), show(others, "Settings with default values")),
  ];
}
