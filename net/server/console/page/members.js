// Members view: roles, replication lag, fault tolerance, and events since the page was opened.

import { changeButton, changeInDialog, saveButton } from "./actions.js";
import { callStreaming, callWithLeader, request, UNAVAILABLE } from "./api.js";
import { arrayOf, bytesOf } from "./bytes.js";
import { nameOf } from "./cluster.js";
import { button, download, fact, h, meter, note } from "./dom.js";
import { count, decimal, plural, size, timeOfDay } from "./format.js";
import { loadCharts } from "./load.js";
import { session } from "./session.js";

const ALARMS = {
  NOSPACE:
    "This member's database exceeds its quota or nearly fills its disk, so the cluster rejects writes. " +
    "Delete keys and compact, or raise the quota. With etcd's flags, also disarm the alarm.",
  CORRUPT:
    "This member's data differs from its peers', so the cluster rejects writes. " +
    "Replace this member, then disarm the alarm.",
};

function roleOf(member, status) {
  if (!member.state) return "unreachable";
  if (member.id === status.leader) return "leader";
  return member.learner ? "learner" : "follower";
}

function logFact(member, status) {
  const leader = status.members.find((other) => other.id === status.leader)?.state;
  const applied = member.state.applied ?? 0;
  // Without the leader's commit index, the lag is unknown.
  if (!leader || member.id === status.leader) return fact("Log", `entry ${count(member.state.commit ?? 0)}`);
  const behind = (leader.commit ?? 0) - applied;
  if (behind <= 0) return fact("Log", "up to date", "good");
  // The members respond at different times, so a small lag is normal under load.
  if (behind <= 50) return fact("Log", "within 50 entries of the leader", "good");
  return fact("Log", `${count(behind)} entries behind`, behind > 1000 ? "warn" : "good");
}

function stateFacts(member, status) {
  const { term = 0, version = "?", etcd_version = "?", db_in_use = 0, quota = 0 } = member.state;
  const percentUsed = quota ? (100 * db_in_use) / quota : 0;
  const kind = percentUsed > 80 ? "warn" : "";
  const database = quota ? `${size(db_in_use)} of ${size(quota)}` : size(db_in_use);
  const facts = [
    logFact(member, status),
    fact("Term", count(term)),
    fact("Version", version, "build"),
    fact("Database", database, kind),
    fact("etcd API", etcd_version),
  ];
  return [h("dl", {}, facts), meter(Math.max(1, percentUsed), kind)];
}

function leadershipButton(member) {
  const action = `Requesting a leadership transfer to ${nameOf(member)}`;
  return changeButton("Make leader", action, () => request("/ui/lead", { body: member.id }));
}

function promotionButton(member) {
  const promote = () => callWithLeader("cluster/member/promote", { ID: decimal(member.id) });
  return changeButton("Promote", `Promoting ${nameOf(member)}`, promote);
}

function disarmButton(member, alarm) {
  const message = { action: "DEACTIVATE", memberID: decimal(member.id), alarm };
  const disarm = () => callWithLeader("maintenance/alarm", message);
  return changeButton(`Disarm ${alarm}`, `Disarming ${alarm} of ${nameOf(member)}`, disarm);
}

function remove(member) {
  const name = nameOf(member);
  const warning =
    "Removal is permanent and the member ID is never reused. " +
    "Move its data directory aside before adding it again as a new member.";
  changeInDialog({
    title: `Remove ${name}?`,
    content: h("p", {}, warning),
    label: "Remove",
    confirmation: name,
    action: `Removing ${name}`,
    act: () => callWithLeader("cluster/member/remove", { ID: decimal(member.id) }),
  });
}

function memberActions(member, status, role) {
  const removal = button("Remove ...", () => remove(member), { class: "danger", id: `remove-${member.id}` });
  return h(
    "div",
    { class: "row" },
    role === "follower" && leadershipButton(member),
    role === "learner" && promotionButton(member),
    member.alarms.map((alarm) => disarmButton(member, alarm)),
    status.members.length > 1 && removal,
  );
}

/** Return the next step for a member that the serving member cannot reach. */
function adviceFor(member, status) {
  if (!status.leader) {
    return "This member is unreachable. Check its log and restart it. Without a quorum, it cannot be replaced.";
  }
  if (!member.learner && !member.problem) {
    return "This voter works, but the member that serves this page cannot reach it. Check the network between them.";
  }
  return "This member is unreachable. If it does not recover, check its log and replace it.";
}

function memberCard(member, status) {
  const role = roleOf(member, status);
  const badge = h("span", { class: `badge ${role}` }, role === "leader" ? "♛ leader" : role);
  const here = member.id === status.responder && h("span", { class: "here" }, "serves this page");
  const problem = status.leader && member.problem ? `This voter does not count: it ${member.problem}.` : null;
  const alarms = member.alarms.map((alarm) =>
    h("p", { class: "alarm" }, h("b", {}, alarm), " ", ALARMS[alarm]),
  );
  return h(
    "article",
    {
      id: `member-${member.id}`,
      class: `card member ${role}`,
      "data-member": nameOf(member),
      "data-role": role,
    },
    h("header", {}, h("h3", {}, member.name || "not started yet"), badge),
    h("p", { class: "mono quiet" }, member.client_urls[0] ?? member.peer_urls[0], here),
    member.state ? stateFacts(member, status) : h("p", {}, adviceFor(member, status)),
    problem && h("p", { class: "alarm" }, problem),
    alarms,
    session.allowsChanges && memberActions(member, status, role),
  );
}

/** Download a snapshot in etcdctl's format. It includes every write that was acknowledged before. */
async function saveSnapshot() {
  const parts = [];
  // See `SNAPSHOT_MODE` in core/wire/services.py.
  const headers = {
    "Grpc-Metadata-tercet-snapshot": "current",
    "Grpc-Metadata-tercet-snapshot-intact": "true",
    "Grpc-Metadata-hasleader": "true",
  };
  try {
    for await (const { blob } of callStreaming("maintenance/snapshot", {}, headers)) {
      if (blob) parts.push(new Blob([arrayOf(bytesOf(blob))]));
    }
  } catch (error) {
    if (error.code !== UNAVAILABLE) throw error;
    const advice = 'Use another member, or "tercetctl snapshot save --allow-stale" if there is no quorum';
    throw new Error(`${error.message}. ${advice}`);
  }
  const time = new Date().toISOString().slice(0, 19).replaceAll(":", "");
  download(new Blob(parts), `tercet-${time}.db`);
}

function severityOf(status, warnings) {
  if (status.tolerated_failures < 0) return "bad";
  const isAtRisk = status.tolerated_failures === 0 && status.members.length > 1;
  const needsAttention = warnings.length > 0 || status.members.some((member) => member.problem);
  return isAtRisk || needsAttention ? "warn" : "good";
}

function summary(status, warnings, isStale) {
  const responder = status.members.find((member) => member.id === status.responder) ?? {
    id: status.responder,
  };
  const term = status.leader ? `term ${status.term}` : "no leader";
  const members = plural(status.members.length, "member");
  const details = `As seen from ${nameOf(responder)} · ${members} · ${term}`;
  return h(
    "section",
    { class: `summary ${isStale ? "unknown" : severityOf(status, warnings)}`, id: "summary" },
    h("h1", {}, isStale ? "The cluster's current state is unknown." : status.summary),
    !isStale && warnings.map((warning) => h("p", { class: "warning" }, warning)),
    h("p", {}, details, " · cluster ", h("span", { class: "mono" }, status.cluster)),
  );
}

function eventList(events) {
  const items = events.map(({ time, text, kind }) =>
    h("li", { class: kind }, h("time", {}, timeOfDay(time)), text),
  );
  const snapshot = saveButton("Take a snapshot", "Saving the snapshot", saveSnapshot);
  const empty = note("No events yet. Membership, leader and alarm changes appear here.");
  return h(
    "section",
    { class: "panel", id: "events" },
    h("div", { class: "row between" }, h("h2", {}, "Events since this page was opened"), snapshot),
    items.length ? h("ol", { class: "news" }, items) : empty,
  );
}

function render({ status, warnings, events, history }, isStale) {
  if (!status) return note("Loading ...");
  const cards = status.members.map((member) => memberCard(member, status));
  return [
    summary(status, warnings, isStale),
    h("section", { class: session.allowsChanges ? "cards steady" : "cards" }, cards),
    loadCharts(history, status.members, isStale),
    eventList(events),
  ];
}

/** @returns {import("./screen.js").View} */
export function openMembers({ clusterFeed }) {
  return { feed: clusterFeed, render };
}
