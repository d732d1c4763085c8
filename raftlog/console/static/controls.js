// Shared UI components: state labels, dialogs, tabs and copyable commands.

import { h } from "./dom.js";
import { amount, escaped } from "./format.js";

const TOLD_MS = 8000;

/** Shows a state, such as "alive", with a coloured dot. */
export const state = (name) => h("span", { class: "state", "data-state": name }, name.replaceAll("_", " "));

/**
 * Renders a message, formatting raftlog commands in backticks as code. A command that contains quotes is left as
 * text, because a quoted name may itself contain backticks.
 */
export const sentence = (text) => text.split(/`(raftlog [^`']*)`/).map((part, at) => (at % 2 ? h("code", {}, part) : part));

/** Lists problems, each with its remedy. */
export const problemList = (found) =>
  h("ul", { class: "problems" }, found.map((each) => h("li", { class: each.severity }, h("strong", {}, each.what), ": ", sentence(each.do))));

/** Quotes a shell argument if necessary. Control characters are escaped, because a terminal may act on them. */
function quoted(text) {
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(text)) return text;
  if (escaped(text) === text) return `'${text.replaceAll("'", "'\\''")}'`;
  return `$'${escaped(text.replace(/[\\']/g, "\\$&"))}'`;
}

/**
 * Builds a command line in which each value is quoted as one word and cannot be mistaken for an option. `fixed` is
 * its first words, `values` are its arguments, and `options` is a list of [name, value] pairs.
 */
export function commandLine(fixed, values = [], options = []) {
  const [given, named] = [values.map(String), options.flat().map(String)];
  const words = given.some((each) => each.startsWith("-")) ? [...named, "--", ...given] : [...given, ...named];
  return [fixed, ...words.map(quoted)].join(" ");
}

/** The environment variables that point a command at the console's cluster (`Shell.variables` in commands.py). */
export const shell = { variables: "" };

/** Shows a read-only command. Commands that change the cluster come from the server, in the action's plan. */
export function command(fixed, values, options) {
  return copyable(shell.variables + commandLine(fixed, values, options));
}

/** Shows a command for the console's cluster within a sentence. */
export const inlineCommand = (fixed) => h("code", {}, shell.variables + fixed);

/** Shows a command with a Copy button. */
export function copyable(text) {
  const copy = async (event) => {
    const button = event.currentTarget;
    await navigator.clipboard.writeText(text);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  return h("div", { class: "command" }, h("code", {}, text), h("button", { type: "button", onclick: copy }, "Copy"));
}

/** Opens a dialog that closes when the user leaves the page. `content` is its elements, or (close) => elements. */
export function dialog(view, title, content) {
  const close = () => element.close();
  const element = h(
    "dialog",
    { "aria-label": title, onclose: () => element.remove() },
    h("h2", {}, title),
    typeof content === "function" ? content(close) : content,
  );
  view.signal.addEventListener("abort", () => element.remove());
  document.body.append(element);
  element.showModal();
  return element;
}

let fading;

/** Shows a notification for a few seconds, even across pages. An error stays until a click or Escape. */
export function tell(text, hasFailed = false) {
  const element = document.getElementById("told");
  clearTimeout(fading);
  element.replaceChildren(h("p", { class: hasFailed ? "bad" : null, onclick: () => element.replaceChildren() }, text));
  if (!hasFailed) fading = setTimeout(() => element.replaceChildren(), TOLD_MS);
}

addEventListener("keydown", (event) => event.key === "Escape" && document.getElementById("told").replaceChildren());

/** Creates a tab bar. `all` is a list of { name, href, number, isHere, isBad }. */
export const tabs = (label, all) =>
  h("nav", { class: "tabs", "aria-label": label }, all.map(({ name, href, number, isHere, isBad }) =>
    h("a", { href, "aria-current": isHere ? "page" : null }, name, typeof number === "number" && [" ", h("span", { class: isBad ? "number bad" : "number" }, amount(number))])));

/** Creates a button. `settings` holds additional attributes. */
export const button = (text, onclick, settings = {}) => h("button", { type: "button", onclick, ...settings }, text);

/** Builds the URL of a page, omitting the parameters that are null or undefined. */
export function link(path, parameters) {
  return `${path}?${new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== null && value !== undefined))}`;
}
