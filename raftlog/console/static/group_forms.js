// The dialog that resets a group's offsets.

import { act, choice, field, reveal, row, text } from "./action.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { table } from "./table.js";

const PLACES = [["earliest", "the earliest record"], ["latest", "the end"], ["time", "a time"], ["offset", "an offset in one partition"]];

/** Opens the dialog. `group` is the response of "group". */
export function resetGroup(view, name, group, done) {
  const number = (input) => text(input, { inputmode: "numeric", value: "0", required: true });
  act(view, {
    action: "reset-group", title: `Reset ${name}`, does: "Reset the group", done,
    fields: [
      row(field("Topic", choice("topic", group.topics.map(([topic]) => [topic, topic]))), field("Continue at", choice("to", PLACES, "time"))),
      field("Time", h("input", { name: "time", type: "datetime-local", step: 1, required: true, value: localTime(Date.now() - 3600e3) })),
      row(field("Partition", number("partition")), field("Offset", number("offset"))),
    ],
    dress: ({ to }, inputs) => {
      reveal(inputs.time, to === "time");
      for (const input of [inputs.partition, inputs.offset]) reveal(input, to === "offset");
    },
    wish: ({ topic, to, time, partition, offset }) => ({
      group: name, topic, to,
      ...(to === "time" && { ms: `${new Date(time).getTime()}` }),
      ...(to === "offset" && { partition, offset }),
    }),
    details: (rows) => h("div", { class: "scroll" }, table({ columns: MOVES, rows, key: (move) => move.partition, label: "Effect of the reset" })),
  });
}

/** Formats a timestamp for a datetime-local input, which takes local time without a zone. */
const localTime = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60e3).toISOString().slice(0, 19);

const muted = (words) => h("span", { class: "muted" }, words);

const MOVES = [
  { label: "Partition", cell: (move) => move.partition },
  { label: "Committed", right: true, wide: true, cell: committed },
  { label: "New offset", right: true, cell: (move) => count(move.offset) },
  { label: "Effect", cell: ({ skips, repeats }) => (skips ? h("span", { class: "warn" }, `skips ${count(skips)}`) : repeats ? `repeats ${count(repeats)}` : muted("none")) },
];

function committed({ committed: offset, resumes }) {
  if (offset === resumes) return count(offset);
  return muted(`${offset === null ? "nothing" : "deleted records"}, so from ${count(resumes)}`);
}
