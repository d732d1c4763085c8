// Line charts of values over time.

import { h, svg } from "./dom.js";
import { duration, hour, time } from "./format.js";

const WIDTH = 1000;
const HEIGHT = 100;

/**
 * Creates a chart of values over time.
 *
 * lines: [{ label, points: [[seconds, value], …] }].
 * format: (value) => text.
 * label: A description of the chart for screen readers.
 * span: The maximum number of seconds that the chart covers.
 */
export function chart({ lines, format, label, span }) {
  const all = lines.flatMap((line) => line.points);
  if (lines.some((line) => line.points.length < 2)) return h("p", { class: "chart empty" }, "There is too little data for a chart so far.");
  const to = Math.max(...all.map(([at]) => at));
  const from = Math.max(to - span, Math.min(...all.map(([at]) => at)));
  const top = nice(Math.max(...all.map(([, value]) => value)));
  const x = (at) => ((at - from) / Math.max(to - from, 1)) * WIDTH;
  const y = (value) => HEIGHT - (value / top) * HEIGHT;
  const drawn = lines.map((line, number) => {
    const path = line.points.map(([at, value]) => `${x(at).toFixed(1)},${y(value).toFixed(2)}`).join("L");
    const [first, last] = [line.points[0], line.points.at(-1)];
    return svg("g", { class: `line-${number + 1}` }, [
      svg("path", { class: "area", d: `M${x(first[0]).toFixed(1)},${HEIGHT}L${path}L${x(last[0]).toFixed(1)},${HEIGHT}Z` }),
      svg("path", { class: "line", d: `M${path}` }),
    ]);
  });
  const now = lines.map((line) => `${line.label} ${format(line.points.at(-1)?.[1] ?? 0)}`).join(", ");
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    const at = from + ((event.clientX - box.left) / box.width) * (to - from);
    showValues(event, box, lines, at, format);
  };
  return h(
    "figure",
    { class: "chart" },
    h("div", { class: "scale", "aria-hidden": "true" }, h("span", { class: "top" }, format(top)), h("span", { class: "middle" }, format(top / 2)), h("span", {}, "0")),
    h("div", { class: "plot", onpointermove: point, onpointerdown: point, onpointerleave: hideValues },
      svg(
        "svg",
        { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${label}: now ${now}` },
        svg("path", { class: "grid", d: `M0,0H${WIDTH}M0,${HEIGHT / 2}H${WIDTH}M0,${HEIGHT}H${WIDTH}` }),
        drawn,
      ),
    ),
    h("figcaption", { "aria-hidden": "true" }, h("span", {}, `${duration(to - from)} ago`), h("span", {}, hour(to))),
  );
}

/** Rounds up to 1, 2 or 5 times a power of ten, so that the scale does not change with every value. */
function nice(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [1, 2, 5, 10].map((each) => each * unit).find((each) => each >= value);
}

const values = h("div", { class: "values", hidden: true });
const cross = h("div", { class: "cross", hidden: true });

function showValues(event, box, lines, at, format) {
  const rows = lines.map((line) => {
    const nearest = line.points.reduce((best, each) => (Math.abs(each[0] - at) < Math.abs(best[0] - at) ? each : best));
    return h("div", {}, `${line.label} `, h("strong", {}, format(nearest[1])));
  });
  values.replaceChildren(h("div", { class: "muted" }, time(at)), ...rows);
  if (!values.isConnected) document.body.append(values, cross);
  values.hidden = cross.hidden = false;
  const isRight = event.clientX > innerWidth - 220;
  values.style.translate = `${event.clientX + (isRight ? -16 - values.offsetWidth : 16)}px ${box.top + 8}px`;
  cross.style.translate = `${event.clientX}px ${box.top}px`;
  cross.style.height = `${box.height}px`;
}

/** Hides the tooltip and the crosshair that follow the pointer. */
export function hideValues() {
  values.hidden = cross.hidden = true;
}

/** Creates a sparkline for a table. `points` is [[seconds, value], …], and `label` is for screen readers. */
export function spark(points, label) {
  if (points.length < 2) return h("span", { class: "muted" }, "–");
  const [from, to] = [points[0][0], points.at(-1)[0]];
  const top = Math.max(...points.map(([, value]) => value), 1);
  const place = ([at, value]) => `${(((at - from) / Math.max(to - from, 1)) * 100).toFixed(1)},${(21 - (value / top) * 20).toFixed(1)}`;
  const path = points.map(place).join("L");
  return svg(
    "svg",
    { class: "spark", viewBox: "0 0 100 22", preserveAspectRatio: "none", role: "img", "aria-label": label },
    svg("path", { class: "area", d: `M0,22L${path}L100,22Z` }),
    svg("path", { class: "line", d: `M${path}` }),
  );
}
