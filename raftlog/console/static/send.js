// The dialogs that send a new record, or a copy of an existing one.

import { act, check, field, reveal, row, text } from "./action.js";
import { bytesOf, hexOf } from "./content.js";
import { button } from "./controls.js";
import { h } from "./dom.js";

const EDITED_MAX = 64_000;
const NOT_IN_A_LINE = /[^ -~\u00a0-\uffff]/;
const NOT_IN_A_TEXT = /[^\t\n -~\u00a0-\uffff]/;

/**
 * Returns the input text that denotes exactly these bytes (see raftlog/record/search.py). It uses the "hex:" form
 * if the data has characters that an input field cannot hold.
 */
export const patternOf = (data, unfit = NOT_IN_A_LINE) =>
  data.text === undefined || unfit.test(data.text) || !data.size
    ? `hex:${hexOf(bytesOf(data))}`
    : /^(hex|text):/.test(data.text) ? `text:${data.text}` : data.text;

/** Converts a record to field values for `sendRecord`, or returns null if the form cannot represent it. */
export function asTyped({ key, value, headers = [] }) {
  const size = [key, value, ...headers.map(([, each]) => each)].reduce((sum, each) => sum + (each?.size ?? 0), 0);
  if (size > EDITED_MAX || headers.some(([name, each]) => !each || !name || name.includes("=") || NOT_IN_A_LINE.test(name))) return null;
  return {
    key: key ? patternOf(key) : "",
    value: value?.size ? patternOf(value, NOT_IN_A_TEXT) : "",
    tombstone: !value,
    headers: headers.map(([name, each]) => `${name}=${patternOf(each)}`).join("\n"),
  };
}

/** Opens the dialog that sends a record. `typed` holds the initial field values. */
export function sendRecord(view, topic, done, typed = {}) {
  const area = (name, settings) => h("textarea", { name, value: typed[name] ?? "", spellcheck: "false", autocapitalize: "off", ...settings });
  act(view, {
    action: "send-record", title: `Send a record to ${topic}`, does: "Send", done,
    fields: [
      field("Value", area("value", { rows: 6, required: true }), "Enter text, or bytes as hex:00ff. Press Ctrl-Enter to send."),
      row(
        field("Key", text("key", { value: typed.key ?? "", placeholder: "none" })),
        field("Partition", text("partition", { inputmode: "numeric", placeholder: "chosen by key" })),
      ),
      field("Headers", area("headers", { rows: 2, placeholder: "one name=value per line" })),
      check("tombstone", "Send a tombstone (a record without a value)", typed.tombstone),
    ],
    dress: ({ tombstone }, inputs) => reveal(inputs.value, !tombstone),
    wish: (values) => ({ topic, ...values }),
  });
}

export function sendAgain(view, topic, { partition, offset }) {
  act(view, {
    action: "send-again", title: `Send record ${partition}:${offset} again`, does: "Send again",
    fields: [field("Destination topic", text("to", { value: topic, required: true }))],
    wish: ({ to }) => ({ topic, partition: `${partition}`, offset: `${offset}`, to: to.trim() }),
  });
}

/** Creates the buttons that send a copy of a record. `page` is the Page from pages/records.js. */
export function sendButtons(page, row, shown) {
  const typed = asTyped(shown);
  return [
    button("Send again…", () => sendAgain(page.view, page.topic, row), { class: "small" }),
    typed && button("Edit a copy…", () => sendRecord(page.view, page.topic, () => page.sent(), typed), { class: "small" }),
  ];
}
