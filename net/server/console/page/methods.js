// The methods in the State machines view, and the form that calls one.

import { showNotice } from "./actions.js";
import { byId, h, note } from "./dom.js";
import { currentChoice, linkWithChanges } from "./machine_route.js";
import { encodeArguments, MethodCall } from "./method_call.js";
import { panel } from "./panel.js";
import { redraw, refresh } from "./screen.js";
import { session } from "./session.js";

const SHOWN_CHARACTERS_MAX = 300;
const ARGUMENT_HINT =
  'Type JSON, such as 17 or ["a"]. Text needs no quotes, and bytes are base64. An empty field is omitted.';

/** For each `session.signal`, the `CallForm` of each method. They outlast the view, but not their user. */
const formsByUser = new WeakMap();

function callText({ machine, method, arguments: json }) {
  const shown = json.length > SHOWN_CHARACTERS_MAX ? `${json.slice(0, SHOWN_CHARACTERS_MAX)}...(cut)` : json;
  return `${machine}.${method.name} ${shown}`;
}

/** Return the sentence for the outcome of a call, and the class that colors it. */
function describeOutcome({ outcome, method }) {
  const { kind, name, message } = outcome;
  const sentence = /[.!?]$/.test(message) ? message : `${message}.`;
  const unchanged = method.query ? "" : " Nothing was changed.";
  const descriptions = {
    pending: ["Calling ...", "quiet"],
    returned: ["Returned:", "good"],
    raised: [`Raised ${name}: ${sentence}${unchanged}`, "bad"],
    failed: [`Failed${name ? ` with ${name}` : ""}: ${sentence}${unchanged}`, "bad"],
    unknown: [
      `Outcome unknown (${message}). It may have taken effect, or do so later. ` +
        "A retry with the same arguments finds out, and cannot run the command twice.",
      "warn",
    ],
    unrecoverable: [`Outcome unknown (${message}). Check the state before you call it again.`, "warn"],
    dropped: ["The command has run, but its result is no longer stored.", "warn"],
  };
  return descriptions[kind];
}

function renderCall(call) {
  const { kind, result, attributes } = call.outcome;
  const [sentence, color] = describeOutcome(call);
  const save = result?.downloadButton(`${call.machine}.${call.method.name}.json`);
  return h(
    "div",
    { class: "call", "data-outcome": kind },
    h("p", { class: "mono quiet" }, callText(call)),
    h("div", { class: "row between" }, h("p", { class: color, role: "status" }, sentence), save),
    (result ?? attributes)?.render(),
  );
}

/** What the user has typed for one method, and the calls that came of it. */
class CallForm {
  /** The text of each parameter. */
  #typed = new Map();
  /** The last call, and then all earlier ones whose outcomes are unknown. */
  #calls = [];
  /** Whether a call is running, or the view does not show its effect yet. */
  #isBusy = false;

  render(machine, method) {
    const parameters = method.parameters ?? [];
    const id = `call-${machine.name}.${method.name}`;
    // The active class may have a command where the class of this member has a query.
    const isAllowed = session.allowsChanges || (method.query && machine.is_active);
    const json = encodeArguments(parameters, this.#typed);
    const unresolved = this.#calls.find((call) => call.outcome.kind === "unknown" && call.arguments === json);
    const onsubmit = (event) => {
      event.preventDefault();
      if (isAllowed && !this.#isBusy)
        this.#send(unresolved ?? new MethodCall(machine.name, method, json), id);
    };
    const onkeydown = (event) => {
      if (event.key === "Enter" && event.repeat) event.preventDefault();
    };
    const state = { "data-action": true, "aria-disabled": String(!isAllowed || this.#isBusy) };
    return h(
      "form",
      { id, class: "call-form", onsubmit, onkeydown },
      parameters.map((parameter) => this.#field(parameter)),
      parameters.length > 0 && note(ARGUMENT_HINT),
      h(
        "div",
        { class: "row" },
        h("button", { type: "submit", class: "main", ...state }, unresolved ? "Retry" : "Call"),
        !isAllowed && note("This call can change the state. Turn on Allow changes first."),
      ),
      this.#calls.map(renderCall),
    );
  }

  #field({ name, declaration }) {
    const oninput = (event) => {
      this.#typed.set(name, event.target.value);
      redraw(); // the form submits the arguments with which it was drawn
    };
    const plain = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
    const input = h("input", { id: `argument-${name}`, value: this.#typed.get(name), oninput, ...plain });
    return h("label", { class: "mono" }, declaration, input);
  }

  async #send(call, formId) {
    const { signal } = session;
    const isUnknown = ({ outcome }) => outcome.kind === "unknown";
    this.#calls = [call, ...this.#calls.filter((earlier) => earlier !== call && isUnknown(earlier))];
    this.#isBusy = true;
    const sending = call.send();
    redraw();
    await sending;
    redraw();
    // Below the edge of the window, the outcome would go unnoticed, and the user would call again.
    byId(formId)?.querySelector(".call")?.scrollIntoView({ block: "nearest" });
    if (!byId(formId) && !call.method.query) {
      const [sentence, color] = describeOutcome(call);
      showNotice(`${callText(call)}: ${sentence.replace(/:$/, ".")}`, color, signal);
    }
    await refresh();
    this.#isBusy = false;
    redraw();
  }
}

function formOf(machine, method) {
  if (!formsByUser.has(session.signal)) formsByUser.set(session.signal, new Map());
  const forms = formsByUser.get(session.signal);
  const name = `${machine.name}.${method.name}`;
  if (!forms.has(name)) forms.set(name, new CallForm());
  return forms.get(name);
}

function methodEntry(machine, method, isOpen) {
  const href = linkWithChanges(machine.name, { method: isOpen ? "" : method.name });
  const link = h("a", { href, "aria-expanded": String(isOpen) }, method.name);
  const description = isOpen ? method.description : method.description?.split("\n")[0];
  return h(
    "li",
    { id: `method-${method.name}` },
    h(
      "div",
      { class: "row between" },
      h("p", { class: "mono" }, link, method.signature),
      h("span", { class: "badge" }, method.query ? "query" : "command"),
    ),
    description && note(description),
    isOpen && formOf(machine, method).render(machine, method),
  );
}

/** Return the panel with the methods of a `MachineInfo`. */
export function methodsPanel(machine) {
  if (!machine.version) {
    return panel("Methods", null, note("This member lacks the class. Open the console of one that has it."));
  }
  const { methods = [] } = machine;
  const chosen = currentChoice().method;
  const isMissing = chosen && !methods.some((method) => method.name === chosen);
  const entries = methods.map((method) => methodEntry(machine, method, method.name === chosen));
  return panel("Methods", null, [
    !machine.is_active && note("This member's class is not the active one, whose methods may differ."),
    isMissing && h("p", { class: "alarm" }, `There is no method ${JSON.stringify(chosen)}.`),
    entries.length ? h("ol", { class: "methods" }, entries) : note("None."),
  ]);
}
