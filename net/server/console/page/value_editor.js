// The field in which the user types a value. `\xNN` can be a byte, or part of a text such as `C:\x64`.
// Whenever the text has such a sequence, a checkbox shows which of the two is meant.

import { encodeText, escapeBytes, textOf, unescapeBytes } from "./bytes.js";
import { h, note } from "./dom.js";
import { plural } from "./format.js";

const ESCAPE = /\\x[0-9a-fA-F]{2}/;
/** An escape for a byte that is not printable ASCII. For the others, a user would type the character. */
const NEEDED_ESCAPE = /\\x(?:[0189a-fA-F][0-9a-fA-F]|7[fF])/;
const MIXED_LINE_ENDINGS = /\r(?!\n)|(?<!\r)\n/;

export class ValueEditor {
  #area = h("textarea", { name: "value", rows: 10, spellcheck: "false", oninput: () => this.#update() });
  #checkbox = h("input", { type: "checkbox", onchange: () => this.#onChoice() });
  #option = h("label", { class: "option" }, this.#checkbox, "Read \\xNN as one byte");
  #summary = h("p", { class: "quiet", role: "status" });
  /** Whether the stored value or the user has set the checkbox. Until then, it follows the text. */
  #isChosen = false;
  /** Whether lines end with CRLF. A text area turns every line ending into LF. */
  #usesCrlf = false;

  /** Start with a stored value. Until the user changes something, `bytes` returns exactly that value. */
  constructor(bytes) {
    const text = textOf(bytes);
    const isText = text !== null && !(text.includes("\r") && MIXED_LINE_ENDINGS.test(text));
    this.#area.value = isText ? text : escapeBytes(bytes, "\n\t");
    this.#usesCrlf = isText && text.includes("\r");
    this.#checkbox.checked = !isText;
    this.#isChosen = ESCAPE.test(this.#area.value);
    this.#update();
  }

  /** The value as it would be stored now. */
  get bytes() {
    const text = this.#usesCrlf ? this.#area.value.replaceAll("\n", "\r\n") : this.#area.value;
    return this.#checkbox.checked ? unescapeBytes(text) : encodeText(text);
  }

  /** The content for a dialog. */
  get elements() {
    const lineEndings = this.#usesCrlf && note("Lines end with CRLF, as in the stored value.");
    return [h("label", {}, "Value", this.#area), this.#option, this.#summary, lineEndings];
  }

  #onChoice() {
    this.#isChosen = true;
    this.#update();
  }

  #update() {
    const text = this.#area.value;
    if (!this.#isChosen) this.#checkbox.checked = NEEDED_ESCAPE.test(text);
    const hasEscape = ESCAPE.test(text);
    this.#option.hidden = !hasEscape;
    this.#summary.hidden = !hasEscape;
    if (!hasEscape) return;
    const rule = this.#checkbox.checked
      ? "Write \\x5c for a backslash before xNN."
      : "Backslashes stay text.";
    this.#summary.textContent = `The value has ${plural(this.bytes.length, "byte")}. ${rule}`;
  }
}
