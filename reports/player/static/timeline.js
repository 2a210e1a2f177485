/* The cluster state at any step. Each step holds a delta for one member. A keyframe every 500 steps and a write history
   per log index give fast random access to long traces. */
const ROLES = ["follower", "pre-candidate", "candidate", "leader"];
const MEMBERSHIP = ["voter", "learner", "outside"];
const KEYFRAME = 500;

class Timeline {
  constructor(view) {
    Object.assign(this, view);
    this.times = this.steps.map((step) => step.time_ns);
    for (const step of this.steps) step.title ??= "tick";
    this.keyframes = [];
    this.written = this.nodes.map(() => []); // member -> entry (from 0) -> [[step, term, label], ...]
    this.cuts = []; // [step, [[sender, receiver, both ways], ...]]
    const state = this.blank();
    this.steps.forEach((step, at) => {
      if (at % KEYFRAME === 0) this.keyframes.push(state.map((node) => ({ ...node })));
      if (step.cuts) this.cuts.push([at, step.cuts]);
      this.change(state, step);
      if (step.change && step.change.add) this.write(step.node, step.change, at);
    });
    const crossing = this.flights.filter((flight) => flight.arrived >= 0).map((flight) => this.times[flight.arrived] - this.times[flight.left]).sort((a, b) => a - b);
    this.usual = crossing.length ? Math.max(1, crossing[crossing.length >> 1]) : 1e6;
  }

  blank() {
    return this.nodes.map(() => ({ up: false, started: false, crashed: false, role: 0, term: 0, vote: -1, leader: -1, commit: 0, applied: 0, base: 0, seat: 0, joint: 0, clock: [0, 0], last: 0, stalls: [] }));
  }

  change(state, step) {
    for (const place of step.downs || []) Object.assign(state[place], { up: false, crashed: true });
    if (step.stalls) state.forEach((node, place) => { node.stalls = step.stalls.filter(([stalled]) => stalled === place).map(([, part]) => part); });
    if (step.node < 0 || !step.change) return;
    const node = state[step.node], { cut, add, ...facts } = step.change;
    Object.assign(node, facts);
    node.started ||= node.up;
    if (cut !== undefined) node.last = cut + (add ? add.length : 0);
  }

  write(node, { cut, add }, at) {
    const rows = this.written[node];
    add.forEach(([term, label], place) => (rows[cut + place] ||= []).push([at, term, label]));
  }

  /* Return the state of all members after a step; -1 means before the first step. */
  stateAt(index) {
    if (index < 0 || !this.steps.length) return this.blank();
    const frame = Math.floor(index / KEYFRAME);
    const state = this.keyframes[frame].map((node) => ({ ...node }));
    for (let at = frame * KEYFRAME; at <= index; at++) this.change(state, this.steps[at]);
    return state;
  }

  /* Return the term and label of a member's entry (0-based) after a step. */
  entryAt(node, entry, index) {
    const rows = this.written[node][entry] || [];
    let at = rows.length - 1;
    while (at >= 0 && rows[at][0] > index) at--;
    return at < 0 ? [0, ""] : rows[at].slice(1);
  }

  cutAt(index) {
    let found = [];
    for (const [at, pairs] of this.cuts) if (at <= index) found = pairs;
    return found;
  }

  /* Return whether messages from one member to another are dropped after a step. */
  isCut(index, from, to) {
    return this.cutAt(index).some(([sender, receiver, both]) => (sender === from && receiver === to) || (both && sender === to && receiver === from));
  }

  /* Return the first step of a run of consecutive message losses, which are shown together. */
  lostSince(index) {
    while (index > 0 && this.steps[index].kind === "lost" && this.steps[index - 1].kind === "lost") index--;
    return index;
  }

  /* Return the messages in flight at a time after a step, as [flight, progress, lost, index, delayed]. */
  inFlight(index, moment, resting) {
    const { flights, times } = this;
    let low = 0, high = flights.length;
    while (low < high) { const middle = (low + high) >> 1; if (flights[middle].left <= index) low = middle + 1; else high = middle; }
    const found = [], since = resting && index >= 0 ? this.lostSince(index) : index;
    for (let at = low - 1; at >= 0 && found.length < 60 && low - at < 600; at--) {
      const flight = flights[at], start = times[flight.left], held = moment - start > 6 * this.usual, end = flight.arrived >= 0 ? flight.arrived : flight.lost;
      if (end >= 0) {
        const lost = flight.arrived < 0;
        if (end < (lost ? since : index) || (end === index && !resting)) continue;
        const whole = times[end] - start;
        const part = end <= index ? 1 : whole ? Math.min(1, (moment - start) / whole) : 0;
        found.push([flight, lost ? part / 2 : part, lost && end <= index, at, held && !lost]);
      } else {
        const part = (moment - start) / this.usual, open = flight.pending || times.at(-1) - start <= 2.5 * this.usual; // may still be delivered
        if (open || part < 2.5) found.push([flight, Math.min(part, 0.5), !open && part >= 0.5, at, held && flight.pending]);
      }
    }
    return found.reverse();
  }
}
