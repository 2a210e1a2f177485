// Key details: the value as text, JSON or bytes, its history with diffs, and its lease. Updated by a watch.

const SHOWN = 100000; // bytes of a value rendered per page
const currentKey = { key: null, kv: null, as: "", watch: null };

function jsonOf(text) {
  try {
    const found = JSON.parse(text);
    return typeof found === "object" && found ? JSON.stringify(found, null, 2) : null;
  } catch {
    return null;
  }
}
/** Return the display formats for a value, best first. */
function formatsOf(bytes) {
  const text = textOf(bytes),
    json = text === null || text.length > 2e6 ? null : jsonOf(text);
  return { ...(json !== null && { JSON: json }), ...(text !== null && { text }), bytes: null };
}
/** Return a hex dump. */
function dump(bytes, from, to) {
  const lines = [];
  for (let at = from; at < to; at += 16) {
    const part = bytes.slice(at, Math.min(to, at + 16)),
      hex = Array.from(part, (one) => one.charCodeAt(0).toString(16).padStart(2, "0"));
    lines.push(
      `${at.toString(16).padStart(8, "0")}  ${hex.slice(0, 8).join(" ").padEnd(23)}  ${hex.slice(8).join(" ").padEnd(23)}  ${part.replace(/[^\x20-\x7e]/g, "·")}`,
    );
  }
  return lines.join("\n");
}

/** Render a value in the selected format. `again` redraws it when the format changes. */
function valueView(bytes, again) {
  const ways = formatsOf(bytes),
    as = currentKey.as in ways ? currentKey.as : Object.keys(ways)[0];
  const box = h("pre", { class: "content", tabindex: "0", "data-as": as }),
    rest = h("div", {});
  let at = 0;
  const more = () => {
    const whole = as === "bytes" ? bytes : ways[as],
      step = as === "bytes" ? SHOWN / 10 : SHOWN,
      to = Math.min(whole.length, at + step);
    box.append(as === "bytes" ? `${at ? "\n" : ""}${dump(bytes, at, to)}` : whole.slice(at, to));
    at = to;
    rest.replaceChildren(
      at < whole.length ? h("button", { onclick: more }, `Show more (${size(whole.length - at)} left)`) : "",
    );
  };
  more();
  const tabs = Object.keys(ways).map((way) =>
    h(
      "button",
      {
        "aria-pressed": String(way === as),
        onclick: () => {
          currentKey.as = way;
          again();
        },
      },
      way,
    ),
  );
  return [
    h("div", { class: "ways", role: "group", "aria-label": "Show as" }, tabs),
    bytes ? box : h("p", { class: "quiet" }, "The value is empty."),
    rest,
  ];
}

/** Return a line diff by longest common subsequence, or null if the input is too large. */
function difference(old, now) {
  const one = old.split("\n"),
    two = now.split("\n");
  let head = 0,
    tail = 0;
  while (head < one.length && head < two.length && one[head] === two[head]) head++;
  while (tail < one.length - head && tail < two.length - head && one.at(-1 - tail) === two.at(-1 - tail))
    tail++;
  const a = one.slice(head, one.length - tail),
    b = two.slice(head, two.length - tail);
  if (a.length * b.length > 1e6) return null;
  const table = Array.from({ length: a.length + 1 }, () => new Uint32Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--)
    for (let j = b.length - 1; j >= 0; j--)
      table[i][j] = a[i] === b[j] ? table[i + 1][j + 1] + 1 : Math.max(table[i + 1][j], table[i][j + 1]);
  const lines = one.slice(Math.max(0, head - 2), head).map((line) => [" ", line]);
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
    if (i < a.length && j < b.length && a[i] === b[j]) {
      lines.push([" ", a[i++]]);
      j++;
    } else if (j >= b.length || (i < a.length && table[i + 1][j] >= table[i][j + 1]))
      lines.push(["-", a[i++]]);
    else lines.push(["+", b[j++]]);
  }
  return [...lines, ...one.slice(one.length - tail, one.length - tail + 2).map((line) => [" ", line])];
}
function changeView(old, now) {
  if (old === null) return h("p", { class: "quiet" }, `Created with ${size(now.length)}.`);
  const [one, two] = [old, now].map((bytes) => {
    const text = textOf(bytes);
    return text === null ? null : (jsonOf(text) ?? text);
  });
  const lines =
    one === null || two === null || one.length + two.length > 400000 ? null : difference(one, two);
  if (!lines) return h("p", { class: "quiet" }, `Changed from ${size(old.length)} to ${size(now.length)}.`);
  if (!lines.some(([mark]) => mark !== " "))
    return h("p", { class: "quiet" }, "Rewritten with the same value.");
  return h(
    "pre",
    { class: "change" },
    lines
      .slice(0, 400)
      .map(([mark, line]) =>
        h("span", { class: { "-": "went", "+": "came", " ": "" }[mark] }, `${mark} ${line.slice(0, 2000)}\n`),
      ),
  );
}

const at = async (key, revision) =>
  (await call("kv/range", { key: base64Of(key), revision: String(revision) })).kvs?.[0] || null;

/** Show a key's history, 5 revisions at a time, back to its creation or the last compaction. */
async function showHistory(kv, place) {
  let now = kv;
  const button = h("button", {}, "Older revisions"),
    list = h("ol", { class: "past" });
  const more = async () => {
    button.disabled = true;
    try {
      for (let step = 0; step < 5 && now; step++) {
        const old = now.version === "1" ? null : await at(currentKey.key, BigInt(now.mod_revision) - 1n);
        list.append(
          h(
            "li",
            {},
            h("h4", {}, `Revision ${now.mod_revision}`, h("small", {}, `version ${now.version}`)),
            changeView(old && bytesOf(old.value), bytesOf(now.value)),
          ),
        );
        now = old;
      }
    } catch (error) {
      list.append(
        h(
          "li",
          { class: "quiet" },
          /compacted/.test(error.message)
            ? `History before revision ${now.mod_revision} has been compacted.`
            : error.message,
        ),
      );
      now = null;
    }
    button.disabled = false;
    button.hidden = !now;
  };
  button.onclick = more;
  place.replaceChildren(h("h3", {}, "History"), list, button);
  await more();
}

async function showKey(key) {
  currentKey.watch?.abort();
  currentKey.watch = new AbortController();
  const signal = currentKey.watch.signal;
  Object.assign(currentKey, { key, kv: undefined });
  tree.selected = key;
  drawTree();
  try {
    const found = await call("kv/range", { key: base64Of(key) });
    if (signal.aborted) return;
    currentKey.kv = found.kvs?.[0] || null;
    drawKey();
    const request = {
      create_request: { key: base64Of(key), start_revision: String(BigInt(found.header.revision) + 1n) },
    };
    for await (const result of stream("watch", request, signal)) {
      const last = result.events?.at(-1);
      if (!last) continue;
      currentKey.kv = last.type === "DELETE" ? null : last.kv;
      drawKey();
    }
  } catch (error) {
    if (!signal.aborted)
      $("value")?.replaceChildren(
        h("h2", { class: "mono" }, nameOf(key)),
        h("p", { class: "bad" }, error.message),
      );
  }
}

function keyHead(name) {
  document.body.classList.add("key-open");
  return h(
    "header",
    { class: "row between" },
    h("h2", { class: "mono" }, name || "(empty)"),
    h(
      "button",
      {
        class: "back",
        onclick: () => {
          leaveKey();
          $("tree")?.focus();
        },
      },
      "Back to keys",
    ),
  );
}

function drawKey() {
  const place = $("value"),
    { key, kv } = currentKey;
  if (!place || key === null) return;
  const head = keyHead(nameOf(key));
  if (!kv)
    return place.replaceChildren(
      head,
      h("p", { class: "quiet" }, "Key not found. It will appear here when it is written."),
    );
  const value = bytesOf(kv.value),
    past = h("section", {}),
    lease = h("dd", {}, "none");
  const fact = (name, text) => h("div", {}, h("dt", {}, name), h("dd", {}, text));
  place.replaceChildren(
    head,
    h(
      "dl",
      { class: "facts" },
      fact("Revision", kv.mod_revision),
      fact("Version", kv.version),
      fact("Created at", kv.create_revision),
      fact("Size", size(value.length)),
      h("div", {}, h("dt", {}, "Lease"), lease),
    ),
    ...valueView(value, drawKey),
    writing()
      ? h(
          "div",
          { class: "row" },
          h("button", { onclick: () => editKey(kv, value) }, "Edit"),
          h("button", { class: "danger", onclick: () => deleteKey(key) }, "Delete ..."),
        )
      : "",
    past,
  );
  if (kv.lease && kv.lease !== "0") showLease(kv.lease, lease);
  showHistory(kv, past);
}
function leaveKey() {
  currentKey.watch?.abort();
  Object.assign(currentKey, { key: null, kv: null });
  tree.selected = null;
  document.body.classList.remove("key-open");
}

async function showLease(id, place) {
  place.replaceChildren(h("span", { class: "mono" }, hexadecimal(id)));
  const found = await call("lease/timetolive", { ID: id }).catch(() => null);
  if (found)
    place.append(Number(found.TTL) < 0 ? ", expired" : `, expires in ${duration(found.TTL)} unless renewed`);
}

// -- writing --------------------------------------------------------------------------------------------

async function editKey(kv, value) {
  const text = textOf(value);
  if (text === null || text.length > SHOWN)
    return showNotice("This value is binary or too large to edit here. Use tercetctl put.", "bad");
  const found = await dialog(
    `Edit ${nameOf(currentKey.key)}`,
    h("label", {}, "Value", h("textarea", { name: "value", rows: 12, spellcheck: "false" }, text)),
    "Save",
  );
  if (!found) return;
  const wanted = text.includes("\r\n") ? found.value : found.value.replaceAll("\r\n", "\n"); // forms write \r\n
  await attempt("Saving the key", async () => {
    const done = await call("kv/txn", {
      compare: [{ key: kv.key, target: "MOD", result: "EQUAL", mod_revision: kv.mod_revision }],
      success: [{ request_put: { key: kv.key, value: base64Of(encodeText(wanted)), lease: kv.lease } }],
    });
    if (!done.succeeded) throw new Error("the key was modified concurrently; nothing was written");
  });
}
async function deleteKey(key) {
  if (
    await dialog(
      "Delete this key?",
      h("p", {}, "Its history remains readable until the next compaction."),
      "Delete",
      { typed: nameOf(key), danger: true },
    )
  )
    await attempt("Deleting the key", () => call("kv/deleterange", { key: base64Of(key) }));
}
async function newKey() {
  const found = await dialog(
    "New key",
    [
      h(
        "label",
        {},
        "Key",
        h("input", { name: "key", required: true, autocomplete: "off", spellcheck: "false" }),
      ),
      h("label", {}, "Value", h("textarea", { name: "value", rows: 8, spellcheck: "false" })),
    ],
    "Create",
  );
  if (!found?.key) return;
  const key = base64Of(encodeText(found.key));
  await attempt("Creating the key", async () => {
    const done = await call("kv/txn", {
      compare: [{ key, target: "CREATE", result: "EQUAL", create_revision: "0" }],
      success: [{ request_put: { key, value: base64Of(encodeText(found.value.replaceAll("\r\n", "\n"))) } }],
    });
    if (!done.succeeded) throw new Error("the key already exists; nothing was written");
    await showKey(bytesOf(key));
  });
}
