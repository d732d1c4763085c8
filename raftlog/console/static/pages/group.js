// The page for a single group: its members, and its lag in each partition.

import { chart, spark } from "../chart.js";
import { link, state } from "../controls.js";
import { h } from "../dom.js";
import { flowSection } from "../flow.js";
import { amount, count, counted, duration, figure, rate, time, total } from "../format.js";
import { resetGroup } from "../group_forms.js";
import { List, table } from "../table.js";
import { deadCount, processorState, SLOW, steady, withHeldBack } from "./groups.js";

export function open(view) {
  const { name } = view.query;
  view.title(name);
  const list = new List(view, "topic");
  const unfolded = new Set();
  list.refresh = view.live(async () => {
    const group = await view.get("group", { name, ...list.query });
    const seen = group.summary;
    const isQueue = group.protocol === "queue";
    view.show(
      h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/groups" }, "Groups")),
      h(
        "header",
        {},
        h("h1", {}, name),
        h("button", { type: "button", onclick: () => resetGroup(view, name, group, list.refresh), disabled: isQueue || !group.topics.length }, "Reset offsets…"),
      ),
      h(
        "section",
        { class: "facts", "aria-label": "Key figures" },
        fact(total(seen.lag), "offsets behind"),
        fact(...trendFact(seen)),
        seen.held_back > 0 && fact(amount(seen.held_back), "offsets held back by an open transaction"),
        group.processor ? fact(processorState(seen.processor), seen.processor === group.processor.state ? since(group.processor) : "in an earlier stage") : fact(state(seen.state), `epoch ${count(group.epoch)}`),
        !isQueue && fact(total(seen.members), seen.members[0] === 1 ? "member" : "members"),
        (group.processor || seen.dead > 0) && fact(deadCount(seen), seen.dead === 1 ? "dead letter" : "dead letters"),
      ),
      group.flow && flowSection(group.flow, unfolded, list.refresh),
      group.processor && processorSection(group.processor, group.has_current_error),
      group.processor?.event_time && eventTimeSection(group.processor.event_time),
      seen.dead > 0 && h("section", {}, h("h2", {}, "Dead letters"), table({
        columns: DEAD_LETTERS, rows: group.dead_letters, key: (each) => `${each.topic} ${each.dead_letter_topic}`, label: "Dead letters",
      })),
      h("section", { class: "card" }, h("h2", {}, "Lag in offsets over the last hour"), chart({
        lines: [{ label: "lag", points: seen.history }], format: rate, label: "Lag", span: 3600,
      })),
      !isQueue && h("section", {}, h("h2", {}, "Members"), table({
        columns: MEMBERS, rows: group.members, key: (member) => member.id, label: "Members",
        empty: seen.members[1] ? "The group has no members right now." : "The members are unknown, because the coordinator does not respond.",
      })),
      h("section", {}, h("header", {}, h("h2", {}, "Partitions"), list.search("Search partitions")), list.table(group.offsets, {
        columns: PARTITIONS, key: (each) => `${each.group} ${each.topic} ${each.partition}`, label: "Partitions", what: "partition",
        empty: "The group has no offsets.",
      })),
    );
  });
}

/** Renders a key figure with its caption, optionally as a link. */
export const fact = (value, what, href) => h(href ? "a" : "div", { class: "fact", href }, h("strong", {}, value), h("span", {}, what));

function trendFact({ lag: [lag, isComplete], trend, doubt, held_back }) {
  if (!isComplete) return [doubt, "a partition has no leader"];
  if (doubt === "lag unknown") return [doubt, "the mirror is not reading Kafka"];
  if (doubt === "partly hidden") return [doubt, "it reads topics that you may not see"];
  if (doubt) return [doubt, "lag is counted from the first record"];
  if (!lag) return [held_back ? "held back" : "up to date", "trend"];
  if (trend === null) return ["too early to say", "trend"];
  if (Math.abs(trend) < SLOW) return [steady(lag), "trend"];
  return trend > 0 ? [`+${rate(trend)}/s`, "falling further behind"] : [duration(lag / -trend), "until caught up"];
}

// -- processor -----------------------------------------------------------------------------------------------

const SINCE = { waiting: "for failures to end, for", stuck: "in a call for", lost: "last heard from" };

/** Says since when a processor has been in its state, as the caption of that state. */
function since({ state, for_s, workers }) {
  return workers.length ? `${SINCE[state] ?? "for"} ${duration(for_s)}` : `${SINCE[state] ?? ""} ${duration(for_s)} ago`.trim();
}

const processorSection = ({ state, error, error_age_s, workers }, isErrorCurrent) =>
  h(
    "section",
    { "aria-label": "Processor" },
    h("h2", {}, "Processor"),
    error !== null && !isErrorCurrent && h(
      "details",
      { class: "last-error" },
      h("summary", {}, `An earlier error has passed. It last occurred ${duration(error_age_s)} ago.`),
      h("code", {}, error),
    ),
    isErrorCurrent && h(
      "p",
      { class: state === "waiting" || state === "failed" ? "last-error failure" : "last-error" },
      h("strong", {}, `Last error, ${duration(error_age_s)} ago: `),
      h("code", {}, error),
    ),
    table({ columns: WORKERS, rows: workers, key: (worker) => worker.name, label: "Workers", empty: "No worker is running." }),
    workers.some(isAtFailingRecord) && [
      h("h2", {}, "Failing records"),
      table({ columns: FAILING, rows: workers.filter(isAtFailingRecord), key: (worker) => worker.name, label: "Failing records" }),
    ],
  );

const isAtFailingRecord = (worker) => worker.state === "waiting" && worker.record !== null;

/** The columns that show the error of a failing record or task, and the argument that would skip it. */
export const FAILURE = [
  { label: "Error", cell: (each) => h("code", {}, each.error) },
  { label: "If it is bad, skip it with", cell: (each) => (each.skip_argument === null ? "–" : h("code", {}, each.skip_argument)) },
];

const FAILING = [{ label: "Record", cell: (worker) => worker.record }, ...FAILURE];

const WORKERS = [
  { label: "Worker", cell: (worker) => h("code", { title: worker.name }, worker.name.slice(-8)) },
  { label: "State", cell: (worker) => processorState(worker.state) },
  { label: "For", right: true, cell: (worker) => duration(worker.for_s) },
  { label: "Record", cell: (worker) => worker.record ?? "–" },
  { label: "Process", wide: true, cell: (worker) => h("code", {}, worker.client_id) },
];

const eventTimeSection = ({ watermarks, late, recent_records, recent_late }) =>
  h(
    "section",
    { "aria-label": "Event time" },
    h("h2", {}, "Event time"),
    h("p", {}, `${counted(late, "late record")}. In the last five minutes, ${amount(recent_late)} of ${counted(recent_records, "record")} came too late.`),
    table({ columns: WATERMARKS, rows: watermarks, key: (each) => each.partition, label: "Watermarks", empty: "No watermarks to show." }),
  );

/** A watermark is derived from users' timestamps, so it may lie outside the range of a Date. */
const watermark = (ms) => (Math.abs(ms) < 8.64e15 ? time(ms / 1000) : `@${ms}`);

const WATERMARKS = [
  { label: "Partition", cell: (each) => each.partition },
  { label: "Watermark", cell: (each) => (each.is_drained ? "drained" : each.watermark_ms === null ? "none yet" : watermark(each.watermark_ms)) },
  { label: "Waiting for", cell: (each) => each.waiting_for ?? "–" },
];

const topicLink = (topic) => h("a", { href: `/topics/${topic}` }, topic);

const DEAD_LETTERS = [
  { label: "From topic", cell: (each) => topicLink(each.topic) },
  { label: "In topic", cell: (each) => topicLink(each.dead_letter_topic) },
  { label: "Neither retried nor removed", right: true, cell: (each) => h("a", { href: link("/dead-letters", { topic: each.topic, group: each.group, source: each.dead_letter_topic }) }, amount(each.count)) },
];

// -- members and partitions ----------------------------------------------------------------------------------

/** Shortens a member id to the first 8 characters of the UUID at its end. */
const short = (id) => id.slice(-36).slice(0, 8);

const MEMBERS = [
  { label: "Member", cell: (member) => h("code", { title: member.id }, short(member.id)) },
  { label: "State", cell: (member) => state(member.state) },
  {
    label: "Assigned partitions",
    cell: (member) => {
      const held = Object.entries(member.partitions);
      return held.length ? held.map(([topic, indices], at) => [at ? ", " : "", h("a", { href: `/topics/${topic}` }, topic), ` ${ranges(indices)}`]) : "none";
    },
  },
  { label: "Lag", right: true, cell: (member) => total(member.lag) },
  { label: "Process", wide: true, cell: (member) => h("code", {}, member.client) },
  { label: "Host", wide: true, cell: (member) => h("code", {}, member.host) },
];

/** Formats sorted numbers as ranges, such as "0–3, 7". */
export function ranges(numbers) {
  const found = [];
  for (const number of numbers) {
    const last = found.at(-1);
    if (last && last[1] === number - 1) last[1] = number;
    else found.push([number, number]);
  }
  return found.map(([from, to]) => (from === to ? from : `${from}–${to}`)).join(", ");
}

const PARTITIONS = [
  { name: "topic", label: "Topic", sorts: true, cell: (each) => h("a", { href: `/topics/${each.topic}` }, each.topic) },
  { name: "partition", label: "Partition", sorts: true, cell: (each) => each.partition },
  { name: "lag", label: "Lag", right: true, sorts: true, cell: (each) => withHeldBack(figure(each.lag), each) },
  { label: "Oldest unread", right: true, wide: true, cell: (each) => (each.oldest_s === null ? "–" : duration(each.oldest_s)) },
  { label: "Last hour", wide: true, cell: (each) => spark(each.history, `Lag of partition ${each.partition} over the last hour`) },
  { name: "committed", label: "Committed", right: true, wide: true, sorts: true, cell: (each) => (each.committed === null ? h("span", { class: "muted" }, "not committed") : count(each.committed)) },
  { name: "end", label: "End", right: true, wide: true, sorts: true, cell: (each) => figure(each.end, count) },
  { name: "member", label: "Member", wide: true, sorts: true, cell: (each) => (each.member ? h("code", {}, short(each.member)) : "–") },
];
