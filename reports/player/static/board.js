/** The picture of one run: the ring and the logs. A what-if branch has a second board. */

import { element } from "./dom.js";
import { drawLogs } from "./logs.js";
import { Ring } from "./ring.js";

export class Board {
  /**
   * @param {Element} parent
   * @param {Timeline} timeline
   * @param {(selection: Selection, event: Event) => void} onSelect
   */
  constructor(parent, timeline, onSelect) {
    const section = element(parent, "section", { class: "board" });
    this.section = section;
    this.timeline = timeline;
    this.heading = element(section, "h2", { hidden: "" });
    this.ring = new Ring(element(section, "div", { class: "diagram" }), this.timeline, onSelect);
    this.logs = element(section, "div", { class: "logs" });
    this.drawnStep = null;
    /** Whether long logs take further lines, instead of omitting their early entries. */
    this.showsWholeLogs = false;
  }

  setHeading(text) {
    this.heading.hidden = false;
    this.heading.textContent = text;
  }

  /** Draw the state after a step. */
  draw(step) {
    const states = this.timeline.statesAt(step);
    this.section.classList.toggle("violated", this.timeline.violationAt(step) >= 0);
    // The logs come first, because the ring gets the height that they leave.
    drawLogs(this.logs, this.timeline, states, step, this.showsWholeLogs);
    this.ring.draw(states, step);
    this.section.classList.remove("moving");
    this.drawnStep = step;
  }

  /** Draw the moment at `fraction` of the time between two steps. */
  drawBetween(from, to, fraction) {
    const { times } = this.timeline;
    const time = times[from] + (times[to] - times[from]) * fraction;
    let step = from;
    while (step + 1 < to && times[step + 1] <= time) {
      step++;
    }
    if (step !== this.drawnStep) {
      this.draw(step);
    }
    this.section.classList.add("moving");
    this.ring.drawMessages(step, time, false);
  }
}
