// Shows JSON without parsing its values, which would round a 64-bit integer.

import { button, download, h, note } from "./dom.js";
import { count } from "./format.js";
import { indentJson } from "./value.js";

/** More than the JSON of most stored values. A result can be larger, and its layout would stall the page. */
const CHARACTERS_MAX = 2_200_000;
/** A longer text is not indented, because the layout of 400,000 lines takes seconds. */
const INDENTED_CHARACTERS_MAX = 100_000;

/** A JSON text. Create it once for each text, because indenting a long one takes time. */
export class JsonText {
  #shown;

  constructor(json) {
    this.json = json;
    const indented = json.length <= INDENTED_CHARACTERS_MAX ? indentJson(json) : null;
    this.#shown = indented ?? json.slice(0, CHARACTERS_MAX);
  }

  /** Return a box with the text. */
  render() {
    const rest = this.json.length - CHARACTERS_MAX;
    return [
      h("pre", { class: "content", tabindex: "0" }, this.#shown),
      rest > 0 && note(`The last ${count(rest)} characters are not shown. Select Download to get all.`),
    ];
  }

  /** Return a button that saves the whole text. */
  downloadButton(fileName) {
    return button("Download", () => download(new Blob([this.json], { type: "application/json" }), fileName));
  }
}
