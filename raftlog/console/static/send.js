// The dialogs that send a record, and send one again.

import { act, check, field, reveal, row, text } from "./action.js";
import { bytesOf, hexOf } from "./content.js";
import { h } from "./dom.js";

const EDITED_MAX = 64_000;
const NOT_IN_A_LINE = /[^ -~\u00a0-\uffff]/;
const NOT_IN_A_TEXT = /[^\t\n -~\u00a0-\uffff]/;

/** What stands for exactly these bytes in a field (raftlog/record/search.py), which cannot hold every character. */
export const patternOf = (data, unfit = NOT_IN_A_LINE) =>
  data.text === undefined || unfit.test(data.text) || !data.size
    ? `hex:${hexOf(bytesOf(data))}`
    : /^(hex|text):/.test(data.text) ? `text:${data.text}` : data.text;

/** A record as the fields of `sendRecord` have it; null: they cannot. */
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

/** typed: what is in the fields at first. */
export function sendRecord(view, topic, done, typed = {}) {
  const area = (name, settings) => h("textarea", { name, value: typed[name] ?? "", spellcheck: "false", autocapitalize: "off", ...settings });
  act(view, {
    action: "send-record", title: `Send a record to ${topic}`, does: "Send", done,
    fields: [
      field("Value", area("value", { rows: 6, required: true }), "Text, or bytes as hex:00ff. Ctrl-Enter sends it."),
      row(
        field("Key", text("key", { value: typed.key ?? "", placeholder: "none" })),
        field("Partition", text("partition", { inputmode: "numeric", placeholder: "by its key" })),
      ),
      field("Headers", area("headers", { rows: 2, placeholder: "name=value, a line for each" })),
      check("tombstone", "A tombstone, which has no value", typed.tombstone),
    ],
    dress: ({ tombstone }, inputs) => reveal(inputs.value, !tombstone),
    wish: (values) => ({ topic, ...values }),
  });
}

export function sendAgain(view, topic, { partition, offset }) {
  act(view, {
    action: "send-again", title: `Send record ${partition}:${offset} again`, does: "Send again",
    fields: [field("To the topic", text("to", { value: topic, required: true }))],
    wish: ({ to }) => ({ topic, partition: `${partition}`, offset: `${offset}`, to: to.trim() }),
  });
}
