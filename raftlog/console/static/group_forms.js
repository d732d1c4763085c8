// The dialog that resets a group's offsets.

import { onlyReads } from "./action.js";
import { command, dialog, tell } from "./controls.js";
import { h, update } from "./dom.js";
import { count, counted } from "./format.js";
import { table } from "./table.js";

const PLACES = [["earliest", "the earliest record"], ["latest", "the end"], ["time", "a time"], ["offset", "an offset in one partition"]];

export function resetGroup(view, name, group) {
  const wish = { topic: group.topics[0][0], to: "time", time: localTime(Date.now() - 3600e3), partition: 0, offset: 0 };
  let seen = null; // the preview for the current input
  let problem = "";
  let asked = 0;
  const body = h("div", { class: "reset" });
  const change = (changes) => {
    Object.assign(wish, changes);
    look();
  };
  const look = async () => {
    const mine = ++asked;
    seen = null;
    show();
    try {
      const found = await view.get("group/reset", { name, topic: wish.topic, to: wish.to, ...where(wish) });
      if (mine === asked) [seen, problem] = [found, ""];
    } catch (error) {
      if (mine === asked) problem = error.message;
    }
    if (mine === asked) show();
  };
  const go = async () => {
    try {
      const offsets = Object.fromEntries(seen.rows.map((row) => [row.partition, row.offset]));
      await view.post("group/reset", { group: name, topic: wish.topic, offsets });
      element.close();
      tell(`The offsets of group ${name} were reset.`);
    } catch (error) {
      problem = error.message;
      show();
    }
  };
  const show = () =>
    update(
      body,
      h(
        "div",
        { class: "fields" },
        field("Read", h("select", { value: wish.topic, onchange: (event) => change({ topic: event.target.value }) }, group.topics.map(([topic]) => h("option", {}, topic)))),
        field("from", h("select", { value: wish.to, onchange: (event) => change({ to: event.target.value }) }, PLACES.map(([to, text]) => h("option", { value: to }, text)))),
        wish.to === "time" && field("", h("input", { type: "datetime-local", step: 1, value: wish.time, "aria-label": "Time", onchange: (event) => event.target.value && change({ time: event.target.value }) })),
        wish.to === "offset" && field("partition", h("input", { type: "number", min: 0, value: wish.partition, onchange: (event) => change({ partition: event.target.value || 0 }) })),
        wish.to === "offset" && field("offset", h("input", { type: "number", min: 0, value: wish.offset, onchange: (event) => change({ offset: event.target.value || 0 }) })),
      ),
      problem && h("p", { class: "failure", role: "alert" }, problem),
      h("div", { class: "preview", "aria-live": "polite" }, seen ? preview(seen) : !problem && h("p", { class: "muted" }, "Looking up the offsets…")),
      group.members.length > 0 && h("p", { class: "note" }, "The group has active members. Stop them first, because only they can commit offsets while they run."),
      !view.mayWrite && onlyReads(),
      command("raftlog groups reset", [name, wish.topic], shell(wish)),
      h(
        "form",
        { method: "dialog" },
        h("button", {}, "Cancel"),
        view.mayWrite && h("button", { type: "button", class: "danger", disabled: !seen?.rows.some((row) => row.committed !== row.offset) || group.members.length > 0, onclick: go }, "Reset the group"),
      ),
    );
  const element = dialog(view, `Reset ${name}`, body);
  look();
}

const field = (label, input) => h("label", {}, label && h("span", {}, label), input);

/** Formats a timestamp for a datetime-local input, which takes local time without a zone. */
const localTime = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60e3).toISOString().slice(0, 19);

const where = ({ to, time, partition, offset }) =>
  to === "time" ? { ms: new Date(time).getTime() } : to === "offset" ? { partition, offset } : {};

const shell = ({ to, time, partition, offset }) =>
  to === "time" ? [["--to", `@${new Date(time).getTime()}`]] : to === "offset" ? [["--to", offset], ["--partition", partition]] : [["--to", to]];

function preview({ rows, skips, repeats }) {
  const says = [skips && `skips ${counted(skips, "record")}`, repeats && `reads ${counted(repeats, "record")} again`].filter(Boolean).join(" and ");
  const isFirst = rows.some((row) => row.committed === null);
  const otherwise = isFirst ? "This commits offsets where the group has none yet." : "This does not change what the group reads.";
  const columns = [
    { label: "Partition", cell: (row) => row.partition },
    { label: "Committed", right: true, cell: (row) => (row.committed === null ? "–" : count(row.committed)) },
    { label: "New offset", right: true, cell: (row) => count(row.offset) },
    { label: "", cell: (row) => moved(row) },
  ];
  return [
    h("p", {}, h("strong", {}, says ? `The group ${says}.` : otherwise)),
    h("div", { class: "scroll" }, table({ columns, rows, key: (row) => row.partition, label: "Effect of the reset" })),
  ];
}

function moved({ committed, moves }) {
  if (committed === null) return h("span", { class: "muted" }, "first commit");
  if (!moves) return h("span", { class: "muted" }, "unchanged");
  return moves > 0 ? h("span", { class: "warn" }, `skips ${count(moves)}`) : `repeats ${count(-moves)}`;
}
