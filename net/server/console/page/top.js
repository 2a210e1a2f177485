// Top view: the busiest clients and key prefixes of the last minute, from the Traffic/Top RPC.

import { call } from "./api.js";
import { h, meter, note, table } from "./dom.js";
import { Feed } from "./feed.js";
import { count, elapsed, plural, size, timeOfDay } from "./format.js";

const POLL_MS = 2000;
const TOP_BARS = 5;

// The gateway omits zeros and sends 64-bit integers as strings.
function requestsOf(amount) {
  return Number(amount?.requests ?? 0);
}

function trafficBytesOf(amount) {
  return Number(amount?.received_bytes ?? 0) + Number(amount?.sent_bytes ?? 0);
}

const BY_REQUESTS = { name: "requests", valueOf: requestsOf, format: count };
const BY_BYTES = { name: "bytes", valueOf: trafficBytesOf, format: size };

function clientLabel(row) {
  const address = row.address || "unknown";
  if (row.user) return `${row.user} at ${address}`;
  return address;
}

function clientBar(client) {
  const parts = (client.connections ?? []).map(clientBar);
  // The connections of one host can do different things, so each states its own method and prefix.
  const detail = parts.length ? "all connections" : `${client.method} ${client.prefix ?? ""}`;
  return { label: clientLabel(client), detail, amount: client.amount, parts };
}

function prefixBar(prefix) {
  const detail = `${prefix.method} by ${clientLabel(prefix)}`;
  return { label: prefix.prefix, detail, amount: prefix.amount, parts: [] };
}

/** Return the bars that have a value, the longest first. */
function rankedBars(bars, measure) {
  const ranked = bars.filter((bar) => measure.valueOf(bar.amount) > 0);
  ranked.sort((first, second) => measure.valueOf(second.amount) - measure.valueOf(first.amount));
  return ranked;
}

function barRow(bar, measure, total, kind) {
  const value = measure.valueOf(bar.amount);
  const percent = Math.min(100, (100 * value) / total);
  const name = h(
    "span",
    { title: `${bar.label}: ${bar.detail}` },
    h("b", { class: "mono" }, bar.label),
    " ",
    h("small", {}, bar.detail),
  );
  const figure = h("span", {}, `${measure.format(value)} `, h("small", {}, `${Math.round(percent)}%`));
  return h("li", { class: kind }, name, figure, meter(percent));
}

/** Return a bar chart. The full width stands for the cluster's total. */
function barChart(subject, bars, measure, totalAmount) {
  const total = measure.valueOf(totalAmount);
  const rows = [];
  for (const bar of rankedBars(bars, measure).slice(0, TOP_BARS)) {
    rows.push(barRow(bar, measure, total, ""));
    for (const part of rankedBars(bar.parts, measure)) {
      rows.push(barRow(part, measure, total, "part"));
    }
  }
  const title = `${subject} by ${measure.name}`;
  let content = h("ol", {}, rows);
  if (!rows.length) content = h("p", { class: "quiet" }, "None in the last minute.");
  return h(
    "figure",
    { class: "card bars", "data-chart": title },
    h("figcaption", {}, h("b", {}, title)),
    content,
  );
}

function callRow(request) {
  const duration = elapsed(Number(request.duration_us ?? 0) / 1e6);
  return h(
    "tr",
    {},
    h("td", {}, request.method),
    h("td", { class: "mono" }, request.key ?? ""),
    h("td", {}, size(trafficBytesOf(request))),
    h("td", {}, duration),
    h("td", { class: "mono" }, clientLabel(request)),
    h("td", {}, `${request.member}, ${request.age_seconds ?? 0} s ago`),
  );
}

function callTable(title, requests = []) {
  const columns = ["Method", "Key", "Bytes", "Duration", "Client", "Served by"];
  const content = requests.length ? table(columns, requests.map(callRow)) : note("None in the last minute.");
  return h("section", { class: "panel calls", "data-calls": title }, h("h2", {}, title), content);
}

/** Return a line for each member whose traffic is missing or covers less than a minute. */
function coverageNotes(members) {
  const notes = [];
  const recent = [];
  for (const member of members) {
    const seconds = member.seconds ?? 0;
    if (member.error) {
      notes.push(
        h(
          "p",
          { class: "alarm" },
          h("b", {}, "Incomplete: "),
          `${member.name} ${member.error}, so its clients are missing.`,
        ),
      );
    } else if (seconds < 60) {
      recent.push(`${member.name} covers only the last ${seconds} s.`);
    }
  }
  if (recent.length) notes.push(h("p", { class: "quiet" }, recent.join(" ")));
  return notes;
}

function render({ response, requestedAt }) {
  const { members, total } = response;
  const responded = members.filter((member) => !member.error).length;
  const scope = `The minute before ${timeOfDay(requestedAt)}, ${responded} of ${members.length} members`;
  const requests = plural(requestsOf(total), "request");
  const summary = `${scope}: about ${requests} and ${size(trafficBytesOf(total))}`;
  const title = h(
    "div",
    { class: "row between" },
    h("h1", {}, "Busiest clients and prefixes"),
    note(summary),
  );
  const clients = (response.clients ?? []).map(clientBar);
  const prefixes = (response.prefixes ?? []).map(prefixBar);
  const charts = [
    barChart("Clients", clients, BY_REQUESTS, total),
    barChart("Clients", clients, BY_BYTES, total),
    barChart("Prefixes", prefixes, BY_REQUESTS, total),
    barChart("Prefixes", prefixes, BY_BYTES, total),
  ];
  return [
    h("header", { class: "top-summary" }, title, coverageNotes(members)),
    h("section", { class: "bar-charts" }, charts),
    callTable("Largest requests", response.largest),
    callTable("Slowest requests", response.slowest),
  ];
}

async function load(_previous, signal) {
  const requestedAt = Date.now();
  return { response: await call("traffic/top", {}, signal), requestedAt };
}

/** @returns {import("./screen.js").View} */
export function openTop({ signal }) {
  return { feed: new Feed(load, POLL_MS, signal), render, requirement: "the root role" };
}
