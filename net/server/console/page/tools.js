// Shared helpers: DOM construction, API requests to the serving member, formatting and dialogs.

const NONCE = document.currentScript.nonce;
const $ = (id) => document.getElementById(id);

/** Create an element with attributes and event handlers. Children are elements or text, never markup. */
function h(tag, properties = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (value === undefined || value === false || value === null) continue;
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else if (name === "class") made.className = value;
    else if (name === "style")
      Object.entries(value).forEach(([key, text]) => made.style.setProperty(key, text));
    else made.setAttribute(name, value === true ? "" : value);
  }
  made.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return made;
}

// -- calls ------------------------------------------------------------------------------------------

/** An error response with its gRPC status code. */
class RpcError extends Error {
  constructor(code, message) {
    super(message.replace(/^etcdserver: /, ""));
    this.code = code;
  }
}
const INVALID_ARGUMENT = 3,
  UNAUTHENTICATED = 16,
  DENIED = 7,
  UNAVAILABLE = 14;
const session = { token: sessionStorage.getItem("token") || "", user: sessionStorage.getItem("user") || "" };

function headers() {
  return {
    "Content-Type": "application/json",
    "X-Tercet-Console": "1",
    ...(session.token ? { Authorization: session.token } : {}),
  };
}

async function fetchJson(path, body, method = "POST") {
  const response = await fetch(path, {
    method,
    headers: headers(),
    body,
    cache: "no-store",
    signal: AbortSignal.timeout(15000),
  });
  const found = await response.json();
  if (!response.ok) throw new RpcError(found.code, found.message || found.error || response.statusText);
  return found;
}

/** Call a unary method of the JSON gateway. */
const call = (path, request = {}) => fetchJson(`/v3/${path}`, JSON.stringify(request));

/** Yield the results of a streaming call until `signal` aborts it. */
async function* stream(path, request, signal) {
  const response = await fetch(`/v3/${path}`, {
    method: "POST",
    headers: headers(),
    body: JSON.stringify(request),
    signal,
  });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  const parts = []; // a large line arrives in many chunks; join them only once
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = value.split("\n");
    parts.push(lines[0]);
    for (const next of lines.slice(1)) {
      const line = parts.splice(0).join("");
      parts.push(next);
      if (!line) continue;
      const found = JSON.parse(line);
      if (!found.result)
        throw new RpcError(
          found.error?.grpc_code ?? found.error?.code ?? found.code,
          found.error?.message || found.message,
        );
      yield found.result;
    }
  }
}

// -- bytes: binary strings, one character per byte, as from atob ---------------------------------------

const bytesOf = (base64) => atob(base64 || "");
const base64Of = (bytes) => btoa(bytes);
const arrayOf = (bytes) => Uint8Array.from(bytes, (one) => one.charCodeAt(0));
function binaryOf(array) {
  const parts = [];
  for (let at = 0; at < array.length; at += 0x8000)
    parts.push(String.fromCharCode(...array.subarray(at, at + 0x8000)));
  return parts.join("");
}
const encodeText = (text) => binaryOf(new TextEncoder().encode(text));

/** Decode bytes as UTF-8 text, or return null for binary data. */
function textOf(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(arrayOf(bytes));
    return /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}
/** Format a key for display. Unprintable bytes are escaped as \x. */
function nameOf(bytes) {
  const text = textOf(bytes);
  const plain =
    text ?? bytes.replace(/[^\x20-\x7e]/g, (one) => `\\x${one.charCodeAt(0).toString(16).padStart(2, "0")}`);
  return plain.replace(
    /[\n\r\t\u200e\u200f\u202a-\u202e\u2066-\u2069]/g,
    (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}
/** Return the range end for a prefix; "\0" means unbounded. */
function endOfPrefix(prefix) {
  for (let at = prefix.length - 1; at >= 0; at--) {
    const code = prefix.charCodeAt(at);
    if (code < 255) return prefix.slice(0, at) + String.fromCharCode(code + 1);
  }
  return "\0";
}

// -- numbers and ids ----------------------------------------------------------------------------------

const decimal = (id) => BigInt(`0x${id}`).toString();
const hexadecimal = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);
const count = (number) => Number(number).toLocaleString("en");
function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let value = Number(bytes),
    unit = 0;
  while (value >= 1000 && unit < units.length - 1) {
    value /= 1000;
    unit++;
  }
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}
function duration(seconds) {
  const whole = Math.max(0, Math.ceil(seconds));
  if (whole < 100) return `${whole} s`;
  if (whole < 5400) return `${Math.round(whole / 60)} min`;
  return whole < 172800 ? `${Math.round(whole / 3600)} h` : `${Math.round(whole / 86400)} days`;
}
const plural = (number, one, many = `${one}s`) => `${count(number)} ${Number(number) === 1 ? one : many}`;

// -- dialogs, notices ----------------------------------------------------------------------------------

/** Show a form dialog. Resolve to its values by name, or to null if it is cancelled. */
function dialog(title, content, accept, { typed = "", danger = false } = {}) {
  const box = $("dialog");
  const go = h(
    "button",
    { type: "submit", class: danger ? "danger" : "main", disabled: Boolean(typed) },
    accept,
  );
  const proof = typed && [
    h(
      "label",
      {},
      "This cannot be undone. Type ",
      h("b", { class: "mono" }, typed),
      " to confirm:",
      h("input", {
        name: "typed",
        autocomplete: "off",
        spellcheck: "false",
        oninput: (event) => {
          go.disabled = event.target.value !== typed;
        },
      }),
    ),
  ];
  const form = h(
    "form",
    { method: "dialog" },
    h("h2", {}, title),
    ...[content].flat(),
    proof || null,
    h(
      "div",
      { class: "row end" },
      h("button", { type: "button", onclick: () => box.close("") }, "Cancel"),
      go,
    ),
  );
  return new Promise((resolve) => {
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      box.close("yes");
    });
    box.replaceChildren(form);
    box.returnValue = "";
    box.onclose = () => resolve(box.returnValue === "yes" ? Object.fromEntries(new FormData(form)) : null);
    box.showModal();
  });
}

/** Run a user action and show its success or error as a notice. */
async function attempt(action, act) {
  try {
    await act();
    showNotice(`${action} succeeded.`, "good");
  } catch (error) {
    showNotice(`${action} failed: ${error.message}`, "bad");
  }
}

let noticeTimer = 0;
function showNotice(text, kind = "") {
  $("notice").replaceChildren(text ? h("p", { class: kind }, text) : "");
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => $("notice").replaceChildren(), 6000);
}
