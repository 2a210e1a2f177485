/* The column of words: what the lesson says, what it asks, and what has just happened. */
function drawStory(play, stop, next) {
  const box = $("story"), scene = play.scenes[stop.scene];
  box.hidden = !scene;
  if (!scene) return;
  box.replaceChildren();
  const chapter = play.scenes.slice(0, stop.scene + 1).reverse().find((each) => each.chapter);
  if (chapter) element(box, "h2", {}, tell(chapter.chapter));
  if (stop.question) drawQuestion(box, scene, stop, next);
  else for (const part of tell(scene.say).split(/\n\s*\n/)) if (part) element(box, "p", { class: "say" }, part);
  if (play.notes) element(box, "p", { class: "notes" }, tell(play.notes));
}

/* What to try, after the last step. */
function drawTasks(play, stop) {
  const box = $("tasks");
  box.hidden = !isLesson() || stop !== play.stops.at(-1) || !play.exercises.length;
  if (box.hidden) return;
  box.replaceChildren();
  element(box, "h2", {}, say("Try it yourself"));
  const list = element(box, "ol");
  for (const task of play.exercises) element(list, "li", {}, tell(task));
}

function drawQuestion(box, scene, stop, next) {
  element(box, "p", { class: "ask" }, tell(scene.ask));
  const list = element(box, "div", { class: "answers" });
  scene.answers.forEach((answer, place) => {
    const chosen = stop.chosen === place, open = stop.chosen !== undefined;
    const mark = !open ? "" : answer.right ? " right" : chosen ? " wrong" : " other";
    button(list, tell(answer.text), () => { stop.chosen = place; drawStory(player.play, stop, next); }, { class: `answer${mark}` });
  });
  if (stop.chosen === undefined) { element(box, "p", { class: "hint" }, say("Think first, then choose, or go on to see.")); return; }
  const right = scene.answers[stop.chosen].right;
  element(box, "p", { class: `verdict ${right ? "right" : "wrong"}` }, say(right ? "Right." : "Not so."));
  if (scene.because) element(box, "p", { class: "say" }, tell(scene.because));
  button(box, say("see it happen ▶"), next, { class: "primary" });
}

function clock(ns) {
  const ms = ns / 1e6;
  return ms < 10000 ? `${ms.toFixed(ms < 100 ? 1 : 0)} ms` : `${(ms / 1000).toFixed(2)} s`;
}

/* The property that broke in this chapter, once it has. */
function drawBroken(box, play, past, stop) {
  let first = stop.scene;
  while (first > 0 && !play.scenes[first].chapter) first--;
  for (let at = stop.step; at >= Math.max(0, play.scenes[first].first); at--) {
    if (past.steps[at].kind !== "broken") continue;
    const callout = element(box, "p", { class: "broken" });
    element(callout, "b", {}, say("A property of Raft is broken"));
    element(callout, "span", {}, say(past.steps[at].title));
    return;
  }
}

/* Titles that go on with the member's name; the others have a subject of their own. */
const DOES = /^(hears|is|starts)\b/;

/* What happened in one step, with the reasons of refusals and where they are written. */
function drawStep(box, past, index, when = "") {
  const step = past.steps[index];
  if (!step) return;
  const who = step.node >= 0 && step.kind !== "lost" && !String(step.title[0]).startsWith("{0} ") ? past.nodes[step.node][0] : "";
  if (when) element(box, "div", { class: "when" }, when);
  element(box, "div", { class: "what" }, who ? say([DOES.test(step.title) ? "{0} {1}" : "{0}: {1}", who, step.title]) : say(step.title));
  if (step.details) {
    const list = element(box, "ul");
    for (const line of step.details) element(list, "li", {}, say(line));
  }
  for (const [why, source] of step.refused || []) {
    const callout = element(box, "p", { class: "why" }, say(why));
    if (source) element(callout, "cite", {}, source);
  }
  if (step.mismatch) element(box, "div", { class: "mismatch" }, say(["The shipped core does not repeat this step: {0}", step.mismatch]));
}

/* The steps around the present one; the list is made anew only when the present one comes near its end. */
function drawEvents(past, stops, cursor, go) {
  const box = $("events"), key = [stops.length, stops[0].step, words.language].join();
  const near = box.made?.key === key && cursor - box.made.from > 5 && box.made.to - cursor > 15 ? box.made : null;
  const { from } = (box.made = near || { key, from: Math.max(0, cursor - 30), to: Math.min(stops.length, cursor + 60) });
  if (!near || box.past !== past) {
    box.past = past;
    box.replaceChildren();
    for (let at = from; at < box.made.to; at++) drawEvent(box, past, past.steps[stops[at].step], () => go(at));
  }
  box.querySelector(".current")?.classList.remove("current");
  const item = box.children[cursor - from];
  item?.classList.add("current");
  requestAnimationFrame(() => { if (item) box.scrollTop = item.offsetTop - box.offsetTop - box.clientHeight / 3; });
}

function drawEvent(box, past, step, act) {
  const item = element(box, "li", { class: `${step.kind}${step.mismatch ? " mismatch" : ""}` });
  item.addEventListener("click", act);
  element(item, "span", { class: "t" }, clock(step.time_ns - past.times[0]));
  element(item, "span", { class: "n" }, step.node >= 0 ? past.nodes[step.node][0] : "");
  const text = element(item, "span", { class: "e" }, say(step.title));
  if (step.details) element(text, "small", {}, step.details.map(say).join(" · "));
  for (const [why, source] of step.refused || []) element(text, "small", { class: "why" }, source ? `${say(why)} [${source}]` : say(why));
}
