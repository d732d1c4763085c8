// Draws everything that is connected to a group through topics, from left to right.

import { state } from "./controls.js";
import { h, svg } from "./dom.js";
import { foldedGraph, isInTrouble } from "./flow_graph.js";
import { layOut } from "./flow_layout.js";
import { count, counted, duration, rate, total } from "./format.js";
import { queueLink } from "./pages/queues.js";
import { groupLink } from "./pages/topics.js";

// The layout needs the size of each box before it is drawn, so these sizes must match those in flow.css.
const LINE = 19;
const PADDING = 9;
const BOX_WIDTH = 168;
const REJECTS_HEIGHT = 26;
/** A picture that is too wide shrinks to this scale at most, and then scrolls. */
const SCALE_MIN = 0.8;

/**
 * Renders the section with the picture. `unfolded` is the set of folds that the user has opened. A click changes
 * it, and calls `redraw`.
 */
export function flowSection(flow, unfolded, redraw) {
  const { vertices, edges } = foldedGraph(flow, unfolded);
  const change = (action) => async () => {
    const ownTop = () => document.querySelector(".pipeline .own")?.getBoundingClientRect().top;
    const before = ownTop();
    action();
    await redraw();
    // Columns are centred, so hundreds of unfolded boxes would push the page's own stages far out of view.
    if (ownTop() > innerHeight || ownTop() < 0) scrollBy(0, ownTop() - before);
  };
  for (const vertex of vertices) {
    const isOwn = vertex.node?.pipeline === flow.pipeline;
    Object.assign(vertex, vertex.node ? groupBox(vertex, isOwn) : vertex.topic ? topicBox(vertex) : foldBox(vertex, change(() => unfolded.add(vertex.id))));
  }
  const { width, height } = layOut(vertices, edges);
  const room = document.querySelector("main").clientWidth - 42; // without the padding and border of the card
  const zoom = Math.max(Math.min(room / width, 1), SCALE_MIN);
  if (!document.querySelector(".pipeline")) queueMicrotask(scrollToOwnStage); // after the page has been rendered
  // Screen readers and the Tab key follow the order of the elements, which is that of the flow.
  vertices.sort((one, other) => one.column - other.column || one.y - other.y);
  const place = ({ id, x, y, width, height, content }) => h("div", { key: id, style: { left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` } }, content);
  return h(
    "section",
    { class: "card flow", "aria-label": "Pipeline", key: "flow" },
    h(
      "header",
      {},
      h("h2", {}, "Pipeline"),
      unfolded.size > 0 && h("button", { type: "button", class: "link", onclick: change(() => unfolded.clear()) }, "Fold again"),
      h("span", { class: "legend", title: flow.pipeline }, "this pipeline"),
    ),
    h("div", { class: "pipeline", tabindex: 0 }, h(
      "div",
      { class: "canvas", style: { width: `${width}px`, height: `${height}px`, zoom } },
      svg("svg", { width, height, "aria-hidden": "true" }, edges.map((edge) => svg("path", { d: edge.path, class: edge.isRejects && "rejects" }))),
      vertices.map(place),
    )),
    vertices.filter((each) => each.node?.stage.error).map((each) => traceback(each, each.isSlowest || each.node.pipeline === flow.pipeline)),
  );
}

function scrollToOwnStage() {
  const [view, own] = [".pipeline", ".pipeline .own"].map((selector) => document.querySelector(selector));
  const middle = ({ left, width }) => left + width / 2;
  if (own) view.scrollLeft += middle(own.getBoundingClientRect()) - middle(view.getBoundingClientRect());
}

const perSecond = (value) => (value === null ? "–" : `${rate(value)}/s`);

const callTime = (seconds) => (seconds < 1e-3 ? `${rate(seconds * 1e6)}µs` : seconds < 1 ? `${rate(seconds * 1e3)}ms` : seconds < 60 ? `${rate(seconds)}s` : duration(seconds));

const ruler = document.createElement("canvas").getContext("2d");

function widthOf(text, weight) {
  ruler.font = `${weight} 13px ${getComputedStyle(document.body).fontFamily}`;
  return Math.ceil(ruler.measureText(text).width);
}

/** Splits a text that is too wide for a box, such as "interval(before=5m, after=5m)", into two lines. */
function wrapped(text) {
  const fits = (part) => widthOf(part, 400) <= BOX_WIDTH - 22;
  if (fits(text)) return [text];
  const breaks = [...text.matchAll(/[ (._-]/g)].map((each) => each.index + 1);
  const at = breaks.findLast((each) => fits(text.slice(0, each).trim()));
  return at ? [text.slice(0, at), text.slice(at)] : [text];
}

/** Returns the size of a rounded box with a title and a second line. Edges attach to its middle. */
function pillSize(title) {
  return { width: Math.min(Math.max(widthOf(title, 600) + 24, 72), BOX_WIDTH), height: 2 * LINE + 10, port: LINE + 5 };
}

const topicBox = ({ topic }) => ({
  ...pillSize(topic),
  content: h("a", { class: "box topic", href: `/topics/${topic}`, title: topic }, h("strong", {}, topic), h("span", { class: "muted" }, "topic")),
});

function foldBox({ folded, side }, onclick) {
  const what = folded[0].topic ? "topic" : side === "before" ? "writer" : "reader";
  const title = counted(folded.length, `more ${what}`);
  const failing = folded.filter(isInTrouble).length;
  const note = failing ? h("span", { class: "bad" }, `${count(failing)} failing`) : h("span", { class: "muted" }, "show");
  return { ...pillSize(title), content: h("button", { type: "button", class: "box fold", onclick }, h("strong", {}, title), note) };
}

const KINDS = { processor: "processor", mirror: "copies a Kafka topic", loader: "table loader", consumers: "consumer group", queue: "task queue" };

/** Returns the title of a group's box, and the line below it. */
function namesOf({ kind, pipeline, stage, writes }) {
  if (kind === "mirror") return [writes.length ? `mirror of ${writes[0]}` : stage.group, KINDS.mirror];
  if (pipeline !== stage.group) return [stage.function ?? stage.group, `stage of ${pipeline}`];
  return [stage.group, stage.function ?? KINDS[kind]];
}

/** Returns the figures of a group as [label, value] pairs. A brief box has only its lag. */
function figuresOf({ kind, stage }, isBrief) {
  const lag = [kind === "queue" ? "Tasks" : "Lag", kind === "mirror" && stage.state !== "working" ? "unknown" : total([stage.lag, stage.is_lag_complete])];
  if (isBrief || (!stage.workers && !stage.state)) return [lag];
  const workers = ["Workers", count(stage.workers)];
  if (kind === "queue" || !stage.workers) return [lag, workers];
  if (kind === "mirror") return [lag, ["Out", perSecond(stage.records_out_per_s)], workers];
  return [
    lag,
    ["In", perSecond(stage.records_in_per_s)],
    ["Out", perSecond(stage.records_out_per_s)],
    ["Call", stage.call_s === null ? "–" : callTime(stage.call_s)],
    ["Batch", stage.batch_size === null ? "–" : rate(stage.batch_size)],
    workers,
    ["Busy", stage.busy === null ? "–" : `${Math.round(stage.busy * 100)}%`],
  ];
}

function groupBox({ node, isInChain, isSlowest, before, after }, isOwn) {
  const { kind, stage, reads, dead, late } = node;
  const isInCrowd = before.some((each) => each.after.length > 2) || after.some((each) => each.before.length > 2);
  const figures = figuresOf(node, !isOwn && !isSlowest && (isInCrowd || !isInChain));
  const [title, subtitle] = namesOf(node);
  const href = kind === "queue" ? queueLink({ topic: reads[0], group: stage.group }) : groupLink(stage.group);
  const lines = [
    h("a", { class: "title", href, title: stage.group }, title),
    ...wrapped(subtitle).map((part) => h("span", { class: "muted", title: subtitle }, part)),
    stage.state && stage.state !== "working" && h("span", { class: "processor" }, state(stage.state)),
    stage.error && h("span", { class: "bad", title: stage.error }, stage.error.split(":")[0]),
    ...figures.map(([label, value]) => h("span", { class: "figure" }, h("span", { class: "muted" }, label), " ", value)),
    figures.at(-1)[0] === "Busy" && h("meter", { value: stage.busy ?? 0, "aria-hidden": "true" }),
    isSlowest && h("strong", { class: "warn" }, "Holds the chain back"),
  ].filter(Boolean);
  const hanging = (topics, what, colour) =>
    Object.entries(topics).map(([topic, records]) => h("a", { class: `rejects ${colour}`, href: `/topics/${topic}`, title: `Topic ${topic}` }, counted(records, what)));
  const rejects = [...hanging(dead, "dead letter", "bad"), ...hanging(late, "late record", "warn")];
  const height = lines.length * LINE + 2 * PADDING;
  const classes = ["box stage", isOwn && "own", isSlowest && "slowest"].filter(Boolean).join(" ");
  return { width: BOX_WIDTH, height: height + rejects.length * REJECTS_HEIGHT, port: Math.round(height / 2), content: [h("div", { class: classes }, lines), rejects] };
}

/** Renders a stage's error and the last frames of its traceback, which a user without permission does not get. */
function traceback(vertex, isProminent) {
  const { error, frames } = vertex.node.stage;
  const heading = [h("strong", {}, namesOf(vertex.node)[0]), " ", h("code", {}, error)];
  if (!frames.length) return h("p", { class: "traceback", key: vertex.id }, heading);
  return h(
    "details",
    { class: "traceback", key: vertex.id, startsOpen: isProminent && isInTrouble(vertex) },
    h("summary", {}, heading),
    h("ol", {}, frames.map(([file, line, name]) => h("li", {}, h("code", {}, `${file}:${line} in `, h("strong", {}, name))))),
  );
}
