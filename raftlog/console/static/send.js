// The dialogs that send a new record, or a copy of an existing one.

import { act, check, field, reveal, row, text } from "./action.js";
import { bytesOf, hexOf } from "./content.js";
import { button } from "./controls.js";
import { h } from "./dom.js";

const NOT_IN_A_LINE = /[^ -~\u00a0-\uffff]/;
const NOT_IN_A_TEXT = /[^\t\n -~\u00a0-\uffff]/;

/**
 * Returns the input text that denotes exactly these bytes (see raftlog/util/record_search.py). It uses the "hex:" form
 * if the data has characters that an input field cannot hold.
 */
export const patternOf = (data, unfit = NOT_IN_A_LINE) =>
  data.text === undefined || unfit.test(data.text) || !data.size
    ? `hex:${hexOf(bytesOf(data))}`
    : /^(hex|text):/.test(data.text) ? `text:${data.text}` : data.text;

/** Returns a header as a line of the form. A header that "name=value" cannot express becomes a JSON pair. */
function headerLine([name, value]) {
  const isPlain = value && name && !name.includes("=") && !name.startsWith("[") && !NOT_IN_A_LINE.test(name);
  return isPlain ? `${name}=${patternOf(value)}` : JSON.stringify([name, value ? patternOf(value) : null]);
}

/** Converts a record to field values for `sendRecord`. */
const asTyped = ({ key, value, headers = [] }) => ({
  key: key ? patternOf(key) : "",
  value: value?.size ? patternOf(value, NOT_IN_A_TEXT) : "",
  tombstone: !value,
  headers: headers.map(headerLine).join("\n"),
});

/** Returns a record's timestamp as a string of digits. A JavaScript number cannot hold every timestamp. */
const timestampOf = (record) => record.exact_ms || `${record.timestamp_ms}`;

/** Opens the dialog that sends a record. `original` is the record of which the user edits a copy, or null. */
export function sendRecord(view, topic, done, original = null) {
  const typed = original ? asTyped(original) : {};
  const area = (name, settings) => h("textarea", { name, value: typed[name] ?? "", spellcheck: "false", autocapitalize: "off", ...settings });
  // A copy stays in its partition, unless it gets another key.
  const usualPartition = (key) => (original && key === typed.key ? `${original.partition}` : "");
  act(view, {
    action: "send-record", title: `Send a record to ${topic}`, does: "Send", done,
    fields: [
      field("Value", area("value", { rows: 4 }), "Enter text, or bytes as hex:00ff. Press Ctrl-Enter to send."),
      row(
        field("Key", text("key", { value: typed.key ?? "", placeholder: "none" })),
        field("Partition", text("partition", { inputmode: "numeric" })),
      ),
      field("Headers", area("headers", { rows: 2, placeholder: 'one name=value per line, or ["name", null]' })),
      check("tombstone", "Send a tombstone (a record without a value)", typed.tombstone),
      original?.timestamp_ms >= 0 && check("keeps_time", "Keep the original's timestamp", true),
    ],
    dress: ({ tombstone, key }, inputs) => {
      reveal(inputs.value, !tombstone);
      inputs.partition.placeholder = usualPartition(key) || "chosen by key";
    },
    wish: ({ keeps_time, ...values }) => ({
      topic, ...values, partition: values.partition.trim() || usualPartition(values.key), timestamp: keeps_time ? timestampOf(original) : "",
    }),
  });
}

function sendAgain(view, topic, done, record) {
  const { partition, offset } = record;
  act(view, {
    action: "send-again", title: `Send record ${partition}:${offset} again`, does: "Send again", done,
    fields: [field("Destination topic", text("to", { value: topic, required: true }))],
    wish: ({ to }) => ({ topic, partition: `${partition}`, offset: `${offset}`, timestamp: timestampOf(record), to: to.trim() }),
  });
}

/**
 * Creates the buttons that send a copy of a record. `page` is the Page from pages/records.js, and `whole` has the
 * record's content as far as the console can show it.
 */
export function sendButtons(page, record, whole) {
  const done = () => page.sent();
  const isCut = [whole.key, whole.value, ...(whole.headers ?? []).map(([, value]) => value)].some((data) => data?.is_cut);
  return [
    button("Send again…", () => sendAgain(page.view, page.topic, done, record), { class: "small" }),
    button("Edit a copy…", () => sendRecord(page.view, page.topic, done, whole), { class: "small", disabled: isCut }),
    isCut && h("small", { class: "muted" }, "This record is too large to edit here."),
  ];
}
