/* The whole trace in a strip, a lane for each member: its role and term, faults, and where we are. */
const LANE = 20;

class Lanes {
  constructor(past) { this.past = past; }

  prepare(stops) {
    const { past } = this, state = past.blank();
    let at = 0;
    this.rows = stops.map(({ step }) => {
      for (; at <= step; at++) past.change(state, past.steps[at]);
      return state.map((node) => [node.up ? node.role : 4, node.born ? node.term : -1]);
    });
    this.kinds = stops.map(({ step }) => past.steps[step]?.kind);
    this.key = "";
  }

  /* The strip is painted once; where we are is a frame over it. */
  draw(cursor) {
    const key = [innerWidth, devicePixelRatio, words.language, document.documentElement.dataset.theme].join();
    if (this.key !== key) this.paint($("overview"), devicePixelRatio || 1);
    this.key = key;
    const column = this.width / Math.max(1, this.rows.length);
    Object.assign($("here").style, { left: `${this.left + cursor * column - 1}px`, width: `${Math.max(5, column + 1)}px` });
  }

  paint(canvas, ratio) {
    const height = LANE * this.past.nodes.length + 2, width = canvas.clientWidth || 800;
    this.width = width;
    this.left = canvas.offsetLeft;
    canvas.style.height = $("here").style.height = `${height}px`;
    canvas.width = width * ratio;
    canvas.height = height * ratio;
    const pen = canvas.getContext("2d");
    pen.scale(ratio, ratio);
    const names = ["follower", "pre", "candidate", "leader", "down"];
    const lines = names.map((name) => css(`--${name}`)), fills = names.map((name) => css(`--${name}-fill`));
    const column = width / Math.max(1, this.rows.length);
    this.past.nodes.forEach((_, node) => this.lane(pen, node, column, lines, fills));
    const marks = { fault: css("--bad"), crash: css("--bad"), broken: css("--bad"), heal: css("--good") };
    this.kinds.forEach((kind, at) => {
      if (!marks[kind]) return;
      pen.fillStyle = marks[kind];
      pen.fillRect(at * column - 0.5, 0, kind === "broken" ? 4 : 1.5, height);
    });
  }

  lane(pen, node, column, lines, fills) {
    const { rows } = this;
    for (let start = 0; start < rows.length; ) {
      const [role, term] = rows[start][node];
      let end = start;
      while (end < rows.length && rows[end][node][0] === role && rows[end][node][1] === term) end++;
      const x = start * column, y = node * LANE + 1, wide = (end - start) * column;
      pen.fillStyle = fills[role]; pen.fillRect(x, y, wide, LANE - 3);
      pen.fillStyle = lines[role]; pen.fillRect(x, y + LANE - 6, wide, 3);
      if (role === 3) pen.fillRect(x, y, wide, 3);
      pen.font = "600 11px sans-serif";
      const label = term < 0 ? "" : say(role === 4 ? "down" : ["term {0}", term]);
      if (wide > pen.measureText(label).width + 8) pen.fillText(label, x + 4, y + 12);
      start = end;
    }
  }
}
