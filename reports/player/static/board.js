/* One future: the ring with its logs. Two boards stand side by side while somebody asks "what if?". */
class Board {
  constructor(parent, view, act) {
    this.past = new Past(view);
    this.box = element(parent, "section", { class: "board" });
    this.heading = element(this.box, "h2", { hidden: "" });
    const stage = element(this.box, "div", { class: "stage" });
    const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    svg.setAttribute("class", "ring");
    stage.appendChild(svg);
    this.logs = element(this.box, "div", { class: "logs" });
    this.ring = new Ring(svg, this.past, act);
    this.messages = new Messages(this.ring, this.past);
  }

  name(text) {
    this.heading.hidden = !text;
    this.heading.textContent = text;
  }

  draw(index) {
    const state = this.past.stateAt(index);
    drawLogs(this.logs, this.past, state, index);
    this.ring.draw(state, this.past.steps[index] || { node: -1 }, index);
    this.move(index, this.past.times[index] ?? 0, true);
  }

  move(index, moment, resting = false) { this.messages.draw(index, moment, resting); }
}
