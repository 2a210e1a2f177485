// Page shell: view routing, login, and polling of the cluster status.

const POLL_SECONDS = 1.5;
const cluster = { view: null, text: "", unreachable: false, auth: false };
const VIEWS = {
  members: { name: "Members", show: () => {}, draw: showMembers },
  keys: { name: "Keys", show: showKeys, draw: null },
  leases: { name: "Leases & locks", show: showLeases, draw: drawLeases },
  raft: { name: "Raft, live", show: showRaft, draw: null },
  services: { name: "Services", show: showServices, draw: drawServices },
  machines: { name: "State machines", show: showMachines, draw: null },
  top: { name: "Top", show: showTop, draw: null },
};
const page = { name: "", writes: false, ended: null };
const writing = () => page.writes;

/** Redraw the current view, preserving keyboard focus. */
function draw() {
  const place = $("view"),
    view = VIEWS[page.name];
  if (!view?.draw) return;
  const focusable = () => [...place.querySelectorAll("button, input, a, [tabindex]")];
  const focused = focusable().indexOf(document.activeElement);
  view.draw(place);
  if (focused >= 0) focusable()[focused]?.focus();
}

function open() {
  const wanted = location.hash.slice(1),
    name = wanted in VIEWS ? wanted : "members";
  page.ended?.abort();
  page.ended = new AbortController();
  page.name = name;
  leaveKeyView();
  for (const link of $("tabs").children) link.toggleAttribute("aria-current", link.hash === `#${name}`);
  $("view").replaceChildren(h("p", { class: "quiet" }, "Loading ..."));
  document.body.dataset.view = name;
  if (needsLogin()) return;
  draw();
  Promise.resolve(VIEWS[name].show($("view"), page.ended.signal)).catch((error) => {
    if (error.code === UNAUTHENTICATED) logOut();
    else $("view").replaceChildren(h("p", { class: "bad panel" }, error.message));
  });
}
function leaveKeyView() {
  currentKey.watch?.abort();
  document.body.classList.remove("key-open");
}

// -- login ----------------------------------------------------------------------------------------------

function needsLogin() {
  if (!cluster.auth || session.token) return false;
  $("view").replaceChildren(
    h(
      "form",
      { class: "panel login", onsubmit: logIn },
      h("h1", {}, "Log in"),
      h("p", { class: "quiet" }, "Auth is enabled on this cluster. Your roles determine what you can see."),
      h("label", {}, "User", h("input", { name: "name", autocomplete: "username", required: true })),
      h(
        "label",
        {},
        "Password",
        h("input", { name: "password", type: "password", autocomplete: "current-password" }),
      ),
      h("button", { class: "main" }, "Log in"),
      h("p", { class: "bad", id: "login-problem", role: "alert" }),
    ),
  );
  $("view").querySelector("input").focus();
  return true;
}
async function logIn(event) {
  event.preventDefault();
  const { name, password } = Object.fromEntries(new FormData(event.target));
  try {
    const { token } = await call("auth/authenticate", { name, password });
    Object.assign(session, { token, user: name });
    sessionStorage.setItem("token", token);
    sessionStorage.setItem("user", name);
    controls();
    open();
    poll();
  } catch (error) {
    $("login-problem").textContent = error.message;
  }
}
function logOut() {
  Object.assign(session, { token: "", user: "" });
  sessionStorage.clear();
  Object.assign(tree, { roots: [], rows: [], selected: null });
  Object.assign(registry, { services: null, text: "" });
  directories.clear();
  Object.assign(cluster, { view: null, text: "" });
  news.length = 0;
  before = null;
  controls();
  open();
}

// -- cluster status polling -------------------------------------------------------------------------------

async function poll() {
  const token = session.token;
  try {
    const view = await fetchJson("/ui/cluster", undefined, "GET"),
      first = !cluster.view,
      was = cluster.auth;
    if (token !== session.token) return; // the user has logged in or out in the meantime
    const text = JSON.stringify(view, (name, value) => (name === "load" ? undefined : value)); // the charts redraw themselves
    if (cluster.unreachable) {
      cluster.unreachable = false;
      showNotice("This member is reachable again.", "good");
    }
    logChanges(view);
    recordLoad(view);
    Object.assign(cluster, { view, auth: view.auth });
    if (was !== view.auth || (first && !page.name)) {
      controls();
      open();
    } else if (text !== cluster.text && page.name === "members" && !needsLogin()) draw();
    cluster.text = text;
  } catch (error) {
    if (token !== session.token) return;
    // A request without a token, or with an outdated JWT, is rejected as an invalid argument.
    if ([INVALID_ARGUMENT, DENIED, UNAUTHENTICATED].includes(error.code)) {
      const showsLogin = cluster.auth && !token;
      if (cluster.unreachable) showNotice("This member is reachable again.", "good");
      Object.assign(cluster, { auth: true, unreachable: false });
      if (!showsLogin) logOut();
      return;
    }
    if (!cluster.unreachable) logEvent("The member that serves this page is unreachable.", "bad");
    cluster.unreachable = true;
    if (cluster.view) recordNoLoad(cluster.view);
    const others = (cluster.view?.members || []).filter(
      (member) => member.id !== cluster.view.responder && member.client_urls[0],
    );
    clearTimeout(noticeTimer);
    $("notice").replaceChildren(
      h(
        "p",
        { class: "bad" },
        "The member that serves this page is unreachable. Retrying. ",
        others.length ? "Other members: " : "",
        others.map((member) =>
          h("a", { href: `${member.client_urls[0]}/ui`, rel: "noreferrer" }, member.name || member.id),
        ),
      ),
    );
  }
}
async function pollForever() {
  for (;;) {
    if (!document.hidden) await poll();
    await new Promise((resolve) => setTimeout(resolve, POLL_SECONDS * 1000));
  }
}

// -- controls -----------------------------------------------------------------------------------------------

const isDark = () =>
  (document.documentElement.dataset.theme ||
    (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";

function controls() {
  const theme = h(
    "button",
    {
      class: "icon",
      id: "theme",
      "aria-label": "Toggle light or dark theme",
      title: "Toggle light or dark theme",
      onclick: () => {
        document.documentElement.dataset.theme = isDark() ? "light" : "dark";
        matchTheme();
      },
    },
    "◐",
  );
  const writes = h(
    "label",
    { class: "switch", title: "The console is read-only until this is enabled" },
    h("input", {
      type: "checkbox",
      id: "writes",
      role: "switch",
      checked: page.writes,
      onchange: (event) => {
        page.writes = event.target.checked;
        document.body.classList.toggle("writing", page.writes);
        if (page.name === "keys") open();
        else draw();
      },
    }),
    h("span", {}, "Allow changes"),
  );
  $("controls").replaceChildren(
    writes,
    session.user ? h("button", { onclick: logOut, title: "Log out" }, `${session.user} ⎋`) : "",
    theme,
  );
}

$("tabs").replaceChildren(
  ...Object.entries(VIEWS).map(([name, view]) => h("a", { href: `#${name}` }, view.name)),
);
addEventListener("hashchange", open);
// Each watch uses one of the browser's 6 connections per host, so a hidden tab releases its watches.
document.addEventListener("visibilitychange", () => {
  if (page.name !== "keys") return;
  if (document.hidden) {
    page.ended.abort();
    currentKey.watch?.abort();
  } else open();
});
document.addEventListener("keydown", (event) => {
  if (
    event.target.matches("input, textarea, select") ||
    event.ctrlKey ||
    event.metaKey ||
    event.altKey ||
    $("dialog").open
  )
    return;
  const name = Object.keys(VIEWS)[Number(event.key) - 1];
  if (name) location.hash = name;
  if (event.key === "/" && page.name === "keys") {
    event.preventDefault();
    $("goto").focus();
  }
});
controls();
pollForever();
