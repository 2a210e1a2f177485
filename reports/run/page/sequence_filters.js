/** The controls that select the steps of the diagram: the story or all steps, a host, and a text. */

import { byId, element } from "../../player/static/dom.js";
import { NONE } from "./sequence_run.js";

/** JSON and Python write one value with different quotes, case and spacing, so a search ignores those. */
function normalized(text) {
  const words = text.toLowerCase().replaceAll("'", '"').trim();
  return words.replace(/\s+/g, " ").replace(/ ?([",:=<>()[\]{}]) ?/g, "$1");
}

export class Filters {
  /** The normalized line of each step that has been searched. */
  lines = [];

  /**
   * @param {Run} run
   * @param {() => void} onChange
   */
  constructor(run, onChange) {
    this.run = run;
    for (const name of run.hosts) {
      element(byId("host"), "option", { value: name }, name);
    }
    byId("filter").addEventListener("change", onChange);
    byId("host").addEventListener("change", onChange);
    byId("search").addEventListener("input", () => {
      byId("filter").value = "all"; // the story omits most of what a reader looks for
      onChange();
    });
  }

  /** The part of a `View` that the controls have. A host that the run lacks becomes all hosts. */
  get values() {
    return { show: byId("filter").value, host: byId("host").value, text: byId("search").value };
  }

  set values({ show, host, text }) {
    byId("filter").value = show;
    byId("host").value = this.run.hosts.includes(host) ? host : "";
    byId("search").value = text;
  }

  /** Label the hosts in the menu with `names`, in the order of `Run.hosts`. */
  labelHosts(names) {
    names.forEach((name, host) => {
      byId("host").options[host + 1].label = name;
    });
  }

  /** Return the selected steps, in ascending order. */
  steps() {
    const { show, host, text } = this.values;
    const wanted = normalized(text);
    let steps = show === "all" ? [...this.run.steps.keys()] : this.run.story;
    if (host) {
      steps = this.ofHost(steps, this.run.hosts.indexOf(host));
    }
    return wanted ? steps.filter((step) => this.lineOf(step).includes(wanted)) : steps;
  }

  /** Keep the steps of a host, both ends of its messages, its faults, and the errors of the whole test. */
  ofHost(steps, host) {
    const faults = this.run.spans.filter((span) => span.host === host && span.kind === "fault");
    const endsOfFaults = new Set(faults.flatMap(({ first, end }) => [first, end]));
    return steps.filter((index) => {
      const step = this.run.steps[index];
      const isOfTest = step.host === NONE && step.kind === "error";
      return step.host === host || step.peer === host || endsOfFaults.has(index) || isOfTest;
    });
  }

  /** The legend has the words "crash" and "restart", so they find those steps although their texts differ. */
  lineOf(index) {
    if (this.lines[index] === undefined) {
      const { kind } = this.run.steps[index];
      const columns = [...Object.values(this.run.describe(index)), /crash|restart/.test(kind) ? kind : ""];
      this.lines[index] = normalized(columns.join(" "));
    }
    return this.lines[index];
  }
}
