/** The list of lessons, and the chapter bar of a lesson. */

import { button, byId, classes, element } from "./dom.js";
import { clamp } from "./geometry.js";
import { localize, translate } from "./i18n.js";
import { page } from "./page.js";

/** @param {(play: Play) => void} onSelect */
export function drawCourse(onSelect) {
  const box = byId("course");
  box.replaceChildren();
  element(box, "h2", {}, translate("Lessons"));
  const list = element(box, "ol");
  for (const play of page.plays) {
    const card = button(element(list, "li"), "", () => onSelect(play), { class: "card" });
    element(card, "b", {}, localize(play.title));
    element(card, "span", {}, localize(play.about));
    if (play.source) {
      element(card, "cite", {}, play.source);
    }
  }
}

/** Draw a button for each chapter, which also shows the progress in it. `onSelect` gets its first stop. */
export function drawChapters(play, stops, cursor, onSelect) {
  const box = byId("chapters");
  box.replaceChildren();
  const chapterOf = (position) => play.stages[stops[position].stage].chapter;
  const startsStage = (position) => stops[position].stage !== stops[position - 1].stage;
  const starts = [...stops.keys()].filter(
    (position) => position === 0 || (startsStage(position) && chapterOf(position)),
  );
  starts.forEach((start, number) => {
    const end = starts[number + 1] ?? stops.length;
    const progress = clamp((cursor - start + 1) / (end - start), 0, 1);
    const name = localize(chapterOf(start));
    const marked = play.stages[stops[start].stage].is_marked;
    button(box, name, () => onSelect(start), {
      class: classes("chapter", { current: start <= cursor && cursor < end, marked }),
      style: `flex-grow:${end - start};--done:${progress * 100}%`,
      title: name,
      "aria-label": name,
    });
  });
  // The start of a name would not identify a chapter. The tooltip has the whole name.
  for (const narrow of [...box.children].filter((chapter) => chapter.scrollWidth > chapter.clientWidth)) {
    narrow.textContent = "";
  }
}
