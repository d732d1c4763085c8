// The Deployments page: the state of each deployed program, as in `raftlog deployments list`.

import { copyable, inlineCommand, shell, state } from "../controls.js";
import { h } from "../dom.js";
import { amount, count } from "../format.js";
import { List } from "../table.js";
import { queueLink } from "./queues.js";
import { groupLink } from "./topics.js";

const GROUPS_MAX = 3;

export function open(view) {
  const list = new List(view, "name");
  const head = () => h("header", {}, h("h1", {}, "Deployments"), list.search("Search deployments"));
  view.show(head(), loading());
  list.refresh = view.live(async () => {
    const found = await load(view, "deployments", list.query, head);
    if (!found) return;
    view.show(
      head(),
      list.table(found, {
        columns: COLUMNS,
        key: (each) => each.name,
        label: "Deployments",
        what: "deployment",
        empty: ["This cluster has no deployments. To keep a program running, use ", inlineCommand("raftlog deploy NAME -- COMMAND"), "."],
      }),
      copyable(`${shell.variables}raftlog deployments list`),
    );
  });
}

/** Fills the page until the first response, which takes seconds if the console has to attach to Ray. */
export const loading = () => h("p", { class: "empty" }, "Waiting for the deployment supervisor…");

/**
 * Returns the response of the API. If the supervisor cannot be reached or the deployment does not exist, this
 * function replaces the page with `head()` and the error, and returns null. Other pages keep their content below
 * an error, but an outdated "running" or "no deployments" would mislead.
 */
export async function load(view, path, query, head) {
  try {
    return await view.get(path, query);
  } catch (error) {
    if (error.status !== 503 && error.status !== 404) throw error;
    const unknown = [
      h("strong", {}, "Cannot get the state of the deployments from their supervisor."),
      h("span", { class: "cause" }, `Cause: ${error.message}`),
      "The programs may still be running. The console keeps trying.",
    ];
    view.show(head(), h("section", {}, h("p", { class: "failure", role: "alert" }, error.status === 503 ? unknown : error.message)));
    return null;
  }
}

/** Shows the state of a deployment, a version or a job. The colour differs from that of a task in the same state. */
export const deploymentState = (name) => h("span", { class: "deployment" }, state(name));

/** Renders how many replicas are running, as a warning if some that should be are not. */
export function replicas({ state, running, replicas }) {
  const isShort = running < replicas && !["paused", "deleting"].includes(state);
  return h("span", { class: isShort ? "warn" : null }, `${count(running)} of ${count(replicas)}`);
}

/** Renders a number that is null if it is unknown. */
export const optional = (number) => (number === null ? "–" : amount(number));

/** Returns the loops that read for a group, which a program's own loop (`raftlog.ready`) does not. */
export const readingLoops = ({ loops }) => loops.filter((loop) => loop.kind !== "own");

/** Links to the page of a loop's queue or group. */
export const loopLink = ({ kind, group, topics }) =>
  h("a", { href: kind === "queue" ? queueLink({ topic: topics[0], group }) : groupLink(group), class: "long" }, group);

function groups(deployment) {
  const loops = readingLoops(deployment);
  if (!loops.length) return "–";
  const links = loops.slice(0, GROUPS_MAX).map((loop, at) => [at ? ", " : "", loopLink(loop), loop.kind === "queue" && h("span", { class: "muted" }, ` on ${loop.topics[0]}`)]);
  return [links, loops.length > GROUPS_MAX && ` and ${loops.length - GROUPS_MAX} more`];
}

const lastError = ({ last_error }) => h("span", { class: "excerpt" }, last_error);

const COLUMNS = [
  { name: "name", label: "Deployment", sorts: true, cell: (each) => h("a", { href: `/deployments/${encodeURIComponent(each.name)}`, class: "name" }, each.name) },
  { name: "version", label: "Version", right: true, wide: true, sorts: true, cell: (each) => [optional(each.version), each.new_version !== null && ` → ${each.new_version}`] },
  { name: "state", label: "State", sorts: true, cell: (each) => [deploymentState(each.state), h("div", { class: "narrow muted" }, lastError(each))] },
  { name: "running", label: "Replicas", right: true, sorts: true, cell: replicas },
  { name: "restarts", label: "Restarts", right: true, wide: true, sorts: true, cell: (each) => count(each.restarts) },
  { name: "lag", label: "Lag", right: true, wide: true, sorts: true, cell: (each) => optional(each.lag) },
  { label: "Groups", wide: true, cell: groups },
  { label: "Last error", wide: true, cell: (each) => (each.last_error ? lastError(each) : "–") },
];
