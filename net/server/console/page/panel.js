// Panels that show one page of a list.

import { button, h, note, table } from "./dom.js";

/** Return a panel with a title, and `controls` next to it. */
export function panel(title, controls, content, attributes = {}) {
  return h(
    "section",
    { class: "panel machine-part", "data-part": title, ...attributes },
    h("div", { class: "row between" }, h("h2", {}, title), controls),
    content,
  );
}

/**
 * Return the buttons that turn pages; null if there is only one page.
 * They use `aria-disabled`, because a disabled button would lose the focus.
 * @param {?() => void} goBack Null on the first page.
 * @param {?() => void} goOn Null on the last page.
 */
export function pager(goBack, goOn, backLabel = "Previous") {
  if (!goBack && !goOn) return null;
  return h(
    "div",
    { class: "row" },
    button(backLabel, goBack, { "aria-disabled": String(!goBack) }),
    button("Next", goOn, { "aria-disabled": String(!goOn) }),
  );
}

/** Return a table row whose long cells scroll. */
export function tableRow(cells, attributes = {}) {
  return h(
    "tr",
    attributes,
    cells.map((cell) => h("td", { class: "mono" }, h("div", {}, cell))),
  );
}

/** Return a table, or the sentence `empty` if there are no rows. The attributes are those of its body. */
export function tableOrNote(columns, rows, empty, attributes = {}) {
  return rows.length ? table(columns, rows, attributes) : note(empty);
}

/** Return a message about something that the URL names, but that cannot be shown. */
export function problemNote(problem) {
  return h("p", { class: "alarm" }, problem);
}
