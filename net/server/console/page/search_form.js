// A search field whose text is part of the page's URL.

import { h } from "./dom.js";

/**
 * Return a form that opens the URL `linkFor(text)`.
 * @param {{id: string, text: string, placeholder: string, label: string, linkFor: (text: string) => string}} search
 *   `text` is that of the present URL.
 * @param {...*} more Follows the button.
 */
export function searchForm({ id, text, placeholder, label, linkFor }, ...more) {
  function onsubmit(event) {
    event.preventDefault();
    const field = event.target.elements.find;
    location.assign(linkFor(field.value));
    // A field that the user has edited would ignore the text of a later URL, such as after Back.
    field.defaultValue = field.value;
    event.target.reset();
  }
  const input = h("input", {
    id,
    name: "find",
    type: "search",
    value: text,
    maxlength: 1000, // more than any key, and few enough for the URL of a request
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
    placeholder,
    "aria-label": label,
  });
  return h("form", { class: "row search", onsubmit }, input, h("button", { type: "submit" }, "Find"), more);
}
