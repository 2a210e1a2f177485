/**
 * The positions and sizes of the members in a ring. Sizes shrink until nothing overlaps.
 *
 * @typedef {{x: number, y: number, hasLabelsAbove: boolean}} Place The center of a member's shape.
 */

import { hasRoomForClient } from "./client.js";
import { boxesMeet, clamp, textWidth } from "./geometry.js";
import { translate } from "./i18n.js";
import { ROLES } from "./timeline.js";

const MAX_RADIUS = 56;
/** More than three members are smaller, which leaves room for the messages between neighbors. */
const CROWDED_RADIUS = 41;
const MIN_RADIUS = 11;
const RADIUS_STEP = 1.5;
/** A smaller shape holds only the member's name. */
const MIN_RADIUS_FOR_TERM = 22;

/** Return the width of the longest label that a member can have, at a font size of 1. */
function longestLabel(names) {
  const votes = names.map((name) => ["voted {0}", name]);
  const labels = [...ROLES, "not started", ...votes];
  return 1.08 * Math.max(...labels.map((label) => textWidth(translate(label), 1, 650)));
}

/** Return `count` evenly spaced points on the unit circle. */
function unitPoints(count) {
  let firstAngle = -Math.PI / 2;
  if (count === 2) {
    firstAngle = Math.PI;
  } else if (count % 4 === 0) {
    firstAngle -= Math.PI / count;
  }
  return Array.from({ length: count }, (_, position) => {
    const angle = firstAngle + (2 * Math.PI * position) / count;
    return { x: Math.cos(angle), y: Math.sin(angle) };
  });
}

/** Return the distance of a point from the line through two others. */
function distanceFromLine(point, from, to) {
  const area = (to.x - from.x) * (point.y - from.y) - (to.y - from.y) * (point.x - from.x);
  return Math.abs(area) / Math.hypot(to.x - from.x, to.y - from.y);
}

export class Layout {
  /**
   * @param {string[]} names The names of all members.
   * @param {number[]} present The members to draw.
   * @param {number} width
   * @param {number} height
   * @param {Array[]} clients Each `StepView.client` that needs room.
   */
  constructor(names, present, width, height, clients) {
    this.width = width;
    this.height = height;
    const labelWidth = longestLabel(names);
    const maxRadius = present.length > 3 ? clamp(height / 13, CROWDED_RADIUS, MAX_RADIUS) : MAX_RADIUS;
    for (let radius = Math.min(maxRadius, height / 4.4); ; radius -= RADIUS_STEP) {
      /** The radius of a member's shape. */
      this.radius = Math.max(MIN_RADIUS, radius);
      this.fontSize = clamp(this.radius * 0.37, 10, 17);
      /** The distance from a member's center to its labels. */
      this.extent = 1.38 * this.radius;
      this.labelsWidth = Math.max(2.7 * this.radius, labelWidth * this.fontSize + 4);
      this.labelsHeight = 2.9 * this.fontSize;
      /** @type {(Place | undefined)[]} By member; undefined for one that is not drawn. */
      this.places = this.spread(present);
      const lacksRoom = clients.some((client) => !hasRoomForClient(client, this));
      const shouldShrink =
        radius - RADIUS_STEP >= MIN_RADIUS_FOR_TERM && (lacksRoom || this.hasCoveredLink());
      if (radius <= MIN_RADIUS || !(shouldShrink || this.hasOverlap())) {
        break;
      }
    }
    /** Whether the shapes have no room for the term, which then replaces the vote in the label. */
    this.isSlim = this.radius < MIN_RADIUS_FOR_TERM;
  }

  /** Place the members on the largest ellipse that fits. Labels go outside, away from the messages. */
  spread(present) {
    const points = unitPoints(present.length);
    const top = Math.min(...points.map((point) => point.y));
    const bottom = Math.max(...points.map((point) => point.y));
    const isRow = bottom - top < 0.01;
    const sideMargin = this.labelsWidth / 2 + 6;
    const bottomMargin = this.extent + this.labelsHeight + 5;
    const topMargin = isRow ? this.extent + 5 : bottomMargin;
    const innerHeight = Math.max(0, this.height - topMargin - bottomMargin);
    const preferredRadius = Math.max(innerHeight * 1.05, 2.6 * this.radius + sideMargin);
    const radiusX = present.length === 1 ? 0 : Math.min(this.width / 2 - sideMargin, preferredRadius);
    const places = [];
    present.forEach((member, position) => {
      const point = points[position];
      const fraction = isRow ? 0.5 : (point.y - top) / (bottom - top);
      places[member] = {
        x: this.width / 2 + radiusX * point.x,
        y: topMargin + fraction * innerHeight,
        hasLabelsAbove: !isRow && point.y < -0.05,
      };
    });
    return places;
  }

  hasOverlap() {
    const boxes = this.places.filter(Boolean).map((place) => this.outerBox(place));
    return boxes.some((box, position) => {
      const earlier = boxes.slice(0, position);
      return earlier.some((other) => boxesMeet(box, other, this.radius / 2));
    });
  }

  /** Return whether a member covers the link between its neighbors, whose messages then seem to be its own. */
  hasCoveredLink() {
    const places = this.places.filter(Boolean);
    const coversLink = (place, position) => {
      const next = places[(position + 1) % places.length];
      return distanceFromLine(place, places.at(position - 1), next) < this.extent;
    };
    return places.length > 2 && places.some(coversLink);
  }

  shapeBox({ x, y }) {
    return { x: x - this.extent, y: y - this.extent, width: 2 * this.extent, height: 2 * this.extent };
  }

  labelsBox({ x, y, hasLabelsAbove }) {
    const top = hasLabelsAbove ? y - this.extent - this.labelsHeight : y + this.extent;
    return { x: x - this.labelsWidth / 2, y: top, width: this.labelsWidth, height: this.labelsHeight };
  }

  outerBox(place) {
    const shape = this.shapeBox(place);
    const labels = this.labelsBox(place);
    return { ...labels, y: Math.min(shape.y, labels.y), height: shape.height + labels.height };
  }

  /** Return whether a box is inside the diagram, and meets none of the boxes `occupied`. */
  isFree(box, occupied) {
    const fitsInX = box.x > 0 && box.x + box.width < this.width;
    const fitsInY = box.y > 0 && box.y + box.height < this.height;
    return fitsInX && fitsInY && !occupied.some((other) => boxesMeet(box, other, 1));
  }

  /** Return the boxes of all shapes and labels. */
  occupiedBoxes() {
    return this.places.filter(Boolean).flatMap((place) => [this.shapeBox(place), this.labelsBox(place)]);
  }
}
