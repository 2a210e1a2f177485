// Draws the open view from its feed, and marks it while the feed is stale.

import { byId, h, note, patch } from "./dom.js";
import { timeOfDay } from "./format.js";

const CHECK_MS = 200;

/**
 * @typedef {object} View
 * @property {import("./feed.js").Feed} feed
 * @property {(data: object, isStale: boolean) => *} render Returns the children of the page's main element.
 * @property {boolean} [needsNoData] Whether to call `render` even if the feed has no data.
 * @property {string} [requirement] The permission that the view needs, as in "the root role".
 */

/** @type {?View} */
let view = null;
/** The feed's `staleness` when the view was last drawn. */
let drawnStaleness = "";
/** The members whose consoles the mark offers, as `{name, url}`. */
let otherMembers = [];

/** Replace the open view. */
export function present(newView) {
  if (view) view.feed.onLoad = () => {};
  view = newView;
  view.feed.onLoad = redraw;
  patch(byId("view"));
  redraw();
}

/** Set the members to which the mark links. */
export function offerMembers(members) {
  otherMembers = members;
}

/** Draw what has changed in the page's own state, and load the open view's data again. */
export async function refresh() {
  redraw();
  await view.feed.refresh();
}

function staleMark({ data, requestedAt }, staleness) {
  let title = "No data.";
  if (data) title = staleness === data.doubt ? "Possibly stale." : `Stale since ${timeOfDay(requestedAt)}.`;
  const links = otherMembers.map(({ name, url }) => {
    return h("a", { href: `${url}/ui${location.hash}`, rel: "noreferrer" }, name);
  });
  return h("p", {}, h("b", {}, title), ` ${staleness}`, links.length > 0 && [" Other members:", links]);
}

function content({ feed, render, needsNoData, requirement }, staleness) {
  if (feed.data || needsNoData) return render(feed.data, Boolean(staleness));
  if (!feed.isDenied) return note(staleness ? "This view will appear when its data arrives." : "Loading ...");
  return h("p", { class: "alarm" }, `Permission denied: this view requires ${requirement ?? "other roles"}.`);
}

/** Draw the open view from the data that its feed has. */
export function redraw() {
  const { feed } = view;
  drawnStaleness = feed.staleness;
  const staleness = feed.isDenied ? "" : drawnStaleness;
  if (staleness) document.body.dataset.freshness = "stale";
  else document.body.dataset.freshness = feed.data || feed.isDenied ? "current" : "loading";
  patch(byId("stale"), staleness ? staleMark(feed, staleness) : []);
  patch(byId("view"), content(view, staleness));
}

setInterval(() => {
  if (view && view.feed.staleness !== drawnStaleness) redraw();
}, CHECK_MS);
