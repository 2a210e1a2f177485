/**
 * The position of the player in the fragment of the URL: `#PLAY/POSITION?STEP:COMMAND,COMMAND;STEP:...`.
 *
 * Every part is optional. The position is a step of a trace, or the 1-based stop of a lesson or a branch.
 * Each lesson, list and branch has an entry in the browser's history. A step only changes that entry.
 *
 * @typedef {{name: string, position: number | null, turns: Turn[]}} Address
 */

/** A name without a slash after it cannot start with a digit. The last group is whatever does not fit. */
const FRAGMENT = /^#?(?:([^/?]*(?=\/)|[^/?\d][^/?]*)\/?)?(\d*)(?:\?(.*))?(.*)$/s;
const TURN = /^(-?\d+):([^,]+(?:,[^,]+)*)$/s;
/** Browsers limit the rate of history updates. */
const UPDATE_DELAY_MS = 150;

let updateTimer = 0;
/** Makes the delayed update, or null if there is none. */
let pendingUpdate = null;
let startsEntry = false;

/**
 * Parse a fragment. If it is damaged, as when a mail has cut it off, return no turns and no position.
 * @returns {Address & {isDamaged: boolean}}
 */
export function parseAddress(fragment) {
  const [, encodedName = "", digits, chain, rest] = FRAGMENT.exec(fragment);
  const name = decode(encodedName);
  const turns = chain === undefined ? [] : decode(chain)?.split(";").map(parseTurn);
  if (name === null || rest || !turns || turns.includes(null)) {
    return { name: name ?? "", position: null, turns: [], isDamaged: true };
  }
  return { name, position: digits ? Number(digits) : null, turns, isDamaged: false };
}

/** Return null for a text with an incomplete escape sequence. */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return null;
  }
}

function parseTurn(text) {
  const match = TURN.exec(text);
  return match && { at: Number(match[1]), do: match[2].split(",") };
}

/** @param {Address} address */
export function fragmentOf({ name, position, turns }) {
  const chain = turns.map((turn) => `${turn.at}:${turn.do.join(",")}`).join(";");
  return ["#", name && `${encodeURIComponent(name)}/`, position, chain && `?${encodeURI(chain)}`].join("");
}

/** Keep the current address in the browser's history, so that Back returns to it from the next one. */
export function keepAddress() {
  pendingUpdate?.();
  startsEntry = true;
}

/**
 * Replace the fragment after a short delay, unless another call follows.
 * @param {Address} address
 * @param {number | null} origin For a branch: the position in the original run at which the user left it.
 */
export function storeAddress(address, origin = null) {
  const fragment = fragmentOf(address);
  if (startsEntry) {
    startsEntry = false;
    history.pushState(origin, "", fragment);
    return;
  }
  clearTimeout(updateTimer);
  pendingUpdate = () => {
    clearTimeout(updateTimer);
    pendingUpdate = null;
    history.replaceState(origin, "", fragment);
  };
  updateTimer = setTimeout(pendingUpdate, UPDATE_DELAY_MS);
}

/** Return the `origin` of the current address. It is null for a link that was opened elsewhere. */
export function storedOrigin() {
  return history.state;
}
