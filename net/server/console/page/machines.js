// User state machines: fields, timers and events, from the Inspect RPC. The view reloads only on request,
// because measuring a large state machine and sorting its timers scan all of their rows.

const MACHINE_PAGE_SIZE = 10;
const machineChoice = { name: "" };

/** Return a panel with one part of a state machine in pages. `cells` maps a response to rows of cells. */
function pagedPanel(title, request, columns, cells, onPage = () => {}) {
  const panel = h("section", { class: "panel machine-part", "data-part": title }),
    tokens = [""];
  async function load(step) {
    const heading = h("h2", {}, title);
    try {
      const found = await call("machine/inspect", {
          ...request,
          limit: MACHINE_PAGE_SIZE,
          after: tokens.at(-1),
        }),
        rows = cells(found);
      const button = (label, disabled, change) =>
        h(
          "button",
          {
            disabled,
            onclick: (event) => {
              event.target.parentNode.inert = true;
              change();
              load(label);
            },
          },
          label,
        );
      const buttons = [
        button("Previous", tokens.length < 2, () => tokens.pop()),
        button("Next", !found.next, () => tokens.push(found.next)),
      ];
      panel.replaceChildren(
        h(
          "div",
          { class: "row between" },
          heading,
          found.next || tokens.length > 1 ? h("div", { class: "row" }, buttons) : null,
        ),
        rows.length
          ? h(
              "table",
              {},
              h(
                "thead",
                {},
                h(
                  "tr",
                  {},
                  columns.map((name) => h("th", {}, name)),
                ),
              ),
              h(
                "tbody",
                {},
                rows.map((row) =>
                  h(
                    "tr",
                    {},
                    row.map((cell) => h("td", { class: "mono" }, h("div", {}, cell))),
                  ),
                ),
              ),
            )
          : h("p", { class: "quiet" }, "None."),
      );
      if (step)
        (
          buttons.find((one) => one.textContent === step && !one.disabled) ??
          buttons.find((one) => !one.disabled)
        )?.focus();
      onPage(found);
    } catch (error) {
      if (error.code === UNAUTHENTICATED) return logOut();
      const hint =
        error.code === DENIED
          ? `: this view requires read permission on the prefix machine/${request.machine}/`
          : "";
      panel.replaceChildren(heading, h("p", { class: "bad" }, error.message + hint));
    }
  }
  panel.append(h("p", { class: "quiet" }, "Loading ..."));
  load();
  return panel;
}

function machineView(machine) {
  const totals = h("p", { class: "quiet", id: "machine-totals" }),
    items = h("div", { hidden: true }),
    rest = h("div", { class: "machine" });
  function showItems(field) {
    items.replaceChildren(
      pagedPanel(`Items of ${field}`, { machine, field }, ["Key", "Value"], (found) =>
        (found.items || []).map((one) => [one.key, one.value]),
      ),
    );
    items.hidden = false;
    items.scrollIntoView({ block: "nearest" });
  }
  const fieldCells = (one) => [
    one.name,
    one.is_table
      ? h("button", { onclick: () => showItems(one.name) }, plural(one.item_count ?? 0, "item"))
      : one.value,
  ];
  const timerCells = (one) => [
    new Date(Number(one.due_unix_ms ?? 0)).toLocaleString(),
    one.name ?? "",
    `${one.method} ${one.arguments}`,
  ];
  const fields = pagedPanel(
    "Fields",
    { machine },
    ["Name", "Value"],
    (found) => (found.fields || []).map(fieldCells),
    (found) => {
      totals.textContent = [
        `Version ${found.version}`,
        `${size(found.size ?? 0)} in ${plural(found.rows ?? 0, "row")}`,
        plural(found.timer_count ?? 0, "pending timer"),
        plural(found.event_count ?? 0, "retained event"),
      ].join(" · ");
      if (!rest.children.length)
        rest.append(
          pagedPanel("Pending timers", { machine, part: "TIMERS" }, ["Due", "Name", "Command"], (page) =>
            (page.timers || []).map(timerCells),
          ),
          pagedPanel("Recent events", { machine, part: "EVENTS" }, ["Number", "Event"], (page) =>
            (page.events || []).map((one) => [one.number, `${one.type} ${one.data}`]),
          ),
        );
    },
  );
  return [totals, fields, items, rest];
}

async function showMachines(place, signal) {
  const { machines = [] } = await call("machine/list");
  if (signal.aborted) return;
  const chosen = machines.find((one) => one.name === machineChoice.name) ?? machines[0];
  if (!chosen)
    return place.replaceChildren(
      h("h1", {}, "State machines"),
      h(
        "p",
        { class: "quiet panel" },
        "There are no state machines. Start the members with ",
        h("code", {}, "--machine FILE.py:CLASS"),
        ".",
      ),
    );
  const choose = (name) => {
    machineChoice.name = name;
    open();
  };
  place.replaceChildren(
    h(
      "div",
      { class: "row between" },
      h("h1", {}, "State machines"),
      h("button", { onclick: open }, "Refresh"),
    ),
    h(
      "div",
      { class: "row" },
      machines.map((one) =>
        h(
          "button",
          {
            class: one === chosen ? "main" : "",
            "aria-pressed": String(one === chosen),
            onclick: () => choose(one.name),
          },
          one.name,
        ),
      ),
    ),
    chosen.problem
      ? h("p", { class: "alarm" }, `The class on this member cannot be activated: ${chosen.problem}`)
      : "",
    ...(chosen.active_version
      ? machineView(chosen.name)
      : [h("p", { class: "quiet panel" }, "Not active yet: a majority of the voters must have the class.")]),
  );
}
