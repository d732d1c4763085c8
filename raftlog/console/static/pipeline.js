// Draws a pipeline from left to right: its source topics, its stages, and the topics that it writes.

import { state } from "./controls.js";
import { h } from "./dom.js";
import { amount, count, counted, rate } from "./format.js";
import { groupLink } from "./pages/topics.js";

/** Renders the section with the diagram. `shown` is the group whose page this is, which may be a stage. */
export function pipelineSection({ name, stages, dead_letters, late }, shown) {
  const last = stages.find((stage) => stage.group === name);
  const earlier = stages.filter((stage) => stage !== last);
  const drawn = new Set();
  // Each stage has one reader, so the pipeline is a tree, which is drawn from its root with the inputs to the left.
  const branch = (stage) => {
    drawn.add(stage);
    const inputs = stage.sources.map((topic) => {
      const writer = earlier.find((each) => each.sink === topic && !drawn.has(each));
      return h("li", { key: topic }, writer ? branch(writer) : topicBox(topic));
    });
    return [inputs.length > 0 && h("ul", { class: "inputs" }, inputs), stageBox(stage, shown)];
  };
  const deadByTopic = new Map();
  for (const each of dead_letters) deadByTopic.set(each.dead_letter_topic, (deadByTopic.get(each.dead_letter_topic) ?? 0) + each.count);
  const outputs = [
    last.sink && topicBox(last.sink),
    ...[...deadByTopic].map(([topic, letters]) => topicBox(topic, h("span", { class: "bad" }, counted(letters, "dead letter")))),
    late?.count > 0 && topicBox(late.topic, h("span", { class: "warn" }, "late records")),
  ].filter(Boolean);
  const flow = [branch(last), outputs.length > 0 && h("ul", { class: "outputs" }, outputs.map((box) => h("li", {}, box)))];
  const removed = earlier.filter((stage) => !drawn.has(stage));
  return h(
    "section",
    { class: "card", "aria-label": "Pipeline" },
    h("h2", {}, name === shown ? "Pipeline" : ["A stage of the pipeline ", h("a", { href: groupLink(name) }, name)]),
    h("div", { class: "pipeline", tabindex: 0 }, h("div", { class: "flow" }, flow)),
    removed.length > 0 && h("p", { class: "muted" }, "Stages that the pipeline no longer reads: ", removed.map((stage, at) => [at ? ", " : "", h("a", { href: groupLink(stage.group) }, stage.group)])),
  );
}

const topicBox = (topic, note) => h("a", { class: "box topic", href: `/topics/${topic}` }, h("strong", {}, topic), note);

const perSecond = (value) => (value === null ? "–" : `${rate(value)}/s`);

function stageBox(stage, shown) {
  const title = stage.function ?? stage.group;
  const figures = [
    ["Workers", count(stage.workers)],
    ["In", perSecond(stage.records_in_per_s)],
    ["Out", perSecond(stage.records_out_per_s)],
    ["Lag", amount(stage.lag)],
    ["Busy", stage.busy === null ? "–" : `${Math.round(stage.busy * 100)}%`],
  ];
  return h(
    "div",
    { class: stage.holds_back ? "box stage slowest" : "box stage" },
    // A name such as "tumbling(size=60000ms)" may break after its opening parenthesis.
    h(stage.group === shown ? "strong" : "a", { class: "function", href: stage.group !== shown && groupLink(stage.group), title: stage.group }, title.split(/(?<=\()/).map((part) => [part, h("wbr")])),
    stage.state && stage.state !== "working" && h("span", { class: "processor" }, state(stage.state)),
    stage.error && h("span", { class: "bad", title: stage.error }, stage.error.split(":")[0]),
    h("dl", {}, figures.map(([label, value]) => [h("dt", {}, label), h("dd", {}, value)])),
    stage.busy !== null && h("meter", { value: stage.busy, "aria-hidden": "true" }),
    stage.holds_back && h("span", { class: "warn" }, "Holds the pipeline back"),
  );
}
