// The items of a table in the State machines view, and whole values.

import { INVALID_ARGUMENT, NOT_FOUND, requestJson } from "./api.js";
import { encodeText } from "./bytes.js";
import { h, note } from "./dom.js";
import { plural } from "./format.js";
import { JsonText } from "./json_text.js";
import { currentChoice, linkWithChanges } from "./machine_route.js";
import { pager, panel, problemNote, tableOrNote, tableRow } from "./panel.js";
import { percentEncode } from "./route.js";
import { searchForm } from "./search_form.js";

export const ITEMS_PER_PAGE = 20;

/** Return the result of a read, or `{problem}` if the URL has named something that does not exist. */
export async function orProblem(reading) {
  try {
    return await reading;
  } catch (error) {
    if (error.needsLogin || ![INVALID_ARGUMENT, NOT_FOUND].includes(error.code)) throw error;
    return { problem: error.message };
  }
}

/**
 * Return `{field, key}` with a `problem`, or with the `text` and the `digest` of a value.
 * @param {string} key "" for an ordinary field.
 * @param {?object} previous The last result, whose text is not sent again.
 */
export async function readWholeValue(machine, field, key, previous, signal) {
  const parameters = Object.entries({ machine, field, key, digest: previous?.digest ?? "" });
  const query = parameters.map(([name, text]) => `${name}=${percentEncode(encodeText(text))}`).join("&");
  const { problem, digest, json } = await orProblem(requestJson(`/ui/value?${query}`, { signal }));
  if (problem) return { field, key, problem };
  return { field, key, digest, text: json === null ? previous.text : new JsonText(json) };
}

/** Return the panel for a result of `readWholeValue`. */
export function valuePanel(machine, { field, key, problem, text }) {
  const close = h("a", { href: linkWithChanges(machine, { key: "", field: "" }) }, "Close");
  const controls = h("div", { class: "row" }, text?.downloadButton(`${machine}.${field}.json`), close);
  const title = key ? `Value of ${field}[${key}]` : `Value of ${field}`;
  return panel(title, controls, problem ? problemNote(problem) : text.render(), { id: "whole-value" });
}

/** Return the cell with the start of a value. If that is cut, it links to all of it. */
export function previewCell({ value, is_cut: isCut }, href) {
  return [isCut && h("p", {}, h("a", { href }, "Open the whole value")), value];
}

/** Return the panel for one page of items. `find` and `after` are those with which `page` was read. */
export function itemsPanel(machine, { table, find, after, itemCount, page }) {
  const turnTo = (token) => () => location.assign(linkWithChanges(machine, { after: token ?? "" }));
  const search = {
    id: `find-item-${table}`,
    text: currentChoice().find,
    placeholder: "Key or prefix",
    label: `Find items of ${table} by their key, or by its start`,
    linkFor: (text) => linkWithChanges(machine, { find: text, after: "", key: "" }),
  };
  const rows = (page.items ?? []).map((item) => {
    const href = linkWithChanges(machine, { key: item.key, field: "" });
    return tableRow([h("a", { href }, item.key), previewCell(item, href)]);
  });
  let empty = find ? `No key matches ${JSON.stringify(find)}.` : "None.";
  if (after) empty = "No more.";
  const content = [
    searchForm(search, note(`The table has ${plural(itemCount, "item")}.`)),
    page.problem ? problemNote(page.problem) : tableOrNote(["Key", "Value"], rows, empty),
  ];
  const buttons = pager(after ? turnTo(page.previous) : null, page.next ? turnTo(page.next) : null);
  return panel(`Items of ${table}`, buttons, content, { id: "items" });
}
