// The View object that each page uses. A page's module exports `open(view)`, which is called on navigation.

import { ask } from "./api.js";
import { h, update } from "./dom.js";

export const EVERY_MS = 2000;

export class View {
  /**
   * `main` is the element that holds the page, `params` are the named segments of its path, and `go(address,
   * replace)` navigates to another page.
   */
  constructor(main, params, go) {
    this.main = main;
    this.params = params;
    this.go = go;
    this.left = new AbortController();
    this.pulls = [];
  }

  /** An AbortSignal that fires when the user leaves the page. */
  get signal() {
    return this.left.signal;
  }

  /** Whether the console was started with --write. */
  get mayWrite() {
    return document.body.classList.contains("may-write");
  }

  /** Sets the title of the browser tab, for pages whose path does not provide one. */
  title(name) {
    document.title = `${name} – raftlog`;
  }

  /** The query parameters in the page's URL. */
  get query() {
    return Object.fromEntries(new URLSearchParams(location.search));
  }

  /** Updates query parameters in the URL, so that it can be shared. A value of null or "" removes a parameter. */
  setQuery(changes) {
    const query = new URLSearchParams(location.search);
    for (const [name, value] of Object.entries(changes)) {
      if (value === null || value === undefined || value === "") query.delete(name);
      else query.set(name, value);
    }
    history.replaceState(null, "", location.pathname + (query.size ? `?${query}` : ""));
  }

  /** Sends a GET request to "/api/<path>". Throws Failure (api.js). */
  get(path, query) {
    return ask(path, { query, signal: this.signal });
  }

  /** Sends a POST request to "/api/<path>". Except for plans, this requires `raftlog console --write`. */
  post(path, body) {
    return ask(path, { body, signal: this.signal });
  }

  /** Renders these elements as the page, updating only what has changed. */
  show(...children) {
    if (!this.signal.aborted) update(this.main, ...children);
  }

  /**
   * Calls `pull` now, and then periodically while the page is open and visible. If a call fails, the page shows the
   * error and keeps polling. Returns a function that triggers an immediate refresh, for example after a click, and
   * that returns a promise for its completion.
   */
  live(pull, every = EVERY_MS) {
    let timer;
    let running = null;
    let isWanted = false;
    const run = async () => {
      await null; // yield, so that `running` is assigned before this function can reset it
      clearTimeout(timer);
      while (isWanted && !this.signal.aborted) {
        isWanted = false;
        try {
          await pull();
          this.fail(null);
          dispatchEvent(new Event("renewed"));
        } catch (error) {
          if (error.name !== "AbortError") this.fail(error);
        }
      }
      running = null;
      if (!this.signal.aborted) timer = setTimeout(tick, every);
    };
    const again = () => {
      isWanted = true;
      return (running ??= run()); // one at a time, so that an old response never replaces a newer one
    };
    const tick = () => document.hidden || again();
    document.addEventListener("visibilitychange", tick, { signal: this.signal });
    this.signal.addEventListener("abort", () => clearTimeout(timer));
    again();
    return again;
  }

  /** Shows an error above the page's current content, which is dimmed, or clears the error if `error` is null. */
  fail(error) {
    if (error && error.status === undefined) console.error(error); // not an API failure, so a bug in the page
    this.main.classList.toggle("outdated", Boolean(error));
    const shown = this.main.querySelector(":scope > .failure");
    if (!error || error.status === 0 || error.status === 401) return shown?.remove(); // the health banner shows these errors
    const text = error.message;
    if (shown) update(shown, text);
    else this.main.prepend(h("p", { class: "failure", role: "alert", key: "failure" }, text));
    if (!this.main.querySelector("h1")) this.main.prepend(h("h1", {}, document.title.split(" – ")[0]));
  }

  /** Closes the page, which aborts its requests and stops its polling. */
  close() {
    this.left.abort();
    this.main.classList.remove("outdated");
  }
}
