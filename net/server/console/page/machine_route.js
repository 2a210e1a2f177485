// The URL of the State machines view: `#machines?name=NAME`, with these further parameters.
//
// - `table=FIELD` selects a table or a job table, and `after=TOKEN` a page of its items or jobs.
// - `find=TEXT` selects items by the start of their keys. `state=STATE` and `group=GROUP` select jobs.
// - `key=KEY` opens one item or job, and `field=FIELD` the value of an ordinary field.
// - `method=METHOD` opens the form that calls a method.

import { linkWithText, textParameters } from "./text_route.js";

/** Return the parameters above as text. Each is "" if the URL lacks it. */
export function currentChoice() {
  return textParameters("name", "table", "find", "state", "group", "after", "key", "field", "method");
}

/** Return the URL of a state machine with only these parameters. */
export function linkToMachine(name, parameters = {}) {
  return linkWithText("machines", { name, ...parameters });
}

/** Return the present URL of a state machine with some parameters changed. */
export function linkWithChanges(name, changes) {
  return linkToMachine(name, { ...currentChoice(), name, ...changes });
}
