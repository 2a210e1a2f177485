// Shows a value as JSON, text or bytes, and the difference between two values. No format changes a token.

import { escapeBytes, hexOfByte, textOf } from "./bytes.js";
import { button, h, note } from "./dom.js";
import { count, size } from "./format.js";
import { redraw } from "./screen.js";

/** What each "Show more" adds: characters of a text, and bytes of a hex dump. */
const PAGE_CHARACTERS = 100_000;
const PAGE_BYTES = 8000;
const JSON_DEPTH_MAX = 50;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;
const DIFF_BYTES_MAX = 400_000;
const DIFF_CELLS_MAX = 1_000_000;
const DIFF_LINES_MAX = 400;
const CONTEXT_LINES = 2;

function isJsonContainer(text) {
  try {
    const parsed = JSON.parse(text);
    return typeof parsed === "object" && parsed !== null;
  } catch {
    return false;
  }
}

/**
 * Indent a JSON object or array, or return null for other text. Only whitespace changes. Serializing a
 * parsed value would round numbers, drop duplicate keys and reorder numeric ones.
 */
export function indentJson(text) {
  if (!isJsonContainer(text)) return null;
  let result = "";
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of text.matchAll(JSON_TOKEN)) {
    if (token === "{" || token === "[") {
      depth++;
      if (depth > JSON_DEPTH_MAX) return null;
      result += token + newLine();
    } else if (token === "}" || token === "]") {
      depth--;
      result += newLine() + token;
    } else if (token === ",") {
      result += token + newLine();
    } else {
      result += token === ":" ? ": " : token;
    }
  }
  return result;
}

function hexDump(bytes) {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const part = bytes.slice(offset, offset + 16);
    const digits = Array.from(part, hexOfByte);
    const left = digits.slice(0, 8).join(" ").padEnd(23);
    const right = digits.slice(8).join(" ").padEnd(23);
    const position = offset.toString(16).padStart(8, "0");
    const characters = part.replace(/[^ -~]/g, "·");
    lines.push(`${position}  ${left}  ${right}  ${characters}`);
  }
  return lines.join("\n");
}

/** One value, with the user's choice of how to show it. */
export class ValueDisplay {
  /** The content for each possible format, best first. */
  #formats = new Map();
  /** The number of pages that are shown. */
  #pages = 1;

  /** @param {string} [preferred] The format to use if the value has it. */
  constructor(bytes, preferred) {
    const text = textOf(bytes);
    const json = text === null ? null : indentJson(text);
    if (json !== null) this.#formats.set("JSON", json);
    if (text !== null) this.#formats.set("text", text);
    this.#formats.set("bytes", bytes);
    this.bytes = bytes;
    this.preferred = preferred;
  }

  /** Return the format buttons and the value. */
  render() {
    const names = [...this.#formats.keys()];
    const format = names.includes(this.preferred) ? this.preferred : names[0];
    const whole = this.#formats.get(format);
    const shown = whole.slice(0, this.#pages * (format === "bytes" ? PAGE_BYTES : PAGE_CHARACTERS));
    const rest = whole.length - shown.length;
    const tabs = names.map((name) => {
      return button(name, () => this.#show(name, 1), { "aria-pressed": String(name === format) });
    });
    const content = format === "bytes" ? hexDump(shown) : shown;
    const box = h("pre", { class: "content", tabindex: "0", "data-as": format }, content);
    const left = format === "bytes" ? size(rest) : `${count(rest)} characters`;
    const more = button(`Show more (${left} left)`, () => this.#show(format, this.#pages + 1));
    const hidesBytes = format !== "bytes" && /\r|^\xef\xbb\xbf/.test(this.bytes);
    return [
      h("div", { class: "ways", role: "group", "aria-label": "Show as" }, tabs),
      this.bytes ? box : note("The value is empty."),
      hidesBytes && note("The value has carriage returns or a byte order mark. Select bytes to see them."),
      rest > 0 && h("div", {}, more),
    ];
  }

  #show(format, pages) {
    this.preferred = format;
    this.#pages = pages;
    redraw();
  }
}

/** Return `[mark, line]` for each line by longest common subsequence, or null if there are too many. */
function alignLines(old, now) {
  if (old.length * now.length > DIFF_CELLS_MAX) return null;
  // common[i][j] is the length of that subsequence for old[i:] and now[j:].
  const common = Array.from({ length: old.length + 1 }, () => new Uint32Array(now.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      if (old[i] === now[j]) common[i][j] = common[i + 1][j + 1] + 1;
      else common[i][j] = Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let i = 0;
  let j = 0;
  while (i < old.length || j < now.length) {
    if (old[i] === now[j]) {
      lines.push([" ", old[i]]);
      i++;
      j++;
    } else if (j === now.length || (i < old.length && common[i + 1][j] >= common[i][j + 1])) {
      lines.push(["-", old[i]]);
      i++;
    } else {
      lines.push(["+", now[j]]);
      j++;
    }
  }
  return lines;
}

/** Like `alignLines` for two texts, with only a few of the common lines at the start and the end. */
function diffTexts(oldText, newText) {
  const old = oldText.split("\n");
  const now = newText.split("\n");
  const shorter = Math.min(old.length, now.length);
  let head = 0;
  while (head < shorter && old[head] === now[head]) head++;
  let tail = 0;
  while (head + tail < shorter && old.at(-1 - tail) === now.at(-1 - tail)) tail++;
  const start = Math.max(0, head - CONTEXT_LINES);
  const omitted = Math.max(0, tail - CONTEXT_LINES);
  return alignLines(old.slice(start, old.length - omitted), now.slice(start, now.length - omitted));
}

/** Return the diff of two different values, or null if they are binary or too large. */
function diffValues(old, now) {
  if (old.length + now.length > DIFF_BYTES_MAX) return null;
  const oldText = textOf(old);
  const newText = textOf(now);
  if (oldText === null || newText === null) return null;
  const oldJson = indentJson(oldText);
  const newJson = indentJson(newText);
  // Indenting would hide a change of whitespace.
  if (oldJson !== null && newJson !== null && oldJson !== newJson) return diffTexts(oldJson, newJson);
  return diffTexts(escapeBytes(old, "\n\t"), escapeBytes(now, "\n\t"));
}

/**
 * Describe a write.
 * @param {?string} old The previous bytes; null if the write created the key.
 * @param {string} now
 * @returns {{summary: string, lines: ?Array}} For `renderChange`.
 */
export function describeChange(old, now) {
  if (old === null) return { summary: `Created with ${size(now.length)}.`, lines: null };
  if (old === now) return { summary: "Rewritten with the same value.", lines: null };
  return { summary: `Changed from ${size(old.length)} to ${size(now.length)}.`, lines: diffValues(old, now) };
}

/** Return the element for a result of `describeChange`. */
export function renderChange({ summary, lines }) {
  if (!lines) return note(summary);
  const classes = { "-": "went", "+": "came" };
  const shown = lines.slice(0, DIFF_LINES_MAX);
  const spans = shown.map(([mark, line]) => h("span", { class: classes[mark] }, `${mark} ${line}\n`));
  const omitted = lines.length - shown.length;
  const cut = omitted > 0 && h("span", { class: "quiet" }, `... and ${count(omitted)} more lines`);
  return h("pre", { class: "change", tabindex: "0" }, spans, cut);
}
