// The page's shell: it opens the view that the URL names, and has the controls and the keyboard shortcuts.

import { adaptActionsToSession, ignoreDoubleClick } from "./actions.js";
import { followCluster } from "./cluster.js";
import { button, byId, h, patch } from "./dom.js";
import { openKeys } from "./keys.js";
import { openLeases } from "./leases.js";
import { logOut, openLogin } from "./login.js";
import { openMachines } from "./machines.js";
import { openMembers } from "./members.js";
import { openRaft } from "./raft.js";
import { currentRoute, linkTo } from "./route.js";
import { present, redraw, refresh } from "./screen.js";
import { openServed } from "./served.js";
import { openServices } from "./services.js";
import { session } from "./session.js";
import { toggleTheme } from "./theme.js";
import { openTop } from "./top.js";

/** In the order of their tabs and of the keys 1 to 8. */
const VIEWS = [
  { name: "members", title: "Members", open: openMembers },
  { name: "keys", title: "Keys", open: openKeys },
  { name: "leases", title: "Leases & locks", open: openLeases },
  { name: "raft", title: "Raft, live", open: openRaft },
  { name: "services", title: "Services", open: openServices },
  { name: "machines", title: "State machines", open: openMachines },
  { name: "top", title: "Top", open: openTop },
  { name: "served", title: "Served", open: openServed },
];

/** Stops the feed of the cluster's status, which belongs to one session. */
let sessionEnd = new AbortController();
/** Stops the feed of the open view. */
let viewEnd = new AbortController();
let clusterFeed = null;

function requestedView() {
  return VIEWS.find((view) => view.name === currentRoute().view) ?? VIEWS[0];
}

function drawTabs(current) {
  const tabs = VIEWS.map((view) => {
    return h("a", { href: linkTo(view.name), "aria-current": view === current && "page" }, view.title);
  });
  patch(byId("tabs"), tabs);
}

function drawControls() {
  function onchange(event) {
    session.allowsChanges = event.target.checked;
    redraw();
  }
  const checkbox = h("input", { type: "checkbox", id: "writes", role: "switch", onchange });
  const hint = "The console is read-only until this is enabled";
  const themeLabel = "Toggle light or dark theme";
  patch(
    byId("controls"),
    h("label", { class: "switch", title: hint }, checkbox, h("span", {}, "Allow changes")),
    session.user ? button(`${session.user} ⎋`, logOut, { title: "Log out" }) : null,
    button("◐", toggleTheme, { class: "icon", id: "theme", "aria-label": themeLabel, title: themeLabel }),
  );
  byId("writes").checked = session.allowsChanges;
}

function openView() {
  const view = requestedView();
  viewEnd.abort();
  viewEnd = new AbortController();
  document.body.dataset.view = view.name;
  drawTabs(view);
  const open = session.needsLogin ? openLogin : view.open;
  present(open({ signal: viewEnd.signal, clusterFeed }));
}

/** Start with no data, so that nothing of the previous user remains. */
function openSession() {
  sessionEnd.abort();
  sessionEnd = new AbortController();
  clusterFeed = followCluster(sessionEnd.signal);
  adaptActionsToSession();
  drawControls();
  openView();
}

function onHashChange() {
  if (requestedView().name === document.body.dataset.view) refresh();
  else openView();
}

function onShortcut(event) {
  const isTyping = event.target.matches("input:not([type=checkbox]), textarea, select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey || byId("dialog").open) return;
  const view = VIEWS[Number(event.key) - 1];
  if (view) location.hash = linkTo(view.name);
  if (event.key === "/" && byId("goto")) {
    event.preventDefault();
    byId("goto").focus();
    byId("goto").select();
  }
}

/** Following the link would change the URL's fragment, which selects the view. */
function skipToContent(event) {
  event.preventDefault();
  byId("view").focus();
}

session.onChange = openSession;
openSession();
addEventListener("hashchange", onHashChange);
addEventListener("resize", redraw);
document.addEventListener("visibilitychange", refresh);
document.addEventListener("click", ignoreDoubleClick, { capture: true });
document.addEventListener("keydown", onShortcut);
byId("skip").addEventListener("click", skipToContent);
