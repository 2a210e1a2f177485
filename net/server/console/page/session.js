// The user's login, and whether the user has allowed changes.

import { currentRoute, linkTo } from "./route.js";

/** The user of the page's dialog, notice and URL. Unlike the login, this outlasts a token. */
let owner = sessionStorage.getItem("user") ?? "";
let ownerEnd = new AbortController();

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
  // Without a previous user, the URL is a link that has led to the login.
  if (owner) history.replaceState(null, "", linkTo(currentRoute().view));
  owner = user;
  ownerEnd.abort();
  ownerEnd = new AbortController();
  session.signal = ownerEnd.signal;
}

/** Use this token from now on. Both arguments are empty if auth is disabled. */
export function startSession(user, token) {
  if (user !== owner) changeOwner(user);
  sessionStorage.setItem("user", user);
  sessionStorage.setItem("token", token);
  Object.assign(session, { user, token, needsLogin: false, allowsChanges: false });
  session.onChange();
}

/** Discard the token and require a login. The same user can then continue. */
export function endSession() {
  if (session.needsLogin) return;
  sessionStorage.clear();
  Object.assign(session, { user: "", token: "", needsLogin: true, allowsChanges: false });
  session.onChange();
}

/** Like `endSession`, but keep nothing for the next login. */
export function logOut() {
  changeOwner("");
  endSession();
}
