// The Records page: browses and searches a topic, or follows it live.

import { download, lines } from "../api.js";
import { markerOf } from "../content.js";
import { button, command, link, shell } from "../controls.js";
import { h, update } from "../dom.js";
import { count, counted, total, withoutLeader } from "../format.js";
import { heads, isRecord, keyWidth, recordRow } from "../record.js";
import { sendRecord } from "../send.js";

const PAGE = 50;
const LIVE_MAX = 500;
const ROWS_MAX = 5000;
const KEY_MIN = 8;
const KEY_MAX = 20;
const SLOW_MS = 300;
const PARTITIONS_LISTED = 200;
const FROM = [["newest", "Newest first"], ["oldest", "Oldest first"], ["offset", "From an offset"], ["time", "From a time"], ["live", "Live"]];

export async function open(view) {
  const { topic } = view.query;
  if (!topic) return choose(view);
  view.title(topic);
  const page = new Page(view, topic);
  try {
    const [found, status] = await Promise.all([view.get(`topics/${encodeURIComponent(topic)}`), view.get("status")]);
    shell.variables = status.variables; // needed for the commands that the page shows
    page.show(found.summary.partitions);
    page.search();
  } catch (error) {
    if (!view.signal.aborted) view.fail(error);
  }
}

// -- no topic yet --------------------------------------------------------------------------------------------

function choose(view) {
  const list = h("ul", { class: "choices", own: true });
  let latest = null;
  const input = h("input", {
    type: "search",
    placeholder: "Choose a topic",
    "aria-label": "Choose a topic",
    oninput: () => (latest = refresh()),
    onkeydown: async (event) => {
      if (event.key !== "Enter") return;
      await latest; // wait for the results of the complete search text
      list.querySelector("a")?.click();
    },
  });
  view.show(h("h1", {}, "Records"), h("div", { class: "chooser" }, input, list));
  input.focus();
  const refresh = view.live(async () => {
    const found = await view.get("topics", { search: input.value, rows: 20 });
    update(list, found.rows.length
      ? found.rows.map(({ name, records }) => h("li", { key: name }, h("a", { href: `/records?topic=${encodeURIComponent(name)}` }, h("strong", {}, name), h("span", {}, total(records, (known) => counted(known, "record"))))))
      : h("li", { class: "muted" }, "No matching topic."));
  });
}

// -- a topic's records ---------------------------------------------------------------------------------------

class Page {
  constructor(view, topic) {
    this.view = view;
    this.topic = topic;
    this.running = null;
    this.ranges = new Map();
    this.status = h("p", { role: "status", class: "search-status" });
    this.bar = h("progress", { max: 1, value: 0, "aria-label": "Search progress", hidden: true });
    this.omitted = h("div", { class: "omitted" });
    this.shell = h("div", { class: "shell" });
    this.rows = h("ol", { class: "records", "aria-label": `Records of ${topic}`, onkeydown: move });
    this.list = h("div", { class: "list" }, heads(), this.rows);
    this.before = h("div", { class: "more" });
    this.after = h("div", { class: "more" });
    this.searches = 0;
    this.submit = h("button", { class: "main", onclick: (event) => this.press(event) }, "Search");
    view.signal.addEventListener("abort", () => this.stop());
  }

  /** The search parameters in the page's URL. */
  get wish() {
    const { from = "newest", at = "", partitions, key, search, hidden } = this.view.query;
    return { from, at, partitions, key, search, hidden };
  }

  show(partitions) {
    const { from, at, partitions: chosen = "", key = "", search = "", hidden } = this.wish;
    const place = h("input", { name: "at", value: from === "time" ? localTime(at) : at, required: true });
    const dress = () => {
      const kind = start.value;
      place.hidden = place.disabled = kind !== "offset" && kind !== "time";
      place.type = kind === "time" ? "datetime-local" : "number";
      if (kind === "time") place.step = 1;
      else place.min = 0;
      place.setAttribute("aria-label", kind === "time" ? "Time, in your time zone" : "Offset");
    };
    const start = h("select", { name: "from", "aria-label": "Starting point", value: from, onchange: () => { place.value = ""; dress(); if (place.hidden) form.requestSubmit(); else place.focus(); } },
      FROM.map(([value, text]) => h("option", { value }, text)));
    dress();
    const submit = () => form.requestSubmit();
    const form = h(
      "form",
      { class: "search", role: "search", onsubmit: (event) => { event.preventDefault(); this.change(new FormData(form)); } },
      start,
      place,
      partitions > 1 && (partitions <= PARTITIONS_LISTED
        ? h("select", { name: "partitions", "aria-label": "Partition", value: chosen, onchange: submit },
            h("option", { value: "" }, `All ${partitions} partitions`),
            chosen.includes(",") && h("option", { value: chosen }, `Partitions ${chosen}`),
            Array.from({ length: partitions }, (_, each) => h("option", { value: each }, `Partition ${each}`)))
        : h("input", { name: "partitions", value: chosen, placeholder: `All ${count(partitions)} partitions`, "aria-label": "Partitions, separated by commas", pattern: "[0-9, ]*" })),
      h("input", { name: "key", value: key, placeholder: "Key", "aria-label": "Exact key", title: "Matches this exact key. Enter bytes as hex:00ff" }),
      h("input", { name: "search", type: "search", value: search, placeholder: "Search records  /", "aria-label": "Search keys, values and headers", "aria-keyshortcuts": "/", title: "Searches keys, values and headers. An all-lowercase search ignores case. Enter bytes as hex:00ff" }),
      this.submit,
      h("label", { title: "Include the records of aborted and open transactions, and transaction markers" },
        h("input", { type: "checkbox", name: "hidden", value: "1", checked: hidden === "1", onchange: submit }), " show aborted"),
    );
    this.view.show(
      h("nav", { class: "trail", "aria-label": "Breadcrumb" }, h("a", { href: "/topics" }, "Topics"), " ", h("a", { href: `/topics/${this.topic}` }, this.topic)),
      h("header", {}, h("h1", {}, `Records of ${this.topic}`), h("a", { class: "button", href: "/records" }, "Switch topic"), button("Send a record…", () => sendRecord(this.view, this.topic, () => this.sent()))),
      form,
      h("div", { class: "found" }, this.status, this.bar),
      this.omitted,
      this.shell,
      this.before,
      this.list,
      this.after,
    );
    new IntersectionObserver((entries) => {
      const more = this.after.querySelector("button");
      if (entries.some((entry) => entry.isIntersecting) && scrollY > 0 && !this.running) more?.click();
    }, { rootMargin: "400px" }).observe(this.after);
  }

  /**
   * Stops the search if the user pressed the button while it reads "Stop". Pressing Enter in a field also fires a
   * click on the button, but must start a new search instead.
   */
  press(event) {
    const isPressed = event.detail > 0 || document.activeElement === this.submit;
    if (!isPressed || !this.running || this.submit.textContent !== "Stop") return;
    event.preventDefault();
    this.stop();
  }

  change(form) {
    const given = Object.fromEntries(form);
    const at = given.from === "time" ? `${new Date(given.at).getTime()}` : given.at;
    this.view.setQuery({ partitions: null, hidden: null, ...given, at, from: given.from === "newest" ? null : given.from });
    this.search();
  }

  // -- searching -----------------------------------------------------------------------------------------------

  stop() {
    this.running?.abort();
    this.running = null;
  }

  /** Starts a new search with the parameters in the URL. */
  search() {
    this.stop();
    this.searches += 1;
    const wish = this.wish;
    const { from, at, ...others } = wish;
    const query = { topic: this.topic, ...others };
    this.marked = markerOf(wish.search);
    this.ranges = new Map();
    this.rows.replaceChildren();
    this.keyWidth = KEY_MIN;
    update(this.before);
    update(this.after);
    update(this.shell);
    update(this.omitted);
    update(this.status, "Searching…");
    if (from === "live") return this.follow({ ...query, follow: 1 }, { records: 0, shown: 0, open: new Map() });
    const begin = { newest: "end", oldest: "start", offset: at, time: `@${at}` }[from] ?? "end";
    this.page({ ...query, from: begin, count: PAGE }, this.after);
    return undefined;
  }

  /** Loads the next page of rows, above or below the list depending on which container `more` is. */
  async page(query, more) {
    const isAbove = more === this.before;
    const mine = this.searches;
    let { next = null, received = 0 } = query;
    let isAtEnd = false;
    update(more);
    const isWhole = await this.read(query, (line) => {
      next = line.next ?? next;
      this.total = line.total ?? this.total;
      isAtEnd = line.end ?? isAtEnd;
      received += line.rows?.length ?? 0;
      if (line.unavailable) this.showOmitted(line);
      if (line.rows) this.add(line.rows, isAbove);
      if (line.looked_at !== undefined) this.progress(line.looked_at, isAtEnd);
    });
    if (this.view.signal.aborted || mine !== this.searches) return;
    if (next === null) return void update(this.status); // the search was rejected, so clear the previous search's status
    const go = () => this.page({ next, received, count: PAGE }, more);
    const say = isWhole ? `Load ${PAGE} ${isAbove ? "earlier records" : "more"}` : "Continue searching";
    if (!isAtEnd) update(more, h("button", { type: "button", onclick: go }, say));
    const { from, at, ...others } = this.wish;
    if ((from === "offset" || from === "time") && !isAbove && !this.before.hasChildNodes()) {
      const begin = { topic: this.topic, ...others, from: from === "time" ? `@${at}` : at, order: "newest", count: PAGE };
      update(this.before, h("button", { type: "button", onclick: () => this.page(begin, this.before) }, `Load ${PAGE} earlier records`));
    }
    this.showCommand();
  }

  /** Passes each line of a streamed response to `take`. Returns whether the response was read to its end. */
  async read(query, take) {
    this.stop();
    const mine = (this.running = new AbortController());
    const slow = setTimeout(() => (this.submit.textContent = "Stop"), SLOW_MS);
    this.view.fail(null);
    try {
      for await (const some of lines("records", { query, signal: mine.signal })) {
        for (const line of some) {
          if (mine.signal.aborted) return false;
          if (line.error) throw Object.assign(new Error(line.error), { status: 500 });
          take(line);
        }
      }
      return true;
    } catch (error) {
      if (!mine.signal.aborted && !this.view.signal.aborted) this.view.fail(error);
      return false;
    } finally {
      clearTimeout(slow);
      if (this.running === mine || this.running === null) {
        this.running = null;
        this.submit.textContent = "Search";
        this.bar.hidden = true;
      }
    }
  }

  progress(lookedAt, isAtEnd) {
    const { search, key } = this.wish;
    const rows = this.rows.childElementCount;
    this.bar.hidden = !this.running || isAtEnd;
    this.bar.value = this.total ? lookedAt / this.total : 1;
    const what = rows === 1 ? "1 record" : `${count(rows)} records`;
    if (search || key) update(this.status, h("strong", {}, what), ` found, searched ${count(lookedAt)} of ${count(this.total)} offsets`);
    else if (rows || !isAtEnd) update(this.status, h("strong", {}, what));
    else update(this.status, this.omitted.hasChildNodes() ? "No record can be shown now." : "There are no records here.");
  }

  /** Says which records the list lacks for now. */
  showOmitted({ unavailable, held_back }) {
    const transactions = h("a", { href: link("/transactions", { topic: this.topic }) }, "An open transaction");
    update(
      this.omitted,
      unavailable.length > 0 && h("p", { class: "unknown" }, `This list lacks the records of ${withoutLeader(unavailable)}.`),
      held_back > 0 && h("p", { class: "unknown" }, transactions, ` holds back committed records, within ${counted(held_back, "offset")}. To see them, choose “show aborted”.`),
    );
  }

  /**
   * Shows new records as they arrive. `live` is kept when the view is resumed: the numbers of new and of shown
   * records, and the rows of open transactions by partition and producer.
   */
  async follow(query, live) {
    const showStatus = () => update(
      this.status,
      h("strong", { class: "live" }, "Live"),
      live.records ? [` ${counted(live.records, "new record")}`, live.shown < live.records && `, ${count(live.shown)} shown`] : " Waiting for new records",
    );
    update(this.shell, command("raftlog consume --from end --follow --json", [this.topic], this.filters()));
    const mine = this.searches;
    let resume = query;
    await this.read(query, (line) => {
      resume = { next: line.next, received: line.number };
      live.records += line.records;
      live.shown += line.rows.filter(isRecord).length;
      const elements = this.add(line.rows, true, true);
      line.rows.forEach((row, at) => {
        const writer = `${row.partition} ${row.batch.producer_id}`;
        if (row.kind === "open") live.open.set(writer, [...live.open.get(writer) ?? [], [row, elements[at]]].slice(-LIVE_MAX));
      });
      for (const marker of line.markers) this.endTransaction(live.open, marker);
      while (this.rows.childElementCount > LIVE_MAX) this.rows.lastChild.remove();
      this.showOmitted(line);
      showStatus();
    });
    const say = button("Resume", () => this.follow(resume, live), { class: "small" });
    if (!this.view.signal.aborted && mine === this.searches) update(this.status, "Stopped. ", say);
  }

  /** Redraws the open rows that a transaction marker commits or aborts, and removes them from `open`. */
  endTransaction(open, [partition, offset, producer, isCommit]) {
    const writer = `${partition} ${producer}`;
    const rows = open.get(writer) ?? [];
    while (rows.length && rows[0][0].offset < offset) {
      const [row, element] = rows.shift();
      const ended = recordRow(this, { ...row, kind: isCommit ? "" : "aborted" });
      element.replaceWith(ended);
      if (element.querySelector("[aria-expanded=true]")) ended.querySelector(".record").click();
    }
    if (!rows.length) open.delete(writer);
  }

  // -- rows ----------------------------------------------------------------------------------------------------

  /** Adds rows to the list, and returns their elements. */
  add(rows, isAbove, isNew = false) {
    const made = rows.map((row) => {
      const range = this.ranges.get(row.partition) ?? [row.offset, row.offset];
      this.ranges.set(row.partition, [Math.min(range[0], row.offset), Math.max(range[1], row.offset)]);
      return recordRow(this, row, isNew);
    });
    this.keyWidth = Math.min(Math.max(this.keyWidth, ...rows.map(keyWidth)), KEY_MAX);
    this.list.style.setProperty("--key", `${this.keyWidth}ch`);
    if (isAbove) this.rows.prepend(...made.toReversed());
    else this.rows.append(...made);
    const surplus = this.rows.childElementCount - ROWS_MAX;
    for (let each = 0; each < surplus; each += 1) (isAbove ? this.rows.lastChild : this.rows.firstChild).remove();
    return made;
  }

  filters() {
    const { key, search, partitions } = this.wish;
    return [
      ...(this.wish.from === "live" && partitions ? partitions.split(",").map((each) => ["-p", each.trim()]) : []),
      key && ["--key", key],
      search && ["--search", search],
    ].filter(Boolean);
  }

  /** Shows the shell command that prints the listed records. */
  showCommand() {
    if (!this.ranges.size) return update(this.shell);
    const places = [...this.ranges].sort(([one], [other]) => one - other).map(([partition, range]) => ["-p", placeOf(partition, ...range)]);
    return update(this.shell, command("raftlog consume --json", [this.topic], [...places, ...this.filters()]));
  }

  /** Renders the shell command that prints one record. */
  commandFor(row) {
    return command("raftlog consume --json", [this.topic], [["-p", placeOf(row.partition, row.offset, row.offset)]]);
  }

  /** Reloads the list after a record was sent, if the list shows the newest records first. */
  sent() {
    if (this.wish.from === "newest") this.search();
  }

  /** Starts a new search for the records with this key. */
  async onlyKey(key) {
    this.view.go(`/records?${new URLSearchParams({ topic: this.topic, key })}`);
  }

  async whole(row) {
    return this.view.get("record", this.place(row));
  }

  async save(row, part) {
    const file = URL.createObjectURL(await download(`record/${part}`, { query: this.place(row), signal: this.view.signal }));
    h("a", { href: file, download: `${this.topic}-${row.partition}-${row.offset}.${part}` }).click();
    setTimeout(() => URL.revokeObjectURL(file), 60_000);
  }

  place(row) {
    return { topic: this.topic, partitions: row.partition, offset: row.offset };
  }
}

const placeOf = (partition, first, last) => `${partition}:${first}${last > first ? `-${last}` : ""}`;

/** Formats a timestamp in milliseconds for a datetime-local input. */
function localTime(ms) {
  const time = new Date(Number(ms));
  return Number.isNaN(time.getTime()) ? "" : new Date(time - time.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/** Moves the focus between records with the arrow keys. */
function move(event) {
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  if (!step || !event.target.matches(".record")) return;
  event.target.closest("li")[step]?.querySelector(".record").focus();
  event.preventDefault();
}
