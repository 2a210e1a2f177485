// Load charts. Members report cumulative histograms, and each point is the difference between two polls.

import { h } from "./dom.js";
import { count, elapsed, sum } from "./format.js";

const CHART_SECONDS = 120;
/** Two polls that are further apart give no point. */
const GAP_SECONDS = 4;
const COLORS = 5;

/** Return the samples that `now` has and `before` lacks, or null if the member has restarted in between. */
function increase(now, before) {
  const counts = now.counts.map((samples, bucket) => samples - before.counts[bucket]);
  if (!counts.every((samples) => samples >= 0)) return null;
  return { bounds: now.bounds, counts, total: now.total - before.total };
}

/** Return what a member did between two of its reports, or null if that is unknown. */
function intervalOf(now, before) {
  if (!now || !before) return null;
  const seconds = now.time - before.time;
  if (seconds <= 0 || seconds > GAP_SECONDS) return null;
  const requests = increase(now.requests, before.requests);
  const fsync = increase(now.fsync, before.fsync);
  const lag = increase(now.lag, before.lag);
  return requests && fsync && lag ? { requests, fsync, lag, seconds } : null;
}

/** Estimate a quantile like Prometheus' histogram_quantile. Return null if there are no samples. */
export function quantile(histograms, fraction) {
  const bounds = histograms[0]?.bounds ?? [];
  const alike = histograms.filter((histogram) => String(histogram.bounds) === String(bounds));
  const counts = [...bounds, Infinity].map((_, index) => sum(alike.map((other) => other.counts[index])));
  let rank = fraction * sum(counts);
  if (!rank) return null;
  let bucket = 0;
  while (rank > counts[bucket]) {
    rank -= counts[bucket];
    bucket++;
  }
  const low = bounds[bucket - 1] ?? 0;
  const high = bounds[bucket] ?? low;
  return low + (high - low) * (rank / counts[bucket]);
}

/** The load of the last two minutes. */
export class LoadHistory {
  /** `{time, intervals}`, oldest first: the time in seconds, and the results of `intervalOf` by member ID. */
  points = [];
  /** The last report of each member, by ID. */
  #reports = new Map();

  /** Add a point for a cluster status, unless the member has sent its cached status again. */
  record({ members, responder }) {
    const reports = new Map(members.map((member) => [member.id, member.state?.load]));
    if (reports.get(responder)?.time === this.#reports.get(responder)?.time) return;
    const intervals = new Map();
    for (const [id, report] of reports) intervals.set(id, intervalOf(report, this.#reports.get(id)));
    const time = Date.now() / 1000;
    this.#reports = reports;
    this.points = this.points.filter((point) => point.time > time - CHART_SECONDS);
    this.points.push({ time, intervals });
  }
}

function perSecond(rate) {
  return `${rate && rate < 10 ? rate.toFixed(1) : count(Math.round(rate))}/s`;
}

function meanOf({ counts, total }) {
  return sum(counts) ? total / sum(counts) : null;
}

/** Return the SVG path of a line. A null value leaves a gap. */
function pathOf(points, values, top) {
  const end = points.at(-1).time;
  const commands = values.map((value, index) => {
    if (value === null) return "";
    const x = (CHART_SECONDS + points[index].time - end).toFixed(1);
    const y = (100 - (100 * value) / top).toFixed(1);
    const startsLine = index === 0 || values[index - 1] === null;
    return startsLine ? `M${x} ${y}h0` : `L${x} ${y}`;
  });
  return commands.join("");
}

/** Return a chart. Each line is `{label, valueAt}`, where `valueAt` maps a point to a number or null. */
function chart(points, { name, title, format, lines }) {
  const series = lines.map((line) => points.map(line.valueAt));
  const highest = Math.max(0, ...series.flat());
  const unit = 10 ** Math.floor(Math.log10(highest || 1));
  const top = unit * [1, 2, 5, 10].find((factor) => factor * unit >= highest);
  const colorOf = (index) => `series-${index % COLORS}`;
  const paths = series.map((values, index) =>
    h("path", { d: pathOf(points, values, top), class: colorOf(index) }),
  );
  const legend = lines.map(({ label }, index) => {
    const last = series[index].at(-1);
    const value = h("b", {}, last === null ? "–" : format(last));
    return h("li", { "data-series": label }, h("i", { class: colorOf(index) }), `${label} `, value);
  });
  const frame = { viewBox: `0 0 ${CHART_SECONDS} 100`, preserveAspectRatio: "none" };
  return h(
    "figure",
    { class: "card chart", "data-chart": name },
    h("figcaption", {}, h("b", {}, title), h("small", {}, highest ? `0 to ${format(top)}` : "")),
    h("svg", { ...frame, role: "img", "aria-label": `${title} in the last 2 minutes` }, paths),
    h("p", { class: "row between axis" }, h("small", {}, "2 min ago"), h("small", {}, "now")),
    h("ul", {}, legend),
  );
}

/** Return the four charts. While the status is stale, they end with a gap instead of the last values. */
export function loadCharts(history, members, isStale) {
  const now = Date.now() / 1000;
  const points = history.points.filter((point) => point.time > now - CHART_SECONDS);
  if (isStale || !points.length) points.push({ time: now, intervals: new Map() });

  function perMember(measure) {
    return members.map(({ id, name }) => ({
      label: name || id,
      valueAt: ({ intervals }) => (intervals.get(id) ? measure(intervals.get(id)) : null),
    }));
  }

  function latency(percentile) {
    function valueAt({ intervals }) {
      const known = [...intervals.values()].filter(Boolean);
      const histograms = known.map((interval) => interval.requests);
      return quantile(histograms, percentile / 100);
    }
    return { label: `p${percentile}`, valueAt };
  }

  const rates = perMember((interval) => sum(interval.requests.counts) / interval.seconds);
  const fsyncs = perMember((interval) => meanOf(interval.fsync));
  const lags = perMember((interval) => quantile([interval.lag], 0.99));
  return h(
    "section",
    { class: "charts", id: "load", "aria-label": "Load" },
    chart(points, { name: "rate", title: "Requests", format: perSecond, lines: rates }),
    chart(points, {
      name: "latency",
      title: "Request latency",
      format: elapsed,
      lines: [50, 90, 99].map(latency),
    }),
    chart(points, { name: "fsync", title: "WAL fsync, mean", format: elapsed, lines: fsyncs }),
    chart(points, { name: "lag", title: "Event loop lag, p99", format: elapsed, lines: lags }),
  );
}
