/* The members, arranged in a ring and scaled to the available space. Each member is a shape with labels. Sizes shrink
   until nothing overlaps. */
const CROWN = "M-11 0L-13 -11L-6 -5L0 -14L6 -5L13 -11L11 0Z";
const CUT_MARK = "M-6 7L0 -7M1 7L7 -7";
/* A one-way cut has an arrow that ends at a bar for the cut direction, and a plain arrow for the other one. */
const BLOCKED_ARROW = "M-16 8H9M3 3L9 8L3 13M15 1V15", OPEN_ARROW = "M15 -8H-16M-10 -13L-16 -8L-10 -3";
/* The badge, the menu text and the command that ends each kind of stall. */
const STALLS = {
  process: ["paused", "it resumes", "resume {0}"], disk: ["slow disk", "its disk writes complete", "disk release {0}"],
  apply: ["slow apply", "it applies its entries", "apply release {0}"], install: ["slow install", "it installs its snapshot", "install release {0}"],
};
const boxesMeet = (a, b, gap = 0) => a.x < b.x + b.w + gap && b.x < a.x + a.w + gap && a.y < b.y + b.h + gap && b.y < a.y + a.h + gap;

/* Return the width of a text. Width is proportional to font size, so each text is measured once. */
const measure = (() => {
  const pen = document.createElement("canvas").getContext("2d"), widths = new Map();
  return (text, size, weight = 600) => {
    const key = `${weight} ${text}`;
    if (!widths.has(key)) {
      pen.font = `${weight} 100px ${getComputedStyle(document.body).fontFamily}`;
      widths.set(key, pen.measureText(text).width / 100);
    }
    return widths.get(key) * size;
  };
})();

function polygon(corners, radius, turn) {
  const points = [];
  for (let corner = 0; corner < corners; corner++) {
    const angle = turn + (2 * Math.PI * corner) / corners;
    points.push(`${(radius * Math.cos(angle)).toFixed(1)} ${(radius * Math.sin(angle)).toFixed(1)}`);
  }
  return `M${points.join("L")}Z`;
}
const circle = (r) => `M${r} 0A${r} ${r} 0 1 1 ${-r} 0A${r} ${r} 0 1 1 ${r} 0Z`;
const shapeOf = (node, r) => (!node.up || node.role === 0 ? circle(r) : node.role === 3 ? polygon(6, r * 1.12, Math.PI / 6) : polygon(4, r * 1.16, 0));

class Ring {
  constructor(svg, timeline, act) {
    Object.assign(this, { svg, timeline });
    this.links = element(svg, "g");
    this.pairs = [];
    for (let one = 0; one < timeline.nodes.length; one++)
      for (let two = one + 1; two < timeline.nodes.length; two++) {
        const group = element(this.links, "g", { class: "link", "data-link": `${timeline.nodes[one][0]} ${timeline.nodes[two][0]}` });
        const parts = ["grip", "line"].map((name) => element(group, "line", { class: name }));
        const cross = element(group, "path", { class: "cross", d: CUT_MARK });
        const arrows = element(group, "g", { class: "arrows" }), title = element(group, "title");
        element(arrows, "path", { class: "blocked", d: BLOCKED_ARROW });
        element(arrows, "path", { class: "open", d: OPEN_ARROW });
        group.addEventListener("click", (event) => act({ link: [one, two] }, event));
        this.pairs.push({ one, two, group, parts, cross, arrows, title });
      }
    this.trails = element(svg, "g");
    this.nodes = timeline.nodes.map((node, place) => this.member(node, (event) => act({ node: place }, event)));
    this.heads = element(svg, "g");
    this.act = act;
  }

  member(node, act) {
    const group = element(this.svg, "g", { class: "node", "data-node": node[0], tabindex: 0, role: "button" });
    const made = { group };
    for (const name of ["halo", "clock-back", "clock"]) made[name] = element(group, "circle", { class: name });
    made.clock.setAttribute("transform", "rotate(-90)");
    for (const name of ["shape", "crown"]) made[name] = element(group, "path", { class: name });
    for (const name of ["name", "term", "role", "more"]) made[name] = element(group, "text", { class: name });
    made.badge = element(group, "g", { class: "badge" });
    element(made.badge, "rect");
    element(made.badge, "text");
    made.name.textContent = node[0];
    element(group, "title", {}, `${node[0]} (${node[1]})`);
    group.addEventListener("click", act);
    group.addEventListener("keydown", (event) => { if (event.key === "Enter") { event.stopPropagation(); act(event); } });
    return made;
  }

  /* Return the members to draw: those that have started or crashed so far, or all if none has. */
  present(state) {
    const started = state.map((node, place) => (node.started || node.crashed ? place : -1)).filter((place) => place >= 0);
    return started.length ? started : state.map((_, place) => place);
  }

  layout(state) {
    const width = this.svg.clientWidth, height = this.svg.clientHeight, present = this.present(state);
    const key = [width, height, i18n.language, ...present].join();
    if (key === this.key || !width || !height) return;
    this.key = key;
    const lines = [...ROLES, "not started", ["voted {0}", this.timeline.nodes.map(([name]) => name).sort((a, b) => b.length - a.length)[0]]];
    this.longest = Math.max(...lines.map((line) => measure(translate(line), 100, 650))) * 0.0108;
    this.svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    for (let radius = Math.min(56, height / 4.4); ; radius -= 1.5) {
      this.radius = Math.max(11, radius);
      this.size = Math.max(10, Math.min(17, this.radius * 0.37));
      this.places = this.spread(present, width, height);
      this.blocks = this.places.map((place) => place && this.block(place));
      const some = this.blocks.filter(Boolean);
      const free = some.every((box, at) => some.every((other, place) => place <= at || !boxesMeet(box, other, this.radius * 0.5)));
      if (free || radius <= 11) break;
    }
    this.nodes.forEach((made, place) => this.fit(made, this.places[place]));
    for (const { one, two, group, parts, cross } of this.pairs) {
      group.style.display = this.places[one] && this.places[two] ? "" : "none";
      if (!this.places[one] || !this.places[two]) continue;
      const [[x1, y1], [x2, y2]] = [this.places[one], this.places[two]];
      for (const line of parts) for (const [name, value] of Object.entries({ x1, y1, x2, y2 })) line.setAttribute(name, value);
      cross.setAttribute("transform", `translate(${(x1 + x2) / 2} ${(y1 + y2) / 2})`);
    }
  }

  /* A small shape holds only the name; the term then replaces the vote in the label. */
  slim() { return this.radius < 22; }
  wide() { return Math.max(2.7 * this.radius, this.longest * this.size + 4); }
  shapeHeight() { return 1.38 * this.radius; }
  labelHeight() { return 2.9 * this.size; }

  /* Return the centers of the shapes, on the largest ellipse that fits. Labels go on the outer side, away from the
     messages: above the upper members and below the others. */
  spread(present, width, height) {
    const count = present.length, side = this.wide() / 2 + 6;
    const turn = count === 2 ? Math.PI : -Math.PI / 2 - (count % 4 ? 0 : Math.PI / count);
    const points = present.map((_, at) => turn + (2 * Math.PI * at) / count).map((angle) => [Math.cos(angle), Math.sin(angle)]);
    const [low, high] = [Math.min(...points.map((p) => p[1])), Math.max(...points.map((p) => p[1]))], flat = high - low < 0.01;
    const down = this.shapeHeight() + this.labelHeight() + 5, up = flat ? this.shapeHeight() + 5 : down;
    const tall = Math.max(0, height - up - down);
    const across = Math.min(width / 2 - side, Math.max(tall * 1.05, 2.6 * this.radius + side));
    const places = this.timeline.nodes.map(() => null);
    present.forEach((node, at) => {
      const [x, y] = count === 1 ? [0, 0] : points[at];
      places[node] = [width / 2 + across * x, up + (flat ? tall / 2 : ((y - low) * tall) / (high - low)), !flat && y < -0.05];
    });
    return places;
  }

  /* Return the bounding boxes of a member's shape and labels. */
  boxes([x, y, above]) {
    const wide = this.wide(), shape = this.shapeHeight(), high = this.labelHeight();
    return [
      { x: x - shape, y: y - shape, w: 2 * shape, h: 2 * shape },
      { x: x - wide / 2, y: above ? y - shape - high : y + shape, w: wide, h: high },
    ];
  }

  block(place) {
    const [shape, text] = this.boxes(place);
    return { x: text.x, y: Math.min(shape.y, text.y), w: text.w, h: shape.h + text.h };
  }

  fit(made, place) {
    made.group.style.display = place ? "" : "none";
    if (!place) return;
    const { radius: r, size } = this;
    made.above = place[2];
    made.group.setAttribute("transform", `translate(${place[0].toFixed(1)} ${place[1].toFixed(1)})`);
    for (const [name, factor] of [["halo", 1.37], ["clock-back", 1.25], ["clock", 1.25]]) made[name].setAttribute("r", r * factor);
    for (const name of ["clock-back", "clock"]) made[name].style.strokeWidth = Math.max(2.5, r * 0.075);
    const big = Math.min(r * (this.slim() ? 0.8 : 0.52), (1.7 * r * 20) / Math.max(20, measure(this.timeline.nodes[0][0], 20, 700)));
    made.name.style.fontSize = `${big}px`;
    made.name.setAttribute("y", this.slim() ? big * 0.36 : r * 0.06);
    made.term.style.display = this.slim() ? "none" : "";
    made.term.style.fontSize = `${Math.max(8.5, r * 0.27)}px`;
    made.term.setAttribute("y", r * 0.44);
    const top = place[2] ? -this.shapeHeight() - this.labelHeight() : this.shapeHeight();
    for (const [name, y, scale] of [["role", top + 1.2 * size, 1.08], ["more", top + 2.45 * size, 0.9]]) {
      made[name].setAttribute("y", y);
      made[name].style.fontSize = `${size * scale}px`;
    }
    made.crown.setAttribute("transform", `translate(0 ${-0.42 * r}) scale(${r / 62})`);
  }

  draw(state, current, index) {
    this.layout(state);
    state.forEach((node, place) => this.drawMember(this.nodes[place], node, current.node === place));
    for (const pair of this.pairs) this.drawLink(pair, index);
  }

  drawLink({ one, two, group, arrows, title }, index) {
    const cut = [[one, two], [two, one]].filter((ends) => this.timeline.isCut(index, ...ends));
    group.setAttribute("class", ["link", "link one-way", "link cut"][cut.length]);
    title.textContent = cut.length ? translate(["links cut: {0}", cut[0].map((end) => this.timeline.nodes[end][0]).join(cut[1] ? " ↔ " : " → ")]) : "";
    if (cut.length !== 1 || !this.places?.[one] || !this.places[two]) return;
    const [[x1, y1], [x2, y2]] = cut[0].map((end) => this.places[end]), degrees = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
    arrows.setAttribute("transform", `translate(${(x1 + x2) / 2} ${(y1 + y2) / 2}) rotate(${degrees}) scale(${Math.min(1, this.radius / 30)})`);
  }

  drawMember(made, node, active) {
    made.group.setAttribute("class", `node ${node.up ? `role-${node.role} seat-${node.seat}` : "down"}${active ? " active" : ""}`);
    Object.assign(made.group.dataset, { role: node.up ? ROLES[node.role] : "down", term: node.term, commit: node.commit, last: node.last, seat: MEMBERSHIP[node.seat], joint: node.joint });
    made.shape.setAttribute("d", shapeOf(node, this.radius || 50));
    made.crown.setAttribute("d", node.up && node.role === 3 ? CROWN : "");
    made.term.textContent = node.crashed && !node.started ? "" : translate(["term {0}", node.term]);
    made.role.textContent = translate(node.up ? ROLES[node.role] : node.started || node.crashed ? "✕ down" : "not started");
    const vote = node.vote >= 0 ? ["voted {0}", this.timeline.nodes[node.vote][0]] : "no vote";
    made.more.textContent = node.started ? translate(this.slim() ? ["term {0}", node.term] : vote) : "";
    this.badge(made, node);
    const around = 2 * Math.PI * 1.25 * this.radius, [elapsed, timeout] = node.clock;
    made.clock.style.display = elapsed ? "" : "none";
    made.clock.setAttribute("stroke-dasharray", `${timeout ? Math.min(1, elapsed / timeout) * around : 0} ${around}`);
  }

  /* Show a stall, or the membership status of a member that is not a plain voter. */
  badge({ badge, above }, node) {
    const word = !node.up ? "" : node.stalls.length ? STALLS[node.stalls[0]][0] : [node.joint ? "joint" : "", node.joint ? "learner, joint" : "learner", "non-member"][node.seat];
    const [rect, text] = badge.children, size = this.size * 0.82;
    badge.style.display = word ? "" : "none";
    badge.setAttribute("class", `badge ${node.joint ? "joint" : MEMBERSHIP[node.seat]}`);
    text.textContent = translate(word);
    const wide = measure(text.textContent, size) + size * 1.2, y = 1.16 * this.radius * (above ? 1 : -1);
    for (const [name, value] of Object.entries({ x: -wide / 2, y: y - size * 0.8, width: wide, height: 1.6 * size, rx: 0.8 * size })) rect.setAttribute(name, value);
    for (const [name, value] of Object.entries({ y: y + size * 0.36, "font-size": size })) text.setAttribute(name, value);
  }
}
