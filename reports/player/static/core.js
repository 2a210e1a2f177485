/* Runs the production Raft core in the browser with Pyodide. The bundle is embedded in the page, or loaded from a file
   next to it on the first what-if request. It never uses the network. */
let loading = null;
function browserCore() {
  loading ||= startCore().catch((problem) => { loading = null; throw problem; });
  return loading;
}

const coreRequested = () => loading !== null;

async function coreParts() {
  const inside = $("core");
  if (inside && !window.tercetCore) (0, eval)(inside.textContent);
  if (window.tercetCore) return window.tercetCore;
  if (!page.core) throw new Error(translate("This page does not include the Raft core. To run what-if branches, open it with tercet or export it with --core."));
  await new Promise((done, failed) => {
    const script = element(document.head, "script", { src: page.core });
    script.onload = done;
    script.onerror = () => failed(new Error(translate(["What-if branches need the file {0} in the same directory as this page.", page.core])));
  });
  return window.tercetCore;
}

async function unpacked(text) {
  const { body } = await fetch(`data:application/octet-stream;base64,${text}`);
  return new Uint8Array(await new Response(body.pipeThrough(new DecompressionStream("gzip"))).arrayBuffer());
}

/* Pyodide fetches its files by URL. Serve them from memory and block all other requests. */
async function startCore() {
  const parts = await coreParts(), files = {};
  for (const [name, text] of Object.entries(parts)) files[name] = await unpacked(text);
  const text = (name) => new TextDecoder().decode(files[name]);
  const outer = window.fetch;
  window.fetch = async (address) => {
    const name = String(address.url || address).split("/").pop();
    if (!files[name]) throw new Error(`no file ${name}`);
    return new Response(files[name], { headers: { "content-type": name.endsWith(".wasm") ? "application/wasm" : "application/zip" } });
  };
  try {
    (0, eval)(text("pyodide.js"));
    const module = text("pyodide.asm.mjs").replaceAll("import.meta.url", '"memory:/"').replace("export default _createPyodideModule;", "");
    const python = await window.loadPyodide({
      indexURL: "memory:/", createPyodideModule: new Function(`${module}\nreturn _createPyodideModule;`)(),
      lockFileContents: JSON.stringify({ info: JSON.parse(text("pyodide-lock.json")).info, packages: {} }),
    });
    python.unpackArchive(files["msgspec.whl"], "wheel");
    python.FS.writeFile("/tercet.zip", files["tercet.zip"]);
    return python.runPython("import sys; sys.path.insert(0, '/tercet.zip')\nfrom tercet.reports.player.what_if import handle_packed\nhandle_packed");
  } finally {
    window.fetch = outer;
  }
}
