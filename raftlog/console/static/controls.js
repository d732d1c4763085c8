// States, dialogs, tabs, and commands to copy.

import { h } from "./dom.js";
import { amount, escaped } from "./format.js";

const TOLD_MS = 8000;

/** Shows a state, such as "alive", with a dot of its colour. */
export const state = (name) => h("span", { class: "state", "data-state": name }, name.replaceAll("_", " "));

/** A sentence, with its plain commands as code. One with quotes stays as it is: a name in it may have backticks. */
export const sentence = (text) => text.split(/`(raftlog [^`']*)`/).map((part, at) => (at % 2 ? h("code", {}, part) : part));

/** Shows what is wrong, and what to do. */
export const problemList = (found) =>
  h("ul", { class: "problems" }, found.map((each) => h("li", { class: each.severity }, h("strong", {}, each.what), ": ", sentence(each.do))));

/** Quotes an argument of a shell command if it needs that. A terminal may obey what is pasted into it. */
function quoted(text) {
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(text)) return text;
  if (escaped(text) === text) return `'${text.replaceAll("'", "'\\''")}'`;
  return `$'${escaped(text.replace(/[\\']/g, "\\$&"))}'`;
}

/**
 * A shell command in which every value is one word, and never an option.
 * fixed: its first words. values: its arguments. options: [name, value] each.
 */
export function commandLine(fixed, values = [], options = []) {
  const [given, named] = [values.map(String), options.flat().map(String)];
  const words = given.some((each) => each.startsWith("-")) ? [...named, "--", ...given] : [...given, ...named];
  return [fixed, ...words.map(quoted)].join(" ");
}

/** What stands before each command, so that it reaches the console's cluster: `Shell.variables` of commands.py. */
export const shell = { variables: "" };

/** Shows a `commandLine` that only reads. Those that change something are made by their actions. */
export function command(fixed, values, options) {
  return copyable(shell.variables + commandLine(fixed, values, options));
}

/** Shows a whole command, with a button that copies it. */
export function copyable(text) {
  const copy = async (event) => {
    const button = event.currentTarget;
    await navigator.clipboard.writeText(text);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  return h("div", { class: "command" }, h("code", {}, text), h("button", { type: "button", onclick: copy }, "Copy"));
}

/**
 * Opens a dialog, which closes with the page. content: its elements, or (close) => them.
 */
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

/** Says for some seconds what was done, on whatever page. What has failed stays until a click or Escape. */
export function tell(text, hasFailed = false) {
  const element = document.getElementById("told");
  clearTimeout(fading);
  element.replaceChildren(h("p", { class: hasFailed ? "bad" : null, onclick: () => element.replaceChildren() }, text));
  if (!hasFailed) fading = setTimeout(() => element.replaceChildren(), TOLD_MS);
}

addEventListener("keydown", (event) => event.key === "Escape" && document.getElementById("told").replaceChildren());

/** Links to the parts of one page. tabs: [{ name, href, number, isHere, isBad }]. */
export const tabs = (label, all) =>
  h("nav", { class: "tabs", "aria-label": label }, all.map(({ name, href, number, isHere, isBad }) =>
    h("a", { href, "aria-current": isHere ? "page" : null }, name, typeof number === "number" && [" ", h("span", { class: isBad ? "number bad" : "number" }, amount(number))])));

/** A button. settings: more attributes. */
export const button = (text, onclick, settings = {}) => h("button", { type: "button", onclick, ...settings }, text);

/** The address of a page, without the parameters that are null or undefined. */
export function link(path, parameters) {
  return `${path}?${new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== null && value !== undefined))}`;
}
