/** Helpers that create and change elements. */

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

export function byId(id) {
  return document.getElementById(id);
}

export function setAttributes(target, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    target.setAttribute(name, value);
  }
}

/**
 * Append a new HTML or SVG element to `parent`, and return it.
 * @param {Element} parent
 * @param {string} tag
 * @param {Object<string, string | number>} [attributes]
 * @param {string | number} [text] Never parsed as HTML.
 */
export function element(parent, tag, attributes = {}, text = "") {
  const isSvg = tag === "svg" || parent instanceof SVGElement;
  const child = isSvg ? document.createElementNS(SVG_NAMESPACE, tag) : document.createElement(tag);
  setAttributes(child, attributes);
  child.textContent = text;
  parent.appendChild(child);
  return child;
}

/** Append a button to `parent`, and return it. */
export function button(parent, text, onClick, attributes = {}) {
  const child = element(parent, "button", { type: "button", ...attributes }, text);
  child.addEventListener("click", onClick);
  return child;
}

/** Return a class attribute with the `base` classes, and each key of `optional` whose value is true. */
export function classes(base, optional) {
  const selected = Object.keys(optional).filter((name) => optional[name]);
  return [base, ...selected].join(" ");
}

/** Show or hide an SVG element, which has no `hidden` property. */
export function setVisible(target, isVisible) {
  target.style.display = isVisible ? "" : "none";
}

export function prefersReducedMotion() {
  return matchMedia("(prefers-reduced-motion: reduce)").matches;
}

/** Return the color that the current theme gives to a variable of the style sheet, such as "leader". */
export function themeColor(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}
