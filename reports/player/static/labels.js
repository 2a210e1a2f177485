/** The texts of the header and of the controls, which change with the language and the play. */

import { byId, element } from "./dom.js";
import { language, localize, translate } from "./i18n.js";
import { page } from "./page.js";

/** @param {Play | null} play null for the list of lessons. */
export function drawHeader(play) {
  const title = play ? localize(play.title) || translate(play.view.title) : localize(page.title);
  document.documentElement.lang = language;
  document.title = title;
  byId("title").textContent = title;
  byId("language").textContent = language === "en" ? "中文" : "English";
  byId("show-legend").textContent = translate("Legend");
  byId("menu").hidden = !play || page.plays.length < 2;
  byId("facts").replaceChildren();
  if (play && !play.stages.length) {
    drawFacts(play.view.facts);
  }
}

function drawFacts(facts) {
  for (const [name, value] of facts) {
    const row = element(byId("facts"), "div", { class: factClass(name, value) });
    element(row, "dt", {}, translate(name));
    element(row, "dd", {}, translate(value));
  }
}

function factClass(name, value) {
  if (name === "replay") {
    return String(value).startsWith("differs") ? "bad" : "good";
  }
  return name === "verdict" || name === "incomplete" ? "bad" : "";
}

/** Show why the page does not show what its URL names. "" removes the notice. */
export function drawNotice(phrase) {
  byId("notice").textContent = translate(phrase);
}

function keyHints(play) {
  const hints = [translate("← → step · ↑ ↓ scroll · space play · B black")];
  if (document.fullscreenEnabled) {
    hints.push(translate("F full screen"));
  }
  if (play.notes) {
    hints.push(translate("N notes"));
  }
  return hints;
}

/** Label the controls in the footer, and the lanes of the members. */
export function drawControls(play) {
  byId("back").textContent = translate("◀ back");
  byId("forward").textContent = translate("next ▶");
  byId("speed-label").firstElementChild.textContent = translate("speed");
  byId("filter-label").firstElementChild.textContent = translate("show");
  byId("all-fields-label").lastElementChild.textContent = translate("show all details");
  byId("keys").textContent = keyHints(play).join(" · ");
  const filters = ["milestones", "state changes", "all messages", "every step"];
  filters.forEach((name, position) => {
    byId("filter").options[position].textContent = translate(name);
  });
  byId("names").replaceChildren();
  for (const [name] of play.view.nodes) {
    element(byId("names"), "div", {}, name);
  }
}
