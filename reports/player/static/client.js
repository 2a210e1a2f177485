/** The client in the ring: a box with its newest request, and an arrow to or from the member. */

import { ARROWHEAD } from "./arrows.js";
import { element, setAttributes } from "./dom.js";
import { clamp, coordinates, direction, pointBetween, textWidth } from "./geometry.js";
import { translate } from "./i18n.js";
import { hasResponse } from "./timeline.js";

/** In pixels. */
const ARROW_LENGTH = 60;
const MARGIN = 4;

function statusText(status) {
  if (status === "waiting") {
    return translate("waiting");
  }
  if (status === "stale") {
    return translate("stale");
  }
  return status === "ok" ? translate("done") : translate("no response");
}

/** Return the texts of a client's box, their size, and the place of its member. */
function contentOf([member, request, status], layout) {
  return {
    lines: (request ? ["client", request, statusText(status)] : ["client"]).map(translate),
    fontSize: Math.max(10, 0.92 * layout.fontSize),
    place: layout.places[member] ?? layout.places.find(Boolean),
  };
}

/** Return the possible boxes, best first: next to the member and outside the ring, and then at the edge. */
function possibleBoxes({ lines, fontSize, place }, layout) {
  const width = Math.max(...lines.map((line) => textWidth(line, fontSize))) + fontSize;
  const height = (1.3 * lines.length + 0.8) * fontSize;
  const distance = layout.extent + ARROW_LENGTH;
  const isOnRight = place.x > layout.width / 2 + 1;
  const edgeX = isOnRight ? layout.width - width - MARGIN : MARGIN;
  const besideX = isOnRight ? place.x + distance : place.x - distance - width;
  const positions = [
    { x: besideX, y: place.y - height / 2 },
    { x: besideX, y: place.hasLabelsAbove ? MARGIN : place.y },
    { x: edgeX, y: Math.min(place.y + distance, layout.height - height - MARGIN) },
    { x: edgeX, y: (layout.height - height) / 2 },
    { x: edgeX, y: MARGIN },
  ];
  return positions.map((position) => ({ ...position, width, height }));
}

function firstFree(boxes, layout) {
  const occupied = layout.occupiedBoxes();
  return boxes.find((box) => layout.isFree(box, occupied));
}

/** Return whether the box of a `StepView.client` can be drawn without covering a member. */
export function hasRoomForClient(client, layout) {
  return Boolean(firstFree(possibleBoxes(contentOf(client, layout), layout), layout));
}

function drawArrow(group, box, place, extent, status) {
  const atClient = {
    x: clamp(place.x, box.x, box.x + box.width),
    y: clamp(place.y, box.y, box.y + box.height),
  };
  const length = Math.hypot(place.x - atClient.x, place.y - atClient.y);
  const atMember = pointBetween(place, atClient, extent / length);
  const [from, to] = hasResponse(status) ? [atMember, atClient] : [atClient, atMember];
  const tip = pointBetween(to, from, 12 / (length - extent));
  element(group, "path", { d: `M${coordinates(from)}L${coordinates(tip)}` });
  const transform = `translate(${coordinates(tip)}) rotate(${direction(from, to)})`;
  element(group, "path", { d: ARROWHEAD, transform });
}

/**
 * Draw the client into an empty group. Return the boxes that it occupies.
 * @param {[number, Phrase, string] | []} client As `StepView.client`; empty if it is idle.
 */
export function drawClient(group, client, layout) {
  const [, , status = "idle"] = client;
  const content = contentOf(client, layout);
  const { lines, fontSize, place } = content;
  const boxes = possibleBoxes(content, layout);
  const box = firstFree(boxes, layout) ?? boxes.at(-1);
  setAttributes(group, { class: `client-box ${status}`, "font-size": fontSize });
  element(group, "rect", { ...box, rx: 6 });
  lines.forEach((line, row) => {
    element(group, "text", { x: box.x + box.width / 2, y: box.y + (1.4 + 1.3 * row) * fontSize }, line);
  });
  if (status === "waiting" || hasResponse(status)) {
    drawArrow(group, box, place, layout.extent, status);
  }
  return [box];
}
