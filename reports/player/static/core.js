/**
 * Requests to the production Raft core, which runs on the local server or else in `core_worker.js`.
 *
 * The worker never uses the network. The bundle of `pyodide_bundle.py` is in the page, or next to it.
 */

import { byId, element } from "./dom.js";
import { translate } from "./i18n.js";
import { page } from "./page.js";

/** The promise of `startWorker`, or null before the first request and after a failure. */
let loading = null;
let isLoaded = false;

/** Whether the page has a server or a bundle that runs the core. */
export const hasCore = Boolean(page.what_if_url || page.core || byId("core"));

export function missingCoreText() {
  return translate(
    "This page does not include the Raft core. To run what-if branches, open it with tercet or export it with --core.",
  );
}

/** Return the text to show while a request is pending. */
export function waitingText() {
  return page.what_if_url || isLoaded
    ? translate("running the core …")
    : translate("loading the core, which takes a few seconds …");
}

/**
 * Return the `WhatIfResponse` to a `WhatIfRequest`. `trace` is the `Play.trace` of a branch.
 * @throws {Error} A command is invalid, or the core is unavailable. The message is for the user.
 */
export async function askCore(request, trace = "") {
  const body = JSON.stringify(request);
  const text = page.what_if_url ? await askServer(body) : await askWorker(await loadWorker(), [trace, body]);
  const reply = JSON.parse(text);
  if (reply.problem) {
    throw new Error(translate(reply.problem));
  }
  return reply;
}

/** Start to load the core. If that fails, the first request retries and reports why. */
export function preloadCore() {
  if (!page.what_if_url) {
    loadWorker().catch(() => {});
  }
}

async function askServer(body) {
  const headers = { "content-type": "application/json" };
  const response = await fetch(page.what_if_url, { method: "POST", headers, body }).catch((cause) => {
    throw new Error(translate("The server of this page does not respond. Start it again."), { cause });
  });
  return response.text();
}

async function askWorker(worker, message) {
  const { port1, port2 } = new MessageChannel();
  const { result, error } = await new Promise((resolve) => {
    port1.onmessage = ({ data }) => resolve(data);
    worker.onerror = (event) => resolve({ error: event.message ?? "the worker cannot start" });
    worker.postMessage(message, [port2]);
  });
  port1.close();
  if (error) {
    console.error(error); // the traceback
    throw new Error(
      translate(
        "This branch cannot be computed because of a bug in Tercet. The browser's console has the details.",
      ),
    );
  }
  return result;
}

function loadWorker() {
  loading ??= startWorker().catch((error) => {
    loading = null;
    throw error;
  });
  return loading;
}

/** `file` is a path, not a URL: it may contain `#`, `?` or `%`. */
function loadScript(file) {
  return new Promise((resolve, reject) => {
    const message = translate([
      "What-if branches need the file {0} in the same directory as this page.",
      file,
    ]);
    const src = file.split("/").map(encodeURIComponent).join("/");
    const script = element(document.head, "script", { src });
    script.addEventListener("load", resolve);
    script.addEventListener("error", () => reject(new Error(message)));
  });
}

async function startWorker() {
  const embedded = byId("core");
  if (embedded) {
    element(document.head, "script", {}, embedded.textContent).remove();
  } else if (page.core) {
    await loadScript(page.core);
  } else {
    throw new Error(missingCoreText());
  }
  const worker = new Worker(import.meta.resolve("player/core_worker.js"), { type: "module" });
  await askWorker(worker, window.tercetCore);
  isLoaded = true;
  return worker;
}
