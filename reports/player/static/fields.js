/** The protocol fields that a lesson has not introduced yet (`StageView.hidden`). */

let hiddenFields = [];

/** Hide exactly these fields. The style sheet hides some of them. For the others, the caller must redraw. */
export function hideFields(fields) {
  hiddenFields = fields;
  document.body.dataset.hidden = fields.join(" ");
}

export function isHidden(field) {
  return hiddenFields.includes(field);
}
