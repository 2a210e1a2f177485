// Builds and updates the DOM. Children are elements or text, never markup.

const SVG_TAGS = new Set(["svg", "path"]);
const EVENTS = ["onclick", "onchange", "oninput", "onkeydown", "onload", "onscroll", "onsubmit"];

/** Return the element with this ID, or null. */
export function byId(id) {
  return document.getElementById(id);
}

/** An absent child becomes an empty text node, so that its siblings keep their positions for `patch`. */
function nodesOf(children) {
  return children.flat(Infinity).map((child) => {
    if (child instanceof Node) return child;
    return document.createTextNode(child === false ? "" : (child ?? ""));
  });
}

/**
 * Create an element.
 * @param {string} tag
 * @param {object} attributes Also the handlers in `EVENTS`. False, null and undefined omit an attribute.
 * @param {...*} children Nodes, text, arrays of them, or false, null and undefined for nothing.
 */
export function h(tag, attributes = {}, ...children) {
  const namespace = SVG_TAGS.has(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
  const element = document.createElementNS(namespace, tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (EVENTS.includes(name)) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  for (const node of nodesOf(children)) element.append(node);
  return element;
}

function canReuse(node, wanted) {
  return node.nodeName === wanted.nodeName && node.id === wanted.id;
}

function patchNode(node, wanted) {
  if (node instanceof Text) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  for (const name of EVENTS) node[name] = wanted[name];
  const children = [...wanted.childNodes];
  patchChildren(node, node.classList.contains("steady") ? withHeldRows(node, children) : children);
}

/** Return the rows of a steady list. The one under the pointer, and those before it, keep their places. */
function withHeldRows(list, wantedRows) {
  const rows = [...list.children];
  const held = rows.slice(0, rows.findIndex((row) => row.matches(":hover")) + 1);
  const first = held.map((row) => wantedRows.find((wanted) => wanted.id === row.id) ?? goneRow(row));
  return [...first, ...wantedRows.filter((row) => !first.includes(row))];
}

/** Return a placeholder for a row that has left its list. A clone has no handlers. */
function goneRow(row) {
  const clone = row.cloneNode(true);
  clone.classList.add("gone");
  clone.title = "No longer in this list";
  for (const control of clone.querySelectorAll("button")) control.ariaDisabled = "true";
  return clone;
}

function patchChildren(parent, wantedNodes) {
  const nodes = [...parent.childNodes];
  for (const [index, wanted] of wantedNodes.entries()) {
    const node = nodes[index];
    if (!node) parent.append(wanted);
    else if (canReuse(node, wanted)) patchNode(node, wanted);
    else node.replaceWith(wanted);
  }
  for (const node of nodes.slice(wantedNodes.length)) node.remove();
}

/**
 * Give `parent` these children. A node with the same position, tag and ID is reused, which keeps
 * the focus, the selection, typed text and scroll positions. If the focused element is removed, the focus
 * moves to its replacement or to the surrounding region.
 *
 * A list with actions has the class "steady", and rows with IDs. Its row under the pointer does not move, so
 * that a click cannot hit the action of another row.
 */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  const region = focused?.parentElement?.closest("[tabindex]");
  const pointed = document.querySelector(".steady > :hover");
  const top = pointed?.getBoundingClientRect().top;
  patchChildren(parent, nodesOf(children));
  if (pointed?.isConnected) scrollBy(0, pointed.getBoundingClientRect().top - top);
  if (!focused || focused.isConnected) return;
  const successors = [byId(focused.id), region, byId("view")];
  successors.find((element) => element?.isConnected).focus({ preventScroll: true });
}

/** Return a paragraph of secondary text. */
export function note(...children) {
  return h("p", { class: "quiet" }, children);
}

/** Return a button that does not submit a form. */
export function button(label, onclick, attributes = {}) {
  return h("button", { type: "button", onclick, ...attributes }, label);
}

/** Return an entry of a definition list. */
export function fact(title, value, kind = "") {
  return h("div", {}, h("dt", {}, title), h("dd", { class: kind }, value));
}

/** Return a bar that is filled to `percent`. */
export function meter(percent, kind = "") {
  return h("div", { class: "meter" }, h("i", { class: kind, style: `width: ${percent}%` }));
}

/** Return a table with these column titles and `tr` elements. The attributes are those of its body. */
export function table(columns, rows, attributes = {}) {
  const titles = columns.map((title) => h("th", {}, title));
  return h("table", {}, h("thead", {}, h("tr", {}, titles)), h("tbody", attributes, rows));
}

/** Let the browser save a blob as a file. */
export function download(blob, name) {
  const address = URL.createObjectURL(blob);
  h("a", { href: address, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}
