// The user's login, and whether the user has allowed changes.

export const session = {
  token: sessionStorage.getItem("token") ?? "",
  user: sessionStorage.getItem("user") ?? "",
  /** Whether the member has rejected a request for lack of a valid token. */
  needsLogin: false,
  /** The state of the switch "Allow changes". */
  allowsChanges: false,
  /** Called after the first three fields have changed. */
  onChange() {},
};

/** Use this token from now on. Both arguments are empty if auth is disabled. */
export function startSession(user, token) {
  sessionStorage.setItem("user", user);
  sessionStorage.setItem("token", token);
  Object.assign(session, { user, token, needsLogin: false });
  session.onChange();
}

/** Discard the token and require a login. */
export function endSession() {
  if (session.needsLogin) return;
  sessionStorage.clear();
  Object.assign(session, { user: "", token: "", needsLogin: true });
  session.onChange();
}
