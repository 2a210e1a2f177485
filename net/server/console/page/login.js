// The login form, which replaces every view while the member requires a token.

import { call, requestJson } from "./api.js";
import { h, note } from "./dom.js";
import { redraw } from "./screen.js";
import { discardSession, session, startSession } from "./session.js";

/** What has become of the token of the last logout, as `{text, kind}`; null after the next login. */
let lastLogout = null;

async function revoke(token) {
  const options = { body: "", headers: { Authorization: token }, keepalive: true };
  try {
    const { is_revoked: isRevoked } = await requestJson("/ui/logout", options);
    if (isRevoked)
      return { text: "You have logged out, and the cluster has revoked your token.", kind: "good" };
    return {
      text: "You have logged out. A JWT cannot be revoked, so a copy of it is valid until it expires.",
      kind: "warn",
    };
  } catch (error) {
    const text = `You have logged out, but a copy of your token may still be valid: ${error.message}.`;
    return { text, kind: "warn" };
  }
}

/** Remove the user's data from the page immediately, and then let the cluster revoke the token. */
export async function logOut() {
  const { token } = session;
  const logout = { text: "Revoking your token ...", kind: "quiet" };
  lastLogout = logout;
  discardSession();
  Object.assign(logout, await revoke(token));
  redraw();
}

/** @returns {import("./screen.js").View} */
export function openLogin({ clusterFeed }) {
  let problem = "";
  let isPending = false;

  async function onsubmit(event) {
    event.preventDefault();
    if (isPending) return;
    const { name, password } = Object.fromEntries(new FormData(event.target));
    isPending = true;
    redraw();
    try {
      const { token } = await call("auth/authenticate", { name, password });
      lastLogout = null;
      startSession(name, token);
    } catch (error) {
      problem = error.message;
    }
    isPending = false;
    redraw();
  }

  function render() {
    const user = h("input", { id: "user", name: "name", autocomplete: "username", required: true });
    const password = h("input", { name: "password", type: "password", autocomplete: "current-password" });
    // Focus the first field once it is in the page.
    queueMicrotask(() => user.isConnected && user.focus());
    return h(
      "form",
      { class: "panel login", onsubmit },
      h("h1", {}, "Log in"),
      note("Auth is enabled on this cluster. Your roles determine what you can see."),
      lastLogout && h("p", { class: lastLogout.kind, role: "status" }, lastLogout.text),
      h("label", {}, "User", user),
      h("label", {}, "Password", password),
      h("button", { class: "main", "aria-disabled": String(isPending) }, "Log in"),
      h("p", { class: "bad", id: "login-problem", role: "alert" }, problem),
    );
  }

  return { feed: clusterFeed, render, needsNoData: true };
}
