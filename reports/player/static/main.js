/** The entry point: connects the controls, the keyboard and the URL to the player. */

import { byId } from "./dom.js";
import { toggleLanguage } from "./i18n.js";
import { openLegend } from "./legend.js";
import { closeMenu } from "./menus.js";
import { Player } from "./player.js";
import { connectTransport, isForeignKey, transportAction } from "./transport.js";

const root = document.documentElement;
const player = new Player();

/** The action of each button outside `transport.js`, by its ID. */
const BUTTONS = {
  menu: () => player.showCourse(),
  "show-legend": openLegend,
  language: switchLanguage,
  theme: switchTheme,
};

/** The action of each further key. Presenter remotes send a period or B. */
const KEYS = {
  ".": toggleBlackScreen,
  "?": openLegend,
  b: toggleBlackScreen,
  f: toggleFullScreen,
  l: switchLanguage,
  n: () => root.classList.toggle("speaker"),
  Escape: closeMenu,
};

function switchLanguage() {
  toggleLanguage();
  player.redraw();
}

function switchTheme() {
  root.dataset.theme = root.dataset.theme === "dark" ? "light" : "dark";
  player.redraw();
}

function toggleBlackScreen() {
  document.body.classList.toggle("black");
}

function toggleFullScreen() {
  if (document.fullscreenElement) {
    document.exitFullscreen();
  } else {
    root.requestFullscreen();
  }
}

function onKey(event) {
  if (isForeignKey(event) || (!player.play && event.key !== "l")) {
    return;
  }
  const action = transportAction(event) ?? KEYS[event.key];
  if (action) {
    event.preventDefault();
    action(player);
  } else if (/^[1-9]$/.test(event.key)) {
    document.querySelectorAll(".choice")[Number(event.key) - 1]?.click();
  }
}

/** Move the cursor to the stop below the pointer in the overview strip. */
function seek(event) {
  const { left, width } = byId("overview").getBoundingClientRect();
  const fraction = (event.clientX - left) / width;
  player.jumpTo(Math.floor(fraction * player.stops.length));
}

function connectControls() {
  connectTransport(player);
  for (const [id, action] of Object.entries(BUTTONS)) {
    byId(id).addEventListener("click", action);
  }
  byId("all-fields").addEventListener("change", () => player.redraw());
  byId("filter").addEventListener("change", () => player.applyFilter());
  byId("overview").addEventListener("pointerdown", (event) => {
    event.target.setPointerCapture(event.pointerId);
    seek(event);
  });
  byId("overview").addEventListener("pointermove", (event) => {
    if (event.buttons) {
      seek(event);
    }
  });
}

function connectWindow() {
  document.addEventListener("keydown", onKey);
  document.addEventListener("click", (event) => {
    if (!byId("pop").contains(event.target)) {
      closeMenu();
    }
  });
  // Not location.hash: the delayed URL update of an earlier step may have replaced it before this event.
  addEventListener("hashchange", (event) => player.navigate(new URL(event.newURL).hash));
  let resizeFrame = 0;
  addEventListener("resize", () => {
    cancelAnimationFrame(resizeFrame);
    resizeFrame = requestAnimationFrame(() => player.redraw());
  });
}

/** The API for embedding pages, which `page.py` documents. */
window.tercet = {
  go: (fragment) => player.navigate(fragment),
  show: (view) => player.replaceView(view),
};

root.dataset.theme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
connectControls();
connectWindow();
player.navigate(location.hash);
