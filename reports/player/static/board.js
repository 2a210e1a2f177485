/* One branch of a run: the ring and its logs. A what-if branch shows two boards side by side. */
class Board {
  constructor(parent, view, act) {
    this.timeline = new Timeline(view);
    this.box = element(parent, "section", { class: "board" });
    this.heading = element(this.box, "h2", { hidden: "" });
    const diagram = element(this.box, "div", { class: "diagram" });
    const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    svg.setAttribute("class", "ring");
    diagram.appendChild(svg);
    this.logs = element(this.box, "div", { class: "logs" });
    this.ring = new Ring(svg, this.timeline, act);
    this.messages = new Messages(this.ring, this.timeline);
  }

  name(text) {
    this.heading.hidden = !text;
    this.heading.textContent = text;
  }

  draw(index) {
    const state = this.timeline.stateAt(index);
    drawLogs(this.logs, this.timeline, state, index);
    this.ring.draw(state, this.timeline.steps[index] || { node: -1 }, index);
    this.move(index, this.timeline.times[index] ?? 0, true);
  }

  move(index, moment, resting = false) { this.messages.draw(index, moment, resting); }
}
