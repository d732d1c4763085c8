// Arranges a directed graph in columns from left to right, so that no edge passes through a box.

const COLUMN_GAP = 32;
const ROW_GAP = 16;
const LANE_GAP = 12; // between the edges that lead back, below the boxes
const SWEEPS = 4;

/**
 * Gives each vertex, which must have a `width` and a `height`, the position `x` and `y` of its top left corner.
 * Edges attach at `port` pixels below the top. Gives each edge an SVG `path`, and returns the size of the whole.
 */
export function layOut(vertices, edges) {
  assignColumns(vertices, edges);
  // An edge that spans several columns takes up a thin slot in each column that it crosses.
  const slots = [...vertices];
  for (const each of slots) Object.assign(each, { left: [], right: [] });
  for (const edge of edges.filter((each) => !each.isBack)) {
    edge.stops = [edge.from];
    for (let column = edge.from.column + 1; column <= edge.to.column; column++) {
      const next = column === edge.to.column ? edge.to : { column, width: 0, height: 2, port: 1, left: [], right: [] };
      if (next !== edge.to) slots.push(next);
      edge.stops.at(-1).right.push(next);
      next.left.push(edge.stops.at(-1));
      edge.stops.push(next);
    }
  }
  const columns = [];
  for (const each of slots) (columns[each.column] ??= []).push(each);
  assignRows(columns);
  const back = edges.filter((each) => each.isBack);
  const margin = back.length ? COLUMN_GAP / 2 : 0;
  const top = Math.min(...slots.map((each) => each.y));
  let x = margin;
  for (const column of columns) {
    const width = Math.max(...column.map((each) => each.width));
    for (const each of column) Object.assign(each, { x: x + (width - each.width) / 2, y: Math.round(each.y - top), start: x, end: x + width });
    // Many edges that fan out need more room, or they would merge into one vertical line.
    const rise = Math.max(0, ...column.flatMap((each) => each.right.map((next) => Math.abs(level(next) - top - level(each)))));
    x += width + COLUMN_GAP + Math.min(Math.round(rise / 100) * 6, COLUMN_GAP);
  }
  const bottom = Math.max(...slots.map((each) => each.y + each.height));
  for (const edge of edges) edge.path = edge.isBack ? pathBack(edge, bottom + (back.indexOf(edge) + 1) * LANE_GAP) : pathThrough(edge.stops);
  return { width: columns.at(-1)[0].end + margin + 2, height: bottom + back.length * LANE_GAP + 2 };
}

const level = (slot) => slot.y + slot.port;

/** Marks the edges that close a cycle with `isBack`, and puts each vertex to the right of those that feed it. */
function assignColumns(vertices, edges) {
  const exits = new Map(vertices.map((each) => [each, []]));
  for (const edge of edges) exits.get(edge.from).push(edge);
  const fed = new Set(edges.map((each) => each.to));
  const [seen, open, finished] = [new Set(), new Set(), []];
  const visit = (vertex) => {
    if (seen.has(vertex)) return;
    seen.add(vertex);
    open.add(vertex);
    for (const edge of exits.get(vertex)) {
      edge.isBack = open.has(edge.to);
      visit(edge.to);
    }
    open.delete(vertex);
    finished.push(vertex);
  };
  // A cycle that nothing feeds begins at the first of its topics.
  [...vertices.filter((each) => !fed.has(each)), ...vertices.filter((each) => each.topic), ...vertices].forEach(visit);
  const nextOf = (vertex) => exits.get(vertex).filter((each) => !each.isBack).map((each) => each.to);
  for (const vertex of vertices) vertex.column = 0;
  for (const vertex of finished.toReversed()) for (const next of nextOf(vertex)) next.column = Math.max(next.column, vertex.column + 1);
  // Move a short branch next to the join that it feeds.
  for (const vertex of finished) if (nextOf(vertex).length) vertex.column = Math.min(...nextOf(vertex).map((each) => each.column)) - 1;
}

/** Moves each slot towards its neighbours, alternately those on its left and on its right, which untangles edges. */
function assignRows(columns) {
  for (const column of columns) stack(column, () => 0);
  for (let sweep = 0; sweep <= 2 * SWEEPS; sweep++) {
    const side = sweep % 2 ? "right" : "left";
    for (const column of sweep % 2 ? columns.toReversed() : columns) {
      const mean = (slots) => slots.reduce((sum, each) => sum + level(each), 0) / slots.length;
      const wanted = new Map(column.map((each) => [each, mean(each[side].length ? each[side] : [each])]));
      column.sort((one, other) => wanted.get(one) - wanted.get(other));
      stack(column, (each) => wanted.get(each));
    }
  }
}

/** Places the slots of a column in order. Slots that would overlap form a block around the level that they want. */
function stack(column, wantedLevel) {
  const blocks = [];
  for (const slot of column) {
    let block = { slots: [slot], y: wantedLevel(slot) - slot.port, height: slot.height + ROW_GAP };
    while (blocks.length && blocks.at(-1).y + blocks.at(-1).height > block.y) {
      const above = blocks.pop();
      const slots = [...above.slots, ...block.slots];
      const y = (above.y * above.slots.length + (block.y - above.height) * block.slots.length) / slots.length;
      block = { slots, y, height: above.height + block.height };
    }
    blocks.push(block);
  }
  for (let { slots, y } of blocks) {
    for (const slot of slots) [slot.y, y] = [y, y + slot.height + ROW_GAP];
  }
}

const arrowInto = (vertex) => `H${vertex.x - 1} m-5,-4 l5,4 l-5,4`;

function pathThrough(stops) {
  const curves = stops.slice(1).map((to, at) => {
    const [from, end] = [stops[at], to.start - 7];
    const middle = (from.end + end) / 2;
    return `H${from.end} C${middle},${level(from)} ${middle},${level(to)} ${end},${level(to)}`;
  });
  return `M${stops[0].x + stops[0].width},${level(stops[0])} ${curves.join(" ")} ${arrowInto(stops.at(-1))}`;
}

/** Leads down between two columns, to the left below all boxes, and up again. */
function pathBack({ from, to }, lane) {
  const down = `M${from.x + from.width},${level(from)} H${from.end + 6} q6,0 6,6 V${lane - 6} q0,6 -6,6`;
  return `${down} H${to.start - 9} q-6,0 -6,-6 V${level(to) + 6} q0,-6 6,-6 ${arrowInto(to)}`;
}
