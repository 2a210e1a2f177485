/** The members' logs, aligned by index so that conflicts are visible. A position is an index minus 1. */

import { classes, element } from "./dom.js";
import { isHidden } from "./fields.js";
import { clamp } from "./geometry.js";
import { translate } from "./i18n.js";

const TERM_HUES = [212, 28, 145, 282, 350, 182, 58, 320];
/** In pixels: the gap between cells, and the ellipsis before the first one. Both are also in style.css. */
const GAP = 4;
const ELLIPSIS_WIDTH = 18;

/** Return the style attribute that gives a cell the colors of its term. */
function termStyle(term) {
  const hue = TERM_HUES[(term + TERM_HUES.length - 1) % TERM_HUES.length];
  if (document.documentElement.dataset.theme === "dark") {
    return `--t-line:hsl(${hue} 70% 70%);--t-fill:hsl(${hue} 38% 25%)`;
  }
  return `--t-line:hsl(${hue} 60% 36%);--t-fill:hsl(${hue} 72% 90%)`;
}

/** Size the cells so that the ends of the logs fit. Return the first position and the cell width. */
function fitCells(box, states) {
  const boxWidth = box.clientWidth;
  const isNarrow = boxWidth < 560;
  const hasManyRows = states.length > 3;
  const narrowNameWidth = hasManyRows ? 96 : 68;
  const nameWidth = isNarrow ? narrowNameWidth : 118;
  const minWidth = boxWidth < 420 || states.length > 5 ? 40 : 58;
  const maxWidth = document.body.classList.contains("failed") ? 150 : 104; // the lab has longer labels
  const padding = Number.parseFloat(getComputedStyle(box).paddingLeft);
  const available = boxWidth - 2 * padding - nameWidth - ELLIPSIS_WIDTH;
  const maxCells = Math.max(3, Math.floor(available / (minWidth + GAP)));

  const end = Math.max(0, ...states.map((state) => state.last));
  const compacted = Math.min(end, ...states.map((state) => state.base));
  // Two cells suffice for the entries that every member has compacted.
  const first = Math.max(0, end - maxCells, compacted - 2);
  const cellWidth = clamp(Math.floor(available / Math.max(1, end - first)) - GAP, minWidth, maxWidth);

  box.style.setProperty("--member-width", `${nameWidth - GAP}px`);
  box.style.setProperty("--cell", `${cellWidth}px`);
  box.classList.toggle("small", cellWidth < (hasManyRows ? 92 : 54));
  box.classList.toggle("many", hasManyRows);
  return { first, cellWidth };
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

/** Replace the contents of `box` with the logs of the members that have started, after a step. */
export function drawLogs(box, timeline, states, step) {
  box.replaceChildren();
  const started = states.filter((state) => state.started);
  const { first, cellWidth } = fitCells(box, started);
  const current = timeline.steps[step];
  for (const [member, state] of states.entries()) {
    if (!state.started) {
      continue;
    }
    const isActive = current.node === member;
    const row = element(box, "div", { class: classes("log", { current: isActive, off: !state.up }) });
    const heading = element(row, "div", { class: "member" });
    element(heading, "b", {}, timeline.nameOf(member));
    element(heading, "span", {}, translate(state.last ? ["commit {0}", state.commit] : "empty log"));
    if (first > 0) {
      element(row, "span", { class: "rest" }, "…");
    }
    if (state.base > first) {
      drawSnapshot(row, state.base, state.base - first, cellWidth, timeline.hasGaps);
    }
    const firstNew =
      isActive && current.kind !== "start" && current.change?.add ? current.change.cut : Infinity;
    for (let position = Math.max(first, state.base); position < state.last; position++) {
      drawEntry(row, {
        ...timeline.entryAt(member, position, step),
        index: position + 1,
        isCommitted: position < state.commit,
        isApplied: position < state.applied,
        isUnsynced: state.unsynced > 0 && position + 1 >= state.unsynced,
        isNew: position >= firstNew,
        isInConflict: hasConflict(timeline, states, position, step),
      });
    }
  }
}

/**
 * Append a cell for the log up to index `base`, which spans `cells` entries. In a trace with gaps, the member
 * may still have these entries. In other traces, a snapshot has replaced them.
 */
export function drawSnapshot(row, base, cells, cellWidth, hasGaps = false) {
  const title = hasGaps
    ? translate(["the recording lacks the entries up to index {0}", base])
    : translate(["a snapshot replaces the entries up to index {0}", base]);
  const label = hasGaps ? translate("not recorded") : translate(["snapshot up to {0}", base]);
  const attributes = {
    class: "cell snapshot",
    style: `width:${cells * (cellWidth + GAP) - GAP}px`,
    title,
  };
  element(row, "div", attributes, cells > 1 ? label : `… ${base}`);
}

/** Append the cell of a log entry. */
export function drawEntry(row, entry) {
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
  element(cell, "span", { class: "at" }, index);
  element(cell, "span", { class: "of" }, `t${term}`);
  element(cell, "span", { class: "what" }, translate(label));
  if (isApplied) {
    element(cell, "span", { class: "mark" }, "✓");
  }
}
