/**
 * Keeps the current step, the filters and the open story of an object in the address, as in
 * `#step-1895&show=all&host=a&text=ack&story=3`.
 *
 * @typedef {{step: number, show?: "story" | "all", host: string, text: string, story?: string}} View
 *   `story` is the number of an object's story, or "" for the story of the failure.
 */

/** Browsers ignore or refuse more than 200 changes of the address in this time. */
const PERIOD_MS = 10_000;
/** After this many in one period, a change waits, and later ones replace it. */
const MAX_PROMPT_CHANGES = 80;
const DELAY_MS = 150;

/** The times of the recent changes. */
let changes = [];
/** The fragment that waits for its turn, or null. */
let waiting = null;

/** @returns {View | null} Null if the address names no step. It may name the story of an object. */
export function readAddress() {
  const match = /^#step-(\d+)(&.*)?$/.exec(location.hash);
  if (!match) {
    return null;
  }
  const { show, host = "", text = "" } = Object.fromEntries(new URLSearchParams(match[2]));
  const view = { step: Number(match[1]), host, text };
  return show === "story" || show === "all" ? { ...view, show } : view;
}

/** Return the number of the object's story that a fragment names, or "". A link has the form `#story-3`. */
export function storyIn(fragment) {
  return /(?:^#story-|&story=)(\d+)/.exec(fragment)?.[1] ?? "";
}

/**
 * Go to a new address, so that Back returns to the current one.
 * @param {View} view
 */
export function pushAddress(view) {
  waiting &&= fragmentOf(view); // a delayed change must not bring the former story back
  location.hash = fragmentOf(view);
}

/**
 * Replace the address, so that Back does not undo each step.
 * @param {View} view
 */
export function writeAddress(view) {
  const isScheduled = waiting !== null;
  waiting = fragmentOf(view);
  changes = changes.filter((time) => time > performance.now() - PERIOD_MS);
  if (isScheduled) {
    return;
  }
  if (changes.length < MAX_PROMPT_CHANGES) {
    flush();
  } else {
    setTimeout(flush, DELAY_MS);
  }
}

function fragmentOf({ step, ...others }) {
  return `#step-${step}&${new URLSearchParams(Object.entries(others).filter(([, value]) => value))}`;
}

function flush() {
  const fragment = waiting;
  waiting = null;
  changes.push(performance.now());
  try {
    history.replaceState(null, "", fragment);
  } catch (error) {
    // A sandboxed frame, as in a CI system's preview, may have no address. Stepping must still work.
    if (error.name !== "SecurityError") {
      throw error;
    }
  }
}
