/* Messages in flight: a trail, an arrowhead, and a label if there is space. */
const SHORT = { "append+": "ack", beat: "♥", "beat+": "♥", propose: "propose", snapshot: "snapshot", transfer: "transfer", read: "ReadIndex", "read+": "read ok" };

function shortText({ kind, text }) {
  const [template, ...values] = Array.isArray(text) ? text : [text];
  if (template === "{0}, round={1}") return shortText({ kind, text: values[0] });
  if (kind === "own") return values[0].split("(")[0];
  if (kind === "vote") return template.startsWith("PreVote") ? "PreVote" : "RequestVote";
  if (kind === "vote+") return template.endsWith("granted") ? (template.startsWith("PreVote") ? "pre-granted" : "granted") : "rejected";
  if (kind === "append") return template.startsWith("AppendEntries") ? ["append {0}", values[0].slice(1).join("-")] : player.play.failure ? SHORT.beat : "probe";
  if (kind === "append+") return template.startsWith("AppendEntries accepted") ? ["ack {0}", values[0]] : "rejected";
  return SHORT[kind] || kind;
}

/* Return the curve between two members, parameterized by progress from 0 to 1. */
function curve([x1, y1], [x2, y2], radius) {
  const length = Math.hypot(x2 - x1, y2 - y1) || 1, near = (1.36 * radius) / length;
  const [nx, ny] = [-(y2 - y1) / length, (x2 - x1) / length], bend = Math.min(0.9 * radius, length / 5);
  const [cx, cy] = [(x1 + x2) / 2 + nx * bend, (y1 + y2) / 2 + ny * bend];
  const at = (part) => near + (1 - 2 * near) * part;
  const point = (part) => { const t = at(part); return [(1 - t) ** 2 * x1 + 2 * t * (1 - t) * cx + t * t * x2, (1 - t) ** 2 * y1 + 2 * t * (1 - t) * cy + t * t * y2]; };
  return { point, nx, ny };
}

class Messages {
  constructor(ring, timeline) { Object.assign(this, { ring, timeline }); }

  draw(index, moment, resting) {
    const { ring, timeline } = this;
    ring.trails.replaceChildren();
    ring.heads.replaceChildren();
    this.taken = (ring.places || []).filter(Boolean).flatMap((place) => ring.boxes(place));
    const active = timeline.inFlight(index, moment, resting).filter(([flight]) => ring.places && ring.places[flight.sender] && ring.places[flight.to]);
    const shown = active.map((row) => this.head(row));
    for (const row of shown) this.label(row);
  }

  head([flight, part, lost, number, held]) {
    const { ring } = this, way = curve(ring.places[flight.sender], ring.places[flight.to], ring.radius);
    const reply = flight.kind.endsWith("+"), kind = `flight ${flight.kind.replace("+", "")}${reply ? " reply" : ""}${lost ? " lost" : held ? " held" : ""}`;
    const here = Math.max(0.06, Math.min(0.97, part)), from = Math.max(0, here - 0.34), points = [];
    for (let step = 0; step <= 8; step++) points.push(way.point(from + ((here - from) * step) / 8).map((value) => value.toFixed(1)).join(" "));
    element(element(ring.trails, "g", { class: kind }), "path", { class: "path", d: `M${points.join("L")}` });
    const group = element(ring.heads, "g", { class: kind, "data-flight": number });
    const [x, y] = way.point(here), [px, py] = way.point(here - 0.03), scale = Math.max(0.75, ring.radius / 46);
    const turn = (Math.atan2(y - py, x - px) * 180) / Math.PI;
    const shape = lost ? ["cross", "M-7 -7L7 7M-7 7L7 -7", 0] : ["head", "M10 0L-8 -8L-4 0L-8 8Z", turn];
    element(group, "circle", { class: "grip", cx: x, cy: y, r: 16 });
    element(group, "path", { class: shape[0], d: shape[1], transform: `translate(${x.toFixed(1)} ${y.toFixed(1)}) rotate(${shape[2].toFixed(0)}) scale(${scale.toFixed(2)})` });
    element(group, "title", {}, `${this.timeline.nodes[flight.sender][0]} → ${this.timeline.nodes[flight.to][0]}: ${translate(flight.text)}`);
    if (!lost) group.addEventListener("click", (event) => ring.act({ flight }, event));
    this.taken.push({ x: x - 8, y: y - 8, w: 16, h: 16 });
    return { flight, lost, here, way, group };
  }

  /* Put the label at the first free position, on either side of the arrowhead or the trail. Omit it if none is free. */
  label({ flight, lost, here, way, group }) {
    const size = Math.max(11, this.ring.size * 0.95), text = lost ? translate(["{0} lost", shortText(flight)]) : translate(shortText(flight));
    const wide = measure(text, size, 650) + 4, high = size * 1.15;
    const { width, height } = this.ring.svg.viewBox.baseVal;
    for (const back of [0, 0.1, 0.2, 0.32, -0.12, 0.45]) {
      for (const side of [1, -1]) {
        const [x, y] = way.point(Math.max(0, Math.min(1, here - back)));
        const away = 12 + (Math.abs(way.nx) * wide + Math.abs(way.ny) * high) / 2;
        const box = { x: x + side * way.nx * away - wide / 2, y: y + side * way.ny * away - high / 2, w: wide, h: high };
        const inside = box.x > 0 && box.y > 0 && box.x + wide < width && box.y + high < height;
        if (!inside || this.taken.some((other) => boxesMeet(box, other, 1))) continue;
        this.taken.push(box);
        element(group, "text", { x: box.x + wide / 2, y: box.y + high * 0.82, style: `font-size:${size}px` }, text);
        return;
      }
    }
  }
}
