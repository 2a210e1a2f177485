/**
 * The position of the player in the fragment of the URL: `#PLAY/POSITION?STEP:COMMAND,COMMAND;STEP:...`.
 *
 * Every part is optional. The position is a step of a trace, or the 1-based stop of a lesson or a branch.
 *
 * @typedef {{name: string, position: number | null, turns: Turn[]}} Address
 */

const FRAGMENT = /^#?(?:([^/?]*)\/)?([^?]*)\??(.*)$/s;
/** Browsers limit the rate of history updates. */
const UPDATE_DELAY_MS = 150;

let updateTimer = 0;

/** @returns {Address} */
export function parseAddress(fragment) {
  const [, name = "", digits, chain] = FRAGMENT.exec(decodeURI(fragment));
  const position = Number.parseInt(digits, 10);
  const turns = chain.split(";").filter(Boolean).map(parseTurn);
  return { name, position: Number.isNaN(position) ? null : position, turns };
}

function parseTurn(text) {
  const [step, commands = ""] = text.split(/:(.*)/s);
  return { at: Number(step), do: commands.split(",") };
}

/**
 * Replace the fragment after a short delay, unless another call follows.
 * @param {Address} address
 */
export function storeAddress({ name, position, turns }) {
  const chain = turns.map((turn) => `${turn.at}:${turn.do.join(",")}`).join(";");
  const parts = [name && `${name}/`, position, chain && `?${chain}`];
  const fragment = `#${encodeURI(parts.join(""))}`;
  clearTimeout(updateTimer);
  updateTimer = setTimeout(() => history.replaceState(null, "", fragment), UPDATE_DELAY_MS);
}
