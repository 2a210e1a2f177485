/**
 * Which entries of the logs are shown, and where. A column has the entries at one position of all logs.
 * Columns that do not fit side by side continue in a further band, which repeats the members' names.
 *
 * @typedef {Object} Column
 * @property {number} position An index minus 1.
 * @property {number} width In pixels.
 * @property {boolean} followsOmission The position before it is not shown.
 */

/** In pixels: the gap between cells, and the ellipsis for omitted entries. Both are also in style.css. */
export const GAP = 3;
const ELLIPSIS_WIDTH = 14;

/** Return the width of columns with their gaps and ellipses. */
export function spanOf(columns) {
  const spans = columns.map(
    ({ width, followsOmission }) => width + GAP + (followsOmission ? ELLIPSIS_WIDTH + GAP : 0),
  );
  return spans.reduce((sum, span) => sum + span, -GAP);
}

/** Return the bands for a set of positions. There is at least one. */
function splitIntoBands(positions, widthAt, bandWidth) {
  const bands = [[]];
  for (const position of [...positions].sort((first, second) => first - second)) {
    const followsOmission = position > 0 && !positions.has(position - 1);
    const column = { position, width: widthAt(position), followsOmission };
    column.width -= Math.max(0, spanOf([column]) - bandWidth);
    if (spanOf([...bands.at(-1), column]) > bandWidth) {
      bands.push([]);
    }
    bands.at(-1).push(column);
  }
  return bands;
}

/** Yield the positions before the end of each log, nearest first. */
function* earlierPositions(states) {
  // Two cells suffice for the entries that every member has compacted.
  const first = Math.max(0, Math.min(...states.map((state) => state.base)) - 2);
  const ends = states.map((state) => state.last).sort((one, other) => other - one);
  for (let distance = 2; ends[0] - distance >= first; distance++) {
    yield* ends.map((end) => end - distance).filter((position) => position >= first);
  }
}

/** Give the narrow columns one width, which is as large as fits. */
function widen(bands, bandWidth, maxWidth) {
  for (let least = maxWidth; least > 0; least -= 2) {
    const widened = bands.map((band) =>
      band.map((column) => ({ ...column, width: Math.max(column.width, least) })),
    );
    if (widened.every((band) => spanOf(band) <= bandWidth)) {
      return widened;
    }
  }
  return bands;
}

/**
 * Return the bands of columns. They have the last entry of every log, even if that needs more than
 * `maxBands`, and as many earlier entries as fit.
 * @param {Object[]} states Those of the members.
 * @param {(position: number) => number} widthAt The width that the texts at a position need.
 * @param {{bandWidth: number, maxBands: number, maxWidth: number}} limits No column is widened beyond `maxWidth`.
 * @returns {Column[][]}
 */
export function arrangeColumns(states, widthAt, { bandWidth, maxBands, maxWidth }) {
  const positions = new Set(states.filter((state) => state.last > 0).map((state) => state.last - 1));
  let bands = splitIntoBands(positions, widthAt, bandWidth);
  for (const position of earlierPositions(states)) {
    const extended = splitIntoBands(positions.add(position), widthAt, bandWidth);
    if (extended.length <= maxBands) {
      bands = extended;
    } else if (extended.length > maxBands + 1) {
      break; // one band too many is no reason to stop, because a further column can replace an ellipsis
    }
  }
  return widen(bands, bandWidth, maxWidth);
}
