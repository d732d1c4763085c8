// What a page works with. A page's module exports `open(view)`, which is called when the page is opened.

import { ask } from "./api.js";
import { h, update } from "./dom.js";

export const EVERY_MS = 2000;

export class View {
  /**
   * main: the element for the page. params: the named parts of its path. go: (address, replace) opens a page.
   */
  constructor(main, params, go) {
    this.main = main;
    this.params = params;
    this.go = go;
    this.left = new AbortController();
    this.pulls = [];
  }

  /** Aborted when the user leaves the page. */
  get signal() {
    return this.left.signal;
  }

  /** Whether the console was started with --write. */
  get mayWrite() {
    return document.body.classList.contains("may-write");
  }

  /** Names the page in the browser's tab, if its path does not. */
  title(name) {
    document.title = `${name} – raftlog`;
  }

  /** The parameters behind "?" in the page's address. */
  get query() {
    return Object.fromEntries(new URLSearchParams(location.search));
  }

  /** Changes some of these parameters, so that the address can be copied. null and "" remove one. */
  setQuery(changes) {
    const query = new URLSearchParams(location.search);
    for (const [name, value] of Object.entries(changes)) {
      if (value === null || value === undefined || value === "") query.delete(name);
      else query.set(name, value);
    }
    history.replaceState(null, "", location.pathname + (query.size ? `?${query}` : ""));
  }

  /** Asks "/api/<path>", with parameters. Raises Failure (api.js). */
  get(path, query) {
    return ask(path, { query, signal: this.signal });
  }

  /** Has "/api/<path>" change something. Needs `raftlog console --write`. */
  post(path, body) {
    return ask(path, { body, signal: this.signal });
  }

  /** Shows these elements as the page. Only what differs from those before is changed. */
  show(...children) {
    if (!this.signal.aborted) update(this.main, ...children);
  }

  /**
   * Calls `pull` now and again and again, as long as the page is open and can be seen. If it fails, the page
   * says why, and the next call may succeed. Returns a function that calls it at once, as after a click, and
   * returns a promise for its end.
   */
  live(pull, every = EVERY_MS) {
    let timer;
    let running = null;
    let isWanted = false;
    const run = async () => {
      await null; // so that `running` is known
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
      return (running ??= run()); // one at a time, so that an old answer never replaces a newer one
    };
    const tick = () => document.hidden || again();
    document.addEventListener("visibilitychange", tick, { signal: this.signal });
    this.signal.addEventListener("abort", () => clearTimeout(timer));
    again();
    return again;
  }

  /** Says why the page cannot be shown; what it shows already stays. null: all is well again. */
  fail(error) {
    if (error && error.status === undefined) console.error(error); // a fault of the page itself
    const shown = this.main.querySelector(":scope > .failure");
    if (!error || error.status === 0 || error.status === 401) return shown?.remove(); // app.js says that
    const text = error.message;
    if (shown) update(shown, text);
    else this.main.prepend(h("p", { class: "failure", role: "alert", key: "failure" }, text));
    if (!this.main.querySelector("h1")) this.main.prepend(h("h1", {}, document.title.split(" – ")[0]));
  }

  /** Ends the page. */
  close() {
    this.left.abort();
  }
}
