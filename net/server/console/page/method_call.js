// One call of a state machine's method, as the user has entered it.
// A command has a session of its own, as in the Python client, so the cluster applies it at most once.

import { callWithLeader } from "./api.js";
import { JsonText } from "./json_text.js";

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** As for `tercetctl call`, an argument is JSON or else text. But a `str` takes 17 as the text "17". */
function jsonOfArgument(parameter, typed) {
  const trimmed = typed.trim();
  const isNull = parameter.is_nullable && trimmed === "null";
  const mayBeJson = !parameter.is_text || isNull || trimmed.startsWith('"');
  return mayBeJson && isJson(trimmed) ? trimmed : JSON.stringify(typed);
}

/** Return the JSON of all arguments. `typed` has the text of each parameter, and an empty one is omitted. */
export function encodeArguments(parameters, typed) {
  const given = parameters.filter(({ name }) => typed.get(name));
  const members = given.map((parameter) => {
    return `${JSON.stringify(parameter.name)}: ${jsonOfArgument(parameter, typed.get(parameter.name))}`;
  });
  return `{${members.join(", ")}}`;
}

/** Return the name and the attributes of the class in a `CallFailure.exception`. */
function readException(exception) {
  const [[, name]] = JSON.parse(exception).classes;
  if (!JSON.rawJSON) return { name, attributes: new JsonText(exception) }; // this browser would round numbers
  const keepDigits = (_name, value, { source }) => (typeof value === "number" ? JSON.rawJSON(source) : value);
  const json = JSON.stringify(JSON.parse(exception, keepDigits).attributes);
  return { name, attributes: json === "{}" ? null : new JsonText(json) };
}

/**
 * @typedef {object} Outcome
 * @property {"pending" | "returned" | "raised" | "failed" | "unknown" | "unrecoverable" | "dropped"} kind
 *   "raised" is a `Rejected` of the method. "failed" is any other error without an effect. A retry can resolve
 *   "unknown", but not "unrecoverable". After "dropped", the command has run, but its result is lost.
 * @property {JsonText} [result]
 * @property {string} [message] Of an error.
 * @property {string} [name] The class of an error.
 * @property {?JsonText} [attributes] Those of a "raised" error.
 */

export class MethodCall {
  /** @type {Outcome} */
  outcome = { kind: "pending" };
  #sessionId = null;
  /** Whether an attempt may have been applied, or may be later. */
  #hasUnknownAttempt = false;

  constructor(machine, method, json) {
    this.machine = machine;
    this.method = method;
    this.arguments = json;
  }

  /** Make the call, or retry it after an unknown outcome. This sets `outcome`, and never throws. */
  async send() {
    this.outcome = { kind: "pending" };
    const message = { machine: this.machine, method: this.method.name };
    let isSent = false;
    try {
      if (!this.method.query) {
        this.#sessionId ??= (await callWithLeader("machine/session", message)).id ?? "0";
        message.session = { id: this.#sessionId, sequences: ["1"], first_pending: "1" };
      }
      isSent = true;
      const request = { ...message, arguments: this.arguments, inline_failure: true };
      const { result, failure } = await callWithLeader("machine/call", request);
      this.outcome = failure ? this.#outcomeOf(failure) : { kind: "returned", result: new JsonText(result) };
    } catch (error) {
      this.#hasUnknownAttempt ||= isSent && !this.method.query && !error.isDefinite;
      this.outcome = { kind: this.#hasUnknownAttempt ? "unknown" : "failed", message: error.message };
    }
  }

  #outcomeOf({ cause, message, exception }) {
    // The session stores what the method has raised, so these two are also the outcome of an earlier attempt.
    if (exception) return { kind: "raised", message, ...readException(exception) };
    if (cause === "UNEXPECTED") return { kind: "failed", message, name: "StateMachineError" };
    if (cause === "RESULT_DROPPED") return { kind: "dropped", message };
    if (cause === "SESSION_EXPIRED") return { kind: "unrecoverable", message };
    return { kind: this.#hasUnknownAttempt ? "unknown" : "failed", message };
  }
}
