// The one way in which views load data. A feed repeats its load until it is stopped, also after errors, and
// knows whether its data is current. Times are from the wall clock, which advances while a laptop sleeps.

import { PERMISSION_DENIED } from "./api.js";

/** The page checks a feed 5 times per second, so it shows a loss of contact within 3 s. */
const SILENCE_MS = 2700;
const RETRY_MS = 500;
const PAUSE_MIN_MS = 200;

export class Feed {
  /** The result of the last successful load. Null before it, and while permission is denied. */
  data = null;
  /** The error of the last load; null if it succeeded. */
  error = null;
  /** When the last successful load started. Its data is not older, unless it has a `doubt`. */
  requestedAt = Date.now();
  /** Called after each load. */
  onLoad = () => {};
  /** When the last successful load ended. */
  #receivedAt = Date.now();
  /** The `resolve` functions of the calls of `refresh` since the last load started. */
  #refreshes = [];
  /** Ends the pause between two loads. */
  #wake = () => {};

  /**
   * Start to load.
   * @param {(previous: ?object, signal: AbortSignal) => Promise<object>} load Returns the data. If the data
   *   may be stale, its field `doubt` has the reason. `previous` is null after an error, because the member may
   *   have restarted with other data.
   * @param {number} intervalMs From the start of one load to the next; at most 2000.
   * @param {AbortSignal} signal Stops the feed.
   */
  constructor(load, intervalMs, signal) {
    this.#run(load, intervalMs, signal);
  }

  /** A sentence that explains why the data may not be current; "" if it is current. */
  get staleness() {
    if (this.error) return `The last request failed: ${this.error.message}. Retrying.`;
    const isSilent = Date.now() - this.#receivedAt > SILENCE_MS;
    const wasDelayed = this.#receivedAt - this.requestedAt > SILENCE_MS;
    if (isSilent || wasDelayed) return "Waiting for the member that serves this page.";
    return this.data?.doubt ?? "";
  }

  /** Whether the last load failed for lack of permission. */
  get isDenied() {
    return this.error?.code === PERMISSION_DENIED;
  }

  /** Load again as soon as possible. The promise resolves after that load, or when the feed has stopped. */
  refresh() {
    this.#wake();
    return new Promise((resolve) => this.#refreshes.push(resolve));
  }

  async #run(load, intervalMs, signal) {
    while (!signal.aborted) {
      const startedAt = Date.now();
      const refreshes = this.#refreshes.splice(0);
      if (!document.hidden) await this.#loadOnce(load, signal);
      for (const resolve of refreshes) resolve();
      if (this.#refreshes.length) continue;
      const period = this.error && !this.isDenied ? RETRY_MS : intervalMs;
      await new Promise((resolve) => {
        this.#wake = resolve;
        setTimeout(resolve, Math.max(PAUSE_MIN_MS, startedAt + period - Date.now()));
      });
    }
    for (const resolve of this.#refreshes) resolve();
  }

  async #loadOnce(load, signal) {
    const startedAt = Date.now();
    try {
      this.data = await load(this.error ? null : this.data, signal);
      this.error = null;
      this.requestedAt = startedAt;
      this.#receivedAt = Date.now();
    } catch (error) {
      this.error = error;
      if (this.isDenied) this.data = null;
    }
    if (!signal.aborted) this.onLoad();
  }
}
