/**
 * The buttons, the slider and the keys that move a cursor. The page of a simulated test also uses this module,
 * so it must not import `page.js`.
 *
 * @typedef {Object} Steppable
 * @property {number} cursor
 * @property {(cursor: number) => void} jumpTo Accepts a position beyond either end.
 * @property {() => void} advance
 * @property {() => void} togglePlayback
 */

import { byId } from "./dom.js";

/** The number of stops that an arrow key with Shift moves. */
const LONG_JUMP = 10;

/** The action of each button, by its ID. */
const BUTTONS = {
  first: (player) => player.jumpTo(0),
  back: (player) => player.jumpTo(player.cursor - 1),
  play: (player) => player.togglePlayback(),
  forward: (player) => player.advance(),
  last: (player) => player.jumpTo(Infinity),
};

/** The action of each key. Presenter remotes send Page Down and Page Up. */
const KEYS = {
  ArrowRight: BUTTONS.forward,
  ArrowLeft: BUTTONS.back,
  PageDown: BUTTONS.forward,
  PageUp: BUTTONS.back,
  Home: BUTTONS.first,
  End: BUTTONS.last,
  " ": BUTTONS.play,
};
const KEYS_WITH_SHIFT = {
  ArrowRight: (player) => player.jumpTo(player.cursor + LONG_JUMP),
  ArrowLeft: (player) => player.jumpTo(player.cursor - LONG_JUMP),
};

/** The keys that a focused menu keeps. The others still move the cursor after the user has chosen a speed. */
const MENU_KEY = /^(ArrowUp|ArrowDown|Enter| |\d)$/;

/** @param {Steppable} player */
export function connectTransport(player) {
  for (const [id, action] of Object.entries(BUTTONS)) {
    byId(id).addEventListener("click", () => action(player));
  }
  byId("scrub").addEventListener("input", (event) => player.jumpTo(Number(event.target.value)));
}

/** @returns {((player: Steppable) => void) | undefined} The action of a key, if it has one. */
export function transportAction({ key, shiftKey }) {
  return (shiftKey && KEYS_WITH_SHIFT[key]) || KEYS[key];
}

/** Return whether a key belongs to the browser, a dialog or the focused control. */
export function isForeignKey({ key, target, ctrlKey, metaKey, altKey }) {
  const pressesButton = target.matches?.("button, [type=checkbox]") && (key === " " || key === "Enter");
  const usesMenu = target.tagName === "SELECT" && MENU_KEY.test(key);
  const hasDialog = document.querySelector("dialog[open]") !== null;
  return ctrlKey || metaKey || altKey || pressesButton || usesMenu || hasDialog;
}
