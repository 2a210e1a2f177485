// The page's entries in the browser's history. Their URLs name keys and rows, so they end with the login.
//
// A page cannot delete entries, but a new entry replaces all those after the current one. So the page goes
// back to its first entry, clears it, and adds one. This misses entries that are before another page. Each
// entry therefore has the ID of its login, and one of an earlier login is cleared before any view reads it.

import { currentRoute, linkTo } from "./route.js";

let loginId = sessionStorage.getItem("loginId") ?? newLoginId();
/** The number of entries from the page's first one to the current one, even if the browser has dropped some. */
let depth = 0;
/** The fragment that the page has shown last. */
let fragment = location.hash;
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
  history.replaceState({ loginId, depth }, "", newFragment || location.pathname + location.search);
  fragment = location.hash;
}

function addEntry() {
  depth++;
  history.pushState({ loginId, depth }, "");
}

function onArrival() {
  const { state } = history;
  if (!state) {
    // The entry is new, unless a link to the current URL has replaced it. It may lead to the login form.
    if (location.hash !== fragment) depth++;
    replaceFragment(location.hash);
  } else if (isRewinding) {
    isRewinding = false;
    depth = 0;
    replaceFragment(fragment);
    addEntry();
  } else {
    depth = state.depth;
    replaceFragment(state.loginId === loginId ? location.hash : bareFragment());
  }
}

/** Remove the entries of the current login. Of the current URL, only the name of the view remains. */
export function forgetVisits() {
  loginId = newLoginId();
  replaceFragment(bareFragment());
  addEntry(); // now the current entry is the last one
  isRewinding = true;
  history.go(-Math.min(depth, history.length - 1));
}

onArrival();
addEventListener("popstate", onArrival);
