/** The tips of arrows. The page of a simulated test also uses this module, so it must not import `page.js`. */

import { element } from "./dom.js";
import { coordinates, direction } from "./geometry.js";

export const ARROWHEAD = "M10 0L-8 -8L-4 0L-8 8Z";
export const CROSS = "M-7 -7L7 7M-7 7L7 -7";

/**
 * Append an arrowhead to `group`, or a cross for a lost message.
 * @param {SVGElement} group
 * @param {{from: Point, tip: Point, scale: number, isLost: boolean}} arrow It points away from `from`.
 */
export function drawTip(group, { from, tip, scale, isLost }) {
  const transform = `translate(${coordinates(tip)}) scale(${scale.toFixed(2)})`;
  if (isLost) {
    element(group, "path", { class: "cross", d: CROSS, transform });
  } else {
    const angle = direction(from, tip).toFixed(0);
    element(group, "path", { class: "head", d: ARROWHEAD, transform: `${transform} rotate(${angle})` });
  }
}
