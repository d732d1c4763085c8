// Turns the groups that the server has found into a graph of groups and topics, and folds what is far away.

/** The limits of what is drawn before the user unfolds anything. The page's own stages are always drawn. */
const GROUPS_MAX = 12;
const STEPS_MAX = 4; // from one group to the next, starting at the page's own stages
const FAN_MAX = 4; // the neighbours on one side of a vertex

const SIDES = ["before", "after"];

/**
 * Returns the vertices and edges to draw. A vertex has an `id`, and one of `node` (a group from the server),
 * `topic` and `folded` (the neighbours that it stands for). `unfolded` holds the ids of the folds that the user
 * has opened.
 */
export function foldedGraph(flow, unfolded) {
  const { vertices, edges } = wholeGraph(flow);
  const own = vertices.filter((each) => each.node?.pipeline === flow.pipeline);
  const steps = new Map(own.map((each) => [each, 0])); // the vertices to draw, with their distances
  const slowest = vertices.find((each) => each.isSlowest);
  if (slowest) pathTo(slowest, own).forEach((each, at) => steps.set(each, Math.floor(at / 2)));
  // The chain comes first, so that unrelated readers of its topics cannot use up the room.
  for (const isWanted of [(each) => each.isInChain, () => true]) {
    for (const [vertex, distance] of steps) {
      for (const side of SIDES) {
        const hidden = vertex[side].filter((each) => !steps.has(each) && isWanted(each));
        let room = FAN_MAX - vertex[side].filter((each) => steps.has(each)).length;
        if (vertex.topic) room = distance < STEPS_MAX ? Math.min(room, GROUPS_MAX - [...steps.keys()].filter((each) => each.node).length) : 0;
        for (const each of hidden.sort(byUrgency).slice(0, Math.max(room, 0))) steps.set(each, distance + (each.node ? 1 : 0));
      }
    }
  }
  const shown = new Set(steps.keys());
  for (const vertex of shown) {
    for (const side of SIDES) {
      const hasFewTopics = vertex.node && vertex[side].length <= FAN_MAX;
      if (hasFewTopics || unfolded.has(foldId(vertex, side))) for (const each of vertex[side]) shown.add(each);
    }
  }
  // The layout begins a cycle at its first topic, which should be an input of the page's own pipeline.
  const ordered = new Set([...own.flatMap((each) => each.before), ...vertices]);
  const drawn = { vertices: [...ordered].filter((each) => shown.has(each)), edges: edges.filter(({ from, to }) => shown.has(from) && shown.has(to)) };
  for (const vertex of shown) {
    for (const side of SIDES) {
      const fold = { id: foldId(vertex, side), side, folded: vertex[side].filter((each) => !shown.has(each)) };
      if (!fold.folded.length) continue;
      drawn.vertices.push(fold);
      drawn.edges.push(side === "before" ? { from: fold, to: vertex } : { from: vertex, to: fold });
    }
  }
  return drawn;
}

const foldId = (vertex, side) => `${side} ${vertex.id}`;

/** Returns whether a vertex is a processor that does not make progress, and was not told to stop. */
export const isInTrouble = ({ node }) => ["waiting", "stuck", "failed", "lost"].includes(node?.stage.state);

// Lag does not count, because the picture would change at every refresh.
const byUrgency = (one, other) => isInTrouble(other) - isInTrouble(one);

function wholeGraph({ nodes, slowest }) {
  const edges = [];
  const connect = (from, to, isRejects = false) => {
    edges.push({ from, to, isRejects });
    from.after.push(to);
    to.before.push(from);
  };
  const groups = nodes.map((node) => ({
    id: node.kind === "queue" ? `queue ${node.reads[0]} ${node.stage.group}` : `group ${node.stage.group}`,
    node, isInChain: node.is_in_chain, isSlowest: node.kind !== "queue" && node.stage.group === slowest, before: [], after: [],
  }));
  const names = nodes.flatMap((node) => [...node.reads, ...node.writes]).sort();
  const topics = new Map(names.map((topic) => [topic, { id: `topic ${topic}`, topic, before: [], after: [], readers: [] }]));
  for (const group of groups) for (const name of group.node.reads) topics.get(name).readers.push(group);
  for (const group of groups) {
    const { writes, dead, late, pipeline, stage } = group.node;
    for (const topic of [...new Set(writes)].map((name) => topics.get(name))) {
      const isRejects = topic.topic !== stage.sink && (Object.hasOwn(dead, topic.topic) || Object.hasOwn(late, topic.topic));
      // The topic between two stages is not drawn. Neither is one with dead letters or late records that
      // nobody reads, because the stage's own box links to it.
      if (pipeline !== stage.group && !isRejects && topic.readers.length) for (const reader of topic.readers.splice(0)) connect(group, reader);
      else if (!isRejects || topic.readers.length) connect(group, topic, isRejects);
    }
  }
  for (const topic of topics.values()) {
    for (const reader of topic.readers) connect(topic, reader);
    topic.isInChain = [...topic.before, ...topic.after].some((each) => each.isInChain);
  }
  return { vertices: [...groups, ...[...topics.values()].filter((each) => each.before.length + each.after.length)], edges };
}

/** Returns the shortest path within the chain from one of the vertices in `start` to `goal`. */
function pathTo(goal, start) {
  const paths = new Map(start.map((each) => [each, [each]]));
  for (const [vertex, path] of paths) {
    if (vertex === goal) return path;
    for (const each of [...vertex.before, ...vertex.after]) if (each.isInChain && !paths.has(each)) paths.set(each, [...path, each]);
  }
  return [];
}
