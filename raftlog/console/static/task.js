// What the pages Tasks and Dead letters share: a list that goes on behind an id, and the details of one of them.

import { button, dialog, tell } from "./controls.js";
import { h } from "./dom.js";
import { factsLine, headerList, line, part } from "./record.js";

/** Each list reads records from the brokers, so it is asked for less often than numbers are. */
export const LIST_MS = 5000;

/** The beginning of a key or value. */
export const preview = (data) => h("span", { class: "line" }, data ? line(data, null) : h("span", { class: "none" }, "none"));

/** Whether a page of a list is all of it, so that its rows can be counted. */
export const isWhole = (view, found) => !found.has_more && !view.query.after;

/** The way to the next rows, and back to the first ones. */
export function pager(view, found, refresh) {
  if (isWhole(view, found)) return null;
  const go = (after) => () => {
    view.setQuery({ after });
    scrollTo(0, 0);
    refresh();
  };
  return h(
    "div",
    { class: "pages" },
    h("span", {}, `${found.rows.length} at a time, the oldest of each partition first`),
    button("First", go(null), { disabled: !view.query.after }),
    button("Next", go(found.rows.at(-1)?.id), { disabled: !found.has_more }),
  );
}

/**
 * Asks for a task or a dead letter, and shows it.
 *
 * path, query: what to ask. title: of the dialog. shows: the command that prints it, as `command` returns it.
 * facts: (found) => [name, value] each; those without a value are left out.
 * actions: (found) => [text, what opens its dialog] each.
 */
export async function showDetails(view, { path, query, title, shows, facts, actions }) {
  let found;
  try {
    found = await view.get(path, query);
  } catch (error) {
    return view.signal.aborted || tell(error.message, true);
  }
  if (document.querySelector("dialog[open]")) return; // a second click came before the answer
  const content = (name, title) => found[name] && part({}, found, name, title, found[name]);
  const element = dialog(view, title, (close) => h(
    "div",
    { class: "details" },
    factsLine(facts(found).filter(([, value]) => value !== null && value !== undefined)),
    found.reason && h("p", { class: "failure" }, found.reason),
    content("value", "Value"),
    content("result", "Result"),
    content("key", "Key"),
    headerList(found.headers),
    shows,
    h("div", { class: "outcome" }, h(
      "div",
      { class: "buttons" },
      button("Close", close),
      actions(found).map(([text, open]) => button(text, () => { close(); open(); })),
    )),
  ));
  element.querySelector(".outcome button").focus({ preventScroll: true });
  element.scrollTop = 0;
}
