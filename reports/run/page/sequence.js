/** The entry point of the sequence diagram: a cursor over the shown steps, with its controls and keys. */

import { byId } from "../../player/static/dom.js";
import { clamp } from "../../player/static/geometry.js";
import { connectTransport, isForeignKey, transportAction } from "../../player/static/transport.js";
import { pushAddress, readAddress, storyIn, writeAddress } from "./sequence_address.js";
import { Diagram } from "./sequence_diagram.js";
import { Filters } from "./sequence_filters.js";
import { countBelow, includes, NONE, Run } from "./sequence_run.js";
import { drawLegend } from "./sequence_shapes.js";
import { drawStates, drawStep } from "./sequence_states.js";

/** How long playback stays at a step, at the normal speed. */
const REST_MS = 720;
/** The rows are vertical, so these keys also step. */
const KEY_ALIASES = { ArrowDown: "ArrowRight", ArrowUp: "ArrowLeft" };
/** The same width as in sequence.css. */
const NARROW_SCREEN = matchMedia("(max-width: 900px)");

/** It implements `Steppable`. */
class Stepper {
  /** The steps that the filters select, in ascending order. */
  shown = [];
  /** The index of the current one among them. */
  cursor = 0;
  /** The current step. It stays while the filters select none. */
  step = 0;
  /** The ID of the timer for the next step, or 0 without playback. */
  timer = 0;
  /** The number of the object's story that is open, or "". */
  story = "";

  /** @param {Run} run */
  constructor(run) {
    this.run = run;
    this.filters = new Filters(run, () => this.applyFilters());
    this.diagram = new Diagram(run, (row) => this.jumpTo(row));
  }

  get isAtEnd() {
    return this.cursor >= this.shown.length - 1;
  }

  /** @returns {View} */
  get view() {
    return { step: this.step, ...this.filters.values, story: this.story };
  }

  get hostNames() {
    return NARROW_SCREEN.matches ? this.run.shortHosts : this.run.hosts;
  }

  /** Open the story with a number, or else that of the failure, and return its section. */
  openStory(number) {
    const section = byId(`story-${number}`) ?? byId("story");
    this.story = section.id === "story" ? "" : number;
    document.querySelector(".story.chosen")?.classList.remove("chosen");
    section.classList.add("chosen");
    return section;
  }

  /** Show the steps that the filters select, with the first one at or after `step` as the current one. */
  select(step) {
    this.pause();
    this.step = clamp(step, 0, this.run.steps.length - 1);
    this.shown = this.filters.steps();
    byId("scrub").max = Math.max(0, this.shown.length - 1);
    byId("no-match").hidden = this.shown.length > 0;
    this.diagram.show(this.shown);
    this.draw(countBelow(this.shown, this.step));
  }

  applyFilters() {
    this.select(this.step);
    writeAddress(this.view);
    byId("stepper").scrollIntoView({ block: "nearest" }); // the filters may be at the bottom of the window
  }

  /**
   * Show a view. A link in a story names only a step, which the story of the run may omit.
   * @param {View} view
   */
  restore({ step, show, host = "", text = "" }) {
    this.filters.values = { show: show ?? (includes(this.run.story, step) ? "story" : "all"), host, text };
    this.select(step);
  }

  /** Go to a step, and scroll to the diagram. Change the filters only if they hide that step. */
  reveal(step) {
    if (!includes(this.shown, step)) {
      this.restore({ step });
    }
    this.jumpTo(countBelow(this.shown, step));
    focusStepper();
  }

  draw(cursor) {
    const count = this.shown.length;
    this.cursor = clamp(cursor, 0, Math.max(0, count - 1));
    this.step = this.shown[this.cursor] ?? this.step;
    const since = count ? (this.shown[this.cursor - 1] ?? NONE) : this.step - 1;
    drawStep(this.run, this.step, since, this.hostNames);
    drawStates(this.run, this.step, since);
    byId("scrub").value = this.cursor;
    byId("position").textContent = `${Math.min(this.cursor + 1, count)} / ${count}`;
    this.diagram.moveCursor(this.cursor);
  }

  goTo(cursor) {
    this.draw(cursor);
    writeAddress(this.view);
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
    this.filters.labelHosts(this.hostNames);
    this.diagram.measure();
    this.draw(this.cursor);
  }
}

function focusStepper() {
  byId("stepper").focus({ preventScroll: true });
  byId("stepper").scrollIntoView({ block: "nearest" });
}

/** In the search field, Enter and the vertical arrows step through the matches. The other keys edit. */
function onSearchKey(event) {
  const distance = { ArrowUp: -1, ArrowDown: 1, Enter: event.shiftKey ? -1 : 1 }[event.key];
  event.stopPropagation();
  if (distance && !event.isComposing) {
    event.preventDefault();
    stepper.jumpTo(stepper.cursor + distance);
  }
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
  } else if (link?.matches(".story a[href^='#story']") && !event.ctrlKey && !event.metaKey) {
    event.preventDefault(); // the link's own address has no step
    const story = storyIn(link.hash);
    pushAddress({ ...stepper.view, story });
    const section = stepper.openStory(story);
    section.focus({ preventScroll: true });
    section.scrollIntoView();
  }
}

/** Show the view that the address names. Back from an object's story, it is the same, so nothing scrolls. */
function onAddressChange() {
  const view = readAddress();
  stepper.openStory(storyIn(location.hash));
  if (view && Object.entries(view).some(([name, value]) => stepper.view[name] !== value)) {
    stepper.restore(view);
    focusStepper();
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
byId("search").addEventListener("keydown", onSearchKey);
document.addEventListener("keydown", onKey);
document.addEventListener("click", onClick);
addEventListener("hashchange", onAddressChange);
stepper.openStory(storyIn(location.hash));
stepper.restore(readAddress() ?? { step: 0, show: "story" });
if (readAddress()) {
  focusStepper();
}
new ResizeObserver(() => stepper.resize()).observe(byId("diagram"), { box: "border-box" });
