/** The entry point of the sequence diagram: a cursor over the shown steps, with its controls and keys. */

import { byId } from "../../player/static/dom.js";
import { clamp } from "../../player/static/geometry.js";
import { connectTransport, isForeignKey, transportAction } from "../../player/static/transport.js";
import { Diagram } from "./sequence_diagram.js";
import { countBelow, NONE, Run } from "./sequence_run.js";
import { drawLegend } from "./sequence_shapes.js";
import { drawStates, drawStep } from "./sequence_states.js";

/** How long playback stays at a step, at the normal speed. */
const REST_MS = 720;
/** The rows are vertical, so these keys also step. */
const KEY_ALIASES = { ArrowDown: "ArrowRight", ArrowUp: "ArrowLeft" };

/** It implements `Steppable`. */
class Stepper {
  /** The steps that the filter selects, in ascending order. */
  shown = [];
  /** The index of the current one among them. */
  cursor = 0;
  /** The ID of the timer for the next step, or 0 without playback. */
  timer = 0;

  /** @param {Run} run */
  constructor(run) {
    this.run = run;
    this.diagram = new Diagram(run, (row) => this.jumpTo(row));
  }

  get isAtEnd() {
    return this.cursor === this.shown.length - 1;
  }

  /** Show the steps that the filter selects, and go to the first one at or after `step`. */
  applyFilter(step = this.shown[this.cursor]) {
    this.shown = byId("filter").value === "all" ? [...this.run.steps.keys()] : this.run.story;
    byId("scrub").max = this.shown.length - 1;
    this.diagram.show(this.shown);
    this.jumpTo(countBelow(this.shown, step));
  }

  /** Go to a step, and scroll to the diagram. Show every step if the story omits this one. */
  reveal(step) {
    if (!this.run.story.includes(step)) {
      byId("filter").value = "all";
    }
    this.applyFilter(step);
    focusStepper();
  }

  goTo(cursor) {
    this.cursor = clamp(cursor, 0, this.shown.length - 1);
    const step = this.shown[this.cursor];
    const since = this.shown[this.cursor - 1] ?? NONE;
    drawStep(this.run, step, since);
    drawStates(this.run, step, since);
    byId("scrub").value = this.cursor;
    byId("position").textContent = `${this.cursor + 1} / ${this.shown.length}`;
    this.diagram.moveCursor(this.cursor);
  }

  jumpTo(cursor) {
    this.pause();
    this.goTo(cursor);
  }

  advance() {
    this.jumpTo(this.cursor + 1);
  }

  togglePlayback() {
    if (this.timer) {
      this.pause();
    } else {
      byId("play").textContent = "❚❚ pause";
      this.playFrom(this.isAtEnd ? 0 : this.cursor + 1);
    }
  }

  playFrom(cursor) {
    this.goTo(cursor);
    if (this.isAtEnd) {
      this.pause();
    } else {
      this.timer = setTimeout(() => this.playFrom(cursor + 1), REST_MS / Number(byId("speed").value));
    }
  }

  pause() {
    clearTimeout(this.timer);
    this.timer = 0;
    byId("play").textContent = "▶ play";
  }

  resize() {
    this.diagram.measure();
    this.diagram.moveCursor(this.cursor);
  }
}

function focusStepper() {
  byId("stepper").focus({ preventScroll: true });
  byId("stepper").scrollIntoView({ block: "nearest" });
}

/** Left and Right step from anywhere. The other keys scroll the page, unless the focus is in the stepper. */
function onKey(event) {
  const hasFocus = byId("stepper").contains(event.target);
  const isHorizontal = event.key === "ArrowLeft" || event.key === "ArrowRight";
  const scrollsPanel = event.target.matches?.("#now, #states");
  if (isForeignKey(event) || (!isHorizontal && (!hasFocus || scrollsPanel))) {
    return;
  }
  const action = transportAction({ key: KEY_ALIASES[event.key] ?? event.key, shiftKey: event.shiftKey });
  if (action) {
    event.preventDefault();
    if (!hasFocus) {
      focusStepper();
    }
    action(stepper);
  }
}

/** Go to the step of a line in a story. A link to an object's story takes precedence over its line. */
function onClick(event) {
  const link = event.target.closest("a, [data-step]");
  const isSelectingText = link?.tagName !== "A" && !getSelection().isCollapsed;
  if (link?.dataset.step && !isSelectingText) {
    event.preventDefault();
    stepper.reveal(Number(link.dataset.step));
  }
}

/** Go to the step that the URL names, as it does when a line of a story is opened in a new tab. */
function followAddress() {
  const match = /^#step-(\d+)$/.exec(location.hash);
  if (match) {
    stepper.reveal(Number(match[1]));
  }
}

function followColorScheme() {
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const apply = () => {
    byId("sequence").dataset.theme = dark.matches ? "dark" : "light";
  };
  dark.addEventListener("change", apply);
  apply();
}

const stepper = new Stepper(new Run(JSON.parse(byId("sequence-data").textContent)));

followColorScheme();
byId("stepper").hidden = false;
byId("stepper").style.setProperty("--steps", stepper.run.steps.length);
document.querySelector(".stories").classList.add("steppable");
drawLegend(byId("sequence-legend"));
connectTransport(stepper);
byId("filter").addEventListener("change", () => stepper.applyFilter());
document.addEventListener("keydown", onKey);
document.addEventListener("click", onClick);
addEventListener("hashchange", followAddress);
stepper.applyFilter(0);
followAddress();
new ResizeObserver(() => stepper.resize()).observe(byId("diagram"), { box: "border-box" });
