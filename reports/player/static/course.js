/* The lesson list and the chapter bar. */
function drawCourse(open) {
  const box = $("course");
  box.replaceChildren();
  element(box, "h2", {}, localize(page.title) || translate("Lessons"));
  const list = element(box, "ol");
  page.plays.forEach((play, place) => {
    const item = element(list, "li"), card = button(item, "", () => open(place), { class: "card" });
    element(card, "b", {}, localize(play.title));
    element(card, "span", {}, localize(play.about));
    if (play.source) element(card, "cite", {}, play.source);
  });
}

function drawChapters(play, stops, cursor, go) {
  const box = $("chapters");
  box.replaceChildren();
  const starts = stops.map((stop, at) => (play.stages[stop.stage]?.chapter && (!at || stops[at - 1].stage !== stop.stage) ? at : -1)).filter((at) => at >= 0);
  if (starts[0] !== 0) starts.unshift(0);
  starts.forEach((start, place) => {
    const end = starts[place + 1] ?? stops.length, done = Math.max(0, Math.min(1, (cursor - start + 1) / (end - start)));
    const name = localize(play.stages[stops[start].stage]?.chapter);
    const part = button(box, name, () => go(start), { class: `chapter${cursor >= start && cursor < end ? " current" : ""}`, style: `flex-grow:${end - start};--done:${done * 100}%`, title: name });
    part.setAttribute("aria-label", name);
  });
}

/* Return a lesson's stops: one for each question, before its stage, and one for each visible step. */
function stopsOf(play) {
  const stops = [];
  play.stages.forEach((stage, place) => {
    if (stage.choices.length) stops.push({ step: stage.first - 1, stage: place, question: true });
    for (const step of stage.stops) stops.push({ step, stage: place });
  });
  return stops;
}
