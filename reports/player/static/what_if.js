/* What-if branches: a click injects an event, and the Raft core continues from there. A request is a chain of branches,
   each of which runs the commands `do` after record `at`. `docs/teaching.md` lists the commands. */
const STEPS = "go 20";

const HOST = [["it crashes", "crash {0}"], ["it is isolated", "cut {0}"]];
const NODE = [
  ["its election timeout expires", "campaign {0}"], ...HOST,
  ["a client writes through it", "propose {0} new"], ["a client reads from it", "read {0} {1}"],
];
const DOWN_NODE = [["it restarts", "restart {0}"], ["it restarts with an empty disk", "wipe {0}"]];
const MESSAGE = [["it is lost", "drop {0}"], ["it arrives now", "deliver {0}"], ["it arrives last", "late {0}"], ["it arrives twice", "duplicate {0}"]];

/* The menu text of each command, for the heading of a branch. */
const COMMAND_LABELS = Object.fromEntries([...NODE, ...DOWN_NODE, ...MESSAGE, ...Object.values(STALLS).map((row) => row.slice(1))].map(([text, command]) => [command.split(" ")[0], text]));
function commandLabel(command) {
  const [word, ...rest] = command.split(" "), links = rest.join(" ").replace("|", "↔").replace("->", " → ");
  if (word === "heal") return translate(links ? ["links restored: {0}", links] : "all links are restored");
  if (word === "without") return translate(["rule disabled: {0}", rest.join(" ")]);
  if (word === "cut" && /[↔→]/.test(links)) return translate(["links cut: {0}", links]);
  const subject = rest[0] === "release" ? rest[1] : rest[0];
  return COMMAND_LABELS[word] && subject && subject !== "hold" ? translate(["{0}: {1}", subject.replace(/#.*/, "").replace("->", " → "), COMMAND_LABELS[word]]) : command;
}

const fill = (template, ...values) => template.replace(/\{(\d)\}/g, (_, place) => values[place]);

/* Return the menu for a clicked member, link or message: a title and [label, command] rows. */
function choices(timeline, index, { node, link, flight }) {
  const name = (place) => timeline.nodes[place][0];
  if (flight) {
    const way = `${name(flight.sender)}->${name(flight.to)}`;
    const older = timeline.inFlight(index, timeline.times[index], false).filter(([other]) => other.sender === flight.sender && other.to === flight.to).findIndex(([other]) => other === flight);
    return [`${translate(shortMessage(flight))}`, MESSAGE.map(([text, command]) => [text, fill(command, older > 0 ? `${way}#${older + 1}` : way)])];
  }
  const healAll = timeline.cutAt(index).length ? [["all links are restored", "heal"]] : [];
  if (link) {
    const pair = link.map(name), ways = [link, [link[1], link[0]]], cut = ways.map((ends) => timeline.isCut(index, ...ends)), rows = [];
    if (cut.includes(true)) rows.push(["this link is restored", `heal ${pair.join(" | ")}`]);
    if (cut.includes(false)) rows.push(["this link is cut", `cut ${pair.join(" | ")}`]);
    if (cut[0] === cut[1]) for (const [from, to] of ways.map((ends) => ends.map(name))) {
      rows.push(cut[0] ? [translate(["only {0} → {1} is restored", from, to]), `heal ${from}->${to}`] : [translate(["only {0} → {1} is cut", from, to]), `cut ${from}->${to}`]);
    }
    return [pair.join(" — "), [...rows, ...healAll]];
  }
  const { up, stalls } = timeline.stateAt(index)[node];
  const rows = [...stalls.map((part) => STALLS[part].slice(1)), ...(!up ? DOWN_NODE : stalls.includes("process") ? HOST : NODE), ...healAll];
  return [name(node), rows.map(([text, command]) => [text, fill(command, name(node), 1000 + index)])];
}

const shortMessage = (flight) => ["{0}", shortText(flight)];

function openMenu(event, title, rows, choose) {
  const box = $("pop");
  box.replaceChildren();
  element(box, "h3", {}, translate(["What if … {0}", title]));
  for (const [text, command] of rows) button(box, translate(text), () => { box.hidden = true; choose(command); });
  box.hidden = false;
  const x = event.clientX || innerWidth / 2, y = event.clientY || innerHeight / 2;
  box.style.left = `${Math.max(8, Math.min(x, innerWidth - box.offsetWidth - 8))}px`;
  box.style.top = `${Math.max(8, Math.min(y, innerHeight - box.offsetHeight - 8))}px`;
  box.querySelector("button")?.focus({ preventScroll: true });
}

/* Send a what-if request to the local server, or to the in-browser core. */
async function requestBranch(play, turns) {
  const question = JSON.stringify({ play: play.name, turns });
  if (page.what_if_url) {
    const reply = await fetch(page.what_if_url, { method: "POST", headers: { "content-type": "application/json" }, body: question });
    return reply.json();
  }
  return JSON.parse(await (await browserCore())(play.trace, question));
}

/* Reuse the entry labels of the original run up to step `at`, because the in-browser core cannot decode commands. After
   that step, and in an earlier cluster of a lesson, the same index and term can belong to a different entry. */
function keepLabels(recorded, view, at) {
  let known = {};
  view.steps.forEach((step, index) => {
    if (step.kind === "reset") known = {};
    step.change?.add?.forEach((entry, place) => {
      const key = `${step.change.cut + place}/${entry[0]}`;
      if (index <= at) known[key] = recorded.steps[index].change.add[place][1];
      entry[1] = known[key] ?? entry[1];
    });
  });
}

/* Encode a chain of branches for a URL: at:command,command;at:... */
const chainText = (turns) => turns.map((turn) => `${turn.at}:${turn.do.join(",")}`).join(";");
const chainOf = (text) => text.split(";").filter(Boolean).map((part) => { const [at, commands] = part.split(/:(.*)/s); return { at: Number(at), do: commands.split(",") }; });
