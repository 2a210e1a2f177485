/**
 * The list of Raft's rules, and the links to the runs that show what breaks without each.
 *
 * The runs are embedded plays, so they need no core. Links change the URL's fragment, so the browser's back
 * button returns to the step of the lesson at which the user has followed one.
 */

import { byId, element } from "./dom.js";
import { localize, translate } from "./i18n.js";
import { page } from "./page.js";
import { lessonStops } from "./stops.js";

/** The name of the list in the URL. Its position is the 1-based number of a rule. */
export const RULE_INDEX = "rules";

const groups = page.rule_index?.groups ?? [];
const rules = groups.flatMap((group) => group.rules);

/** Return the run of a rule with this name, or undefined. */
export function findRulePlay(name) {
  return page.rule_index?.plays.find((play) => play.name === name);
}

function link(parent, text, fragment, attributes = { class: "button" }) {
  return element(parent, "a", { href: `#${fragment}`, ...attributes }, text);
}

function linkToHarm(parent, rule, attributes = { class: "button" }) {
  const text = translate("show what breaks");
  const label = `${text}: ${translate(rule.name)}`;
  return link(parent, `${text} ▶`, `${rule.play_without}/1`, { "aria-label": label, ...attributes });
}

/** Draw the list in place of the list of lessons. */
export function drawRuleIndex() {
  document.title = translate("Raft's rules, and what breaks without them");
  byId("title").textContent = document.title;
  const box = byId("course");
  box.replaceChildren();
  const index = element(box, "div", { id: "rules" });
  const note = translate(
    "The model checker found each run on the production core. Most runs also have PreVote and CheckQuorum off, as in figure 2. The first step of a run states its settings.",
  );
  const introduction = element(index, "p", { class: "introduction" });
  element(introduction, "span", {}, note);
  link(introduction, translate("back to the lessons"), "");
  for (const group of groups) {
    element(index, "h3", {}, localize(group.title));
    const list = element(index, "ul", { class: "cards" });
    for (const rule of group.rules) {
      drawRule(element(list, "li", { class: "rule" }), rule);
    }
  }
  element(index, "h3", {}, translate("Rules that only save work, or need no switch"));
  const remarks = element(index, "ul", { class: "remarks" });
  for (const [text, source] of page.rule_index.remarks) {
    element(element(remarks, "li", {}, `${localize(text)} `), "cite", {}, localize(source));
  }
}

function drawRule(card, rule) {
  const heading = element(card, "div", { class: "row" });
  element(heading, "h4", {}, translate(rule.name));
  element(heading, "cite", {}, localize(rule.source));
  element(card, "p", {}, localize(rule.rule));
  const effect = element(card, "p", { class: "effect" });
  element(effect, "b", {}, translate("Without it:"));
  effect.append(` ${localize(rule.without)}`);
  const result = element(card, "div", { class: "row result" });
  element(result, "b", { class: "harm" }, localize(rule.harm));
  linkToHarm(result, rule);
}

/** Scroll to the rule with a 1-based number, or to the top for null. */
export function revealRule(number) {
  const card = document.querySelectorAll("#rules .rule")[number - 1];
  (card ?? document.querySelector("#rules .introduction")).scrollIntoView({ block: "center" });
}

/** Add a link to the list of rules below the list of lessons. */
export function addIndexLink() {
  if (!page.rule_index) {
    return;
  }
  const card = link(byId("course"), "", `${RULE_INDEX}/`, { class: "button", id: "to-rules" });
  element(card, "b", {}, translate("Raft's rules, and what breaks without them"));
  element(card, "span", {}, translate("Each rule, with a short run in which a client sees the harm."));
}

/** Append a button that opens the list of rules, if the page has one. */
export function addIndexButton(box) {
  if (page.rule_index) {
    link(element(box, "div", { class: "row" }), translate("all rules"), `${RULE_INDEX}/`);
  }
}

/** In the menu of switches, whose buttons are in the order of the rules, add the headings and the links. */
export function addLinksToSwitches(menu) {
  const switches = [...menu.querySelectorAll("button")];
  for (const group of groups) {
    element(menu, "h4", {}, localize(group.title));
    for (const rule of group.rules) {
      const row = element(menu, "div", { class: "switch" });
      row.append(switches[page.rules.indexOf(rule.name)]);
      linkToHarm(row, rule, {});
    }
  }
}

/** If `play` is the run of a rule, append links to the marked step of its counterpart and to the list. */
export function drawRuleLinks(box, play) {
  const position = rules.findIndex((rule) => [rule.play_without, rule.play_with].includes(play.name));
  if (position < 0) {
    return;
  }
  const rule = rules[position];
  const row = element(box, "div", { class: "rule-links" });
  // Both runs have the same stops before the marked one.
  const marked = lessonStops(play).findIndex((stop) => play.stages[stop.stage].is_marked) + 1;
  if (play.name === rule.play_with) {
    link(row, translate(["from step {0} without the rule", marked]), `${rule.play_without}/${marked}`);
  } else {
    link(row, translate(["from step {0} with the rule", marked]), `${rule.play_with}/${marked}`);
  }
  link(row, translate("all rules"), `${RULE_INDEX}/${position + 1}`);
}
