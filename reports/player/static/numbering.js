/** The numbers and times of steps, as the text that accompanies a page prints them. */

import { translate } from "./i18n.js";
import { STATE_CHANGE } from "./timeline.js";

/** Numbers all steps from 0, like `tercet trace show`. Times are in seconds, like those of a timeline. */
export class TraceNumbering {
  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
    /** The number of the last step. */
    this.last = Math.max(0, timeline.steps.length - 1);
  }

  /** Return the number of a step, or undefined if it has none. */
  numberOf(step) {
    return step;
  }

  timeOf(step) {
    return `${(this.timeline.times[step] / 1e9).toFixed(3)} s`;
  }

  /** Return what the list of events shows before a step. */
  listLabel(step) {
    return this.timeOf(step);
  }

  /** Return the time and the number of a step. */
  heading(step) {
    const number = this.numberOf(step);
    if (number === undefined) {
      return `${this.timeOf(step)} · ${translate("between steps")}`;
    }
    return `${this.timeOf(step)} · ${translate(["step {0} of {1}", number, this.last])}`;
  }
}

/** Numbers only the state changes, from 1, and gives times in milliseconds, like `tercet lab check`. */
export class LabNumbering extends TraceNumbering {
  constructor(timeline) {
    super(timeline);
    /** The steps that have numbers. */
    this.numbered = [...timeline.steps.keys()].filter((step) => timeline.steps[step].weight >= STATE_CHANGE);
    /** Their numbers, by step. */
    this.numbers = new Map(this.numbered.map((step, position) => [step, position + 1]));
    this.last = this.numbered.length;
  }

  numberOf(step) {
    return this.numbers.get(step);
  }

  /** Return the step that has this number. */
  stepOf(number) {
    return this.numbered[number - 1];
  }

  timeOf(step) {
    return `${(this.timeline.times[step] / 1e6).toFixed(1)} ms`;
  }

  listLabel(step) {
    return this.numberOf(step) ?? "";
  }
}
