// The page's entries in the browser's history. Their URLs name keys and rows, so they end with the login.
//
// A page cannot delete entries, but a new entry replaces all those after the current one. So the page goes
// back to its first entry, clears it, and adds one. This misses entries that are before another page. Each
// entry therefore has the ID of its login, and one of an earlier login is cleared before any view reads it.

import { currentRoute, linkTo } from "./route.js";

let loginId = sessionStorage.getItem("loginId") ?? newLoginId();
/** The position of the page's first entry. It is too high if the browser has dropped older entries. */
const firstPosition = history.state?.firstPosition ?? history.length - 1;
/** The fragment that the page has shown last. */
let fragment = "";
/** Whether the page is on its way back to its first entry. */
let isRewinding = false;

function newLoginId() {
  const id = crypto.getRandomValues(new Uint32Array(2)).join();
  sessionStorage.setItem("loginId", id);
  return id;
}

function bareFragment() {
  return linkTo(currentRoute().view);
}

/** Give the current entry to the current login, with this fragment. No view is notified. */
export function replaceFragment(newFragment) {
  fragment = newFragment;
  history.replaceState({ loginId, firstPosition }, "", fragment || location.pathname + location.search);
}

function onArrival() {
  // A new entry has no state. It may be a link that leads to the login form.
  if (!history.state || history.state.loginId === loginId) {
    replaceFragment(location.hash);
  } else if (isRewinding) {
    isRewinding = false;
    replaceFragment(fragment);
    history.pushState(history.state, "");
  } else {
    replaceFragment(bareFragment());
  }
}

/** Remove the entries of the current login. Of the current URL, only the name of the view remains. */
export function forgetVisits() {
  // With the old ID, this entry counts as outdated if it is also the first one.
  replaceFragment(bareFragment());
  loginId = newLoginId();
  history.pushState({ loginId, firstPosition }, "");
  const steps = history.length - 1 - firstPosition;
  isRewinding = steps > 0;
  if (isRewinding) history.go(-steps);
}

onArrival();
addEventListener("popstate", onArrival);
