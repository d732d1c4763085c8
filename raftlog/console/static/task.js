// Code shared by the Tasks and Dead letters pages: pagination by id, and the details dialog.

import { button, dialog, tell } from "./controls.js";
import { h } from "./dom.js";
import { factsLine, headerList, line, part } from "./record.js";

/** The refresh interval of these lists. It is longer than usual, because each refresh fetches records. */
export const LIST_MS = 5000;

/** Renders the beginning of a key or value. */
export const preview = (data) => h("span", { class: "line" }, data ? line(data, null) : h("span", { class: "none" }, "none"));

/** Returns whether this page holds the entire list, so that its row count is the total. */
export const isWhole = (view, found) => !found.has_more && !view.query.after;

/** Creates the First and Next pagination buttons. */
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
    h("span", {}, `${found.rows.length} shown, oldest first within each partition`),
    button("First", go(null), { disabled: !view.query.after }),
    button("Next", go(found.rows.at(-1)?.id), { disabled: !found.has_more }),
  );
}

/**
 * Fetches a task or a dead letter, and shows it in a dialog.
 *
 * path, query: The API request to send.
 * title: The dialog's title.
 * shows: The element with the equivalent shell command, as returned by `command`.
 * facts: (found) => a list of [name, value] pairs. Pairs without a value are omitted.
 * actions: (found) => a list of [button label, function that opens the action's dialog].
 */
export async function showDetails(view, { path, query, title, shows, facts, actions }) {
  let found;
  try {
    found = await view.get(path, query);
  } catch (error) {
    return view.signal.aborted || tell(error.message, true);
  }
  if (document.querySelector("dialog[open]")) return; // the user clicked twice, and the dialog is already open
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
