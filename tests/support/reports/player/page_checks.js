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

/** Call `check` at every stop of every lesson. Return the number of stops, and all that `check` returned. */
function walkLessons(check) {
  const { plays } = JSON.parse(document.getElementById("data").textContent);
  const problems = [];
  let stopCount = 0;
  for (const { name } of plays) {
    window.tercet.go(`#${name}/1`);
    for (const stop of remainingStops()) {
      stopCount++;
      problems.push(...check().map((problem) => `${name}, stop ${stop}: ${problem}`));
    }
  }
  return [stopCount, problems];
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

window.checks = { findOverlaps, visibleText, walkLessons, requestLosses, manualClock };
