// Renders one record: its row in the list, and its details when the row is expanded.

import { bytesOf, hexLines, hexOf, readable, tree, visible } from "./content.js";
import { button } from "./controls.js";
import { h, update } from "./dom.js";
import { bytes, count, zoneAt } from "./format.js";
import { parseJson } from "./json.js";
import { patternOf, sendButtons } from "./send.js";

const LINE = 300;
const TEXT_AT_ONCE = 100_000;
const HEX_AT_ONCE = 16_384;
const KINDS = {
  aborted: ["aborted", "Consumers do not receive this record, because its transaction was aborted"],
  open: ["open", "Consumers do not receive this record yet, because its transaction is still open"],
  commit: ["commit", "The marker that commits a transaction"],
  abort: ["abort", "The marker that aborts a transaction"],
  unreadable: ["unreadable", "This batch cannot be decoded"],
};
const PARTS = {
  year: "numeric", month: "2-digit", day: "2-digit", hour: "2-digit", minute: "2-digit", second: "2-digit", fractionalSecondDigits: 3, hourCycle: "h23",
};
const moment = new Intl.DateTimeFormat("en-CA", PARTS);
const NO_TIME = -1;
const isTime = (ms) => !isNaN(new Date(ms)); // clients may send any number, such as nanoseconds
export const timeOf = (ms) => (ms === NO_TIME ? "no time" : isTime(ms) ? moment.format(ms).replace(",", "") + zoneAt(ms) : `${ms} ms`);

/** Returns the column headings of the list of records. */
export function heads() {
  const time = `Time, ${moment.resolvedOptions().timeZone}`;
  return h("div", { class: "heads", "aria-hidden": "true" }, h("span", { title: time }, time), ["Partition, offset", "Key", "Value", "Size"].map((each) => h("span", {}, each)));
}

/** Returns the width of a record's key in its row, in characters. */
export const keyWidth = ({ key }) => (key ? key.text?.length ?? key.size * 2 : 0);

/**
 * Creates one row of the list. `page` is the Page from pages/records.js. `isNew` marks a record that just arrived.
 */
export function recordRow(page, row, isNew) {
  const kind = KINDS[row.kind];
  const detail = h("div", { class: "detail", hidden: true });
  const opener = h(
    "button",
    {
      type: "button", class: "record", "aria-expanded": "false",
      onclick: () => {
        const isOpen = (detail.hidden = !detail.hidden);
        opener.setAttribute("aria-expanded", `${!isOpen}`);
        if (!detail.hasChildNodes()) fill(page, row, detail);
      },
    },
    h("span", { class: "when" }, timeOf(row.exact_ms || row.timestamp_ms)),
    h("span", { class: "place" }, h("span", { class: "partition", title: "Partition" }, row.partition), " ", h("span", { title: "Offset" }, count(row.offset))),
    h("span", { class: "key" }, row.key ? line(row.key, page.marked) : isRecord(row) && h("span", { class: "none" }, "no key")),
    h("span", { class: "content" },
      kind && h("span", { class: `badge ${row.kind}`, title: kind[1] }, kind[0]),
      row.note && h("span", { class: "bad" }, row.note),
      isRecord(row) && (row.value ? line(row.windows ?? row.value, page.marked) : h("span", { class: "badge", title: "A record without a value. In a compacted topic, it deletes its key" }, "tombstone"))),
    h("span", { class: "size" }, row.value ? bytes(row.value.size) : ""),
  );
  return h("li", { class: isNew ? "new" : null }, opener, detail);
}

export const isRecord = (row) => !["commit", "abort", "unreadable"].includes(row.kind);

/** Renders a key or value on one line. Shows its beginning, or the first search match if that comes later. */
export function line(data, marked) {
  if (data.size === 0) return h("span", { class: "none" }, "empty");
  if (data.excerpt) return ["… ", line(data.excerpt, marked)];
  if (data.text === undefined) return h("span", { class: "hex" }, readable(bytesOf(data).subarray(0, LINE)));
  return h("bdi", {}, visible(data.text.slice(0, LINE).replace(/\s+/g, " "), marked));
}

// -- an open record ------------------------------------------------------------------------------------------

async function fill(page, row, detail) {
  let shown = row;
  const isCut = [row.key, row.value, row.windows, ...row.headers?.map(([, value]) => value) ?? []].some((data) => data?.is_cut) || row.more_headers;
  if (isCut) {
    update(detail, h("p", { class: "muted" }, "Loading…"));
    try {
      shown = { ...row, ...(await page.whole(row)) };
    } catch (error) {
      if (!page.view.signal.aborted) update(detail, h("p", { class: "failure", role: "alert" }, error.message));
      return;
    }
  }
  const { batch } = row;
  const facts = [
    ["Partition", row.partition],
    ["Offset", count(row.offset)],
    ["Time", row.timestamp_ms === NO_TIME ? "none" : h("span", { title: isTime(row.timestamp_ms) && new Date(row.timestamp_ms).toISOString() }, timeOf(row.exact_ms || row.timestamp_ms))],
    batch && ["Batch", batchOf(batch)],
    batch?.producer_id >= 0 && ["Producer", `${batch.producer_id}, epoch ${batch.producer_epoch}${batch.is_transactional ? ", in a transaction" : ""}`],
  ].filter(Boolean);
  update(
    detail,
    KINDS[row.kind] && h("p", { class: "muted" }, `${KINDS[row.kind][1]}.`),
    h("div", { class: "tools" }, factsLine(facts), !row.kind && sendButtons(page, row, shown)),
    row.value?.is_cut && row.value.excerpt && h("section", {}, h("h3", {}, "First match"), h("p", { class: "long" }, line(row.value, page.marked), row.value.excerpt.is_cut && " …")),
    shown.windows && part({ marked: page.marked }, row, "windows", "Open windows", shown.windows),
    isRecord(row) && (shown.value ? part(page, row, "value", shown.windows ? "Stored value" : "Value", shown.value) : h("p", { class: "muted" }, "A tombstone: the record has no value.")),
    shown.key && part(page, row, "key", "Key", shown.key, h("button", { type: "button", class: "small", onclick: () => page.onlyKey(patternOf(shown.key)) }, "Filter by this key")),
    headerList(shown.headers, page.marked),
    isRecord(row) && page.commandFor(row),
  );
}

/** Renders a list of [name, value] pairs on one line. */
export const factsLine = (facts) => h("dl", { class: "facts-line" }, facts.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));

/** Renders a record's headers, with their values as text or as bytes. */
export function headerList(headers = [], marked = undefined) {
  if (!headers.length) return null;
  const list = (asBytes) => h("dl", { class: "headers" }, headers.map(([name, value]) => [
    h("dt", {}, visible(name, marked)),
    h("dd", {}, !value?.size ? h("span", { class: "none" }, value ? "empty" : "no value")
      : asBytes || value.text === undefined ? h("code", {}, hexOf(bytesOf(value)).replace(/..(?!$)/g, "$& "))
      : h("bdi", {}, visible(value.text, marked))),
  ]));
  const content = h("div");
  return h("section", {}, h("div", { class: "bar" }, h("h3", {}, "Headers"), choice("Headers", { Text: () => list(false), Bytes: () => list(true) }, content)), content);
}

/** Creates buttons that choose what `content` shows, and shows the first. `ways` maps labels to functions or to false. */
function choice(title, ways, content) {
  const names = Object.keys(ways).filter((way) => ways[way]);
  const buttons = names.map((way) => button(way, () => show(way), { class: "small" }));
  const show = (way) => {
    content.replaceChildren(ways[way]());
    buttons.forEach((each, at) => each.setAttribute("aria-pressed", `${names[at] === way}`));
  };
  show(names[0]);
  return h("span", { class: "choice", role: "group", "aria-label": `${title} as` }, buttons);
}

function batchOf(batch) {
  const records = batch.records === 1 ? "1 record" : `${count(batch.records)} records`;
  if (batch.compression === "none") return `${records} in ${bytes(batch.size)}, not compressed`;
  return `${records} in ${bytes(batch.size)}, ${batch.compression} from ${bytes(batch.plain_size)}`;
}

/** Renders a key or value with JSON, text and hex views. `page` may provide `marked` and `save`, or be empty. */
export function part(page, row, name, title, data, ...actions) {
  const json = data.text !== undefined && !data.is_cut ? parseJson(data.text) : null;
  const ways = {
    JSON: json && (() => tree(json, page.marked)),
    Text: data.text !== undefined && (() => textOf(data.text, page.marked)),
    Bytes: () => cut(bytesOf(data), HEX_AT_ONCE, (some) => h("pre", { class: "bytes" }, hexLines(some))),
  };
  const content = h("div", { class: "value" });
  const copy = async (event) => {
    const button = event.currentTarget;
    await navigator.clipboard.writeText(data.text ?? hexOf(bytesOf(data)));
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  return h(
    "section",
    {},
    h(
      "div",
      { class: "bar" },
      h("h3", {}, title),
      choice(title, ways, content),
      ...actions,
      !data.is_cut && h("button", { type: "button", class: "small", onclick: copy }, "Copy"),
      page.save && h("button", { type: "button", class: "small", onclick: () => page.save(row, name) }, `Save all ${bytes(data.size)}`),
    ),
    data.is_cut && h("p", { class: "muted" }, `Showing the first ${bytes(bytesOf(data).length)} of ${bytes(data.size)}.`),
    content,
  );
}

const textOf = (text, marked) => cut(text, TEXT_AT_ONCE, (some) => h("pre", { class: "text" }, h("bdi", {}, visible(some, marked))));

/** Shows the beginning of a value, with a button for the rest, so that large values do not slow down the page. */
function cut(whole, size, show) {
  if (whole.length <= size) return show(whole);
  const element = h("div", {}, show(whole.slice(0, size)));
  const more = h("button", { type: "button", class: "small", onclick: () => element.replaceChildren(show(whole)) }, `Show all (${count(whole.length)})`);
  element.append(more);
  return element;
}
