// Tables, including those that the server searches, sorts and paginates.

import { h } from "./dom.js";
import { count, counted } from "./format.js";

/**
 * Creates a table.
 *
 * columns: A list of { name, label, cell: (row) => content, right, wide, sorts }. `right` aligns a numeric column
 *   to the right, `wide` hides the column on narrow screens, and `sorts` makes its heading sort on a click.
 * rows: The data, one item per row.
 * key: (row) => a value that uniquely identifies the row.
 * sort: The name of the column by which the rows are sorted, prefixed with "-" for descending order.
 * onsort: A callback that gets the new value of `sort`.
 * label: A description of the table for screen readers.
 * empty: The text to show if there are no rows.
 */
export function table({ columns, rows, key, sort = "", onsort, label, empty = "Nothing here." }) {
  if (!rows.length) return h("p", { class: "empty" }, empty);
  const heading = (column) => {
    const isUp = sort === column.name;
    const isDown = sort === `-${column.name}`;
    const next = isUp ? `-${column.name}` : isDown || !column.right ? column.name : `-${column.name}`;
    return h(
      "th",
      { class: classes(column), scope: "col", "aria-sort": isUp ? "ascending" : isDown ? "descending" : null },
      column.sorts && onsort ? h("button", { type: "button", onclick: () => onsort(next) }, column.label) : column.label,
    );
  };
  return h(
    "div",
    { class: "table" },
    h(
      "table",
      { "aria-label": label },
      h("thead", {}, h("tr", {}, columns.map(heading))),
      h("tbody", {}, rows.map((row) =>
        h("tr", { key: `${key(row)}` }, columns.map((column) => h("td", { class: classes(column) }, column.cell(row)))),
      )),
    ),
  );
}

const classes = (column) => [column.right && "right", column.wide && "wide"].filter(Boolean).join(" ") || null;

/**
 * A table whose search, sort order and page number are kept in the URL. `listing.page_of` is the server side.
 *
 * `sort` is the default order. The page must set `refresh` to the function that its `view.live` call returned.
 */
export class List {
  constructor(view, sort) {
    this.view = view;
    this.sort = sort;
    this.refresh = async () => {};
    this.latest = null;
  }

  /** The query parameters to send to the server. */
  get query() {
    const { search, sort = this.sort, page } = this.view.query;
    return { search, sort, page };
  }

  change(changes) {
    this.view.setQuery({ page: null, ...changes });
    this.latest = this.refresh();
  }

  /** Creates the list's search field, with `label` as its placeholder. */
  search(label) {
    return h("input", {
      type: "search",
      placeholder: `${label}  /`,
      "aria-label": label,
      "aria-keyshortcuts": "/",
      value: this.query.search ?? "",
      oninput: (event) => this.change({ search: event.target.value }),
      onkeydown: async (event) => {
        if (event.key !== "Enter") return;
        await this.latest; // wait for the results of the complete search text
        document.querySelector("tbody a")?.focus();
      },
    });
  }

  /** Renders one page of rows with the pagination controls. `found` is the server's response. */
  table(found, settings) {
    const onsort = (sort) => this.change({ sort: sort === this.sort ? null : sort });
    const empty = this.query.search ? `No ${settings.what} matches the search.` : settings.empty;
    const shown = table({ ...settings, empty, rows: found.rows, sort: this.query.sort, onsort });
    // `incomplete` says why the list may lack rows. Such a list must not claim to be empty.
    const caveat = found.incomplete && h("p", { class: "unknown" }, found.incomplete);
    return [caveat || null, (found.rows.length > 0 || !caveat) && shown, this.pages(found, settings.what)];
  }

  pages(found, what) {
    if (found.pages < 2) return null;
    const go = (page) => () => {
      this.change({ page: page === 1 ? null : page });
      scrollTo(0, 0);
    };
    return h(
      "div",
      { class: "pages" },
      h("span", {}, `Page ${count(found.page)} of ${count(found.pages)}, ${counted(found.total, what)}`),
      h("button", { type: "button", disabled: found.page === 1, onclick: go(found.page - 1) }, "Previous"),
      h("button", { type: "button", disabled: found.page === found.pages, onclick: go(found.page + 1) }, "Next"),
    );
  }
}
