/** The running cluster above the list of lessons. `running.py` computes each of its frames. */

import { fragmentOf } from "./address.js";
import { Board } from "./board.js";
import { askCore, preloadCore, waitingText } from "./core.js";
import { byId, element, prefersReducedMotion } from "./dom.js";
import { hideFields } from "./fields.js";
import { FrameTimeline, LATENCY_TICKS } from "./frames.js";
import { translate } from "./i18n.js";
import { page } from "./page.js";
import { LEADER } from "./timeline.js";

const MAJORITY = 3;
const TICK_MS = 200;
/** Parsing the core's bundle would otherwise delay the first movement. */
const PRELOAD_DELAY_MS = 500;
/** Limits the animation to 30 pictures per second, because the page may stay open for hours. */
const MIN_PICTURE_MS = 30;
/** The frames that are kept for stepping back (two minutes), and those that are computed in advance. */
const MAX_FRAMES = 600;
const FRAMES_AHEAD = 3;
const LISTED_EVENTS = 7;
/** The texts next to the cluster do not explain these fields, and its reader has not seen a lesson yet. */
const UNEXPLAINED_FIELDS = ["index", "commit", "applied"];

/** Return the names of the running leaders, newest term first. */
function leadersOf({ members }) {
  const leaders = members.filter(({ up, role }) => up && role === LEADER);
  leaders.sort((first, second) => second.term - first.term);
  return leaders.map((leader) => `n${members.indexOf(leader) + 1}`);
}

function statusOf(frame) {
  const [leader, oldLeader] = leadersOf(frame);
  const runningCount = frame.members.filter(({ up }) => up).length;
  if (runningCount < MAJORITY) {
    return translate(["Servers running: {0} of 5. A new write needs a majority of 3.", runningCount]);
  }
  if (oldLeader) {
    return translate(["{0} is the new leader. {1} does not know that yet.", leader, oldLeader]);
  }
  if (!leader) {
    return translate("There is no leader. A server whose timer ring is full requests votes.");
  }
  const unreachable = frame.cuts.filter(([from, to]) => `n${from + 1}` === leader && frame.members[to].up);
  return runningCount - unreachable.length < MAJORITY
    ? translate(["{0} still acts as the leader, but it cannot reach a majority.", leader])
    : translate(["{0} is the leader. Each heartbeat (♥) that arrives resets a timer.", leader]);
}

/** Return the text and the commands of each button, by its ID. A button without commands is disabled. */
function actionsOf(frame) {
  const [leader, oldLeader] = leadersOf(frame);
  const write = `x=${frame.write_count + 1}`;
  const restarts = frame.members.flatMap(({ up }, member) => (up ? [] : [`restart ${member + 1}`]));
  return {
    write: [translate(["write {0}", write]), leader ? [`propose ${leader} ${write}`] : []],
    "write-old": [translate("write to the old leader"), oldLeader ? [`propose ${oldLeader} ${write}`] : []],
    "stop-leader": [translate("stop the leader"), leader ? [`crash ${leader}`] : []],
    "isolate-leader": [translate("isolate the leader"), leader ? [`cut ${leader}`] : []],
    repair: [translate("repair all"), frame.cuts.length ? ["heal", ...restarts] : restarts],
  };
}

export class RunningCluster {
  frames = [...page.opening];
  /** The index of the frame that is shown. */
  cursor = 0;
  /** @type {Board | null} null while the cluster is hidden. */
  board = null;
  timeline = new FrameTimeline(this.frames);
  isPlaying = !prefersReducedMotion();
  /** The ID of the pending animation frame. */
  animation = 0;
  /** The tasks that need the core run one after another, so that each sees the result of the one before. */
  lastTask = Promise.resolve();
  taskCount = 0;

  constructor() {
    for (const id of Object.keys(actionsOf(this.frame))) {
      byId(id).addEventListener("click", () => this.act(() => actionsOf(this.frame)[id][1]));
    }
    byId("running-play").addEventListener("click", () => this.setPlaying(!this.isPlaying));
    byId("running-back").addEventListener("click", () => this.jumpTo(this.cursor - LATENCY_TICKS));
    byId("running-forward").addEventListener("click", () => this.stepForward());
    byId("running-scrub").addEventListener("input", (event) => this.jumpTo(Number(event.target.value)));
    byId("first-lesson").href = fragmentOf({ name: page.plays[0].name, position: 1, turns: [] });
  }

  get frame() {
    return this.frames[this.cursor];
  }

  /** Show the cluster in the current language, or hide it. A hidden cluster does not run. */
  setVisible(isVisible) {
    byId("running").hidden = !isVisible;
    if (isVisible) {
      hideFields(UNEXPLAINED_FIELDS);
    }
    this.board?.section.remove();
    const onSelect = (selection) => this.act(() => [this.commandFor(selection)]);
    this.board = isVisible ? new Board(byId("running-board"), this.timeline, onSelect) : null;
    byId("running-logs").replaceChildren(this.board?.logs ?? "");
    for (const label of byId("running").querySelectorAll("[data-text]")) {
      label.textContent = translate(label.dataset.text);
    }
    this.setPlaying(this.isPlaying);
  }

  setPlaying(isPlaying) {
    this.isPlaying = isPlaying;
    cancelAnimationFrame(this.animation);
    byId("running-play").textContent = isPlaying ? translate("❚❚ pause") : translate("▶ play");
    this.draw();
    if (isPlaying && this.board) {
      setTimeout(preloadCore, PRELOAD_DELAY_MS);
      this.animate(performance.now(), 0);
    }
  }

  /** Schedule the next picture. At `previousMs`, the fraction `previousPhase` of a tick had elapsed. */
  animate(previousMs, previousPhase) {
    this.animation = requestAnimationFrame((nowMs) => {
      if (nowMs - previousMs < MIN_PICTURE_MS) {
        this.animate(previousMs, previousPhase);
        return;
      }
      let phase = previousPhase + ((nowMs - previousMs) * Number(byId("running-speed").value)) / TICK_MS;
      if (phase >= 1 && this.cursor + 1 < this.frames.length) {
        phase -= 1;
        this.cursor++;
        this.draw();
      }
      phase = Math.min(phase, 1); // the cluster does not catch up after a slow core or a hidden tab
      if (phase !== previousPhase && !prefersReducedMotion()) {
        this.board.ring.drawTimers(this.frame.members, phase);
        this.board.ring.drawMessages(this.cursor, phase, false);
      }
      if (!this.taskCount && this.cursor + FRAMES_AHEAD >= this.frames.length) {
        this.enqueue(() => this.addFrame([]));
      }
      this.animate(nowMs, phase);
    });
  }

  jumpTo(cursor) {
    this.cursor = Math.max(0, cursor);
    this.setPlaying(false);
  }

  /** Pause, and advance by the time that a message takes. */
  stepForward() {
    this.setPlaying(false);
    this.enqueue(async () => {
      while (this.cursor + LATENCY_TICKS >= this.frames.length) {
        await this.addFrame([]);
      }
      this.jumpTo(this.cursor + LATENCY_TICKS);
    });
  }

  /** Return the command that stops or restarts a member, or that cuts or restores a link. */
  commandFor({ member, link }) {
    if (link) {
      const verb = this.timeline.isCut(this.cursor, ...link) ? "heal" : "cut";
      return `${verb} ${link[0] + 1} | ${link[1] + 1}`;
    }
    return `${this.frame.members[member].up ? "crash" : "restart"} ${member + 1}`;
  }

  /** Discard the frames after the cursor, and continue with the commands that `getCommands` returns. */
  act(getCommands) {
    this.enqueue(async () => {
      this.frames.length = this.cursor + 1;
      await this.addFrame(getCommands());
      this.cursor = this.frames.length - 1;
      this.draw();
    });
  }

  /** Run a task after the earlier ones. If it fails, pause and report why. */
  enqueue(task) {
    this.taskCount++;
    byId("running").ariaBusy = true;
    byId("running-wait").textContent = waitingText();
    byId("running-problem").textContent = "";
    this.lastTask = this.lastTask
      .then(task)
      .catch((error) => {
        byId("running-problem").textContent = error.message;
        this.setPlaying(false);
      })
      .finally(() => {
        this.taskCount--;
        byId("running").ariaBusy = this.taskCount > 0;
      });
  }

  async addFrame(commands) {
    const { frame } = await askCore({ checkpoint: this.frames.at(-1).checkpoint, commands });
    this.frames.push(frame);
    if (this.frames.length > MAX_FRAMES) {
      this.frames.shift();
      this.cursor = Math.max(0, this.cursor - 1);
    }
  }

  draw() {
    if (!this.board) {
      return;
    }
    byId("running-status").textContent = statusOf(this.frame);
    for (const [id, [text, commands]] of Object.entries(actionsOf(this.frame))) {
      byId(id).textContent = text;
      byId(id).disabled = !commands.length;
    }
    const events = this.frames.slice(0, this.cursor + 1).flatMap((frame) => frame.events);
    byId("running-events").replaceChildren();
    for (const event of events.slice(-LISTED_EVENTS).reverse()) {
      element(byId("running-events"), "li", {}, translate(event));
    }
    byId("running-scrub").max = this.frames.length - 1;
    byId("running-scrub").value = this.cursor;
    this.board.draw(this.cursor);
  }
}
