// The v2 key tree, if the v2 API is enabled: read-only and separate from the v3 tree. Keys are paths, and a
// directory is loaded in a single request.

const old = { shown: false };

async function fetchV2(path, query, signal) {
  const response = await fetch(`/v2/keys${path.split("/").map(encodeURIComponent).join("/")}?${query}`, {
    cache: "no-store",
    signal,
  });
  const found = await response.json();
  if (found.errorCode) throw new Error(found.message);
  return { node: found.node, index: Number(response.headers.get("X-Etcd-Index")) };
}

class V2Directory extends Directory {
  constructor(path, depth) {
    super(path, depth, path, path);
  }
  again() {
    return new V2Directory(this.prefix, this.depth);
  }
  async load() {
    if (this.done) return;
    const { node } = await fetchV2(this.prefix, "sorted=true");
    this.done = true;
    this.rows = (node.nodes || []).map((one) => {
      const name = one.key.slice(this.prefix.length),
        path = `${one.key}/`;
      if (!one.dir) return { path: one.key, depth: this.depth, name: encodeText(name), lease: one.ttl };
      const directory = directories.get(`2 ${path}`) || new V2Directory(path, this.depth + 1);
      directories.set(`2 ${path}`, directory);
      return { directory, depth: this.depth, name: encodeText(`${name}/`) };
    });
  }
}

/** Long-poll for changes under a path and call `act` after each. */
async function watchV2(path, signal, act) {
  while (!signal.aborted) {
    try {
      await fetchV2(path, "wait=true&recursive=true", signal);
      await act();
    } catch {
      if (!signal.aborted) await new Promise((resolve) => setTimeout(resolve, 3000));
    }
  }
}

async function showV2Key(path) {
  currentKey.watch?.abort();
  currentKey.watch = new AbortController();
  const signal = currentKey.watch.signal;
  Object.assign(currentKey, { key: null, kv: null });
  Object.assign(tree, { selected: path });
  drawTree();
  const refresh = async () => {
    const found = await fetchV2(path, "").catch((error) => ({ error }));
    if (signal.aborted) return;
    const { node, error } = found,
      fact = (name, text) => h("div", {}, h("dt", {}, name), h("dd", {}, text));
    $("value").replaceChildren(
      keyHead(path),
      ...(error
        ? [h("p", { class: "quiet" }, error.message)]
        : [
            h(
              "dl",
              { class: "facts" },
              fact("Modified at", node.modifiedIndex),
              fact("Created at", node.createdIndex),
              fact("Size", size(encodeText(node.value).length)),
              fact("Expires", node.ttl ? `in ${duration(node.ttl)}` : "never"),
            ),
            ...valueView(encodeText(node.value), refresh),
          ]),
    );
  };
  await refresh();
  watchV2(path, signal, refresh);
}
