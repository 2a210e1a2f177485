/* "What if?": a click changes the course of things, and the real core goes on from there. The page asks `answer` with
   a chain of turns: after record `at` of the play so far, `do` these commands (`docs/teaching.md` has them all). */
const STEPS = "go 20";

const NODE = [
  ["its election clock runs out", "campaign {0}"], ["it crashes", "crash {0}"], ["it is cut off", "cut {0}"],
  ["a client writes through it", "propose {0} new"], ["a client reads from it", "read {0} {1}"],
];
const FALLEN = [["it starts again", "restart {0}"], ["it starts with an empty disk", "wipe {0}"]];
const MESSAGE = [["it is lost", "drop {0}"], ["it arrives now", "deliver {0}"], ["it arrives last", "late {0}"], ["it arrives twice", "duplicate {0}"]];

/* A command as the menu says it, for the heading of a future. */
const SPOKEN = { campaign: "its election clock runs out", crash: "it crashes", cut: "it is cut off", propose: "a client writes through it", read: "a client reads from it", restart: "it starts again", wipe: "it starts with an empty disk", drop: "it is lost", deliver: "it arrives now", late: "it arrives last", duplicate: "it arrives twice" };
function spoken(command) {
  const [word, ...rest] = command.split(" ");
  if (word === "heal") return say("all links work again");
  if (word === "without") return say(["without: {0}", rest.join(" ")]);
  if (command.includes("|")) return say(["{0}: {1}", rest.join(" ").replace("|", "—"), "this link is cut"]);
  return SPOKEN[word] ? say(["{0}: {1}", rest[0].replace(/#.*/, "").replace("->", " → "), SPOKEN[word]]) : command;
}

const fill = (template, ...values) => template.replace(/\{(\d)\}/g, (_, place) => values[place]);

/* What can be asked about what was clicked: a title, and rows of words and commands. */
function choices(past, index, { node, link, flight }) {
  const name = (place) => past.nodes[place][0];
  if (flight) {
    const way = `${name(flight.sender)}->${name(flight.to)}`;
    const older = past.underWay(index, past.times[index], false).filter(([other]) => other.sender === flight.sender && other.to === flight.to).findIndex(([other]) => other === flight);
    return [`${say(shortMessage(flight))}`, MESSAGE.map(([text, command]) => [text, fill(command, older > 0 ? `${way}#${older + 1}` : way)])];
  }
  if (link) {
    const cut = past.cutAt(index).some(([one, two]) => one === link[0] && two === link[1]);
    const pair = link.map(name);
    return [pair.join(" — "), [cut ? ["all links work again", "heal"] : ["this link is cut", `cut ${pair.join(" | ")}`]]];
  }
  const up = past.stateAt(index)[node].up;
  return [name(node), (up ? NODE : FALLEN).map(([text, command]) => [text, fill(command, name(node), 1000 + index)])];
}

const shortMessage = (flight) => ["{0}", shortText(flight)];

function openMenu(event, title, rows, choose) {
  const box = $("pop");
  box.replaceChildren();
  element(box, "h3", {}, say(["What if … {0}", title]));
  for (const [text, command] of rows) button(box, say(text), () => { box.hidden = true; choose(command); });
  box.hidden = false;
  const x = event.clientX || innerWidth / 2, y = event.clientY || innerHeight / 2;
  box.style.left = `${Math.max(8, Math.min(x, innerWidth - box.offsetWidth - 8))}px`;
  box.style.top = `${Math.max(8, Math.min(y, innerHeight - box.offsetHeight - 8))}px`;
  box.querySelector("button")?.focus({ preventScroll: true });
}

/* Ask the local program, or the core in this browser. */
async function answer(play, turns) {
  const question = JSON.stringify({ play: play.name, turns });
  if (page.ask) {
    const reply = await fetch(page.ask, { method: "POST", headers: { "content-type": "application/json" }, body: question });
    return reply.json();
  }
  return JSON.parse(await (await browserCore())(play.trace, question));
}

/* Entries that the page knows by name keep it: a browser's core sees only their bytes. */
function keepLabels(recorded, view) {
  const known = {};
  for (const step of recorded.steps) if (step.change?.add) step.change.add.forEach(([term, label], place) => { known[`${step.change.cut + place}/${term}`] = label; });
  for (const step of view.steps) if (step.change?.add) step.change.add.forEach((entry, place) => { entry[1] = known[`${step.change.cut + place}/${entry[0]}`] ?? entry[1]; });
}

/* The chain as it stands in a link: at:command,command;at:... */
const chainText = (turns) => turns.map((turn) => `${turn.at}:${turn.do.join(",")}`).join(";");
const chainOf = (text) => text.split(";").filter(Boolean).map((part) => { const [at, commands] = part.split(/:(.*)/s); return { at: Number(at), do: commands.split(",") }; });
