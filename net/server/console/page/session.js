// The user's login, and whether the user has allowed changes.

import { forgetVisits, replaceFragment } from "./visits.js";

/** The user of the page's dialog, notice and URL. Unlike the login, this outlasts a token. */
let owner = sessionStorage.getItem("user") ?? "";
let ownerEnd = new AbortController();
/** The owner's URL fragment when the token was rejected, and what has replaced it since; or null. */
let hiddenPlace = null;

export const session = {
  token: sessionStorage.getItem("token") ?? "",
  user: owner,
  /** Whether the member has rejected a request for lack of a valid token. */
  needsLogin: false,
  /** The state of the switch "Allow changes". */
  allowsChanges: false,
  /** Aborts when the user logs out, or another one logs in. */
  signal: ownerEnd.signal,
  /** Called after the first three fields have changed. */
  onChange() {},
};

/** Cancel the requests of the previous user, and discard what that user has seen and typed. */
function changeOwner(user) {
  owner = user;
  hiddenPlace = null;
  ownerEnd.abort();
  ownerEnd = new AbortController();
  session.signal = ownerEnd.signal;
}

/** Use this token from now on. Both arguments are empty if auth is disabled. */
export function startSession(user, token) {
  if (user !== owner) changeOwner(user);
  // If the URL has changed during the login, the user has opened a link.
  if (hiddenPlace?.replacement === location.hash) replaceFragment(hiddenPlace.fragment);
  hiddenPlace = null;
  sessionStorage.setItem("user", user);
  sessionStorage.setItem("token", token);
  Object.assign(session, { user, token, needsLogin: false, allowsChanges: false });
  session.onChange();
}

/** Discard the token and require a login. The same user can then continue. */
export function endSession() {
  if (session.needsLogin) return;
  // Without a user, the URL is a link that has led to the login.
  if (session.user) {
    const fragment = location.hash;
    forgetVisits();
    hiddenPlace = { fragment, replacement: location.hash };
  }
  sessionStorage.removeItem("user");
  sessionStorage.removeItem("token");
  Object.assign(session, { user: "", token: "", needsLogin: true, allowsChanges: false });
  session.onChange();
}

/** Like `endSession`, but keep nothing for the next login. */
export function discardSession() {
  changeOwner("");
  endSession();
  hiddenPlace = null;
}
