// The Transactions page: the open transactions and their ages. An open transaction blocks read_committed consumers.

import { state } from "../controls.js";
import { h } from "../dom.js";
import { count, counted, duration, time } from "../format.js";
import { List, table } from "../table.js";
import { abortButton, abortOf } from "../transaction_forms.js";

export function open(view) {
  const { topic } = view.query;
  if (topic) return openTopic(view, topic);
  const list = new List(view, "start");
  list.refresh = view.live(async () => {
    const { all } = view.query;
    const found = await view.get("transactions", { all, ...list.query });
    const every = h("label", {}, h("input", { type: "checkbox", checked: Boolean(all), onchange: (event) => list.change({ all: event.target.checked ? 1 : null }) }), " include ids with no open transaction");
    view.show(
      h("header", {}, h("h1", {}, "Transactions"), every, list.search("Search ids and topics")),
      list.table(found, {
        columns: columns(view, list.refresh),
        key: (each) => each.id,
        label: "Transactions",
        what: "transaction",
        empty: found.ids ? `No transaction is open. ${counted(found.ids, "transactional id")} ${found.ids === 1 ? "is" : "are"} known.` : "There have been no transactions yet.",
      }),
    );
  });
}

const since = (start) => (start === null ? "–" : h("span", { title: time(start) }, duration(Date.now() / 1000 - start)));

const columns = (view, refresh) => [
  { name: "id", label: "Transactional id", sorts: true, cell: (each) => h("strong", {}, each.id) },
  { name: "state", label: "State", sorts: true, cell: (each) => state(each.state) },
  { name: "start", label: "Open for", right: true, sorts: true, cell: (each) => since(each.start) },
  { name: "timeout_s", label: "Timeout", right: true, wide: true, sorts: true, cell: (each) => duration(each.timeout_s) },
  { label: "Writes to", wide: true, cell: (each) => some([...each.partitions, ...each.groups.map((group) => `group ${group}`)]) },
  { label: "", right: true, cell: (each) => each.is_open && abortButton(view, refresh, each.id, { id: each.id }) },
];

const some = (names) => names.slice(0, 4).join(", ") + (names.length > 4 ? ` and ${names.length - 4} more` : "") || "–";

// -- in one topic --------------------------------------------------------------------------------------------

function openTopic(view, topic) {
  const refresh = view.live(async () => {
    const rows = await view.get(`transactions/${encodeURIComponent(topic)}`);
    view.show(
      h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/transactions" }, "Transactions")),
      h("h1", {}, "Open transactions in ", h("a", { href: `/topics/${topic}` }, topic)),
      h("p", { class: "muted" }, "Consumers that read only committed records wait at these offsets until the transactions end."),
      table({
        columns: [
          { label: "Partition", cell: (each) => each.partition },
          { label: "From offset", right: true, wide: true, cell: (each) => count(each.first_offset) },
          { label: "Open for", right: true, cell: (each) => since(each.start) },
          { label: "Transactional id", cell: (each) => each.id ?? h("span", { class: "bad" }, "hanging: unknown to any coordinator") },
          { label: "", right: true, cell: (each) => abortButton(view, () => refresh(), each.id ?? `the hanging transaction in ${topic}[${each.partition}]`, abortOf(topic, each)) },
        ],
        rows,
        key: (each) => `${each.partition} ${each.producer_id} ${each.epoch}`,
        label: `Open transactions in ${topic}`,
        empty: "No transaction is open in this topic.",
      }),
    );
  });
}
