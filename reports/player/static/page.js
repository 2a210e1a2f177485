/**
 * The data that `reports/player/page.py` embeds in the page.
 *
 * The types have the fields of the Python classes of the same names, in that module and in
 * `reports/trace/view.py`. A member is an index in `View.nodes`, and a step is an index in `View.steps`.
 *
 * @typedef {string | number | Array} Phrase A text, or an English template followed by its arguments.
 * @typedef {string | Object<string, string>} LocalizedText A text, or one text for each language.
 * @typedef {Object} Play
 * @typedef {Object} StageView
 * @typedef {Object} View
 * @typedef {Object} StepView Fields that have their default values are missing.
 * @typedef {Object} InFlightMessage
 */

export const page = JSON.parse(document.getElementById("data").textContent);
