// Reads the serving member's own copy of the data, which works without a quorum. Before each load, the
// member reports whether a quorum has confirmed that this copy is current, and which keys the user may read.

import { call, requestJson } from "./api.js";
import { bytesOf, endOfPrefix, isBefore, UNBOUNDED } from "./bytes.js";

const NO_QUORUM = "The member that serves this page cannot reach a quorum, so it may lack recent changes.";
/** A read that takes longer is repeated only after `REST_FACTOR` times its duration. */
const COSTLY_MS = 1500;
const REST_FACTOR = 4;

/** @typedef {{start: string, end: string}} Range Its end is exclusive, or `UNBOUNDED`. */

function rangeOf([start, end]) {
  return { start: bytesOf(start), end: bytesOf(end) };
}

function contains(ranges, key) {
  return ranges.some(({ start, end }) => start <= key && isBefore(key, end));
}

/** The member's data at one revision, as far as the user may read it. */
export class Store {
  /**
   * @param {object} status A `ReadStatus` of local_state.py.
   * @param {AbortSignal} signal Cancels all requests.
   */
  constructor(status, signal) {
    /** Whether a quorum has confirmed the revision. */
    this.isCurrent = status.is_current;
    this.revision = status.revision;
    /** Changes with every log entry. */
    this.applied = status.applied;
    this.hasV2 = status.has_v2;
    /** @type {Range[]} The readable keys: sorted, and neither overlapping nor adjacent. */
    this.grants = status.readable.map(rangeOf);
    /** @type {Range[]} Likewise, the writable keys. */
    this.writeGrants = status.writable.map(rangeOf);
    this.signal = signal;
  }

  /** Return the parts of a prefix that the user may read. */
  rangesOf(prefix) {
    const prefixEnd = endOfPrefix(prefix);
    const clipped = this.grants.map(({ start, end }) => ({
      // biome-ignore lint/complexity/useMathMinMax: these are strings
      start: start > prefix ? start : prefix,
      end: end !== UNBOUNDED && isBefore(end, prefixEnd) ? end : prefixEnd,
    }));
    return clipped.filter(({ start, end }) => isBefore(start, end));
  }

  /** Return whether the user may read every key with this prefix. */
  coversPrefix(prefix) {
    const [first] = this.rangesOf(prefix);
    return first?.start === (prefix || "\0") && first.end === endOfPrefix(prefix);
  }

  /** Return whether the user may read this key. */
  coversKey(key) {
    return contains(this.grants, key);
  }

  /** Return whether the user may write this key. */
  mayWrite(key) {
    return contains(this.writeGrants, key);
  }

  /**
   * Read a range. An empty `end` selects the key `start`.
   * @param {Range} range
   * @param {object} options Further fields of a `RangeRequest`.
   * @returns {Promise<{kvs: object[], count: number}>} The count ignores a limit.
   */
  async read({ start, end }, options = {}) {
    const range = { key: btoa(start), range_end: btoa(end) };
    const message = { ...range, serializable: true, revision: this.revision, ...options };
    const response = await call("kv/range", message, this.signal);
    return { kvs: response.kvs ?? [], count: Number(response.count ?? 0) };
  }

  /** Return the gateway's `KeyValue` for a key, or null. */
  async get(key, options) {
    const { kvs } = await this.read({ start: key, end: "" }, options);
    return kvs[0] ?? null;
  }

  /**
   * Return the deletion because of which a key was absent at a revision, or null if none has a history.
   * As in a watch event, it is a `KeyValue` with only `key` and `mod_revision`.
   */
  async getDeletion(key, revision = this.revision) {
    const options = { body: btoa(key), signal: this.signal };
    const deletion = await requestJson(`/ui/deletion?revision=${revision}`, options);
    return deletion.revision && { key: btoa(key), mod_revision: deletion.revision };
  }

  /** Return the number of readable keys with this prefix. */
  async count(prefix) {
    let total = 0;
    for (const range of this.rangesOf(prefix)) {
      const response = await this.read(range, { count_only: true });
      total += response.count;
    }
    return total;
  }
}

/** Return the member's current `Store`, and the `doubt` for a feed's data. */
export async function openStore(signal) {
  const store = new Store(await requestJson("/ui/status", { signal }), signal);
  return { store, doubt: store.isCurrent ? "" : NO_QUORUM };
}

/**
 * Return a reading, which is `previous` if nothing has changed or if reading again would burden the member.
 * @param {Store} store
 * @param {?object} previous The last result.
 * @param {*} choice Everything that `read` depends on besides the store, as JSON data.
 * @param {() => Promise<*>} read
 * @returns {Promise<{content: *, doubt: string}>} `content` is the result of `read`.
 */
export async function readIfChanged(store, previous, choice, read) {
  const subject = JSON.stringify([choice, store.grants]);
  if (previous?.subject === subject) {
    if (previous.applied === store.applied) return previous;
    if (Date.now() < previous.restsUntil) {
      return { ...previous, doubt: "This view reads much data, so it is updated less often." };
    }
  }
  const startedAt = Date.now();
  const content = await read();
  const durationMs = Date.now() - startedAt;
  // A single slow read may only mean that the member was paused.
  const costMs = Math.min(durationMs, previous?.durationMs ?? 0);
  const restsUntil = costMs > COSTLY_MS ? Date.now() + REST_FACTOR * costMs : 0;
  return { content, doubt: "", subject, applied: store.applied, durationMs, restsUntil };
}
