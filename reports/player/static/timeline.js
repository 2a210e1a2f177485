/**
 * The state of the cluster at any step. Step -1 is the moment before the first step.
 *
 * Each step holds a delta for one member. Keyframes, and a history of the writes to each log index, give
 * fast random access to long traces.
 *
 * @typedef {Object} DrawnMessage
 * @property {InFlightMessage} flight
 * @property {number} number Its index in `View.flights`.
 * @property {number} step The last step that has happened in the picture.
 * @property {number} progress From 0 at the sender to 1 at the receiver.
 * @property {"flying" | "held" | "arrived" | "lost"} status A held message is in flight for unusually long.
 */

export const ROLES = ["follower", "pre-candidate", "candidate", "leader"];
export const FOLLOWER = 0;
export const LEADER = 3;
export const MEMBERSHIP = ["voter", "learner", "outside"];
/** The lowest `StepView.weight` of a step that changes the state. */
export const STATE_CHANGE = 2;

const KEYFRAME_STEPS = 500;
/** Limits on the messages that one picture shows, and on those that are examined for it. */
const MAX_DRAWN = 60;
const MAX_EXAMINED = 600;
/** In multiples of the usual latency: when a message counts as held, and how long a lost one is shown. */
const HELD_LATENCIES = 6;
const LOST_LATENCIES = 2.5;
/** The progress of a message that has just been sent. It separates the arrows of a broadcast. */
const FIRST_PROGRESS = 0.35;

/** Return the state of a member that has not started. */
export function initialMemberState() {
  return {
    up: false,
    started: false, // it has been up
    crashed: false, // it has gone down
    role: FOLLOWER,
    term: 0,
    vote: -1, // a member, or -1 for none
    leader: -1,
    commit: 0,
    applied: 0,
    base: 0, // the last index that its snapshot covers
    last: 0, // the last index of its log
    seat: 0, // an index in MEMBERSHIP
    joint: 0, // 1 in a joint configuration
    voters: [], // the members that vote in its configuration; in a joint one, the new voters
    learners: [],
    changes: [], // the indexes of the configuration changes that it has not applied
    unsynced: 0, // the first index that its stalled disk lacks, or 0
    clock: [0, 0], // the elapsed ticks and the election timeout
    stalls: [], // "process", or the components that are held
  };
}

/** Change the states of the members to those after `step`. */
export function applyStep(states, step) {
  if (step.kind === "reset") {
    for (const state of states) {
      Object.assign(state, initialMemberState()); // the new cluster may lack this member
    }
    return;
  }
  for (const member of step.downs ?? []) {
    states[member].up = false;
    states[member].crashed = true;
  }
  if (step.stalls) {
    states.forEach((state, member) => {
      const own = step.stalls.filter(([stalled]) => stalled === member);
      state.stalls = own.map(([, component]) => component);
    });
  }
  if (step.node < 0 || !step.change) {
    return;
  }
  const state = states[step.node];
  const { cut, add = [], ...fields } = step.change;
  Object.assign(state, fields);
  state.started ||= state.up;
  if (cut !== undefined) {
    state.last = cut + add.length;
  }
}

function copyStates(states) {
  return states.map((state) => ({ ...state }));
}

/** Return the step at which a message arrives or is reported lost, or -1 if there is none. */
function endOf(flight) {
  return flight.arrived >= 0 ? flight.arrived : flight.lost;
}

/** Return whether the member has responded to a client's request with this status. */
export function hasResponse(status) {
  return status === "ok" || status === "stale";
}

export class Timeline {
  /** @param {View} view */
  constructor(view) {
    this.nodes = view.nodes;
    this.steps = view.steps;
    this.flights = view.flights;
    /** Whether steps and log entries can be missing, as in a live recording. */
    this.hasGaps = view.has_gaps;
    /** Each `StepView.client`, for which the picture must have room. */
    this.clients = view.steps.map((step) => step.client).filter(Boolean);
    /** The time of each step, in ns since the view's origin. */
    this.times = view.steps.map((step) => step.time_ns - view.origin_ns);
    /** The members' states before every `KEYFRAME_STEPS`-th step. */
    this.keyframes = [];
    /** By member and 0-based log position: each write, as {step, term, label}. */
    this.writes = view.nodes.map(() => []);
    /** Each change of the cut links, as {step, links}. */
    this.cutChanges = [];
    /** Each step that violates a safety property or starts a new cluster. */
    this.violationChanges = [];
    /** Each step that starts a new cluster. */
    this.resets = [];
    /** The median time that a message takes, in ns. */
    this.usualLatency = this.medianLatency();

    const states = this.initialStates();
    view.steps.forEach((step, index) => {
      step.title ??= "tick";
      if (index % KEYFRAME_STEPS === 0) {
        this.keyframes.push(copyStates(states));
      }
      if (step.cuts) {
        this.cutChanges.push({ step: index, links: step.cuts });
      }
      if (step.kind === "broken" || step.kind === "reset") {
        this.violationChanges.push(index);
      }
      if (step.kind === "reset") {
        this.resets.push(index);
      }
      applyStep(states, step);
      this.recordWrites(step, index);
    });
  }

  medianLatency() {
    const arrived = this.flights.filter((flight) => flight.arrived >= 0);
    const latencies = arrived.map((flight) => this.times[flight.arrived] - this.times[flight.left]);
    latencies.sort((first, second) => first - second);
    return latencies.length ? Math.max(1, latencies[Math.floor(latencies.length / 2)]) : 1e6;
  }

  recordWrites({ node, change }, step) {
    change?.add?.forEach(([term, label], offset) => {
      const position = change.cut + offset;
      this.writes[node][position] ??= [];
      this.writes[node][position].push({ step, term, label });
    });
  }

  nameOf(member) {
    return this.nodes[member][0];
  }

  initialStates() {
    return this.nodes.map(initialMemberState);
  }

  /** Return the states of all members after a step. */
  statesAt(step) {
    if (step < 0 || !this.steps.length) {
      return this.initialStates();
    }
    const keyframe = Math.floor(step / KEYFRAME_STEPS);
    const states = copyStates(this.keyframes[keyframe]);
    for (let index = keyframe * KEYFRAME_STEPS; index <= step; index++) {
      applyStep(states, this.steps[index]);
    }
    return states;
  }

  /** Return the {term, label} at a 0-based position of a member's log, after a step. */
  entryAt(member, position, step) {
    const writes = this.writes[member][position] ?? [];
    return writes.findLast((write) => write.step <= step) ?? { term: 0, label: "" };
  }

  /** Return the links that are cut after a step, as [sender, receiver, both ways]. */
  cutLinksAt(step) {
    return this.cutChanges.findLast((change) => change.step <= step)?.links ?? [];
  }

  /** Return the newest `StepView.client` of the cluster, [] if it is idle, or null if no step has one. */
  clientAt(step) {
    if (!this.clients.length) {
      return null;
    }
    const isChange = ({ client, kind }, index) => index <= step && (client || kind === "reset");
    const change = this.steps.findLastIndex(isChange);
    const client = this.steps[change]?.client ?? [];
    const [member, , status] = client;
    // Otherwise, a member that has crashed since its response would seem to be responding.
    const hasCrashed = this.steps.slice(change + 1, step + 1).some(({ downs }) => downs?.includes(member));
    return hasResponse(status) && hasCrashed ? [] : client;
  }

  /** Return the names of the rules that are disabled after a step. */
  disabledRulesAt(step) {
    return this.steps.findLast((other, index) => index <= step && other.disabled_rules)?.disabled_rules ?? [];
  }

  /** Return the step at which the cluster of `step` has violated a safety property, or -1 if it has not. */
  violationAt(step) {
    const change = this.violationChanges.findLast((index) => index <= step);
    return this.steps[change]?.kind === "broken" ? change : -1;
  }

  /** Return the step at which a run opens: the start of the test, or else the last initial start record. */
  initialStep() {
    const origin = this.steps.findIndex((step) => step.kind === "origin");
    if (origin >= 0) {
      return origin;
    }
    let step = 0;
    while (this.steps[step + 1]?.kind === "start") {
      step++;
    }
    return step;
  }

  /** Return whether messages from one member to another are dropped after a step. */
  isCut(step, from, to) {
    return this.cutLinksAt(step).some(([sender, receiver, isBothWays]) => {
      const isForward = sender === from && receiver === to;
      const isBackward = sender === to && receiver === from;
      return isForward || (isBothWays && isBackward);
    });
  }

  /** Return the first of the consecutive message losses that end at `step`. They are shown together. */
  firstLossBefore(step) {
    let first = step;
    while (first > 0 && this.steps[first].kind === "lost" && this.steps[first - 1].kind === "lost") {
      first--;
    }
    return first;
  }

  /** Return how many messages have been sent up to and including a step. */
  sentCount(step) {
    let low = 0;
    let high = this.flights.length;
    while (low < high) {
      const middle = Math.floor((low + high) / 2);
      if (this.flights[middle].left <= step) {
        low = middle + 1;
      } else {
        high = middle;
      }
    }
    return low;
  }

  /**
   * Return the messages to draw, oldest first.
   * @param {number} step The last step that has happened.
   * @param {number} time The moment to show, from the time of that step to that of the next stop.
   * @param {boolean} isResting The picture shows the step itself, including what it delivered or lost.
   * @returns {DrawnMessage[]}
   */
  messagesAt(step, time, isResting) {
    const count = this.sentCount(step);
    const reset = this.resets.findLast((index) => index <= step) ?? -1;
    const oldest = Math.max(this.sentCount(reset), count - MAX_EXAMINED);
    const firstLoss = this.firstLossBefore(step);
    const drawn = [];
    for (let number = count - 1; number >= oldest && drawn.length < MAX_DRAWN; number--) {
      const flight = this.flights[number];
      const end = endOf(flight);
      if (end < 0 || end > step) {
        const motion = this.motionOf(flight, time);
        if (motion) {
          drawn.push({ flight, number, step, ...motion });
        }
      } else if (isResting && flight.arrived === step) {
        drawn.push({ flight, number, step, progress: 1, status: "arrived" });
      } else if (isResting && flight.lost >= firstLoss) {
        drawn.push({ flight, number, step, progress: 0.5, status: "lost" });
      }
    }
    return drawn.reverse();
  }

  /** Return the {progress, status} of a message that no step has ended yet, or null to omit it. */
  motionOf(flight, time) {
    const age = time - this.times[flight.left];
    const latencies = age / this.usualLatency;
    const status = latencies > HELD_LATENCIES ? "held" : "flying";
    const end = endOf(flight);
    if (end >= 0) {
      const duration = this.times[end] - this.times[flight.left];
      const fraction = duration ? Math.min(1, age / duration) : 0;
      const lastProgress = flight.arrived >= 0 ? 1 : 0.5;
      return { progress: FIRST_PROGRESS + (lastProgress - FIRST_PROGRESS) * fraction, status };
    }
    if (flight.pending) {
      return { progress: Math.min(FIRST_PROGRESS + latencies, 0.5), status };
    }
    // The message never arrives, and the trace does not report its loss. A branch starts without it.
    return latencies < LOST_LATENCIES ? { progress: 0.5, status: "lost" } : null;
  }

  /** Return the 1-based position of a message among those that are in flight on its link after a step. */
  positionOnLink(number, step) {
    // A command such as `late` reorders the queue. Later messages follow in the order of their sending.
    const reordering = this.steps.findLast((other, index) => index <= step && other.queue);
    const queue = new Set(reordering?.queue);
    const count = this.sentCount(step);
    for (let other = 0; other < count; other++) {
      queue.add(other);
    }
    const { sender, to } = this.flights[number];
    const onLink = [...queue].filter((other) => {
      const flight = this.flights[other];
      return flight.sender === sender && flight.to === to && (flight.pending || endOf(flight) > step);
    });
    return onLink.indexOf(number) + 1;
  }
}
