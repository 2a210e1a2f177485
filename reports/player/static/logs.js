/** The members' logs, aligned by index so that conflicts are visible. A position is an index minus 1. */

import { classes, element } from "./dom.js";
import { isHidden } from "./fields.js";
import { textWidth } from "./geometry.js";
import { translate } from "./i18n.js";
import { arrangeColumns, GAP, spanOf } from "./log_columns.js";

const TERM_HUES = [212, 28, 145, 282, 350, 182, 58, 320];
/** In pixels: the border and the padding of a cell, and the space between two of its texts. */
const CELL_FRAME = 11;
const TIGHT_CELL_FRAME = 5;
const TEXT_GAP = 5;
/** The bands that whole logs may take. Beyond that, entries are omitted from them too. */
const MAX_BANDS = 4;

/** Return the style attribute that gives a cell the colors of its term. */
function termStyle(term) {
  const hue = TERM_HUES[(term + TERM_HUES.length - 1) % TERM_HUES.length];
  if (document.documentElement.dataset.theme === "dark") {
    return `--t-line:hsl(${hue} 70% 70%);--t-fill:hsl(${hue} 38% 25%)`;
  }
  return `--t-line:hsl(${hue} 60% 36%);--t-fill:hsl(${hue} 72% 90%)`;
}

/**
 * Return the width that the texts of an entry need. The font sizes are those of style.css.
 * @param {"tall" | "flat" | "tight"} shape A tall cell has the label below the index and the term, and a flat
 *   one between them. A tight cell is a tall one that shows the term instead of the label "no-op".
 */
function entryWidth({ index, term, label }, shape, rem) {
  const isEmpty = label === "no-op";
  if (isEmpty && isHidden("no-op")) {
    return 0;
  }
  const indexWidth = isHidden("index") ? 0 : textWidth(String(index), 0.72 * rem, 400);
  const termWidth = isHidden("term") ? 0 : textWidth(`t${term}`, 0.72 * rem, 700);
  if (isEmpty && shape === "tight") {
    return Math.max(indexWidth, termWidth) + TIGHT_CELL_FRAME;
  }
  const headWidth = indexWidth + TEXT_GAP + termWidth;
  const labelSize = isHidden("index") && isHidden("term") ? 1.1 : 0.8;
  const labelWidth = textWidth(translate(label), labelSize * rem, 400);
  if (shape === "flat") {
    return headWidth + (isEmpty ? 0 : TEXT_GAP + labelWidth) + CELL_FRAME;
  }
  const markWidth = shape === "tall" && !isHidden("applied") ? textWidth("✓", 0.72 * rem, 400) : 0;
  return Math.max(headWidth, labelWidth + markWidth) + CELL_FRAME;
}

function snapshotWidth(label, rem) {
  return textWidth(label, 0.8 * rem) + CELL_FRAME;
}

function remInPixels() {
  return Number.parseFloat(getComputedStyle(document.documentElement).fontSize);
}

/** Choose the shape of the cells, and return the bands of columns. */
function fitColumns(box, moment, showsWholeLogs) {
  const maxBands = showsWholeLogs ? MAX_BANDS : 1;
  if (moment.states.filter((state) => state.started).length <= 3) {
    return columnsOfShape(box, moment, "tall", maxBands);
  }
  const bands = columnsOfShape(box, moment, "flat", maxBands);
  return showsWholeLogs && bands.length > 1 ? columnsOfShape(box, moment, "tight", maxBands) : bands;
}

/** Give the cells a shape, and the members' names their width. Return the bands for the remaining width. */
function columnsOfShape(box, { timeline, states, step }, shape, maxBands) {
  const rem = remInPixels();
  const started = states.filter((state) => state.started);
  const isNarrow = box.clientWidth < 560;
  box.dataset.shape = shape;

  const names = states.map((_, member) => textWidth(timeline.nameOf(member), 0.95 * rem, 700));
  const summaries = started.map((state) => textWidth(summaryOf(state), 0.76 * rem, 400));
  const nameWidth = Math.max(...names);
  const summaryWidth = isHidden("commit") ? 0 : Math.max(0, ...summaries);
  const needed = shape === "flat" ? nameWidth + 0.4 * rem + summaryWidth : Math.max(nameWidth, summaryWidth);
  const headingWidth = Math.max(isNarrow ? 0 : 114, Math.ceil(needed) + 2);
  box.style.setProperty("--member-width", `${headingWidth}px`);

  const widthOfCell = (state, member, position) => {
    if (position < state.base) {
      return snapshotWidth(`… ${state.base}`, rem);
    }
    if (position >= state.last) {
      return 0;
    }
    return entryWidth({ ...timeline.entryAt(member, position, step), index: position + 1 }, shape, rem);
  };
  const widths = [];
  const widthAt = (position) => {
    widths[position] ??= Math.max(...states.map((state, member) => widthOfCell(state, member, position)));
    return Math.ceil(widths[position]);
  };
  const padding = Number.parseFloat(getComputedStyle(box).paddingLeft);
  return arrangeColumns(started, widthAt, {
    bandWidth: box.clientWidth - 2 * padding - headingWidth - GAP,
    maxBands,
    maxWidth: 104,
  });
}

function summaryOf(state) {
  return translate(state.last ? ["commit {0}", state.commit] : "empty log");
}

/** Return whether the logs have entries of different terms at a position. */
function hasConflict(timeline, states, position, step) {
  const terms = new Set();
  states.forEach((state, member) => {
    if (state.base <= position && position < state.last) {
      terms.add(timeline.entryAt(member, position, step).term);
    }
  });
  terms.delete(0); // the trace does not include this entry
  return terms.size > 1;
}

/**
 * Replace the contents of `box` with the logs of the members that have started, after a step.
 * @param {boolean} showsWholeLogs Whether long logs continue in further bands, or omit their early entries.
 */
export function drawLogs(box, timeline, states, step, showsWholeLogs) {
  const moment = { timeline, states, step };
  // The box is measured before it is emptied, or a phone would scroll because the page has become shorter.
  const bands = fitColumns(box, moment, showsWholeLogs);
  box.replaceChildren();
  for (const band of bands) {
    const rows = element(box, "div", { class: "band" });
    states.forEach((state, member) => {
      const columns = band.filter(({ position }) => position < state.last);
      if (state.started && (columns.length || band === bands[0])) {
        drawRow(rows, moment, member, columns);
      }
    });
  }
}

/** Append the name of a member, and its cells in `columns`. */
function drawRow(parent, { timeline, states, step }, member, columns) {
  const state = states[member];
  const current = timeline.steps[step];
  const isActive = current.node === member;
  const row = element(parent, "div", { class: classes("log", { current: isActive, off: !state.up }) });
  const heading = element(row, "div", { class: "member" });
  element(heading, "b", {}, timeline.nameOf(member));
  element(heading, "span", {}, summaryOf(state));
  const compacted = columns.filter(({ position }) => position < state.base);
  if (compacted.length) {
    drawSnapshot(row, state.base, spanOf(compacted), timeline.hasGaps);
  }
  const hasAdded = isActive && current.kind !== "start" && current.change?.add;
  const firstNew = hasAdded ? current.change.cut : Infinity;
  for (const { position, width, followsOmission } of columns.slice(compacted.length)) {
    if (followsOmission) {
      element(row, "span", { class: "rest" }, "…");
    }
    const entry = {
      ...timeline.entryAt(member, position, step),
      index: position + 1,
      isCommitted: position < state.commit,
      isApplied: position < state.applied,
      isUnsynced: state.unsynced > 0 && position + 1 >= state.unsynced,
      isNew: position >= firstNew,
      isInConflict: hasConflict(timeline, states, position, step),
    };
    drawEntry(row, entry, width);
  }
}

/**
 * Append a cell for the log up to index `base`. In a trace with gaps, the member may still have these entries.
 * In other traces, a snapshot has replaced them.
 */
export function drawSnapshot(row, base, width, hasGaps = false) {
  const title = hasGaps
    ? translate(["the recording lacks the entries up to index {0}", base])
    : translate(["a snapshot replaces the entries up to index {0}", base]);
  const label = hasGaps ? translate("not recorded") : translate(["snapshot up to {0}", base]);
  const text = snapshotWidth(label, remInPixels()) <= width ? label : `… ${base}`;
  element(row, "div", { class: "cell snapshot", style: `width:${width}px`, title }, text);
}

/** Append the cell of a log entry. */
export function drawEntry(row, entry, width) {
  const { index, term, label, isCommitted, isApplied, isUnsynced, isNew, isInConflict } = entry;
  const description = isCommitted
    ? translate(["entry {0} of term {1}: {2}, committed", index, term, label])
    : translate(["entry {0} of term {1}: {2}, not known to be committed", index, term, label]);
  const title = isUnsynced ? translate(["{0}, not on disk yet", description]) : description;
  const looks = {
    committed: isCommitted,
    unsynced: isUnsynced,
    new: isNew,
    differs: isInConflict,
    empty: label === "no-op",
  };
  const attributes = isHidden("term") ? { style: termStyle(1) } : { style: termStyle(term), title };
  const cell = element(row, "div", { class: classes("cell", looks), ...attributes });
  cell.style.width = `${width}px`;
  element(cell, "span", { class: "at" }, index);
  element(cell, "span", { class: "of" }, `t${term}`);
  element(cell, "span", { class: "what" }, translate(label));
  if (isApplied) {
    element(cell, "span", { class: "mark" }, "✓");
  }
}
