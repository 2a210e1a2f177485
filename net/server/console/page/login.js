// The login form, which replaces every view while the member requires a token.

import { call } from "./api.js";
import { h, note } from "./dom.js";
import { redraw } from "./screen.js";
import { startSession } from "./session.js";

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
      h("label", {}, "User", user),
      h("label", {}, "Password", password),
      h("button", { class: "main", "aria-disabled": String(isPending) }, "Log in"),
      h("p", { class: "bad", id: "login-problem", role: "alert" }, problem),
    );
  }

  return { feed: clusterFeed, render };
}
