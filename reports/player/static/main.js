/* Player state and controls: the current play, a cursor over its stops, and keyboard and presenter remote input. */
const player = { play: null, boards: [], stops: [], cursor: 0, turns: [], playing: false, frame: 0 };
const isLesson = () => player.play.stages.length > 0 && !player.turns.length;
const reducedMotion = () => matchMedia("(prefers-reduced-motion: reduce)").matches;

function open(place, cursor = 0) {
  pause();
  player.place = place;
  player.play = page.plays[place];
  $("course").hidden = true;
  document.querySelector("main").hidden = document.querySelector("footer").hidden = false;
  player.turns = [];
  showBoards([player.play.view]);
  updateStops(0);
  go(cursor);
  label();
}

function showBoards(views) {
  const old = player.boards;
  $("boards").replaceChildren();
  player.boards = views.map((view, place) => new Board($("boards"), view, (what, event) => clicked(place, what, event)));
  $("boards").className = views.length > 1 ? "two" : "";
  player.lanes = new Lanes(player.boards[0].timeline);
  return old;
}

/* Recompute the stops. A lesson defines its stops; a plain trace stops at steps of at least the filter's weight. */
function updateStops(keep) {
  const { play, boards, turns } = player, [{ timeline }] = boards;
  document.body.className = turns.length ? "forked" : isLesson() ? "lesson" : play.failure ? "trace failed" : "trace";
  if (turns.length) player.stops = forkStops(boards, turns[0].at);
  else if (isLesson()) player.stops = play.stops ||= stopsOf(play);
  else {
    const weight = Number($("filter").value), all = timeline.steps.map((_, step) => ({ step }));
    const some = all.filter(({ step }) => (timeline.steps[step].weight || 0) >= weight || timeline.steps[step].mismatch);
    player.stops = some.length ? some : all;
  }
  player.lanes.prepare(player.stops);
  $("scrub").max = player.stops.length - 1;
  const at = player.stops.findIndex((stop) => stop.step >= keep);
  return at < 0 ? player.stops.length - 1 : at;
}

/* Both branches advance together, each to its next state change. */
function forkStops(boards, at) {
  const after = boards.map(({ timeline }) => timeline.steps.map((step, index) => [step, index]).filter(([step, index]) => index > at && step.weight >= 2).map(([, index]) => index));
  const reset = after[0].findIndex((index) => boards[0].timeline.steps[index].kind === "reset");
  if (reset >= 0) after[0].length = reset; // the lesson continues with an unrelated cluster
  const stops = [{ step: at, other: at }];
  for (let place = 0; place < Math.max(after[0].length && 1, after[1].length); place++)
    stops.push({ step: after[0][place] ?? after[0].at(-1) ?? at, other: after[1][place] ?? after[1].at(-1) ?? at });
  return stops;
}

function go(at) {
  cancelAnimationFrame(player.frame);
  player.cursor = Math.max(0, Math.min(player.stops.length - 1, at));
  const stop = player.stops[player.cursor];
  if (!stop) return;
  player.boards.forEach((board, place) => board.draw(place ? stop.other : stop.step));
  drawText(stop);
  $("scrub").value = player.cursor;
  $("position").textContent = `${player.cursor + 1} / ${player.stops.length}`;
  document.body.dataset.step = stop.step;
  document.body.dataset.stop = player.cursor;
  updateUrl(stop);
}

function drawText(stop) {
  const { play, boards, stops, cursor } = player, [{ timeline }] = boards, lesson = isLesson();
  $("story").hidden = !lesson;
  if (lesson) { drawStory(play, stop, () => forward()); drawChapters(play, stops, cursor, go); }
  const box = $("now");
  box.replaceChildren();
  if (boards.length > 1) {
    drawStep(box, timeline, stop.step, translate("original run"));
    drawStep(box, boards[1].timeline, stop.other, translate("what if"));
  } else if (!stop.question && !(lesson && play.stages[stop.stage].picture === stop.step)) {
    drawStep(box, timeline, stop.step, lesson ? "" : `${clock(timeline.times[stop.step] - timeline.times[0])} · ${translate(stepLabel(timeline, stop.step))}`, !(lesson && play.stages[stop.stage].difference));
  }
  if (lesson) drawViolation(box, play, timeline, stop);
  box.hidden = !box.childNodes.length;
  if (!lesson && boards.length < 2) { drawEvents(timeline, stops, cursor, (at) => { pause(); go(at); }); player.lanes.draw(cursor); }
  drawTasks(play, stop);
  drawWhatIf();
}

function stepLabel(timeline, at) {
  if (!player.play.failure) return ["step {0} of {1}", at + 1, timeline.steps.length];
  const { length } = numberedSteps(timeline), { number } = timeline.steps[at];
  return number ? ["step {0} of {1}", number, length] : ["between steps"];
}

/* Store the position in the URL. Debounced, because browsers rate-limit history updates. */
let urlTimer = 0;
function updateUrl(stop) {
  const many = page.plays.length > 1 || player.play.stages.length ? `${player.play.name}/` : "";
  const place = player.turns.length ? `?${encodeURI(chainText(player.turns))}` : isLesson() ? player.cursor + 1 : stop.step;
  clearTimeout(urlTimer);
  urlTimer = setTimeout(() => history.replaceState(null, "", `#${many}${place}`), 150);
}

// -- navigation -------------------------------------------------------------------------------------

/* Advance one stop and animate the messages. */
function forward() {
  const { stops, cursor, boards } = player;
  if (cursor >= stops.length - 1) return;
  if (reducedMotion() || !isLesson()) { go(cursor + 1); return; }
  const from = stops[cursor], to = stops[cursor + 1];
  go(cursor + 1);
  if (to.step > from.step) animateMessages(from.step, to.step, 420, () => boards[0].draw(to.step));
}

function animateMessages(from, to, length, done) {
  const [{ timeline, messages }] = player.boards, began = performance.now(), start = timeline.times[from] ?? 0;
  const move = (now) => {
    const part = Math.min(1, (now - began) / length);
    if (part >= 1) { done(); return; }
    messages.draw(Math.max(from, 0), start + (timeline.times[to] - start) * part, false);
    player.frame = requestAnimationFrame(move);
  };
  cancelAnimationFrame(player.frame);
  move(began);
}

function pause() {
  player.playing = false;
  cancelAnimationFrame(player.frame);
  $("play").textContent = translate("▶ play");
}

function start() {
  if (player.cursor >= player.stops.length - 1) go(0);
  player.playing = true;
  $("play").textContent = translate("❚❚ pause");
  playNext();
}

function playNext() {
  const { playing, cursor, stops } = player;
  if (!playing) return;
  if (cursor >= stops.length - 1) { pause(); return; }
  const next = () => { if (player.playing) { go(cursor + 1); playNext(); } };
  const length = (isLesson() ? 1600 : 600) / Number($("speed").value);
  animateMessages(stops[cursor].step, stops[cursor + 1].step, length, next);
}

// -- what if? ---------------------------------------------------------------------------------------

function clicked(board, what, event) {
  event.stopPropagation();
  const { timeline } = player.boards[board], stop = player.stops[player.cursor], at = board ? stop.other : stop.step;
  if (at < 0 || !player.play.trace) return;
  openMenu(event, ...choices(timeline, at, what), (command) => addBranch(board, at, [command, STEPS]));
}

async function addBranch(board, at, commands) {
  pause();
  const turns = [...(board ? player.turns : []), { at, do: commands }];
  await follow(turns, board ? player.cursor : 0);
}

/* Compute and show the run that results from a chain of branches. */
async function follow(turns, cursor) {
  const recorded = player.play.view;
  $("what-if").dataset.state = "loading";
  $("what-if").textContent = page.what_if_url || coreRequested() ? translate("running the core …") : translate("loading the core, which takes a few seconds …");
  let reply;
  try { reply = await requestBranch(player.play, turns); } catch (problem) { reply = { problem: problem.message }; }
  $("what-if").dataset.state = "";
  if (reply.problem) { drawWhatIf(reply.problem); return; }
  keepLabels(recorded, reply.view, Math.min(...turns.map((turn) => turn.at)));
  player.turns = turns;
  player.saved = reply.trace;
  showBoards([recorded, reply.view]);
  nameBoards(turns);
  updateStops(0);
  go(Math.max(1, cursor));
}

function nameBoards(turns) {
  player.boards[0].name(translate("original run"));
  player.boards[1].name(translate(["what if: {0}", turns.map((turn) => turn.do.filter((command) => command !== STEPS).map(commandLabel).join(", ")).filter(Boolean).join("; ")]));
}

function back() {
  const [first] = player.turns;
  player.turns = [];
  showBoards([player.play.view]);
  go(updateStops(first.at));
}

function drawWhatIf(problem = "") {
  const box = $("what-if");
  if (box.dataset.state === "loading") return;
  box.replaceChildren();
  box.hidden = !player.play.trace;
  if (box.hidden) return;
  if (problem) element(box, "p", { class: "problem" }, problem);
  const forked = player.turns.length > 0, board = forked ? 1 : 0, stop = player.stops[player.cursor];
  if (!forked) element(box, "p", { class: "hint" }, translate("What if? Click a member, a message or a link."));
  const row = element(box, "div", { class: "row" }), at = forked ? stop.other : stop.step;
  if (forked) {
    const end = player.boards[1].timeline.steps.length - 1;
    button(row, translate("continue"), () => addBranch(1, end, [STEPS]));
    button(row, translate("back to the original run"), back);
    if (player.saved) element(row, "a", { href: `data:application/octet-stream;base64,${player.saved}`, download: "what-if.trace", class: "button" }, translate("save"));
  }
  if (at >= 0) button(row, translate("disable a rule …"), (event) => openMenu(event, translate("a rule is disabled"), page.rules.map((rule) => [rule, `without ${rule}`]), (command) => addBranch(board, at, [command, STEPS])));
}

// -- page controls ----------------------------------------------------------------------------------

const LABELS = {
  back: "◀ back", forward: "next ▶", "speed-label": "speed", "filter-label": "show", keys: "← → step · space play · B black · F full screen · N notes",
};
const FILTER = ["milestones", "state changes", "all messages", "every step"];

function label() {
  const { play } = player;
  document.documentElement.lang = i18n.language;
  for (const [id, text] of Object.entries(LABELS)) ($(id).querySelector("span") || $(id)).textContent = translate(text);
  [...$("filter").options].forEach((option, place) => { option.textContent = translate(FILTER[place]); });
  $("play").textContent = translate(player.playing ? "❚❚ pause" : "▶ play");
  $("language").textContent = i18n.language === "en" ? "中文" : "English";
  $("menu").hidden = !play || page.plays.length < 2;
  $("title").textContent = play ? localize(play.title) || translate(play.view.title) : localize(page.title);
  document.title = $("title").textContent;
  $("facts").replaceChildren();
  if (play && !play.stages.length) for (const [name, value] of play.view.facts) {
    const row = element($("facts"), "div", { class: name === "replay" ? (String(value[0]).startsWith("differs") ? "bad" : "good") : name === "verdict" ? "bad" : "" });
    element(row, "dt", {}, translate(name));
    element(row, "dd", {}, translate(value));
  }
  if (play) drawFailure(play, player.boards[0].timeline);
  $("names").replaceChildren();
  if (play) for (const node of play.view.nodes) element($("names"), "div", {}, node[0]);
}

function menu() {
  pause();
  player.play = null;
  document.body.className = "menu";
  document.querySelector("main").hidden = document.querySelector("footer").hidden = true;
  $("course").hidden = false;
  drawCourse(open);
  label();
  clearTimeout(urlTimer);
  history.replaceState(null, "", "#");
}

function redraw() { if (player.play) go(player.cursor); else drawCourse(open); }

function setLanguage(language) {
  i18n.language = language;
  label();
  if (player.turns.length) nameBoards(player.turns);
  redraw();
}

const moved = (by) => () => { pause(); go(player.cursor + by); };
$("back").onclick = moved(-1);
$("forward").onclick = () => { pause(); forward(); };
$("first").onclick = moved(-Infinity);
$("last").onclick = moved(Infinity);
$("play").onclick = () => (player.playing ? pause() : start());
$("menu").onclick = menu;
$("scrub").oninput = (event) => { pause(); go(Number(event.target.value)); };
$("filter").onchange = () => { pause(); go(updateStops(player.stops[player.cursor].step)); };
$("language").onclick = () => setLanguage(i18n.language === "en" ? "zh" : "en");
$("theme").onclick = () => {
  const root = document.documentElement;
  root.dataset.theme = root.dataset.theme === "dark" ? "light" : "dark";
  redraw();
};
const seek = (event) => { const box = $("overview").getBoundingClientRect(); pause(); go(Math.floor(((event.clientX - box.left) / box.width) * player.stops.length)); };
$("overview").onpointerdown = (event) => { $("overview").setPointerCapture(event.pointerId); seek(event); };
$("overview").onpointermove = (event) => { if (event.buttons) seek(event); };
document.addEventListener("click", (event) => { if (!$("pop").contains(event.target) && !event.target.closest("#what-if")) $("pop").hidden = true; });

/* Presenter remotes send Page Down and Page Up, and a period or B to blank the screen. */
const KEYS = {
  ArrowRight: () => { pause(); forward(); }, ArrowLeft: moved(-1), PageDown: () => { pause(); forward(); }, PageUp: moved(-1),
  Home: moved(-Infinity), End: moved(Infinity), " ": () => $("play").click(), ".": black, b: black, l: () => $("language").click(),
  f: () => (document.fullscreenElement ? document.exitFullscreen() : document.documentElement.requestFullscreen()),
  n: () => document.documentElement.classList.toggle("speaker"), Escape: () => { $("pop").hidden = true; },
};
function black() { document.body.classList.toggle("black"); }
document.addEventListener("keydown", (event) => {
  const typing = event.target.tagName === "SELECT" || (event.target.tagName === "BUTTON" && [" ", "Enter"].includes(event.key));
  if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
  if (!player.play && event.key !== "l") return;
  if (event.shiftKey && event.key.startsWith("Arrow")) { event.preventDefault(); moved(event.key === "ArrowLeft" ? -10 : 10)(); return; }
  const act = KEYS[event.key];
  if (act) { event.preventDefault(); act(); } else if (/^[1-9]$/.test(event.key)) document.querySelectorAll(".choice")[event.key - 1]?.click();
});
// Not location.hash: the delayed URL update of an earlier step may have replaced it before this event.
addEventListener("hashchange", (event) => navigate(decodeURI(new URL(event.newURL).hash)));
let resizing = 0;
addEventListener("resize", () => { cancelAnimationFrame(resizing); resizing = requestAnimationFrame(redraw); });

/* Navigate to a URL fragment: #play/stop, #step, or #play/?at:command,command;... */
function navigate(address = decodeURI(location.hash)) {
  const [, name, place] = /^#(?:([^/?]*)\/)?(.*)$/.exec(address || "#");
  const at = Math.max(0, page.plays.findIndex((play) => play.name === name));
  if (page.plays.length > 1 && !name) { menu(); return; }
  open(at, 0);
  if (place.startsWith("?")) follow(chainOf(place.slice(1)), 0);
  else if (place) go(isLesson() ? Number(place) - 1 : updateStops(reveal(Number.parseInt(place, 10) || 0)));
  else if (player.play.failure) go(Infinity);
  else if (!isLesson()) go(updateStops(initialStep(player.boards[0].timeline)));
}

/* Lower the filter if it would hide the requested step. */
function reveal(step) {
  const named = player.boards[0].timeline.steps[step];
  if (named) $("filter").value = Math.min(Number($("filter").value), named.weight || 0);
  return step;
}

/* A trace opens after its initial start records. */
function initialStep(timeline) {
  let at = 0;
  while (at + 1 < timeline.steps.length && timeline.steps[at + 1].kind === "start") at++;
  return at;
}

/* API for embedding pages. `show` replaces the view of the current play with a newer one; a cursor at the end stays at
   the end. `go` navigates to a URL fragment, such as "#123" for step 123 of a trace. */
window.tercet = {
  go: navigate,
  show(view) {
    const atEnd = player.cursor >= player.stops.length - 1, { step } = player.stops[player.cursor] || { step: 0 };
    player.play.view = view;
    if (player.turns.length) return; // do not disturb an open what-if branch
    showBoards([view]);
    const kept = updateStops(step);
    go(atEnd ? Infinity : kept);
  },
};

document.documentElement.dataset.theme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
label();
navigate();
