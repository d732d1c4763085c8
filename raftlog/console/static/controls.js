// States, dialogs, and commands to copy.

import { h } from "./dom.js";
import { escaped } from "./format.js";

/** Shows a state, such as "alive", with a dot of its colour. */
export const state = (name) => h("span", { class: "state", "data-state": name }, name.replaceAll("_", " "));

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

/** Shows a `commandLine` with a button that copies it. It names the cluster, unless that is the default one. */
export function command(fixed, values, options) {
  const cluster = document.getElementById("cluster").textContent;
  const text = (["", "default"].includes(cluster) ? "" : `RAFTLOG_CLUSTER=${quoted(cluster)} `) + commandLine(fixed, values, options);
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

/** Asks before `act` is called, and shows why it has failed. `does`: the button's text; false: there is none. */
export function confirm(view, { title, text, does, act }) {
  dialog(view, title, (close) => {
    const failed = h("p", { class: "failure", role: "alert", hidden: true });
    const go = async (event) => {
      event.preventDefault();
      try {
        await act();
        close();
      } catch (error) {
        failed.textContent = error.message;
        failed.hidden = false;
      }
    };
    return [
      h("div", {}, text),
      failed,
      h(
        "form",
        { method: "dialog", onsubmit: (event) => event.submitter.value === "yes" && go(event) },
        h("button", { value: "no" }, "Cancel"),
        does && h("button", { class: "danger", value: "yes" }, does),
      ),
    ];
  });
}
