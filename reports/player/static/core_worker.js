/**
 * The worker that runs the Raft core with Pyodide, so that the page keeps moving while the core starts.
 *
 * Its first message is the bundle. Each later one has the arguments of `handle_packed`. All have a port for
 * the response. A worker has no import map, so this module imports nothing.
 */

const IMPORT_HANDLER = `
import sys
sys.path.insert(0, "/tercet.zip")
from tercet.reports.player.what_if import handle_packed
handle_packed
`;

async function unpack(base64) {
  const { body } = await fetch(`data:application/octet-stream;base64,${base64}`);
  const unpacked = new Response(body.pipeThrough(new DecompressionStream("gzip")));
  return new Uint8Array(await unpacked.arrayBuffer());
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

/** Return the Python function `handle_packed`. */
async function startCore(bundle) {
  const files = new Map();
  for (const [name, base64] of Object.entries(bundle)) {
    files.set(name, await unpack(base64));
  }
  const textOf = (name) => new TextDecoder().decode(files.get(name));
  self.fetch = fetchFrom(files);
  new Function(textOf("pyodide.js"))();
  const { info } = JSON.parse(textOf("pyodide-lock.json"));
  const python = await self.loadPyodide({
    indexURL: "memory:/",
    createPyodideModule: moduleFactory(textOf("pyodide.asm.mjs")),
    lockFileContents: JSON.stringify({ info, packages: {} }),
  });
  python.unpackArchive(files.get("msgspec.whl"), "wheel");
  python.FS.writeFile("/tercet.zip", files.get("tercet.zip"));
  return python.runPython(IMPORT_HANDLER);
}

let handle = null;

self.onmessage = async ({ data, ports: [port] }) => {
  try {
    if (handle) {
      port.postMessage({ result: handle(...data) });
    } else {
      handle = await startCore(data);
      port.postMessage({});
    }
  } catch (error) {
    port.postMessage({ error: String(error) });
  }
};
