// Keys view: a lazily loaded tree, split at "/". A directory costs one request regardless of its size, because
// the scan for its siblings skips its prefix. Only the visible rows are rendered.

const PAGE = 300,
  ROW = 30;

/** The children of a prefix, loaded one page at a time. A root may cover any key range [from, end). */
class Directory {
  constructor(prefix, depth, from = prefix, end = endOfPrefix(prefix)) {
    Object.assign(this, {
      prefix,
      depth,
      end,
      from,
      cursor: from || "\0",
      rows: [],
      open: false,
      done: false,
      loading: null,
    });
  }
  again() {
    return new Directory(this.prefix, this.depth, this.from, this.end);
  }
  more() {
    this.loading ??= this.load().finally(() => {
      this.loading = null;
    });
    return this.loading;
  }
  async load() {
    if (this.done) return;
    const found = await call("kv/range", {
      key: base64Of(this.cursor),
      range_end: base64Of(this.end),
      limit: PAGE,
      keys_only: true,
    });
    for (const kv of found.kvs || []) this.take(bytesOf(kv.key), kv);
    const last = this.rows.at(-1);
    if (!found.more || !last) this.done = true;
    else this.cursor = last.directory ? endOfPrefix(last.directory.prefix) : `${last.key}\0`;
    if (this.end !== "\0" && this.cursor >= this.end) this.done = true;
  }
  take(key, kv) {
    const slash = key.indexOf("/", this.prefix.length + 1); // a leading slash is part of the name
    const last = this.rows.at(-1);
    if (slash < 0)
      this.rows.push({ key, depth: this.depth, name: key.slice(this.prefix.length), lease: kv.lease });
    else {
      const prefix = key.slice(0, slash + 1);
      if (last?.directory?.prefix === prefix) return;
      const directory = directories.get(prefix) || new Directory(prefix, this.depth + 1);
      directories.set(prefix, directory);
      this.rows.push({ directory, depth: this.depth, name: prefix.slice(this.prefix.length) });
    }
  }
}

const directories = new Map(); // directories by prefix, so that a refresh preserves which are expanded
const tree = { roots: [], rows: [], at: 0, selected: null, busy: null, problem: "" };

/** Return the key ranges that the user may read. */
async function readable() {
  try {
    await call("kv/range", { key: base64Of("\0"), range_end: base64Of("\0"), limit: 1, keys_only: true });
    return [["", "\0"]];
  } catch (error) {
    if (error.code !== DENIED || !session.user) throw error;
  }
  const { roles = [] } = await call("auth/user/get", { name: session.user });
  const found = [];
  for (const role of roles) {
    const { perm = [] } = await call("auth/role/get", { role });
    for (const one of perm)
      if (one.permType !== "WRITE")
        found.push([bytesOf(one.key), one.range_end ? bytesOf(one.range_end) : `${bytesOf(one.key)}\0`]);
  }
  return found;
}

async function openTree() {
  const turn = (tree.turn = (tree.turn || 0) + 1); // a newer load may supersede this one
  let roots = [],
    problem = "";
  try {
    const ranges = old.shown ? [] : await readable();
    roots = old.shown
      ? [new V2Directory("/", 0)]
      : ranges.map(([from, end]) => new Directory("", 0, from, end));
    await Promise.all(roots.map((root) => root.more()));
    if (!roots.length) problem = "Your roles grant no read permission.";
  } catch (error) {
    problem = error.message;
  }
  if (turn !== tree.turn) return;
  Object.assign(tree, { roots, problem });
  flatten();
}

/** Flatten the expanded tree into rows. A partially loaded directory ends with a placeholder row. */
function flatten() {
  const rows = [];
  const walk = (directory) => {
    for (const row of directory.rows) {
      rows.push(row);
      if (row.directory?.open) walk(row.directory);
    }
    if (!directory.done) rows.push({ more: directory, depth: directory.depth, name: "..." });
  };
  tree.roots.forEach(walk);
  tree.rows = rows;
  if (tree.at >= rows.length) tree.at = Math.max(0, rows.length - 1);
  drawTree();
}

async function toggle(row, open = !row.directory.open) {
  row.directory.open = open;
  if (open && !row.directory.rows.length)
    await row.directory.more().catch((error) => showNotice(error.message, "bad"));
  flatten();
}

function drawTree() {
  const list = $("tree");
  if (!list) return;
  const first = Math.max(0, Math.floor(list.scrollTop / ROW) - 10),
    last = Math.min(tree.rows.length, first + Math.ceil(list.clientHeight / ROW) + 20);
  const shown = tree.rows.slice(first, last).map((row, index) => treeRow(row, first + index));
  list.firstChild.style.height = `${tree.rows.length * ROW}px`;
  list.firstChild.replaceChildren(...shown);
  list.setAttribute("aria-activedescendant", `row-${tree.at}`);
  for (const row of tree.rows.slice(first, last))
    if (row.more && !row.more.loading)
      row.more.more().then(flatten, (error) => {
        row.more.done = true;
        showNotice(error.message, "bad");
      });
  $("tree-note").textContent =
    tree.problem || (tree.rows.length ? "" : "No keys yet. New keys appear here automatically.");
}

const idOf = (row) => row.path ?? row.key;

function treeRow(row, index) {
  const directory = row.directory,
    name = nameOf(row.name) || "(empty)";
  return h(
    "div",
    {
      id: `row-${index}`,
      role: "treeitem",
      "aria-level": row.depth + 1,
      "aria-expanded": directory ? String(directory.open) : undefined,
      "aria-selected": String(idOf(row) !== undefined && idOf(row) === tree.selected),
      class: `row-${directory ? "folder" : row.more ? "more" : "leaf"}${index === tree.at ? " at" : ""}`,
      style: { top: `${index * ROW}px`, "padding-left": `${12 + row.depth * 18}px` },
      onclick: () => {
        tree.at = index;
        choose(row);
      },
      title: row.path ?? nameOf(row.key ?? directory?.prefix ?? ""),
    },
    h("i", { "aria-hidden": "true" }, directory ? (directory.open ? "▾" : "▸") : ""),
    h("span", {}, name),
    row.lease
      ? h("small", { title: row.path ? "has a TTL" : "attached to a lease" }, row.path ? "ttl" : "lease")
      : null,
  );
}

function choose(row) {
  if (row.directory) toggle(row);
  else if (row.path !== undefined) showV2Key(row.path);
  else if (row.key !== undefined) showKey(row.key);
  drawTree();
}

function treeKeys(event) {
  const row = tree.rows[tree.at],
    move = { ArrowDown: 1, ArrowUp: -1, PageDown: 15, PageUp: -15, Home: -Infinity, End: Infinity }[
      event.key
    ];
  if (!row) return;
  if (move) tree.at = Math.max(0, Math.min(tree.rows.length - 1, tree.at + move));
  else if (event.key === "ArrowRight" && row.directory && !row.directory.open) toggle(row, true);
  else if (event.key === "ArrowLeft" && row.directory?.open) toggle(row, false);
  else if (event.key === "ArrowLeft") {
    while (tree.at > 0 && tree.rows[tree.at].depth >= row.depth) tree.at--;
  } else if (event.key === "Enter" || event.key === " ") choose(row);
  else return;
  event.preventDefault();
  const list = $("tree"),
    top = tree.at * ROW;
  if (top < list.scrollTop) list.scrollTop = top;
  if (top + ROW > list.scrollTop + list.clientHeight) list.scrollTop = top + ROW - list.clientHeight;
  drawTree();
}

/** Reload the expanded directories, up to the number of rows already loaded. */
async function refreshTree() {
  const again = async (directory) => {
    const wanted = directory.rows.length;
    const fresh = directory.again();
    do await fresh.more();
    while (!fresh.done && fresh.rows.length < wanted);
    Object.assign(directory, { rows: fresh.rows, cursor: fresh.cursor, done: fresh.done });
    await Promise.all(directory.rows.filter((row) => row.directory?.open).map((row) => again(row.directory)));
  };
  await Promise.all(tree.roots.map(again));
  flatten();
}

/** Watch the readable range. Above 100 events per second, pause for 5 seconds and then refresh. */
async function watchTree(signal) {
  const pause = (seconds) => new Promise((resolve) => setTimeout(resolve, seconds * 1000));
  while (!signal.aborted) {
    const ended = new AbortController(),
      end = () => ended.abort();
    signal.addEventListener("abort", end);
    try {
      const root = tree.roots[0];
      if (!root) return;
      let events = 0,
        began = Date.now();
      for await (const result of stream(
        "watch",
        { create_request: { key: base64Of(root.from || "\0"), range_end: base64Of(root.end) } },
        ended.signal,
      )) {
        if (!result.events) continue;
        if (Date.now() - began > 1000) {
          events = 0;
          began = Date.now();
        }
        events += result.events.length;
        if (events > 100) break;
        if (result.events.some((event) => event.type === "DELETE" || event.kv.version === "1"))
          await refreshTree();
      }
    } catch (error) {
      if (signal.aborted) return;
    }
    end();
    signal.removeEventListener("abort", end);
    await pause(5);
    if (!signal.aborted) await refreshTree().catch(() => {});
  }
}

/** Return a v2/v3 switch, which appears only if the v2 API is enabled. */
function apiSwitch(signal) {
  const place = h("div", { class: "ways", role: "group", "aria-label": "API" });
  const show = () =>
    place.replaceChildren(
      ...[false, true].map((two) =>
        h(
          "button",
          {
            type: "button",
            "aria-pressed": String(two === old.shown),
            onclick: () => {
              old.shown = two;
              leaveKey();
              open();
            },
          },
          two ? "v2 API" : "v3 API",
        ),
      ),
    );
  fetchV2("/", "", signal).then(show, () => {});
  return place;
}

async function showKeys(place, signal) {
  const goTo = h("input", {
    id: "goto",
    type: "search",
    placeholder: "Go to a key",
    "aria-label": "Go to a key",
    autocomplete: "off",
    spellcheck: "false",
  });
  place.replaceChildren(
    h(
      "section",
      { class: "split" },
      h(
        "div",
        { class: "panel tree" },
        h(
          "form",
          {
            class: "row",
            onsubmit: (event) => {
              event.preventDefault();
              if (goTo.value)
                old.shown ? showV2Key(goTo.value.replace(/^\/?/, "/")) : showKey(encodeText(goTo.value));
            },
          },
          goTo,
          apiSwitch(signal),
          writing() && !old.shown ? h("button", { type: "button", onclick: newKey }, "New key") : null,
        ),
        h(
          "div",
          {
            id: "tree",
            role: "tree",
            tabindex: "0",
            "aria-label": "Keys",
            onscroll: drawTree,
            onkeydown: treeKeys,
          },
          h("div", {}),
        ),
        h("p", { id: "tree-note", class: "quiet" }),
      ),
      h(
        "div",
        { class: "panel value", id: "value" },
        h("p", { class: "quiet" }, "Select a key to see its value, history and lease."),
      ),
    ),
  );
  addEventListener("resize", drawTree, { signal });
  if (tree.selected !== null) (old.shown ? showV2Key : showKey)(tree.selected);
  await openTree();
  if (old.shown) watchV2("/", signal, refreshTree);
  else watchTree(signal);
}
