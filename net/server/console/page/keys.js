// Keys view: the tree under a prefix, and one key. Its URL is `#keys?prefix=BYTES&key=BYTES`, with `api=v2`
// for the keys of the v2 API.

import { escapeBytes, unescapeBytes } from "./bytes.js";
import { button, byId, h, note } from "./dom.js";
import { createKey } from "./edit.js";
import { Feed } from "./feed.js";
import { plural } from "./format.js";
import { currentRoute, linkTo } from "./route.js";
import { refresh } from "./screen.js";
import { session } from "./session.js";
import { openStore, readIfChanged } from "./store.js";
import { Tree } from "./tree.js";
import { v2 } from "./v2_keys.js";
import { v3 } from "./v3_keys.js";

const POLL_MS = 1000;
const REVISIONS_PER_PAGE = 5;

/** Return the API, the prefix and the key (or "") that the URL names. */
function currentPlace() {
  const { parameters } = currentRoute();
  const api = parameters.api === "v2" ? v2 : v3;
  return { api, prefix: parameters.prefix || api.root, key: parameters.key ?? "" };
}

/** Return the URL of the current place, with another prefix or key. */
function linkToPlace(changes) {
  const { api, prefix, key } = { ...currentPlace(), ...changes };
  return linkTo("keys", { api: api.name, prefix: prefix === api.root ? "" : prefix, key });
}

function goToTypedName(event) {
  event.preventDefault();
  const { api, prefix } = currentPlace();
  const typed = unescapeBytes(byId("goto").value);
  const name = typed.startsWith(api.root) ? typed : api.root + typed;
  if (!name || name.endsWith("/")) location.hash = linkToPlace({ prefix: name, key: "" });
  else location.hash = linkToPlace({ prefix: name.startsWith(prefix) ? prefix : "", key: name });
}

function apiSwitch(current) {
  const buttons = [v3, v2].map((api) => {
    function choose() {
      location.hash = linkTo("keys", { api: api.name });
    }
    return button(api === v2 ? "v2 API" : "v3 API", choose, { "aria-pressed": String(api === current) });
  });
  return h("div", { class: "ways", role: "group", "aria-label": "API" }, buttons);
}

function toolbar({ api, prefix }, store) {
  const field = { id: "goto", type: "search", autocomplete: "off", spellcheck: "false" };
  const offersCreation = session.allowsChanges && api === v3 && store.writeGrants.length > 0;
  return h(
    "form",
    { class: "row", onsubmit: goToTypedName },
    h("input", { ...field, placeholder: "Key or prefix/", "aria-label": "Go to a key or a prefix" }),
    store.hasV2 && apiSwitch(api),
    offersCreation && button("New key", () => createKey(prefix), { id: "create" }),
  );
}

/** Return links to the prefix and its parents, and its number of keys. */
function prefixLine({ api, prefix }, store, total) {
  const links = [h("a", { href: linkToPlace({ prefix: "" }) }, "All keys")];
  let path = api.root;
  for (const [part] of prefix.slice(path.length).matchAll(/\/?[^/]+\/?|\//g)) {
    path += part;
    links.push(h("a", { class: "mono", href: linkToPlace({ prefix: path }) }, escapeBytes(part)));
  }
  const isPartial = api === v3 && !store.coversPrefix(prefix);
  const amount = plural(total, ...api.unit) + (isPartial ? " that you may read" : "");
  return h(
    "div",
    { class: "row between" },
    h("nav", { class: "row", "aria-label": "Prefix" }, links),
    h("span", { class: "quiet", id: "key-count" }, amount),
  );
}

function emptyNote({ api, prefix }, store) {
  if (api === v3 && !store.rangesOf(prefix).length) return note("Your roles grant no read permission here.");
  return note("No keys yet. New keys appear here automatically.");
}

class KeysView {
  tree = new Tree(linkToPlace);
  /** The key for which the tree was last expanded. */
  #revealed = "";
  /** The number of revisions of that key to load. */
  #revisions = REVISIONS_PER_PAGE;

  /** The load function of the feed. */
  async load(previous, signal) {
    const place = currentPlace();
    const { api, prefix, key } = place;
    if (key !== this.#revealed) {
      this.#revealed = key;
      this.#revisions = REVISIONS_PER_PAGE;
      if (key) this.tree.reveal(key);
    }
    const { store, doubt } = await openStore(signal);
    const listings = await readIfChanged(
      store,
      previous?.listings,
      [api.name, prefix, this.tree.choice],
      () => {
        return this.tree.load(prefix, (path, wanted) => api.list(store, path, wanted));
      },
    );
    const isSameKey = previous?.place.api === api && previous.place.key === key;
    const details =
      key && (await api.readKey(store, key, this.#revisions, isSameKey ? previous.details : null));
    return { place, store, listings, details, doubt: doubt || listings.doubt };
  }

  render(data) {
    const { place, store } = data;
    const listings = data.listings.content;
    const { total } = listings.get(place.prefix);
    const wanted = currentPlace();
    const treePanel = h(
      "div",
      { class: "panel tree" },
      toolbar(place, store),
      prefixLine(place, store, total),
      total === 0 && emptyNote(place, store),
      this.tree.render(place.prefix, listings, wanted.key),
    );
    const keyPanel = h(
      "div",
      { class: "panel value", id: "value", tabindex: "-1" },
      this.#renderKey(data, wanted),
    );
    return h("section", { class: wanted.key ? "split key-open" : "split" }, treePanel, keyPanel);
  }

  #renderKey({ place, details }, wanted) {
    if (!wanted.key) return note("Select a key to see its value, history and lease.");
    const back = h("a", { class: "back", href: linkToPlace({ key: "" }) }, "Back to keys");
    if (wanted.key !== place.key || wanted.api !== place.api) return [note("Loading ..."), back];
    const header = h(
      "header",
      { class: "row between" },
      h("h2", { class: "mono" }, escapeBytes(place.key)),
      back,
    );
    return [header, place.api.renderKey(details, () => this.#showOlder())];
  }

  #showOlder() {
    this.#revisions += REVISIONS_PER_PAGE;
    refresh();
  }
}

/** @returns {import("./screen.js").View} */
export function openKeys({ signal }) {
  const view = new KeysView();
  const feed = new Feed((previous) => view.load(previous, signal), POLL_MS, signal);
  return { feed, render: (data) => view.render(data) };
}
