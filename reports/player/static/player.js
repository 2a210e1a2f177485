/** The state of the player: the current play, a cursor over its stops, playback, and the what-if branch. */

import { keepAddress, parseAddress, storeAddress, storedOrigin } from "./address.js";
import { Board } from "./board.js";
import { hasCore, missingCoreText, waitingText } from "./core.js";
import { drawChapters, drawCourse } from "./course.js";
import { button, byId, classes, element, prefersReducedMotion } from "./dom.js";
import { drawFailure } from "./failure.js";
import { hideFields, isHidden } from "./fields.js";
import { openLogsForm } from "./forms.js";
import { clamp } from "./geometry.js";
import { translate } from "./i18n.js";
import { drawControls, drawHeader, drawNotice } from "./labels.js";
import { Lanes } from "./lanes.js";
import { closeMenu, clusterMenu, menuFor, openMenu, ruleMenu } from "./menus.js";
import { LabNumbering, TraceNumbering } from "./numbering.js";
import { page } from "./page.js";
import {
  addIndexButton,
  addIndexLink,
  addLinksToSwitches,
  drawRuleIndex,
  drawRuleLinks,
  findRulePlay,
  RULE_INDEX,
  revealRule,
} from "./rules.js";
import { RunningCluster } from "./running.js";
import { drawInitialLogs, drawStep, drawViolation, EventList } from "./steps.js";
import { branchStops, lessonStops, newRunStops, traceStops } from "./stops.js";
import { drawExercises, drawStory, readingMs } from "./story.js";
import { Timeline } from "./timeline.js";
import { CONTINUE, describeTurns, isInterrupted, lastSharedStep, NEW_RUN, runBranch } from "./what_if.js";

/** How long the picture moves between two stops: for each step between them, at least, and at most. */
const STEP_MS = 50;
const MIN_MOVE_MS = 420;
const MAX_MOVE_MS = 3000;
/** How long playback stays at a stop. A lesson or a branch adds the time to read its new text. */
const REST_MS = 300;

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
  /** Whether the list of rules takes the place of that list. */
  showsRules = false;
  /** @type {Phrase} Why the page does not show what its URL has named, until the user continues; or "". */
  notice = "";
  /** @type {Board[]} The original run, and the what-if branch if there is one. */
  boards = [];
  /** @type {Stop[]} Empty only for a trace without steps. */
  stops = [];
  /** The index of the current stop. */
  cursor = 0;
  /** @type {Turn[]} The events of the what-if branch; empty if there is none. */
  turns = [];
  /** @type {number[]} For each turn, the step with which its event is complete. */
  eventEnds = [];
  /** The trace file of that branch, in base64. */
  branchTrace = "";
  /** @type {Turn[] | null} The branch that the core is computing. */
  requestedTurns = null;
  /** The `position` in the original run at which the user has left it for the branch. */
  origin = 0;
  /** Whether the original run is shown alongside a branch. */
  isComparing = false;
  /** Whether the cursor advances by itself. */
  isPlaying = false;
  /** The ID of the pending animation frame. */
  frame = 0;
  /** For the original run: its `TraceNumbering`, and the `Lanes` and the `EventList` of its stops. */
  numbering = null;
  lanes = null;
  eventList = null;
  /** The cluster above the list of lessons; null in a page with one play. */
  running = page.opening.length ? new RunningCluster() : null;

  get isBranch() {
    return this.turns.length > 0;
  }

  /** Whether the branch shares no step with the original run, which is then hidden. */
  get isNewRun() {
    return this.isBranch && lastSharedStep(this.turns) === NEW_RUN;
  }

  get showsBothRuns() {
    return this.isBranch && this.isComparing && !this.isNewRun;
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

  /** The cursor as the URL gives it: a step of a trace, or else the 1-based number of a stop. */
  get position() {
    return this.isTrace ? this.stop.step : this.cursor + 1;
  }

  get canBranch() {
    return hasCore && Boolean(this.play.trace);
  }

  /** The timeline of the original run. */
  get timeline() {
    return this.boards[0].timeline;
  }

  // -- opening -------------------------------------------------------------------------------------

  /** Show what a URL fragment names. See `address.js`. */
  navigate(fragment) {
    const address = parseAddress(fragment);
    const { name, position, isDamaged } = address;
    const play = page.plays.find((each) => each.name === name) ?? findRulePlay(name);
    const namesRules = !play && name === RULE_INDEX && Boolean(page.rule_index);
    if (namesRules) {
      this.showCourse(true);
      revealRule(position);
    } else if (page.plays.length > 1 && !(name && play)) {
      this.showCourse(false);
    } else {
      this.openAt(play ?? page.plays[0], address);
    }
    if (name && !play && !namesRules) {
      this.setNotice(["This page has no lesson or run named {0}.", name]);
    } else if (isDamaged) {
      this.setNotice(["This link is incomplete or damaged: {0}", fragment]);
    }
  }

  setNotice(notice) {
    this.notice = notice;
    this.redraw(); // the notice takes space from the picture
  }

  /** Show the list of the lessons, or that of the rules. */
  showCourse(showsRules) {
    this.select(null);
    this.showsRules = showsRules;
    document.body.className = "menu";
    scrollTo(0, 0);
    this.redraw();
    storeAddress({ name: showsRules ? RULE_INDEX : "", position: null, turns: [] });
  }

  /** Show a play at the position or in the branch of an `Address`. */
  openAt(play, address) {
    const origin = storedOrigin();
    this.open(play);
    if (address.turns.length) {
      this.openBranch(address, origin);
    } else if (address.position !== null) {
      this.goToPosition(address.position);
    } else if (play.failure) {
      this.goTo(Infinity);
    } else if (this.isTrace) {
      this.goToStep(this.timeline.initialStep());
    }
  }

  /** Show the branch of an `Address`, and meanwhile the stop at which it leaves the original run. */
  async openBranch(address, origin) {
    if (origin === null) {
      this.goToStep(lastSharedStep(address.turns));
    } else {
      this.goToPosition(origin);
    }
    this.origin = this.position;
    storeAddress(address, this.origin);
    const problem = await this.showBranch(address.turns, () => (address.position ?? 2) - 1);
    if (problem) {
      this.setNotice(["The branch in this link cannot be shown: {0}", problem]);
    }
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
    if (play !== this.play) {
      scrollTo(0, 0);
      document.querySelector("aside").scrollTop = 0;
    }
    this.play = play;
    this.turns = [];
    this.notice = "";
    hideFields([]);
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
      this.rest(); // moving the cursor has cancelled the animation
    }
  }

  /** Create a board for each view, and the stops. The caller must then move the cursor. */
  showViews(views) {
    const box = byId("boards");
    box.replaceChildren();
    this.boards = views.map(
      (view, board) =>
        new Board(box, new Timeline(view), (selection, event) => this.onSelect(board, selection, event)),
    );
    box.classList.toggle("fixed", !this.canBranch);
    for (const member of box.querySelectorAll(".fixed .node")) {
      member.removeAttribute("tabindex");
      member.setAttribute("role", "group");
    }
    this.numbering = this.play.failure ? new LabNumbering(this.timeline) : new TraceNumbering(this.timeline);
    this.updateStops();
  }

  updateStops() {
    if (this.isBranch) {
      document.body.className = "forked";
      const branch = this.boards[1].timeline;
      const ends = this.eventEnds.filter((_, turn) => !isInterrupted(this.turns, this.eventEnds, turn));
      this.stops = this.isNewRun
        ? newRunStops(branch, ends)
        : branchStops(this.timeline, branch, lastSharedStep(this.turns), ends);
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
    const previous = this.stop;
    this.cursor = clamp(cursor, 0, this.stops.length - 1);
    if (this.stop !== previous) {
      this.notice = "";
      this.scrollToTexts(previous);
    }
    drawNotice(this.notice);
    if (this.stop) {
      this.draw();
    }
  }

  /** Scroll to the start of the texts of a new stop. On a phone, they are above the picture. */
  scrollToTexts(previous) {
    if (!this.isTrace) {
      document.querySelector("aside").scrollTop = 0;
    }
    const keepsCaptionInPlayback = this.isPlaying && this.stop.stage === previous?.stage;
    if (this.isLesson && !keepsCaptionInPlayback) {
      scrollTo(0, 0);
    }
  }

  /** Go to a `position` of the original run. */
  goToPosition(position) {
    if (this.isTrace) {
      this.reveal(position);
    } else {
      this.goTo(position - 1);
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

  /** End the playback, and advance by one stop. Except in a trace, the picture moves there. */
  advance() {
    this.pause();
    if (this.isTrace) {
      this.goTo(this.cursor + 1);
    } else {
      this.moveToNextStop(() => {});
    }
  }

  /** Show the texts of the next stop, play the steps that lead to it on the last board, and call `onEnd`. */
  moveToNextStop(onEnd) {
    const position = this.boards.length - 1;
    const board = this.boards[position];
    const from = this.stepOn(position);
    this.goTo(this.cursor + 1);
    const to = this.stepOn(position);
    const steps = board.timeline.steps.slice(from + 1, to + 1);
    const startsCluster = from < 0 || steps.some((step) => step.kind === "reset");
    if (!steps.length || startsCluster || prefersReducedMotion()) {
      onEnd();
      return;
    }
    const durationMs = this.isTrace ? MIN_MOVE_MS : clamp(steps.length * STEP_MS, MIN_MOVE_MS, MAX_MOVE_MS);
    const finish = () => {
      board.draw(to);
      onEnd();
    };
    this.animate(durationMs, finish, (fraction) => board.drawBetween(from, to, fraction));
  }

  /** Call `onFrame` with the elapsed fraction of a duration at the selected speed, and then `onEnd`. */
  animate(durationMs, onEnd, onFrame = () => {}) {
    let fraction = 0;
    let previousMs = null;
    const drawFrame = (nowMs) => {
      fraction += ((nowMs - (previousMs ?? nowMs)) * Number(byId("speed").value)) / durationMs;
      previousMs = nowMs;
      if (fraction >= 1) {
        onEnd();
        return;
      }
      onFrame(fraction);
      this.frame = requestAnimationFrame(drawFrame);
    };
    onFrame(0);
    this.frame = requestAnimationFrame(drawFrame);
  }

  togglePlayback() {
    if (this.isPlaying) {
      this.jumpTo(this.cursor); // replaces the moving picture with that of the stop
      return;
    }
    this.isPlaying = true;
    this.drawPlayButton();
    if (this.isAtEnd) {
      this.goTo(0);
      this.rest();
    } else {
      this.moveToNextStop(() => this.rest());
    }
  }

  /** In playback, stay at this stop while the audience reads. A question or the last stop ends playback. */
  rest() {
    if (this.isAtEnd || this.stop.isQuestion) {
      this.pause();
      return;
    }
    const previous = this.stops[this.cursor - 1];
    const hasNewCaption = this.isLesson && (previous?.stage !== this.stop.stage || previous.isQuestion);
    const captionMs = hasNewCaption ? readingMs("#story > :is(.caption, .difference)") : 0;
    const descriptionMs = this.isTrace ? 0 : readingMs("#now :is(.what, li, p)");
    this.animate(REST_MS + captionMs + descriptionMs, () => this.moveToNextStop(() => this.rest()));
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
    drawNotice(this.notice);
    this.running?.setVisible(!this.play && !this.showsRules);
    if (!this.play && this.showsRules) {
      drawRuleIndex();
      return;
    }
    if (!this.play) {
      drawCourse((play) => {
        keepAddress();
        this.open(play);
      });
      addIndexLink();
      return;
    }
    drawControls(this.play);
    drawFailure(this.play.failure, this.numbering, (step) => this.reveal(step));
    this.drawPlayButton();
    this.goTo(this.cursor);
    if (this.isPlaying) {
      this.rest();
    }
  }

  drawPlayButton() {
    byId("play").textContent = this.isPlaying ? translate("❚❚ pause") : translate("▶ play");
  }

  /** Draw the current stop. */
  draw() {
    const { play, stop, cursor } = this;
    // A question comes before the caption that introduces the fields of its stage.
    const stage = play.stages[stop.isQuestion ? Math.max(0, stop.stage - 1) : stop.stage];
    const laterFields = stage?.hidden ?? [];
    byId("all-fields-label").hidden = !laterFields.length;
    hideFields(byId("all-fields").checked ? [] : laterFields);
    byId("boards").classList.toggle("two", this.showsBothRuns);
    this.boards[0].section.hidden = this.isBranch && !this.showsBothRuns;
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
      board.showsWholeLogs = play.stages.length > 0 || this.isNewRun;
      if (!board.section.hidden) {
        board.draw(this.stepOn(position));
      }
    });
    byId("scrub").value = cursor;
    document.body.dataset.step = stop.step;
    document.body.dataset.stop = cursor;
    const name = page.plays.length > 1 || play.stages.length ? play.name : "";
    storeAddress({ name, position: this.position, turns: this.turns }, this.isBranch ? this.origin : null);
  }

  /** Return the step that board 0 or 1 shows. */
  stepOn(board) {
    return board === 0 ? this.stop.step : this.stop.branchStep;
  }

  drawTraceTexts() {
    const { numbering, cursor } = this;
    const { step } = this.stop;
    drawStep(byId("now"), this.timeline, step, { heading: numbering.heading(step) });
    drawViolation(byId("now"), this.timeline, step);
    byId("position").textContent = `${numbering.numberOf(step) ?? "–"} / ${numbering.last}`;
    this.eventList.draw(cursor);
    this.lanes.draw(cursor);
  }

  drawLessonTexts() {
    const { play, stop, stops, cursor, timeline } = this;
    const stage = play.stages[stop.stage];
    drawStory(play, stop, () => this.advance());
    drawRuleLinks(byId("story"), play);
    drawChapters(play, stops, cursor, (start) => this.jumpTo(start));
    const describesStep = !stop.isQuestion && stop.step !== stage.picture && !isHidden("steps");
    document.body.classList.toggle("result", !describesStep); // then no member is marked as active
    if (describesStep) {
      const since = stops[cursor - 1]?.step;
      drawStep(byId("now"), timeline, stop.step, { showsDifferences: !stage.difference, since });
    }
    drawViolation(byId("now"), timeline, stop.step);
    byId("position").textContent = `${cursor + 1} / ${stops.length}`;
  }

  drawBranchTexts() {
    const [original, branch] = this.boards;
    original.setHeading(translate("original run"));
    branch.setHeading(translate(["what if: {0}", describeTurns(this.turns, this.eventEnds)]));
    const box = byId("now");
    const { step, branchStep } = this.stop;
    const previous = this.stops[this.cursor - 1];
    if (this.isNewRun && !previous) {
      drawInitialLogs(box, branch.timeline, branchStep);
    } else {
      drawStep(box, branch.timeline, branchStep, {
        heading: translate("what if"),
        since: previous?.branchStep,
      });
    }
    drawViolation(box, branch.timeline, branchStep);
    if (this.showsBothRuns) {
      drawStep(box, original.timeline, step, { heading: translate("original run"), since: previous?.step });
      drawViolation(box, original.timeline, step);
    }
    byId("position").textContent = `${this.cursor + 1} / ${this.stops.length}`;
  }

  /** Draw the controls for what-if branches, below the reason why the last one has failed. */
  drawWhatIf(problem = "") {
    if (this.requestedTurns) {
      return;
    }
    const box = byId("what-if");
    box.replaceChildren();
    // The buttons use terms that a lesson has not introduced while it still hides the timers.
    box.hidden = !(this.canBranch || this.isLesson) || (isHidden("timer") && !problem);
    if (!this.canBranch) {
      element(box, "p", { class: "hint" }, missingCoreText());
      addIndexButton(box);
      return;
    }
    if (problem) {
      element(box, "p", { class: "problem" }, problem).scrollIntoView({ block: "nearest" });
    }
    if (!this.isBranch) {
      element(box, "p", { class: "hint" }, translate("What if? Click a member, a message or a link."));
    }
    const row = element(box, "div", { class: "row" });
    if (this.isBranch) {
      const lastStep = this.boards[1].timeline.steps.length - 1;
      const href = `data:application/octet-stream;base64,${this.branchTrace}`;
      const continued = [...this.turns, { at: lastStep, do: [CONTINUE] }];
      this.drawViolationButton(row);
      button(row, translate("continue"), () => this.startBranch(continued, () => this.stopAfterEvent()));
      if (!this.isNewRun) {
        const attributes = { "aria-pressed": this.isComparing };
        button(row, translate("compare with the original run"), () => this.toggleComparison(), attributes);
      }
      button(row, translate("back to the original run"), () => this.leaveBranch());
      element(row, "a", { href, download: "what-if.trace", class: "button" }, translate("save"));
    }
    const board = this.boards.length - 1;
    const step = this.stepOn(board);
    if (step >= 0) {
      const { timeline } = this.boards[board];
      button(row, translate("disable a rule …"), (event) =>
        this.offer(board, { ...ruleMenu(timeline, step), decorate: addLinksToSwitches }, event),
      );
      button(row, translate("the whole cluster …"), (event) =>
        this.offer(board, clusterMenu(timeline, step), event),
      );
    }
    button(row, translate("start from your own logs …"), () =>
      openLogsForm((commands) => this.startNewRun(commands)),
    );
  }

  /** Append a button that goes to the branch's safety violation, if that comes after the cursor. */
  drawViolationButton(row) {
    const { timeline } = this.boards[1];
    const violation = timeline.violationAt(timeline.steps.length - 1);
    if (violation > this.stop.branchStep) {
      const cursor = this.stops.findIndex((stop) => stop.branchStep >= violation);
      button(row, translate("go to the safety violation"), () => this.jumpTo(cursor), { class: "alarm" });
    }
  }

  // -- what-if branches ----------------------------------------------------------------------------

  toggleComparison() {
    this.isComparing = !this.isComparing;
    this.redraw();
  }

  onSelect(board, selection, event) {
    if (!this.canBranch) {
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
    openMenu(menu, event, (commands) => this.addTurn(board, { at: menu.at, do: [...commands, CONTINUE] }));
  }

  /** Continue the run on `board` with a turn, and go to the end of its event. See `showBranch`. */
  addTurn(board, turn) {
    // A turn discards everything after its step, including the turns that start there.
    const kept = board === 0 ? [] : this.turns.filter((earlier) => earlier.at < turn.at);
    return this.startBranch([...kept, turn], () => this.stopAfterEvent());
  }

  /** Return the stop at which the last turn's event is complete, so that a further turn keeps all of it. */
  stopAfterEvent() {
    const cursor = this.stops.findIndex((stop) => stop.branchStep >= this.eventEnds.at(-1));
    return cursor >= 0 ? cursor : Infinity;
  }

  /** Replace the branch with a run that starts with `commands`. See `showBranch`. */
  startNewRun(commands) {
    return this.startBranch([{ at: NEW_RUN, do: [...commands, CONTINUE] }], () => 0);
  }

  /** Show a branch that the user has chosen, in a new entry of the browser's history. See `showBranch`. */
  async startBranch(turns, chooseCursor) {
    if (!this.isBranch) {
      this.origin = this.position;
    }
    const problem = await this.showBranch(turns, () => {
      keepAddress();
      return chooseCursor();
    });
    if (problem) {
      this.drawWhatIf(problem);
    }
    return problem;
  }

  /**
   * Compute a branch, and show it.
   * @param {Turn[]} turns
   * @param {() => number} chooseCursor Called when `stops` are those of the branch.
   * @returns {Promise<string>} Why the branch is invalid, for the user; "" if it is not.
   */
  async showBranch(turns, chooseCursor) {
    this.pause();
    this.setRequest(turns);
    const result = await runBranch(this.play, turns).catch((error) => ({ error }));
    if (this.requestedTurns !== turns) {
      return ""; // meanwhile, the user has opened another lesson or requested another branch
    }
    this.setRequest(null);
    if (result.error) {
      return result.error.message;
    }
    this.turns = turns;
    this.eventEnds = result.event_ends;
    this.branchTrace = result.trace;
    this.showViews([this.play.view, result.view]);
    this.jumpTo(chooseCursor());
    this.boards[1].heading.scrollIntoView({ block: "nearest" }); // a phone has scrolled to the buttons
    return "";
  }

  /** Record which branch is being computed, or null for none, and tell the user. */
  setRequest(turns) {
    closeMenu();
    this.requestedTurns = turns;
    const box = byId("what-if");
    box.dataset.state = turns ? "loading" : "";
    if (turns) {
      box.hidden = false;
      box.textContent = waitingText();
    }
  }

  leaveBranch() {
    keepAddress();
    this.select(this.play);
    this.showViews([this.play.view]);
    this.goToPosition(this.origin);
  }
}
