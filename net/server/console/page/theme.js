// The light and the dark theme, for the page and for the trace player in its frame.

import { byId } from "./dom.js";

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
prefersDark.addEventListener("change", applyThemeToPlayer);

function currentTheme() {
  const preferred = prefersDark.matches ? "dark" : "light";
  return document.documentElement.dataset.theme ?? preferred;
}

/** Give the trace player the page's theme, if it is open. */
export function applyThemeToPlayer() {
  const root = byId("player")?.contentDocument?.documentElement;
  if (root) root.dataset.theme = currentTheme();
}

/** Switch to the other theme. */
export function toggleTheme() {
  document.documentElement.dataset.theme = currentTheme() === "dark" ? "light" : "dark";
  applyThemeToPlayer();
}
