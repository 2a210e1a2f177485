// Load charts. Members report cumulative histograms, and each point is the difference between two polls.

const LOAD_SECONDS = 120,
  LOAD_GAP_SECONDS = 10;
const load = {
  before: new Map(),
  points: [],
  panel: h("section", { class: "charts", id: "load", "aria-label": "Load" }),
};

const sum = (numbers) => numbers.reduce((total, one) => total + one, 0);
const meanOf = ({ counts, total }) => (sum(counts) ? total / sum(counts) : null);

/** Return the samples that `now` has and `was` lacks, or null if the member has restarted in between. */
function increase(now, was) {
  const counts = now.counts.map((one, at) => one - was.counts[at]);
  return counts.every((one) => one >= 0)
    ? { bounds: now.bounds, counts, total: now.total - was.total }
    : null;
}

/** Estimate a quantile by interpolating within its bucket, like Prometheus' histogram_quantile. */
function quantile(histograms, fraction) {
  const { bounds = [] } = histograms[0] || {},
    alike = histograms.filter((one) => String(one.bounds) === String(bounds));
  const counts = [...bounds, Infinity].map((_, at) => sum(alike.map((one) => one.counts[at])));
  let rank = fraction * sum(counts),
    at = 0;
  if (!rank) return null;
  while (rank > counts[at]) rank -= counts[at++];
  const low = bounds[at - 1] || 0;
  return low + ((bounds[at] ?? low) - low) * (rank / counts[at]);
}

/** Return what a member did since the previous poll, or null if that is unknown. */
function intervalOf(member) {
  const now = member.state?.load,
    was = load.before.get(member.id);
  if (!now || !was || now.time <= was.time || now.time - was.time > LOAD_GAP_SECONDS) return null;
  const [requests, fsync, lag] = ["requests", "fsync", "lag"].map((name) => increase(now[name], was[name]));
  return requests && fsync && lag ? { requests, fsync, lag, seconds: now.time - was.time } : null;
}

function recordLoad(view) {
  const time = performance.now() / 1000,
    own = view.members.find((member) => member.id === view.responder);
  if (own?.state?.load && own.state.load.time === load.before.get(own.id)?.time) return; // a cached status
  const members = new Map(view.members.map((member) => [member.id, intervalOf(member)]));
  load.before = new Map(view.members.map((member) => [member.id, member.state?.load]));
  load.points = [...load.points.filter((point) => point.time > time - LOAD_SECONDS), { time, members }];
  drawLoad(view);
}

/** Add a gap for a poll that has failed, so that the last values are not shown as current. */
function recordNoLoad(view) {
  const members = view.members.map((member) => ({ ...member, state: null }));
  recordLoad({ ...view, members });
}

const perSecond = (rate) => `${rate && rate < 10 ? rate.toFixed(1) : count(Math.round(rate))}/s`;
const elapsed = (seconds) =>
  seconds >= 1 ? `${Number(seconds.toPrecision(2))} s` : `${Number((seconds * 1000).toPrecision(2))} ms`;

function drawLoad(view) {
  const perMember = (measure) =>
    view.members.map(({ id, name }) => [
      name || id,
      ({ members }) => (members.get(id) ? measure(members.get(id)) : null),
    ]);
  const latency =
    (fraction) =>
    ({ members }) =>
      quantile(
        [...members.values()].filter(Boolean).map((one) => one.requests),
        fraction,
      );
  load.panel.replaceChildren(
    chart(
      "rate",
      "Requests",
      perSecond,
      perMember((one) => sum(one.requests.counts) / one.seconds),
    ),
    chart("latency", "Request latency", elapsed, [
      ["p50", latency(0.5)],
      ["p90", latency(0.9)],
      ["p99", latency(0.99)],
    ]),
    chart(
      "fsync",
      "WAL fsync, mean",
      elapsed,
      perMember((one) => meanOf(one.fsync)),
    ),
    chart(
      "lag",
      "Event loop lag, p99",
      elapsed,
      perMember((one) => quantile([one.lag], 0.99)),
    ),
  );
}

function svg(tag, attributes, ...children) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

/** Draw one line per `[label, valueAt]`. A point whose value is null leaves a gap. */
function chart(name, title, format, lines) {
  const { points } = load,
    end = points.at(-1).time,
    series = lines.map(([, valueAt]) => points.map(valueAt));
  const highest = Math.max(0, ...series.flat()),
    unit = 10 ** Math.floor(Math.log10(highest || 1));
  const top = unit * [1, 2, 5, 10].find((factor) => factor * unit >= highest);
  const path = (values) =>
    values
      .map((value, at) => {
        if (value === null) return "";
        const position = `${(LOAD_SECONDS + points[at].time - end).toFixed(1)} ${(100 - (100 * value) / top).toFixed(1)}`;
        return (values[at - 1] ?? null) === null ? `M${position}h0` : `L${position}`;
      })
      .join("");
  const color = (at) => `series-${at % 5}`;
  return h(
    "figure",
    { class: "card chart", "data-chart": name },
    h("figcaption", {}, h("b", {}, title), h("small", {}, highest ? `0 to ${format(top)}` : "")),
    svg(
      "svg",
      {
        viewBox: `0 0 ${LOAD_SECONDS} 100`,
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": `${title} in the last 2 minutes`,
      },
      ...series.map((values, at) => svg("path", { d: path(values), class: color(at) })),
    ),
    h("p", { class: "row between axis" }, h("small", {}, "2 min ago"), h("small", {}, "now")),
    h(
      "ul",
      {},
      lines.map(([label], at) =>
        h(
          "li",
          { "data-series": label },
          h("i", { class: color(at) }),
          `${label} `,
          h("b", {}, series[at].at(-1) === null ? "–" : format(series[at].at(-1))),
        ),
      ),
    ),
  );
}
