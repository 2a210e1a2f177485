// A tree of keys, split at "/". It loads only expanded directories, and renders only the visible rows.

import { escapeBytes } from "./bytes.js";
import { byId, h } from "./dom.js";
import { count, plural } from "./format.js";
import { redraw, refresh } from "./screen.js";

const ENTRIES_PER_PAGE = 300;
const ROW_PIXELS = 30;
/** Rows that are rendered above and below the visible ones. */
const SPARE_ROWS = 10;
const MOVES = { ArrowDown: 1, ArrowUp: -1, PageDown: 15, PageUp: -15, Home: -Infinity, End: Infinity };

/**
 * @typedef {object} Listing The start of a directory.
 * @property {{path: string, isDirectory: boolean, count?: number, badge?: string}[]} entries
 * @property {number} total The size of the whole directory.
 * @property {number} unlisted The keys after the last entry.
 */

export class Tree {
  /** The paths of the expanded directories. */
  #expanded = new Set();
  /** The number of entries to load, by path, for the directories that need more than one page. */
  #wanted = new Map();
  /** The rows as last rendered. */
  #rows = [];
  /** The `id` of the row that has the keyboard cursor. */
  #cursor = "";
  /** The listings from which `#rows` was built; null if the rows are outdated. */
  #flattened = null;

  /** @param {(place: {key?: string, prefix?: string}) => string} linkTo Returns the URL of a row. */
  constructor(linkTo) {
    this.linkTo = linkTo;
  }

  /** What `load` depends on, as JSON data. */
  get choice() {
    return [[...this.#expanded], [...this.#wanted]];
  }

  /** Expand the directories that contain a key, and put the cursor on it. */
  reveal(key) {
    for (const { index } of key.matchAll(/\//g)) this.#expanded.add(key.slice(0, index + 1));
    this.#cursor = `key ${key}`;
  }

  /** Return the listings of `root` and its expanded directories, by path. `list(path, wanted)` reads one. */
  async load(root, list) {
    const listings = new Map();
    const pending = [root];
    for (const path of pending) {
      const listing = await list(path, this.#wanted.get(path) ?? ENTRIES_PER_PAGE);
      listings.set(path, listing);
      const open = listing.entries.filter((entry) => entry.isDirectory && this.#expanded.has(entry.path));
      pending.push(...open.map((entry) => entry.path));
    }
    return listings;
  }

  /** Return the tree's element for a result of `load`. `selected` is the key that is open. */
  render(root, listings, selected) {
    if (this.#flattened !== listings) {
      this.#rows = [...this.#flatten(listings, root, 0)];
      this.#flattened = listings;
    }
    const first = Math.max(0, Math.floor((byId("tree")?.scrollTop ?? 0) / ROW_PIXELS) - SPARE_ROWS);
    const visible = this.#rows.slice(first, first + Math.ceil(innerHeight / ROW_PIXELS) + 2 * SPARE_ROWS);
    const cursor = this.#cursorIndex();
    const elements = visible.map((row, offset) => this.#renderRow(row, first + offset, cursor, selected));
    const attributes = {
      id: "tree",
      role: "tree",
      tabindex: "0",
      "aria-label": "Keys",
      "aria-activedescendant": this.#rows.length > 0 && `row-${cursor}`,
      onscroll: () => this.#onScroll(),
      onkeydown: (event) => this.#onKey(event),
    };
    return h("div", attributes, h("div", { style: `height: ${this.#rows.length * ROW_PIXELS}px` }, elements));
  }

  *#flatten(listings, path, depth) {
    const { entries, unlisted } = listings.get(path);
    const nameStart = path.lastIndexOf("/") + 1;
    for (const entry of entries) {
      const kind = entry.isDirectory ? "folder" : "key";
      const isOpen = entry.isDirectory && this.#expanded.has(entry.path);
      const name = entry.path.slice(nameStart) || entry.path;
      yield { ...entry, id: `${kind} ${entry.path}`, kind, name, depth, isOpen };
      if (isOpen && listings.has(entry.path)) yield* this.#flatten(listings, entry.path, depth + 1);
    }
    if (!unlisted) return;
    const name = `${plural(unlisted, "more key")} ...`;
    yield { id: `more ${path}`, kind: "more", path, name, depth, listed: entries.length };
  }

  #cursorIndex() {
    const index = this.#rows.findIndex((row) => row.id === this.#cursor);
    return Math.max(0, index);
  }

  #renderRow(row, index, cursor, selected) {
    const attributes = {
      id: `row-${index}`,
      role: "treeitem",
      class: `row-${row.kind}${index === cursor ? " at" : ""}`,
      style: `top: ${index * ROW_PIXELS}px; padding-left: ${12 + row.depth * 18}px`,
      title: row.kind !== "more" && escapeBytes(row.path),
      "aria-level": row.depth + 1,
      "aria-expanded": row.isDirectory && String(row.isOpen),
      "aria-selected": String(row.kind === "key" && row.path === selected),
      onclick: () => this.#activate(row),
    };
    const arrow = h("i", { "aria-hidden": "true" }, row.isDirectory && (row.isOpen ? "▾" : "▸"));
    const badge = row.badge ? h("small", {}, row.badge) : null;
    const name = h("span", {}, escapeBytes(row.name));
    return h("div", attributes, arrow, name, badge, row.isDirectory && this.#prefixLink(row));
  }

  #prefixLink(row) {
    const attributes = {
      href: this.linkTo({ prefix: row.path }),
      tabindex: "-1",
      title: "Show only this prefix (Shift+Enter)",
      onclick: (event) => event.stopPropagation(),
    };
    return h("a", attributes, row.count === undefined ? "open" : count(row.count));
  }

  #activate(row) {
    this.#cursor = row.id;
    if (row.kind === "key") location.hash = this.linkTo({ key: row.path });
    else if (row.kind === "more") this.#loadMore(row);
    else this.#toggle(row);
  }

  #toggle(row) {
    if (!this.#expanded.delete(row.path)) this.#expanded.add(row.path);
    this.#wanted.delete(row.path);
    this.#flattened = null;
    refresh();
  }

  #loadMore(row) {
    const wanted = row.listed + ENTRIES_PER_PAGE;
    if (this.#wanted.get(row.path) === wanted) return;
    this.#wanted.set(row.path, wanted);
    // The new entries take the place of this row.
    if (this.#cursor === row.id) this.#cursor = this.#rows[this.#rows.indexOf(row) - 1].id;
    refresh();
  }

  #onScroll() {
    const { scrollTop, clientHeight } = byId("tree");
    const visible = this.#rows.slice(scrollTop / ROW_PIXELS, (scrollTop + clientHeight) / ROW_PIXELS + 1);
    for (const row of visible) {
      if (row.kind === "more") this.#loadMore(row);
    }
    redraw();
  }

  #onKey(event) {
    const index = this.#cursorIndex();
    const row = this.#rows[index];
    if (!row || event.altKey || event.ctrlKey || event.metaKey) return;
    if (event.key in MOVES) {
      this.#moveTo(index + MOVES[event.key]);
    } else if (event.key === "Enter" && event.shiftKey && row.isDirectory) {
      location.hash = this.linkTo({ prefix: row.path });
    } else if (event.key === "Enter" || event.key === " ") {
      this.#activate(row);
    } else if (event.key === "ArrowRight") {
      if (row.isOpen) this.#moveTo(index + 1);
      else if (row.isDirectory) this.#activate(row);
    } else if (event.key === "ArrowLeft") {
      if (row.isOpen) this.#activate(row);
      else if (row.depth)
        this.#moveTo(this.#rows.findLastIndex((other, at) => at < index && other.depth < row.depth));
    } else {
      return;
    }
    event.preventDefault();
  }

  #moveTo(wantedIndex) {
    const index = Math.max(0, Math.min(this.#rows.length - 1, wantedIndex));
    const element = byId("tree");
    const top = index * ROW_PIXELS;
    this.#cursor = this.#rows[index].id;
    element.scrollTop = Math.min(top, Math.max(element.scrollTop, top + ROW_PIXELS - element.clientHeight));
    redraw();
  }
}
