// The layout that all pages share: navigation, the health banner, keyboard shortcuts and the colour theme.

import { ask, takeToken } from "./api.js";
import { problemList, sentence, shell } from "./controls.js";
import { h, svg, update } from "./dom.js";
import { counted, time } from "./format.js";
import { ROUTES } from "./routes.js";
import { EVERY_MS, View } from "./view.js";

const main = document.getElementById("main");
let view = null;
let showsDeployments = null; // null until the server has responded

// -- pages ---------------------------------------------------------------------------------------------------

/** Returns the pages that the navigation and the keyboard shortcuts offer. */
const offered = () => ROUTES.filter((route) => route.icon && (!route.needsRay || showsDeployments));

function find(path) {
  const parts = path.split("/");
  for (const route of ROUTES) {
    const names = route.path.split("/");
    const fits = names.length === parts.length && names.every((name, at) => name.startsWith(":") || name === parts[at]);
    if (!fits || (route.needsRay && showsDeployments === false)) continue;
    const named = names.map((name, at) => [name.slice(1), parts[at]]).filter((_, at) => names[at].startsWith(":"));
    try {
      return { route, params: Object.fromEntries(named.map(([name, part]) => [name, decodeURIComponent(part)])) };
    } catch {
      return null; // invalid percent-encoding, such as "/topics/50%"
    }
  }
  return null;
}

async function openPage({ focus = true } = {}) {
  view?.close();
  if (showsDeployments === null && find(location.pathname)?.route.needsRay) {
    const before = view;
    await lookAtHealth();
    if (view !== before) return; // the user has opened another page meanwhile
  }
  const found = find(location.pathname);
  const mine = (view = new View(main, found?.params ?? {}, go));
  const name = Object.values(found?.params ?? {})[0] ?? found?.route.name ?? "Not found";
  document.title = `${name} – raftlog`;
  showNavigation();
  showHealth();
  if (!found) {
    update(main, h("h1", {}, "Page not found"), h("p", {}, h("a", { href: "/" }, "Overview")));
    return;
  }
  const page = await import(`./pages/${found.route.module}.js`);
  if (view !== mine) return;
  main.replaceChildren();
  scrollTo(0, 0);
  page.open(mine);
  if (focus && !main.contains(document.activeElement)) main.focus({ preventScroll: true });
}

/** Navigates to a URL within the console. */
function go(address, replace = false) {
  history[replace ? "replaceState" : "pushState"](null, "", address);
  openPage();
}

function showNavigation() {
  const here = location.pathname;
  const under = find(here)?.route.under;
  const items = offered().map((route) => {
    const isHere = route.path === (under ?? here);
    return h(
      "a",
      { key: route.path, href: route.path, "aria-current": isHere ? "page" : null, "aria-keyshortcuts": `g ${route.hotkey}` },
      svg("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: route.icon })),
      h("span", {}, route.name),
    );
  });
  update(document.getElementById("navigation"), items);
}

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[href^='/']");
  const isPlain = event.button === 0 && !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
  if (!link || !isPlain || event.defaultPrevented || link.target || link.hasAttribute("download")) return;
  event.preventDefault();
  go(link.getAttribute("href"));
});
// The URL of a restarted console may differ only in its token, for which the browser does not load the page again.
addEventListener("popstate", () => (takeToken() ? location.reload() : openPage()));

// -- health --------------------------------------------------------------------------------------------------

const SAYS = { well: "All is well", attention: "Attention", failing: "Failing", unknown: "No response" };

let health = null;

async function watchHealth() {
  if (!document.hidden) await lookAtHealth();
  setTimeout(watchHealth, EVERY_MS);
}

async function lookAtHealth() {
  try {
    const status = await ask("status");
    document.getElementById("cluster").textContent = status.cluster;
    document.body.classList.toggle("may-write", status.may_write);
    shell.variables = status.variables;
    if (showsDeployments !== status.shows_deployments) {
      showsDeployments = status.shows_deployments;
      showNavigation();
    }
    if (status.is_login_rejected) {
      health = { state: "failing", title: "Login rejected", text: `${status.trouble}. Start the console again with a valid login.` };
    } else if (status.trouble) {
      const last = status.at === null ? "" : ` The last response came at ${time(status.at)}.`;
      health = { state: "failing", title: "No broker responds", text: `${status.trouble}.${last} The console keeps trying.` };
    } else {
      health = { state: status.state, title: SAYS[status.state], text: status.state === "well" ? "" : status.says, problems: status.problems };
    }
  } catch (error) {
    health = { state: "failing", title: error.status === 401 ? "Not authorized" : "Disconnected", text: error.message };
  }
  showHealth();
}

/** Renders the health banner. It is one sentence, except on the Overview page, which lists each problem. */
function showHealth() {
  if (!health) return;
  const { state, title, text } = health;
  const problems = health.problems?.filter((each) => each.kind !== "behind") ?? []; // the Overview page has its own table of lagging replicas
  const element = document.getElementById("health");
  element.className = state;
  if (location.pathname !== "/" || problems.length < 2) return update(element, h("strong", {}, title), text && h("span", {}, sentence(text)));
  update(element, h("strong", {}, title), h("span", {}, counted(problems.length, "problem")), problemList(problems));
}

// Refresh the banner with the page, so that both show the same sample.
addEventListener("renewed", lookAtHealth);

// -- keys ----------------------------------------------------------------------------------------------------

let isGoing = false;

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input, textarea, select, [contenteditable]");
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "Escape" && isTyping) return event.target.blur();
  if (isTyping || document.querySelector("dialog[open]")) return;
  const route = isGoing && offered().find((each) => each.hotkey === event.key);
  isGoing = event.key === "g" && !isGoing;
  if (route) go(route.path);
  else if (event.key === "?") showKeys();
  else if (event.key === "/") {
    const search = main.querySelector("input[type=search]");
    if (!search) return;
    search.focus();
    search.select();
  } else return;
  event.preventDefault();
});

function showKeys() {
  const rows = offered().map((route) => [["g", route.hotkey], route.name]);
  rows.push([["/"], "Search"], [["Esc"], "Leave the search field, or close a dialog"], [["?"], "Show this list"]);
  const dialog = h(
    "dialog",
    { "aria-labelledby": "keys", onclose: () => dialog.remove() },
    h("h2", { id: "keys" }, "Keyboard shortcuts"),
    h("dl", { class: "keys" }, rows.map(([keys, what]) => [
      h("dt", {}, keys.map((key) => h("kbd", {}, key))),
      h("dd", {}, what),
    ])),
    h("form", { method: "dialog" }, h("button", {}, "Close")),
  );
  document.body.append(dialog);
  dialog.showModal();
}

document.getElementById("help").onclick = showKeys;

// -- light and dark ------------------------------------------------------------------------------------------

const THEMES = ["auto", "light", "dark"];

function showTheme() {
  const theme = localStorage.getItem("raftlog-theme") ?? "auto";
  document.documentElement.dataset.theme = theme;
  document.getElementById("theme").textContent = `Theme: ${theme}`;
  return theme;
}

document.getElementById("theme").onclick = () => {
  localStorage.setItem("raftlog-theme", THEMES[(THEMES.indexOf(showTheme()) + 1) % THEMES.length]);
  showTheme();
};

takeToken();
showTheme();
openPage({ focus: false });
watchHealth();
