/** The recent past of the running cluster, as a timeline whose steps are the frames of `running.py`. */

import { initialMemberState, Timeline } from "./timeline.js";

/** The time that every message takes. `running.py` has the same constant. */
export const LATENCY_TICKS = 4;

export class FrameTimeline extends Timeline {
  /** @param {Object[]} frames The caller adds and removes frames in this array. */
  constructor(frames) {
    const nodes = frames[0].members.map((_, member) => [`n${member + 1}`, member + 1]);
    super({ nodes, steps: [], flights: [] });
    this.steps = frames;
    this.clients = nodes.map((_, member) => [member, "x=100", "failed"]); // the widest box
  }

  statesAt(step) {
    return this.steps[step].members.map((member) => ({ ...initialMemberState(), started: true, ...member }));
  }

  entryAt(member, position, step) {
    const { entries, base } = this.steps[step].members[member];
    const [term, label] = entries[position - base];
    return { term, label };
  }

  cutLinksAt(step) {
    return this.steps[step].cuts;
  }

  clientAt(step) {
    return this.steps[step].client ?? [];
  }

  /** `phase` is the elapsed fraction of the next tick. A message on a cut link ends in its middle. */
  messagesAt(step, phase) {
    // Messages that leave together on one link would cover each other, so only the last one is drawn.
    // Those with entries go last: the reader must see the copy of a write, not the log check behind it.
    const { flights } = this.steps[step];
    const copies = flights.filter(({ text }) => text[0].startsWith("AppendEntries with"));
    const byPosition = new Map(
      [...flights, ...copies].map((flight) => [`${flight.sender} ${flight.to} ${flight.age}`, flight]),
    );
    return [...byPosition.values()].map((flight, number) => {
      const progress = (flight.age + 1 + phase) / (LATENCY_TICKS + 1);
      const isLost = progress > 0.5 && this.isCut(step, flight.sender, flight.to);
      return { flight, number, step, progress: isLost ? 0.5 : progress, status: isLost ? "lost" : "flying" };
    });
  }
}
