// The page for a single deployment: its groups, versions and Ray jobs, as in `raftlog deployments describe`.

import { copyable } from "../controls.js";
import { h } from "../dom.js";
import { amount, bytes, count, duration, time } from "../format.js";
import { table } from "../table.js";
import { deploymentState, load, loading, loopLink, optional, readingLoops, replicas } from "./deployments.js";
import { fact } from "./group.js";
import { processorState } from "./groups.js";

export function open(view) {
  const { name } = view.params;
  const head = () => [
    h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/deployments" }, "Deployments")),
    h("header", {}, h("h1", {}, name)),
  ];
  view.show(head(), loading());
  view.live(async () => {
    const seen = await load(view, `deployments/${encodeURIComponent(name)}`, {}, head);
    if (!seen) return;
    view.show(
      head(),
      h(
        "section",
        { class: "facts", "aria-label": "Key figures" },
        fact(deploymentState(seen.state), seen.new_version === null ? "state" : `version ${seen.new_version}`),
        fact(seen.version ?? "none", "current version"),
        fact(replicas(seen), "replicas running"),
        fact(count(seen.restarts), seen.restarts === 1 ? "restart" : "restarts"),
        fact(optional(seen.lag), "lag"),
      ),
      (seen.detail !== "" || seen.last_failure) && h(
        "section",
        { key: "status", "aria-label": "Status" },
        seen.detail !== "" && h("p", { class: seen.state === "stalled" ? "last-error failure" : "last-error" }, h("strong", {}, "Now: "), seen.detail),
        seen.last_failure && lastFailure(seen),
      ),
      groups(readingLoops(seen), seen.running > 0),
      versions(seen),
      h("section", { key: "jobs" }, h("h2", {}, "Ray jobs"), table({
        columns: JOBS, rows: seen.jobs, key: (job) => job.job_id, label: "Ray jobs", empty: "Ray has no job for this deployment.",
      })),
      h("section", { key: "commands", "aria-label": "Commands" }, h("h2", {}, "Commands"), h("dl", { class: "commands" }, seen.commands.map(([purpose, text]) => [
        h("dt", {}, purpose),
        h("dd", {}, copyable(text)),
      ]))),
    );
  });
}

const when = (ms) => (ms === null ? "–" : time(ms / 1000));

const error = (title, text, isCurrent) =>
  h("p", { class: isCurrent ? "last-error failure" : "last-error" }, h("strong", {}, `${title}: `), h("code", {}, text));

/** Shows the last failure. It is highlighted while the program is down, or if it has ended the newest deploy. */
function lastFailure({ state, last_failure: failure, versions: [newest] }) {
  if (newest.outcome === "failed" && newest.number === failure.version) {
    return error(`The deploy of version ${failure.version} failed at ${when(failure.at_ms)}`, newest.error, true);
  }
  return error(`Last failure, in version ${failure.version} at ${when(failure.at_ms)}`, failure.error, state === "restarting" || state === "failed");
}

const groups = (loops, isRunning) =>
  h(
    "section",
    { key: "groups" },
    h("h2", {}, "Groups"),
    table({
      columns: loopColumns(isRunning), rows: loops, key: (loop) => JSON.stringify([loop.kind, loop.group, loop.topics]), label: "Groups",
      empty: "The program has not reported any group.",
    }),
    loops.filter(({ processor }) => processor?.error).map(({ group, processor }) =>
      error(`Last error of group ${group}, ${duration(processor.error_age_s ?? 0)} ago`, processor.error, processor.state === "waiting")),
  );

/** The brokers keep a crashed processor's last state for a while, which must not look like a current one. */
function processorCell({ processor, is_stalled }, isRunning) {
  if (is_stalled) return deploymentState("stalled");
  if (!processor) return "–";
  const isOutdated = !isRunning && processor.state === "working";
  return isOutdated ? h("span", { class: "muted" }, "last reported as working") : processorState(processor.state);
}

const loopColumns = (isRunning) => [
  { label: "Group", cell: loopLink },
  { label: "Loop", wide: true, cell: (loop) => loop.kind },
  { label: "Topics", wide: true, cell: (loop) => loop.topics.map((topic, at) => [at ? ", " : "", h("a", { href: `/topics/${encodeURIComponent(topic)}` }, topic)]) },
  { label: "State", cell: (loop) => processorCell(loop, isRunning) },
  { label: "Succeeded", right: true, wide: true, cell: (loop) => amount(loop.succeeded) },
  { label: "Failed calls", right: true, wide: true, cell: (loop) => amount(loop.failed_calls) },
  { label: "Dead letters", right: true, wide: true, cell: (loop) => h("span", { class: loop.dead_letters ? "bad" : null }, amount(loop.dead_letters)) },
  { label: "Lag", right: true, cell: (loop) => optional(loop.lag) },
];

function versions(seen) {
  const columns = [
    { label: "Version", cell: (each) => [each.number, each.number === seen.version && h("span", { class: "badge current" }, "current")] },
    { label: "Deploy", cell: (each) => deploymentState(each.outcome) },
    { label: "Created", wide: true, cell: (each) => when(each.created_ms) },
    { label: "Code", right: true, wide: true, cell: (each) => bytes(each.code_bytes) },
    { label: "Replicas", right: true, wide: true, cell: (each) => count(each.replicas) },
    { label: "Reserves", wide: true, cell: (each) => each.reserves || "–" },
    { label: "Command", cell: (each) => h("code", { class: "wrapped" }, each.command) },
  ];
  return h(
    "section",
    { key: "versions" },
    h("h2", {}, "Versions"),
    table({ columns, rows: seen.versions, key: (each) => each.number, label: "Versions" }),
    seen.versions.filter((each) => each.note).map((each) => h("p", { class: "last-error muted" }, each.note)),
  );
}

const JOBS = [
  { label: "Job", cell: (job) => h("code", { class: "wrapped" }, job.job_id) },
  { label: "Version", right: true, cell: (job) => job.version },
  { label: "Replica", right: true, wide: true, cell: (job) => job.replica },
  { label: "State", cell: (job) => deploymentState(job.state) },
  { label: "Node", wide: true, cell: (job) => (job.node_id === null ? "–" : h("code", { title: job.node_id }, `${job.node_address ?? "–"} (${job.node_id.slice(0, 8)})`)) },
  { label: "Started", wide: true, cell: (job) => when(job.started_ms) },
  { label: "Last report", right: true, wide: true, cell: (job) => (job.report_age_s === null ? "–" : `${duration(job.report_age_s)} ago`) },
];
