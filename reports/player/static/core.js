/**
 * Runs the production Raft core in the browser, with Pyodide. It never uses the network.
 *
 * The bundle of `pyodide_bundle.py` is in the page, or in a file next to it. It is loaded on first use.
 */

import { byId, element } from "./dom.js";
import { translate } from "./i18n.js";
import { page } from "./page.js";

const IMPORT_HANDLER = `
import sys
sys.path.insert(0, "/tercet.zip")
from tercet.reports.player.what_if import handle_packed
handle_packed
`;

/** The promise of `startCore`, or null before the first request and after a failure. */
let loading = null;

export function isCoreRequested() {
  return loading !== null;
}

/** Return the Python function `handle_packed`. If that fails, the next call tries again. */
export async function browserCore() {
  loading ??= startCore();
  try {
    return await loading;
  } catch (error) {
    loading = null;
    throw error;
  }
}

/** Run the source of a classic script in the global scope. */
function runScript(source) {
  element(document.head, "script", {}, source).remove();
}

function loadScript(address) {
  return new Promise((resolve, reject) => {
    const message = translate([
      "What-if branches need the file {0} in the same directory as this page.",
      address,
    ]);
    const script = element(document.head, "script", { src: address });
    script.addEventListener("load", resolve);
    script.addEventListener("error", () => reject(new Error(message)));
  });
}

async function unpack(base64) {
  const { body } = await fetch(`data:application/octet-stream;base64,${base64}`);
  const unpacked = new Response(body.pipeThrough(new DecompressionStream("gzip")));
  return new Uint8Array(await unpacked.arrayBuffer());
}

/** Return the bytes of each file of the bundle, by name. */
async function loadBundle() {
  const embedded = byId("core");
  if (embedded) {
    runScript(embedded.textContent);
  } else if (page.core) {
    await loadScript(page.core);
  } else {
    throw new Error(
      translate(
        "This page does not include the Raft core. To run what-if branches, open it with tercet or export it with --core.",
      ),
    );
  }
  const files = new Map();
  for (const [name, base64] of Object.entries(window.tercetCore)) {
    files.set(name, await unpack(base64));
  }
  return files;
}

/** Return a replacement for `fetch` that serves `files` and rejects all other requests. */
function fetchFrom(files) {
  return async (request) => {
    const address = String(request.url ?? request);
    const name = address.split("/").pop();
    if (!files.has(name)) {
      throw new Error(`no file ${name}`);
    }
    const type = name.endsWith(".wasm") ? "application/wasm" : "application/zip";
    return new Response(files.get(name), { headers: { "content-type": type } });
  };
}

/** Return the default export of Pyodide's Emscripten module, which has no URL to be imported from. */
function moduleFactory(source) {
  const body = source
    .replaceAll("import.meta.url", '"memory:/"')
    .replace("export default _createPyodideModule;", "");
  return new Function(`${body}\nreturn _createPyodideModule;`)();
}

async function startCore() {
  const files = await loadBundle();
  const textOf = (name) => new TextDecoder().decode(files.get(name));
  const realFetch = window.fetch;
  window.fetch = fetchFrom(files);
  try {
    runScript(textOf("pyodide.js"));
    const { info } = JSON.parse(textOf("pyodide-lock.json"));
    const python = await window.loadPyodide({
      indexURL: "memory:/",
      createPyodideModule: moduleFactory(textOf("pyodide.asm.mjs")),
      lockFileContents: JSON.stringify({ info, packages: {} }),
    });
    python.unpackArchive(files.get("msgspec.whl"), "wheel");
    python.FS.writeFile("/tercet.zip", files.get("tercet.zip"));
    return python.runPython(IMPORT_HANDLER);
  } finally {
    window.fetch = realFetch;
  }
}
