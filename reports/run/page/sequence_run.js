/**
 * The steps of a run, and the state of each host at any step.
 *
 * `Step` and `Span` have the fields of the classes in `reports/run/sequence.py`, with texts instead of their
 * indexes. A host is an index in `Run.hosts`, and a step is an index in `Run.steps`.
 *
 * @typedef {Object} Step
 * @typedef {Object} Span Its `end` is Infinity if it lasts until the end of the run.
 * @typedef {{name: string, text: string | null, old: string | null, changedAt: number}} Field
 *   A text of null means that the field does not exist. `changedAt` is the step of its last change.
 */

/** The index of no host, or of no step. */
export const NONE = -1;
const START_CHARS = 500;

/** Return how many of the ascending `numbers` are less than `limit`. */
export function countBelow(numbers, limit) {
  let low = 0;
  let high = numbers.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (numbers[middle] < limit) {
      low = middle + 1;
    } else {
      high = middle;
    }
  }
  return low;
}

/** Return whether the ascending `numbers` include `number`. */
export function includes(numbers, number) {
  return numbers[countBelow(numbers, number)] === number;
}

/** Return the start of a text that may be too long to lay out at each step. */
export function startOf(text) {
  return text.length > START_CHARS ? `${text.slice(0, START_CHARS).replace(/\p{Surrogate}$/u, "")}…` : text;
}

function stepOf(values, texts) {
  const [at, kind, host, text, peer = NONE, read = NONE, look = 0, remark = 0, isMarked, fields] = values;
  const words = { kind: texts[kind], text: texts[text], look: texts[look], remark: texts[remark] };
  return { at, host, peer, read, isMarked, fields, ...words };
}

export class Run {
  /** @param {Object} diagram A `Diagram` of `reports/run/sequence.py`. */
  constructor({ hosts, short_hosts, texts, steps, spans, story }) {
    this.hosts = hosts;
    /** Distinct abbreviations of their names. */
    this.shortHosts = short_hosts;
    /** @type {Step[]} */
    this.steps = steps.map((values) => stepOf(values, texts));
    /** @type {Span[]} */
    this.spans = spans.map(([kind, host, first, label, end]) => {
      return { kind, host, first, label, end: end === NONE ? Infinity : end };
    });
    /** The steps of the story, in ascending order. */
    this.story = story;
    /** By host and name: the steps that have changed a field, and its text after each. */
    this.histories = hosts.map(() => new Map());
    this.steps.forEach(({ host, fields = [] }, index) => {
      for (const [name, text] of fields) {
        this.addChange(this.histories[host], texts[name], index, text === null ? null : texts[text]);
      }
    });
  }

  addChange(histories, name, step, text) {
    if (!histories.has(name)) {
      histories.set(name, { steps: [], texts: [] });
    }
    histories.get(name).steps.push(step);
    histories.get(name).texts.push(text);
  }

  /**
   * Return the fields that a host has after a step, or had after the earlier step `since`.
   * @returns {Field[]} `old` is the text before the step if that has changed it, or else after `since`.
   */
  fieldsAt(host, step, since) {
    const fields = [];
    for (const [name, { steps, texts }] of this.histories[host]) {
      const last = countBelow(steps, step + 1) - 1;
      const text = texts[last] ?? null;
      const old = texts[steps[last] === step ? last - 1 : countBelow(steps, since + 1) - 1] ?? null;
      if (text !== null || old !== null) {
        fields.push({ name, text, old, changedAt: steps[last] });
      }
    }
    return fields;
  }

  /** Return the spans that are in effect after a step. */
  spansAt(step) {
    return this.spans.filter(({ first, end }) => first <= step && step < end);
  }

  /** Return the columns of a step, in the notation of the story, with these names for the hosts. */
  describe(index, names = this.hosts) {
    const { at, kind, host, peer, text, remark } = this.steps[index];
    const name = names[host] ?? "";
    const sign = { send: ">", read: "<" }[kind];
    return {
      time: at.toFixed(3),
      actor: sign ? `${name} ${sign} ${names[peer]}` : name,
      text: kind === "read" ? `reads ${text}` : text,
      remark: remark && `(${remark})`,
    };
  }
}
