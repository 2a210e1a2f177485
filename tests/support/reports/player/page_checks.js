/** Checks that run inside the player's page. A test evaluates this file, and then calls `checks.NAME`. */

/** Boxes that share fewer pixels than this in one direction do not count as overlapping. */
const TOLERANCE = 1.5;

function all(selector, parent = document) {
  return [...parent.querySelectorAll(selector)];
}

function isVisible(node) {
  const { width, height } = node.getBoundingClientRect();
  return width > 0 && height > 0;
}

function overlap(firstNode, secondNode) {
  const first = firstNode.getBoundingClientRect();
  const second = secondNode.getBoundingClientRect();
  const width = Math.min(first.right, second.right) - Math.max(first.left, second.left);
  const height = Math.min(first.bottom, second.bottom) - Math.max(first.top, second.top);
  return width > TOLERANCE && height > TOLERANCE;
}

function isInside(innerNode, outerNode) {
  const inner = innerNode.getBoundingClientRect();
  const outer = outerNode.getBoundingClientRect();
  const fitsInX = inner.left >= outer.left - 1 && inner.right <= outer.right + 1;
  return fitsInX && inner.top >= outer.top - 1 && inner.bottom <= outer.bottom + 1;
}

/** `scrollWidth` is rounded, but a fraction of a pixel is enough to replace letters with an ellipsis. */
function hasEllipsis(node) {
  const range = document.createRange();
  range.selectNodeContents(node);
  return range.getBoundingClientRect().width > node.getBoundingClientRect().width + 0.05;
}

function nameOf(label) {
  const member = label.closest("[data-node]")?.dataset.node ?? "";
  const kind = label.getAttribute("class") ?? label.parentNode.getAttribute("class");
  return `${member} ${kind} "${label.textContent}"`.trim();
}

function* ringProblems(ring) {
  const texts = all(".role, .more, .flight text, .badge text, .client-box text", ring);
  const labels = texts.filter((text) => text.textContent && isVisible(text));
  const shapes = all(".node .shape", ring).filter(isVisible);
  for (const [position, label] of labels.entries()) {
    if (!isInside(label, ring)) {
      yield `${nameOf(label)} leaves the diagram`;
    }
    for (const other of labels.slice(position + 1)) {
      if (overlap(label, other)) {
        yield `${nameOf(label)} covers ${nameOf(other)}`;
      }
    }
    for (const shape of shapes) {
      if (!label.closest(".badge") && overlap(label, shape)) {
        yield `${nameOf(label)} covers the shape of ${shape.parentNode.dataset.node}`;
      }
    }
  }
}

function* logProblems() {
  for (const cell of all(".logs .cell")) {
    if (cell.getBoundingClientRect().right > cell.closest(".logs").getBoundingClientRect().right) {
      yield `entry "${cell.textContent}" leaves the log`;
    }
    const label = cell.querySelector(".what");
    const term = cell.querySelector(".of");
    if (label && overlap(label, term)) {
      yield `in the log "${label.textContent}" covers "${term.textContent}"`;
    }
    if (label && isVisible(label) && hasEllipsis(label)) {
      yield `the label "${label.textContent}" is cut`;
    }
  }
}

function* textProblems() {
  for (const node of all(
    "#story *, #now *, #what-if *, header *, #transport *, .card *, #legend dd, #legend dt > b, .log .member",
  )) {
    const isCut = isVisible(node) && node.scrollWidth > node.clientWidth + 1;
    if (isCut && getComputedStyle(node).display !== "inline") {
      yield `text is cut: ${node.tagName} "${node.textContent.slice(0, 60)}"`;
    }
  }
  if (document.documentElement.scrollWidth > innerWidth + 1) {
    yield `the page is ${document.documentElement.scrollWidth} wide, the window ${innerWidth}`;
  }
}

/** Return a description of each overlapping or clipped label on the page. */
function findOverlaps() {
  const inRings = all(".ring").flatMap((ring) => [...ringProblems(ring)]);
  return [...inRings, ...logProblems(), ...textProblems()];
}

/** Press Down for as long as it scrolls `panel`, and return whether that shows the end of the panel. */
function scrollsToEndByKey(panel) {
  for (let presses = 0; presses < 50; presses++) {
    if (panel.scrollTop + panel.clientHeight >= panel.scrollHeight - 1) {
      return true;
    }
    document.body.dispatchEvent(new KeyboardEvent("keydown", { key: "ArrowDown", bubbles: true }));
  }
  return false;
}

/** Yield each box whose contents exceed it, unless they remain visible or the keyboard scrolls to them. */
function* overflowProblems() {
  for (const box of all("aside, .logs, .member, .cell, .chapter, header, footer")) {
    const isTooWide = box.scrollWidth > box.clientWidth + 1;
    const isTooHigh = box.scrollHeight > box.clientHeight + 2;
    if (isTooWide || (isTooHigh && !scrollsToEndByKey(box))) {
      yield `the end of ${box.className || box.tagName} "${box.textContent.slice(0, 40)}" cannot be reached`;
    }
  }
}

/** Yield each log of which an entry is neither drawn nor part of its snapshot. */
function* omittedEntries() {
  for (const { dataset } of all(".node").filter(isVisible)) {
    const rows = all(".log").filter((row) => row.querySelector("b").textContent === dataset.node);
    const cells = rows.flatMap((row) => all(".cell", row));
    const base = Number(cells.find((cell) => cell.matches(".snapshot"))?.title.match(/\d+/)[0] ?? 0);
    const count = base + cells.filter((cell) => !cell.matches(".snapshot")).length;
    if (count !== Number(dataset.last)) {
      yield `the log of ${dataset.node} shows ${count} of ${dataset.last} entries`;
    }
  }
}

/**
 * Return a description of each text of a lesson's stop that is cut off or cannot be reached, also after an
 * answer. Leave the page scrolled to its end, from which the next stop must return.
 */
function findUnreadable() {
  const problems = [];
  if (document.getElementById("story").getBoundingClientRect().top < 0) {
    problems.push("the caption is above the screen");
  }
  problems.push(...findOverlaps(), ...omittedEntries(), ...overflowProblems());
  const choice = document.querySelector(".choice");
  if (choice) {
    choice.click();
    problems.push(...textProblems(), ...overflowProblems());
  }
  scrollTo(0, document.documentElement.scrollHeight);
  return problems;
}

/** Return the members in the ring with their terms or "down", those with a log, and whether it has a client. */
function describePicture() {
  const members = all(".node").filter(isVisible);
  const stateOf = ({ dataset }) => [dataset.node, dataset.role === "down" ? "down" : Number(dataset.term)];
  return {
    members: Object.fromEntries(members.map(stateOf)),
    logs: all(".band:first-child .member b").map((name) => name.textContent),
    has_client: all(".client-box rect").some(isVisible),
  };
}

/** Yield the 1-based number of each stop from the current one on, while the page shows it. */
function* remainingStops() {
  let previous = "";
  while (document.body.dataset.stop !== previous) {
    previous = document.body.dataset.stop;
    yield Number(previous) + 1;
    document.getElementById("forward").click();
  }
}

/** Return the text of the elements that match `selector` and that the style sheet does not hide. */
function visibleText(selector) {
  const shown = all(selector).filter((node) => node.checkVisibility({ visibilityProperty: true }));
  return shown.map((node) => node.textContent).join(" ");
}

/** Call `inspect` at every stop of every lesson. Return its results by the stop's URL fragment. */
function walkLessons(inspect) {
  const { plays } = JSON.parse(document.getElementById("data").textContent);
  const results = {};
  for (const { name } of plays) {
    window.tercet.go(`#${name}/1`);
    for (const stop of remainingStops()) {
      results[`#${name}/${stop}`] = inspect();
    }
  }
  return results;
}

/**
 * At each stop from the current one on, choose "it is lost" for each arrow on the last board.
 * Return each message's number with the what-if request, which is not sent.
 */
function requestLosses() {
  const realFetch = window.fetch;
  const requests = [];
  for (const _ of remainingStops()) {
    for (const head of all(".board:last-child .flight .head")) {
      const message = Number(head.parentNode.dataset.flight);
      window.fetch = (_address, { body }) => {
        requests.push({ message, request: body });
        return Promise.reject(new Error("not sent"));
      };
      head.dispatchEvent(new MouseEvent("click", { bubbles: true }));
      const row = all("#pop button").find((button) => button.textContent === "it is lost");
      row.click();
    }
  }
  window.fetch = realFetch;
  return requests;
}

/** Stop the clock of the page's animations. Return a function that advances it by a number of ms. */
function manualClock() {
  const callbacks = new Map();
  let nowMs = 0;
  let lastId = 0;
  performance.now = () => nowMs;
  window.cancelAnimationFrame = (id) => callbacks.delete(id);
  window.requestAnimationFrame = (callback) => {
    callbacks.set(++lastId, callback);
    return lastId;
  };
  return (durationMs) => {
    for (const endMs = nowMs + durationMs; nowMs < endMs; ) {
      nowMs += 100;
      for (const [id, callback] of [...callbacks]) {
        callbacks.delete(id);
        callback(nowMs);
      }
    }
  };
}

window.checks = {
  findOverlaps,
  findUnreadable,
  describePicture,
  visibleText,
  walkLessons,
  requestLosses,
  manualClock,
};
