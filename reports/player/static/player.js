/** The state of the player: the current play, a cursor over its stops, playback, and the what-if branch. */

import { parseAddress, storeAddress } from "./address.js";
import { Board } from "./board.js";
import { isCoreRequested } from "./core.js";
import { drawChapters, drawCourse } from "./course.js";
import { button, byId, classes, element } from "./dom.js";
import { drawFailure } from "./failure.js";
import { clamp } from "./geometry.js";
import { translate } from "./i18n.js";
import { drawControls, drawHeader } from "./labels.js";
import { Lanes } from "./lanes.js";
import { closeMenu, menuFor, openMenu, ruleMenu } from "./menus.js";
import { LabNumbering, TraceNumbering } from "./numbering.js";
import { page } from "./page.js";
import { drawStep, EventList } from "./steps.js";
import { branchStops, lessonStops, traceStops } from "./stops.js";
import { drawExercises, drawStory, drawViolation } from "./story.js";
import { CONTINUE, describeTurns, lastSharedStep, runBranch } from "./what_if.js";

/** How long the messages move between two stops: after a key press, and in playback at normal speed. */
const STEP_MS = 420;
const LESSON_PLAYBACK_MS = 1600;
const TRACE_PLAYBACK_MS = 600;

/** Return the step at which a trace opens: the start of the test, or else the last initial start record. */
function initialStep(steps) {
  const origin = steps.findIndex((step) => step.kind === "origin");
  if (origin >= 0) {
    return origin;
  }
  let step = 0;
  while (steps[step + 1]?.kind === "start") {
    step++;
  }
  return step;
}

/**
 * Return the index of a step among the steps of a newer view, or else of the most similar one. Indexes change
 * because a recording discards old heartbeats, and times change slightly with the estimate of clock skew.
 */
function findStep(steps, wanted) {
  let best = 0;
  let bestDistance = Infinity;
  steps.forEach(({ node, kind, time_ns }, index) => {
    const distance = Math.abs(time_ns - wanted.time_ns);
    if (node === wanted.node && kind === wanted.kind && distance < bestDistance) {
      best = index;
      bestDistance = distance;
    }
  });
  return best;
}

export class Player {
  /** @type {Play | null} null while the list of lessons is shown. */
  play = null;
  /** @type {Board[]} The original run, and the what-if branch if there is one. */
  boards = [];
  /** @type {Stop[]} Empty only for a trace without steps. */
  stops = [];
  /** The index of the current stop. */
  cursor = 0;
  /** @type {Turn[]} The events of the what-if branch; empty if there is none. */
  turns = [];
  /** The trace file of that branch, in base64. */
  branchTrace = "";
  /** @type {Turn[] | null} The branch that the core is computing. */
  requestedTurns = null;
  /** Whether the cursor advances by itself. */
  isPlaying = false;
  /** The ID of the pending animation frame. */
  frame = 0;
  /** For the original run: its `TraceNumbering`, and the `Lanes` and the `EventList` of its stops. */
  numbering = null;
  lanes = null;
  eventList = null;

  get isBranch() {
    return this.turns.length > 0;
  }

  get isLesson() {
    return this.play.stages.length > 0 && !this.isBranch;
  }

  get isTrace() {
    return !this.isLesson && !this.isBranch;
  }

  get isAtEnd() {
    return this.cursor >= this.stops.length - 1;
  }

  get stop() {
    return this.stops[this.cursor];
  }

  /** The timeline of the original run. */
  get timeline() {
    return this.boards[0].timeline;
  }

  // -- opening -------------------------------------------------------------------------------------

  /** Show what a URL fragment names. See `address.js`. */
  navigate(fragment) {
    const { name, position, turns } = parseAddress(fragment);
    if (page.plays.length > 1 && !name) {
      this.showCourse();
      return;
    }
    this.open(page.plays.find((play) => play.name === name) ?? page.plays[0]);
    if (turns.length) {
      this.showBranch(turns, position === null ? 1 : position - 1);
    } else if (this.isLesson) {
      this.goTo((position ?? 1) - 1);
    } else if (position !== null) {
      this.reveal(position);
    } else if (this.play.failure) {
      this.goTo(Infinity);
    } else {
      this.goToStep(initialStep(this.timeline.steps));
    }
  }

  showCourse() {
    this.select(null);
    document.body.className = "menu";
    this.redraw();
    storeAddress({ name: "", position: null, turns: [] });
  }

  /** Show a play from its first stop. */
  open(play) {
    this.select(play);
    this.showViews([play.view]);
    this.cursor = 0;
    this.redraw();
  }

  select(play) {
    this.pause();
    this.play = play;
    this.turns = [];
    this.setRequest(null);
    byId("course").hidden = play !== null;
    document.querySelector("main").hidden = play === null;
    document.querySelector("footer").hidden = play === null;
  }

  /** Replace the view with a newer one of the same members. The cursor stays at the end, or at its event. */
  replaceView(view) {
    this.play.view = view;
    if (this.isBranch) {
      return;
    }
    const step = this.isAtEnd ? Infinity : findStep(view.steps, this.timeline.steps[this.stop.step]);
    this.showViews([view]);
    this.goToStep(step);
    if (this.isPlaying) {
      this.playNext(); // moving the cursor has cancelled the animation
    }
  }

  /** Create a board for each view, and the stops. The caller must then move the cursor. */
  showViews(views) {
    const box = byId("boards");
    box.replaceChildren();
    box.className = views.length > 1 ? "two" : "";
    this.boards = views.map(
      (view, board) => new Board(box, view, (selection, event) => this.onSelect(board, selection, event)),
    );
    this.numbering = this.play.failure ? new LabNumbering(this.timeline) : new TraceNumbering(this.timeline);
    this.updateStops();
  }

  updateStops() {
    if (this.isBranch) {
      document.body.className = "forked";
      this.stops = branchStops(this.timeline, this.boards[1].timeline, lastSharedStep(this.turns));
    } else if (this.isLesson) {
      document.body.className = "lesson";
      this.stops = lessonStops(this.play);
    } else {
      document.body.className = classes("trace", { failed: this.play.failure });
      this.stops = traceStops(this.timeline, Number(byId("filter").value));
      this.lanes = new Lanes(this.timeline, this.stops);
      this.eventList = new EventList(this.numbering, this.stops, (cursor) => this.jumpTo(cursor));
    }
    byId("scrub").max = this.stops.length - 1;
  }

  // -- moving the cursor ---------------------------------------------------------------------------

  /** Move the cursor to a stop, or to the nearest one that exists, and draw it. */
  goTo(cursor) {
    cancelAnimationFrame(this.frame);
    this.cursor = clamp(cursor, 0, this.stops.length - 1);
    if (this.stop) {
      this.draw();
    }
  }

  /** Go to the first stop at or after a step, or else to the last stop. */
  goToStep(step) {
    const cursor = this.stops.findIndex((stop) => stop.step >= step);
    this.goTo(cursor >= 0 ? cursor : Infinity);
  }

  /** End the playback, and go to a stop. */
  jumpTo(cursor) {
    this.pause();
    this.goTo(cursor);
  }

  /** Compute the stops again after the filter has changed, and stay near `step`. */
  applyFilter(step = this.stop?.step) {
    this.pause();
    this.updateStops();
    this.goToStep(step);
  }

  /** Go to a step of a trace. Lower the filter if it hides that step. */
  reveal(step) {
    const filter = byId("filter");
    const target = this.timeline.steps[step];
    if (target) {
      filter.value = Math.min(Number(filter.value), target.weight ?? 0);
    }
    this.applyFilter(step);
  }

  /** End the playback, and advance by one stop. In a lesson, the messages move there. */
  advance() {
    const from = this.stop?.step;
    this.jumpTo(this.cursor + 1);
    const to = this.stop?.step;
    const isAnimated = this.isLesson && !matchMedia("(prefers-reduced-motion: reduce)").matches;
    if (isAnimated && to > from) {
      this.animateMessages(from, to, STEP_MS, () => this.boards[0].draw(to));
    }
  }

  animateMessages(fromStep, toStep, durationMs, onEnd) {
    const { times } = this.timeline;
    const startTime = times[fromStep] ?? 0;
    const began = performance.now();
    const drawFrame = (now) => {
      const fraction = (now - began) / durationMs;
      if (fraction >= 1) {
        onEnd();
        return;
      }
      const time = startTime + (times[toStep] - startTime) * fraction;
      this.boards[0].ring.drawMessages(fromStep, time, false);
      this.frame = requestAnimationFrame(drawFrame);
    };
    cancelAnimationFrame(this.frame);
    drawFrame(began);
  }

  togglePlayback() {
    if (this.isPlaying) {
      this.jumpTo(this.cursor); // replaces the moving messages with those of the stop
      return;
    }
    if (this.isAtEnd) {
      this.goTo(0);
    }
    this.isPlaying = true;
    this.drawPlayButton();
    this.playNext();
  }

  playNext() {
    if (this.isAtEnd) {
      this.pause();
      return;
    }
    const normalMs = this.isLesson ? LESSON_PLAYBACK_MS : TRACE_PLAYBACK_MS;
    const durationMs = normalMs / Number(byId("speed").value);
    this.animateMessages(this.stop.step, this.stops[this.cursor + 1].step, durationMs, () => {
      this.goTo(this.cursor + 1);
      this.playNext();
    });
  }

  pause() {
    this.isPlaying = false;
    cancelAnimationFrame(this.frame);
    this.drawPlayButton();
  }

  // -- drawing -------------------------------------------------------------------------------------

  /** Draw everything again, as after a change of the language, the theme or the window's size. */
  redraw() {
    drawHeader(this.play);
    if (!this.play) {
      drawCourse((play) => this.open(play));
      return;
    }
    drawControls(this.play);
    drawFailure(this.play.failure, this.numbering, (step) => this.reveal(step));
    this.drawPlayButton();
    this.goTo(this.cursor);
    if (this.isPlaying) {
      this.playNext();
    }
  }

  drawPlayButton() {
    byId("play").textContent = this.isPlaying ? translate("❚❚ pause") : translate("▶ play");
  }

  /** Draw the current stop. */
  draw() {
    const { play, stop, cursor } = this;
    // The texts come first, because they can change the space that remains for the boards.
    byId("story").hidden = !this.isLesson;
    byId("now").replaceChildren();
    if (this.isBranch) {
      this.drawBranchTexts();
    } else if (this.isLesson) {
      this.drawLessonTexts();
    } else {
      this.drawTraceTexts();
    }
    byId("now").hidden = !byId("now").hasChildNodes();
    drawExercises(this.isLesson && this.isAtEnd ? play.exercises : []);
    this.drawWhatIf();
    this.boards.forEach((board, position) => {
      board.draw(this.stepOn(position));
    });
    byId("scrub").value = cursor;
    document.body.dataset.step = stop.step;
    document.body.dataset.stop = cursor;
    storeAddress({
      name: page.plays.length > 1 || play.stages.length ? play.name : "",
      position: this.isTrace ? stop.step : cursor + 1,
      turns: this.turns,
    });
  }

  /** Return the step that board 0 or 1 shows. */
  stepOn(board) {
    return board === 0 ? this.stop.step : this.stop.branchStep;
  }

  drawTraceTexts() {
    const { numbering, cursor } = this;
    const { step } = this.stop;
    drawStep(byId("now"), this.timeline, step, { heading: numbering.heading(step) });
    byId("position").textContent = `${numbering.numberOf(step) ?? "–"} / ${numbering.last}`;
    this.eventList.draw(cursor);
    this.lanes.draw(cursor);
  }

  drawLessonTexts() {
    const { play, stop, stops, cursor, timeline } = this;
    const stage = play.stages[stop.stage];
    drawStory(play, stop, () => this.advance());
    drawChapters(play, stops, cursor, (start) => this.jumpTo(start));
    if (!stop.isQuestion && stop.step !== stage.picture) {
      drawStep(byId("now"), timeline, stop.step, { showsDifferences: !stage.difference });
    }
    drawViolation(byId("now"), play, timeline, stop);
    byId("position").textContent = `${cursor + 1} / ${stops.length}`;
  }

  drawBranchTexts() {
    const [original, branch] = this.boards;
    original.setHeading(translate("original run"));
    branch.setHeading(translate(["what if: {0}", describeTurns(this.turns)]));
    drawStep(byId("now"), original.timeline, this.stop.step, { heading: translate("original run") });
    drawStep(byId("now"), branch.timeline, this.stop.branchStep, { heading: translate("what if") });
    byId("position").textContent = `${this.cursor + 1} / ${this.stops.length}`;
  }

  /** Draw the controls for what-if branches, below the reason why the last one has failed. */
  drawWhatIf(problem = "") {
    if (this.requestedTurns) {
      return;
    }
    const box = byId("what-if");
    box.replaceChildren();
    box.hidden = !this.play.trace;
    if (problem) {
      element(box, "p", { class: "problem" }, problem);
    }
    if (!this.isBranch) {
      element(box, "p", { class: "hint" }, translate("What if? Click a member, a message or a link."));
    }
    const row = element(box, "div", { class: "row" });
    if (this.isBranch) {
      const lastStep = this.boards[1].timeline.steps.length - 1;
      const href = `data:application/octet-stream;base64,${this.branchTrace}`;
      button(row, translate("continue"), () => this.addTurn(1, { at: lastStep, do: [CONTINUE] }));
      button(row, translate("back to the original run"), () => this.leaveBranch());
      element(row, "a", { href, download: "what-if.trace", class: "button" }, translate("save"));
    }
    const board = this.boards.length - 1;
    const step = this.stepOn(board);
    if (step >= 0) {
      button(row, translate("disable a rule …"), (event) => this.offer(board, ruleMenu(step), event));
    }
  }

  // -- what-if branches ----------------------------------------------------------------------------

  onSelect(board, selection, event) {
    if (!this.play.trace) {
      return;
    }
    // While the messages move to the next stop, they are those of an earlier step than the cursor's.
    const step = selection.message?.step ?? this.stepOn(board);
    if (step >= 0) {
      this.offer(board, menuFor(this.boards[board].timeline, step, selection), event);
    }
  }

  /** Open a menu whose events continue the run on `board`. */
  offer(board, menu, event) {
    if (this.isPlaying) {
      this.togglePlayback();
    }
    openMenu(menu, event, (command) => this.addTurn(board, { at: menu.at, do: [command, CONTINUE] }));
  }

  addTurn(board, turn) {
    // A turn discards everything after its step, including the turns that start there.
    const kept = board === 0 ? [] : this.turns.filter((earlier) => earlier.at < turn.at);
    this.showBranch([...kept, turn], kept.length ? Math.max(1, this.cursor) : 1);
  }

  /** Compute a branch, and show it beside the original run with the cursor at a stop. */
  async showBranch(turns, cursor) {
    this.pause();
    this.setRequest(turns);
    const result = await runBranch(this.play, turns).catch((error) => ({ error }));
    if (this.requestedTurns !== turns) {
      return; // meanwhile, the user has opened another lesson or requested another branch
    }
    this.setRequest(null);
    if (result.error) {
      this.drawWhatIf(result.error.message);
      return;
    }
    this.turns = turns;
    this.branchTrace = result.trace;
    this.showViews([this.play.view, result.view]);
    this.jumpTo(cursor);
  }

  /** Record which branch is being computed, or null for none, and tell the user. */
  setRequest(turns) {
    closeMenu();
    this.requestedTurns = turns;
    const box = byId("what-if");
    box.dataset.state = turns ? "loading" : "";
    if (!turns) {
      return;
    }
    box.textContent =
      page.what_if_url || isCoreRequested()
        ? translate("running the core …")
        : translate("loading the core, which takes a few seconds …");
  }

  leaveBranch() {
    const step = lastSharedStep(this.turns);
    this.select(this.play);
    this.showViews([this.play.view]);
    this.goToStep(step);
  }
}
