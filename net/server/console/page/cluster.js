// The cluster's status, which the page loads in every view, and the events that it derives from it.

import { requestJson } from "./api.js";
import { Feed } from "./feed.js";
import { LoadHistory } from "./load.js";
import { offerMembers } from "./screen.js";
import { session, startSession } from "./session.js";

const POLL_MS = 1000;
const EVENTS_MAX = 50;
/** A longer time between two statuses is a loss of contact. */
const GAP_MS = 2700;
/** The time that a member gets to reconnect to its peers after a restart or a pause. */
const RECONNECT_MS = 3000;
const REPAIR_ADVICE =
  "Start it again, unless its service manager does. It then moves its data aside, and joins as a new member.";

/** Return a member's name, or its ID if it has not started yet. */
export function nameOf(member) {
  return member.name || member.id;
}

function findMember(status, id) {
  return status.members.find((member) => member.id === id);
}

function describeRepair(name) {
  return `${name} has found damage in its database, and has removed itself for a repair. ${REPAIR_ADVICE}`;
}

/** Yield `[text, kind]` for each change of one member. */
function* memberChanges(old, member) {
  const name = nameOf(member);
  if (old.state && !member.state) yield [`${name} is unreachable.`, "bad"];
  if (!old.name && member.name) yield [`${name} has started.`, "good"];
  else if (!old.state && member.state) yield [`${name} is reachable again.`, "good"];
  if (old.learner && !member.learner) yield [`${name} was promoted to voter.`, "good"];
  for (const alarm of member.alarms) {
    if (!old.alarms.includes(alarm)) yield [`${name} raised alarm ${alarm}.`, "bad"];
  }
  for (const alarm of old.alarms) {
    if (!member.alarms.includes(alarm)) yield [`${name}: alarm ${alarm} was disarmed.`, "good"];
  }
}

/** Yield `[text, kind]` for each difference between two statuses. */
function* clusterChanges(before, status) {
  for (const member of status.members) {
    const old = findMember(before, member.id);
    if (old) yield* memberChanges(old, member);
    else yield [`${nameOf(member)} was added${member.learner ? " as a learner" : ""}.`, ""];
  }
  for (const old of before.members) {
    if (status.removed_for_repair.includes(old.id)) yield [describeRepair(nameOf(old)), "bad"];
    else if (!findMember(status, old.id)) yield [`${nameOf(old)} was removed.`, ""];
  }
  if (status.leader && (status.leader !== before.leader || status.term !== before.term)) {
    const leader = findMember(status, status.leader) ?? { id: status.leader };
    yield [`${nameOf(leader)} is the leader in term ${status.term}.`, "good"];
  }
  if (!status.leader && before.leader) yield ["The member that serves this page knows no leader.", "bad"];
}

class Observer {
  /** `{time, text, kind}`, newest first. */
  events = [];
  history = new LoadHistory();
  /** The last status that was compared; null before the first. */
  #compared = null;
  /** When the last status arrived. */
  #receivedAt = Date.now();
  /** Whether the last request failed. */
  #hasFailed = false;
  /** Until when the member may still be reconnecting to its peers. */
  #reconnectsUntil = 0;
  /** The ID of the last member that had each name. */
  #idsByName = new Map();

  /** The load function of the feed. Its data has no `status` while the user must log in. */
  async load(signal) {
    let status;
    try {
      status = await requestJson("/ui/cluster", { signal });
    } catch (error) {
      if (error.needsLogin) return {};
      if (!this.#hasFailed) this.#log("The member that serves this page is unreachable.", "bad");
      this.#hasFailed = true;
      throw error;
    }
    signal.throwIfAborted();
    if (!status.auth && (session.needsLogin || session.token)) startSession("", "");
    const others = status.members.filter((member) => member.id !== status.responder && member.client_urls[0]);
    offerMembers(others.map((member) => ({ name: nameOf(member), url: member.client_urls[0] })));
    this.history.record(status);
    const doubt = this.#observe(status);
    for (const member of status.members) this.#idsByName.set(member.name, member.id);
    const warnings = [...this.#repairWarnings(status), ...status.warnings];
    return { status, warnings, doubt, events: this.events, history: this.history };
  }

  /** Yield a warning for each node that may have left for a repair, and has not returned. */
  *#repairWarnings({ absent, removed_for_repair: repairs }) {
    for (const name of absent) {
      const id = this.#idsByName.get(name);
      if (repairs.includes(id)) yield describeRepair(name);
      // It has left before the page was opened, and the cluster stores no names of removed members.
      if (!id && repairs.length) {
        const cause =
          "Unless an operator has removed it, it has probably found damage, and left for a repair.";
        yield `${name} is among the peers, but is not a member. ${cause} ${REPAIR_ADVICE}`;
      }
    }
  }

  /** Log what has changed. Return a doubt instead if the status may only reflect the member's own absence. */
  #observe(status) {
    const now = Date.now();
    if (this.#hasFailed) this.#log("The member that serves this page is reachable again.", "good");
    if (this.#hasFailed || now - this.#receivedAt > GAP_MS) this.#reconnectsUntil = now + RECONNECT_MS;
    this.#hasFailed = false;
    this.#receivedAt = now;
    const before = this.#compared ?? status;
    const isMissed = (member) => !member.state && findMember(before, member.id)?.state;
    const hasLostContact = status.members.some(isMissed) || (before.leader && !status.leader);
    if (hasLostContact && now < this.#reconnectsUntil) {
      return "The member that serves this page was away, and may still be reconnecting to the others.";
    }
    for (const [text, kind] of clusterChanges(before, status)) this.#log(text, kind);
    this.#compared = status;
    return "";
  }

  #log(text, kind) {
    this.events.unshift({ time: Date.now(), text, kind });
    this.events.splice(EVENTS_MAX);
  }
}

/** Return a feed of `{status, warnings, events, history}`. The status is a `ClusterView` of cluster_status.py. */
export function followCluster(signal) {
  const observer = new Observer();
  return new Feed(() => observer.load(signal), POLL_MS, signal);
}
