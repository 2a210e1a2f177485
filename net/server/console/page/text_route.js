// The URL parameters of the views whose names and keys are text rather than bytes.

import { decodeText, encodeText, escapeBytes } from "./bytes.js";
import { currentRoute, linkTo } from "./route.js";

/** Return these parameters of the page's URL. An absent one is "". */
export function textParameters(...names) {
  const { parameters } = currentRoute();
  // A link may be cut off inside a character. As "", such a filter would select everything.
  const text = (name) => decodeText(parameters[name] ?? "") ?? escapeBytes(parameters[name]);
  return Object.fromEntries(names.map((name) => [name, text(name)]));
}

/** Like `linkTo`, for parameters that are text. */
export function linkWithText(view, parameters) {
  const encoded = Object.entries(parameters).map(([name, text]) => [name, encodeText(text)]);
  return linkTo(view, Object.fromEntries(encoded));
}
