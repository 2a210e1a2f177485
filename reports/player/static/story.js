/** The texts of a lesson: captions, questions and exercises. */

import { button, byId, classes, element } from "./dom.js";
import { localize, translate } from "./i18n.js";
import { drawDifference } from "./steps.js";

/** Reading speeds: 200 words or 300 Chinese characters per minute. */
const WORD_MS = 300;
const CHARACTER_MS = 200;

/** Return how long an audience needs to read the elements that match a selector. */
export function readingMs(selector) {
  const text = [...document.querySelectorAll(selector)].map((node) => node.textContent).join(" ");
  const count = (pattern) => text.match(pattern)?.length ?? 0;
  return count(/\w+/g) * WORD_MS + count(/\p{Script=Han}/gu) * CHARACTER_MS;
}

/** Return the stage that starts the chapter of a stop, or undefined if no chapter has started. */
function chapterStart(play, stop) {
  return play.stages.findLast((stage, position) => position <= stop.stage && stage.chapter);
}

/** Show the caption or the question of a stop. `onContinue` advances after an answer. */
export function drawStory(play, stop, onContinue) {
  const box = byId("story");
  const stage = play.stages[stop.stage];
  box.replaceChildren();
  box.classList.toggle("marked", stage.is_marked);
  const start = chapterStart(play, stop);
  if (start) {
    element(box, "h2", {}, localize(start.chapter));
  }
  if (stop.isQuestion) {
    const onAnswer = (answer) => {
      stop.answer = answer;
      drawStory(play, stop, onContinue);
      box.querySelector(".primary").scrollIntoView({ block: "nearest" }); // it follows the explanation
    };
    drawQuestion(box, stage, stop.answer, onAnswer, onContinue);
  } else {
    drawCaption(box, stage);
  }
  if (play.notes) {
    element(box, "p", { class: "notes" }, localize(play.notes));
  }
}

function drawCaption(box, stage) {
  const paragraphs = localize(stage.caption).split(/\n\s*\n/);
  for (const paragraph of paragraphs.filter(Boolean)) {
    element(box, "p", { class: "caption" }, paragraph);
  }
  if (stage.difference) {
    drawDifference(box, localize(stage.difference));
  }
}

/** `answer` is the choice that the user has selected, or undefined. */
function drawQuestion(box, stage, answer, onAnswer, onContinue) {
  element(box, "p", { class: "question" }, localize(stage.question));
  const list = element(box, "div", { class: "choices" });
  for (const choice of stage.choices) {
    const looks = {
      right: answer && choice.correct,
      wrong: choice === answer && !choice.correct,
      other: answer && choice !== answer && !choice.correct,
    };
    button(list, localize(choice.text), () => onAnswer(choice), { class: classes("choice", looks) });
  }
  if (!answer) {
    element(box, "p", { class: "hint" }, translate("Choose an answer, or continue to see what happens."));
    return;
  }
  if (answer.correct) {
    element(box, "p", { class: "verdict right" }, translate("Correct."));
  } else {
    element(box, "p", { class: "verdict wrong" }, translate("Incorrect."));
  }
  if (stage.explanation) {
    element(box, "p", { class: "caption" }, localize(stage.explanation));
  }
  button(box, translate("see it happen ▶"), onContinue, { class: "primary" });
}

/** Show the exercises, or hide their section if there are none. */
export function drawExercises(exercises) {
  const box = byId("tasks");
  box.hidden = !exercises.length;
  box.replaceChildren();
  if (box.hidden) {
    return;
  }
  element(box, "h2", {}, translate("Try it yourself"));
  const list = element(box, "ol");
  for (const exercise of exercises) {
    element(list, "li", {}, localize(exercise));
  }
}
