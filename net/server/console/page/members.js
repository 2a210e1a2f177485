// Members view: roles, replication lag, fault tolerance, and events since the page was opened.

const ALARMS = {
  NOSPACE:
    "This member's database exceeds its quota, so the cluster rejects writes. Delete keys or compact, then disarm the alarm.",
  CORRUPT:
    "This member's data differs from its peers', so the cluster rejects writes. Replace this member, then disarm the alarm.",
};
const news = [];
let before = null;

function logEvent(text, kind = "") {
  news.unshift({ time: new Date(), text, kind });
  news.length = Math.min(news.length, 50);
}

/** Log the differences between the previous and the current cluster status. */
function logChanges(now) {
  const was = before;
  before = now;
  if (!was) return;
  const label = (view, id) => view.members.find((member) => member.id === id)?.name || id;
  for (const member of now.members) {
    const old = was.members.find((one) => one.id === member.id),
      name = member.name || member.id;
    if (!old) logEvent(`${name} was added${member.learner ? " as a learner" : ""}.`);
    else {
      if (old.state && !member.state) logEvent(`${name} is unreachable.`, "bad");
      if (!old.state && member.state) logEvent(`${name} is reachable again.`, "good");
      if (old.learner && !member.learner) logEvent(`${name} was promoted to voter.`, "good");
      if (!old.name && member.name) logEvent(`${member.name} has started.`, "good");
      for (const alarm of member.alarms)
        if (!old.alarms.includes(alarm)) logEvent(`${name} raised alarm ${alarm}.`, "bad");
      for (const alarm of old.alarms)
        if (!member.alarms.includes(alarm)) logEvent(`${name}: alarm ${alarm} was disarmed.`, "good");
    }
  }
  for (const old of was.members)
    if (!now.members.some((one) => one.id === old.id)) logEvent(`${old.name || old.id} was removed.`);
  if (now.leader && now.leader !== was.leader)
    logEvent(`${label(now, now.leader)} is the leader in term ${now.term}.`, "good");
  if (!now.leader && was.leader) logEvent("There is no leader.", "bad");
}

function lagOf(member, view) {
  const leader = view.members.find((one) => one.id === view.leader)?.state;
  if (!member.state) return ["unreachable", "bad"];
  if (member.id === view.leader) return [`entry ${count(member.state.commit)}`, ""];
  const behind = leader ? Math.max(0, leader.commit - (member.state.applied || 0)) : 0;
  return behind > 1000
    ? [`${count(behind)} entries behind`, "warn"]
    : [behind > 50 ? `${behind} entries behind` : "up to date", "good"];
}

function memberCard(member, view) {
  const state = member.state,
    leads = member.id === view.leader,
    name = member.name || "not started yet";
  const [lag, severity] = lagOf(member, view);
  const role = !state ? "unreachable" : leads ? "leader" : member.learner ? "learner" : "follower";
  const used = state?.quota ? (state.db_in_use || 0) / state.quota : 0;
  const fact = (title, value, kind = "") => h("div", {}, h("dt", {}, title), h("dd", { class: kind }, value));
  return h(
    "article",
    { class: `card member ${role}`, "data-member": member.name || member.id, "data-role": role },
    h("header", {}, h("h3", {}, name), h("span", { class: `badge ${role}` }, leads ? "♛ leader" : role)),
    h(
      "p",
      { class: "mono quiet" },
      member.client_urls[0] || member.peer_urls[0] || "",
      member.id === view.responder ? h("span", { class: "here" }, "serves this page") : null,
    ),
    state
      ? h(
          "dl",
          {},
          fact("Log", lag, severity),
          fact("Term", count(state.term || 0)),
          fact("Version", state.version || "?"),
          fact("etcd API", state.etcd_version || "?"),
          fact(
            "Database",
            `${size(state.db_in_use || 0)}${state.quota ? ` of ${size(state.quota)}` : ""}`,
            used > 0.8 ? "warn" : "",
          ),
        )
      : h("p", {}, "This member is unreachable. If it does not recover, check its log and replace it."),
    state
      ? h(
          "div",
          { class: "meter", title: `${Math.round(used * 100)}% of the quota` },
          h("i", { class: used > 0.8 ? "warn" : "", style: { width: `${Math.max(1, used * 100)}%` } }),
        )
      : null,
    member.alarms.map((alarm) => h("p", { class: "alarm" }, h("b", {}, alarm), ` ${ALARMS[alarm] || ""}`)),
    writing() ? h("div", { class: "row" }, memberActions(member, view, role)) : null,
  );
}

function memberActions(member, view, role) {
  const name = member.name || member.id,
    found = [];
  if (role === "follower")
    found.push(
      h(
        "button",
        {
          onclick: () =>
            attempt(`Leadership transfer request for ${name}`, async () => {
              await fetchJson("/ui/lead", member.id);
              await poll();
            }),
        },
        "Make leader",
      ),
    );
  if (role === "learner")
    found.push(
      h(
        "button",
        {
          onclick: () =>
            attempt(`Promoting ${name}`, async () => {
              await call("cluster/member/promote", { ID: decimal(member.id) });
              await poll();
            }),
        },
        "Promote",
      ),
    );
  for (const alarm of member.alarms)
    found.push(
      h(
        "button",
        {
          onclick: () =>
            attempt(`Disarming ${alarm}`, async () => {
              await call("maintenance/alarm", { action: "DEACTIVATE", memberID: decimal(member.id), alarm });
              await poll();
            }),
        },
        `Disarm ${alarm}`,
      ),
    );
  if (view.members.length > 1)
    found.push(h("button", { class: "danger", onclick: () => removeMember(member) }, "Remove ..."));
  return found;
}

async function removeMember(member) {
  const name = member.name || member.id;
  const text = h(
    "p",
    {},
    "Removal is permanent and the member ID is never reused. Delete its data directory before adding it again as a new member.",
  );
  if (await dialog(`Remove ${name}?`, text, "Remove", { typed: name, danger: true }))
    await attempt(`Removing ${name}`, async () => {
      await call("cluster/member/remove", { ID: decimal(member.id) });
      await poll();
    });
}

/** Download a snapshot in etcdctl's format. */
async function takeSnapshot() {
  const parts = [];
  let got = 0;
  await attempt("Saving the snapshot", async () => {
    for await (const piece of stream("maintenance/snapshot", {}, undefined)) {
      const blob = arrayOf(bytesOf(piece.blob));
      parts.push(new Blob([blob]));
      got += blob.length;
      showNotice(`Snapshot: ${size(got)} ...`);
    }
    const address = URL.createObjectURL(new Blob(parts));
    h("a", {
      href: address,
      download: `tercet-${new Date().toISOString().slice(0, 19).replaceAll(":", "")}.db`,
    }).click();
    setTimeout(() => URL.revokeObjectURL(address), 60000);
  });
}

function showMembers(place) {
  const view = cluster.view;
  if (!view) return;
  const severity =
    view.tolerated_failures < 0
      ? "bad"
      : (view.tolerated_failures === 0 && view.members.length > 1) || !view.leader
        ? "warn"
        : "good";
  place.replaceChildren(
    h(
      "section",
      { class: `summary ${severity}`, id: "summary" },
      h("h1", {}, view.summary),
      h(
        "p",
        {},
        `${plural(view.members.length, "member")} · ${view.leader ? `term ${view.term}` : "no leader"} · cluster `,
        h("span", { class: "mono" }, view.cluster),
      ),
    ),
    h(
      "section",
      { class: "cards" },
      view.members.map((member) => memberCard(member, view)),
    ),
    load.panel,
    h(
      "section",
      { class: "panel" },
      h(
        "div",
        { class: "row between" },
        h("h2", {}, "Events since this page was opened"),
        h("button", { onclick: takeSnapshot }, "Take a snapshot"),
      ),
      news.length
        ? h(
            "ol",
            { class: "news" },
            news.map((one) =>
              h("li", { class: one.kind }, h("time", {}, one.time.toLocaleTimeString("en-GB")), one.text),
            ),
          )
        : h("p", { class: "quiet" }, "No events yet. Membership, leader and alarm changes appear here."),
    ),
  );
}
