// The Groups page: each consumer group's lag, and whether it is growing or shrinking.

import { spark } from "../chart.js";
import { state } from "../controls.js";
import { h } from "../dom.js";
import { amount, duration, rate, total } from "../format.js";
import { List } from "../table.js";
import { groupLink } from "./topics.js";

export function open(view) {
  const list = new List(view, "-lag");
  list.refresh = view.live(async () => {
    const found = await view.get("groups", list.query);
    view.show(
      h("header", {}, h("h1", {}, "Groups"), list.search("Search groups and topics")),
      list.table(found, {
        columns: COLUMNS,
        key: (group) => group.name,
        label: "Consumer groups",
        what: "group",
        empty: "No consumer group has read anything yet.",
      }),
    );
  });
}

/** A lag that changes by fewer offsets per second than this is considered steady. */
export const SLOW = 0.05;

/** A growing lag is highlighted only if it exceeds this number of offsets. */
const FEW = 1000;

/** Describes a lag that does not change. A group that keeps up with a live topic always has a small one. */
export const steady = (lag) => (lag > FEW ? "not catching up" : "steady");

/** Renders a figure, followed by the number of offsets that an open transaction holds back, if there are any. */
export const withHeldBack = (figure, { held_back }) =>
  held_back ? h("span", {}, figure, h("span", { class: "warn", title: "Consumers cannot read these offsets until an open transaction ends" }, ` (${amount(held_back)} held back)`)) : figure;

/** Describes the trend of a group's lag in words. */
function trend({ lag: [lag], trend, doubt, held_back }) {
  if (doubt) return doubt;
  if (!lag) return held_back ? "held back" : "up to date";
  if (trend === null) return "too early to say";
  if (Math.abs(trend) < SLOW) return steady(lag);
  return trend > 0 ? `falling behind by ${rate(trend)}/s` : `up to date in ${duration(lag / -trend)}`;
}

/** Shows the state of a processor or a worker. The colour differs from that of a task in the same state. */
export const processorState = (name) => h("span", { class: "processor" }, state(name));

/** Renders a group's number of dead letters. */
export const deadCount = ({ dead }) =>
  dead === null ? h("span", { title: "Unknown: the leader of the dead-letter topic did not report a count" }, "?") : h("span", { class: dead ? "bad" : null }, amount(dead));

const COLUMNS = [
  { name: "name", label: "Group", sorts: true, cell: (group) => h("a", { href: groupLink(group.name), class: "name" }, group.name) },
  { name: "state", label: "State", wide: true, sorts: true, cell: (group) => state(group.state) },
  { label: "Processor", cell: (group) => (group.processor ? processorState(group.processor) : "–") },
  { name: "dead", label: "Dead", right: true, wide: true, sorts: true, cell: deadCount },
  { name: "members", label: "Members", right: true, wide: true, sorts: true, cell: (group) => total(group.members) },
  { name: "lag", label: "Lag", right: true, sorts: true, cell: (group) => withHeldBack(total(group.lag), group) },
  { name: "trend", label: "Trend", sorts: true, cell: (group) => h("span", { class: group.trend > SLOW && group.lag[0] > FEW ? "warn" : "muted" }, trend(group)) },
  { label: "Last hour", wide: true, cell: (group) => spark(group.history, `Lag of ${group.name} over the last hour`) },
  { label: "Topics", wide: true, cell: (group) => group.topics.slice(0, 3).map((topic, at) => [at ? ", " : "", h("a", { href: `/topics/${topic}` }, topic)]).concat(group.topics.length > 3 ? [` and ${group.topics.length - 3} more`] : []) },
];
