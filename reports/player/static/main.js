/** The entry point: connects the controls, the keyboard and the URL to the player. */

import { keepAddress } from "./address.js";
import { byId } from "./dom.js";
import { toggleLanguage } from "./i18n.js";
import { openLegend } from "./legend.js";
import { closeMenu } from "./menus.js";
import { Player } from "./player.js";
import { loadPreference, storePreference } from "./preferences.js";
import { connectTransport, isForeignKey, transportAction } from "./transport.js";

/** In pixels, for each key that scrolls the texts. */
const SCROLL_DISTANCES = { ArrowDown: 80, ArrowUp: -80 };

const root = document.documentElement;
const player = new Player();

/** The action of each button outside `transport.js`, by its ID. */
const BUTTONS = {
  menu: returnToCourse,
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
};

function returnToCourse() {
  keepAddress();
  player.navigate("");
}

function switchLanguage() {
  toggleLanguage();
  player.redraw();
}

function switchTheme() {
  root.dataset.theme = root.dataset.theme === "dark" ? "light" : "dark";
  storePreference("theme", root.dataset.theme);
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

/** Close the menu, or else request that the embedding page closes this frame. See `page.py`. */
function closeInnermost() {
  if (!byId("pop").hidden) {
    closeMenu();
  } else if (parent !== window && !document.querySelector("dialog[open]")) {
    parent.postMessage("close-player", "*"); // a page that is opened as a file has no origin to name
  }
}

/** Scroll the first of the panels that can move. The browser would scroll only one that has the focus. */
function scrollPanels(event) {
  if (event.target.closest("#pop, #scrub")) {
    return;
  }
  const logs = document.querySelectorAll("#boards .logs");
  for (const panel of [document.querySelector("aside"), byId("events"), ...logs]) {
    const before = panel.scrollTop;
    panel.scrollTop += SCROLL_DISTANCES[event.key];
    if (panel.scrollTop !== before) {
      event.preventDefault();
      return;
    }
  }
}

function onKey(event) {
  if (event.key === "Escape") {
    closeInnermost();
  }
  if (isForeignKey(event) || (!player.play && event.key !== "l")) {
    return;
  }
  const action = transportAction(event) ?? KEYS[event.key];
  if (action) {
    event.preventDefault();
    action(player);
  } else if (event.key in SCROLL_DISTANCES) {
    scrollPanels(event);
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

const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
root.dataset.theme = loadPreference("theme", ["light", "dark"], systemTheme);
connectControls();
connectWindow();
player.navigate(location.hash);
