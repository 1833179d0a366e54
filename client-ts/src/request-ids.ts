/** Gives each run the ID of its request. */

import type { Request } from "./request.ts";

const MAX_BACKOFF_MS = 60_000;
const MAX_TRACES = 10_000;
const MAX_FAILURES = 100;

interface Failure {
  requestId: string;
  /** By `performance.now()`, which orders runs within a millisecond. */
  endedAt: number;
  /** By `Date.now()`. A run that begins later is no retry. */
  retryUntil: number;
}

/** What the ended runs of a trace have shown. */
interface Trace {
  /** The latest runs without an answer that no run has retried. */
  failures: Failure[];
  /** When the first answer ended, by `performance.now()`. */
  answeredAt: number;
}

/**
 * Names a request after its first run. A run is a request of its own, unless it is a retry: it begins within a minute
 * after a failed run of its trace has ended. Once a trace has had an answer, it may span a conversation, so a later run
 * is the user's next turn.
 */
export class RequestIds {
  readonly #traces = new Map<string, Trace>();

  /** Returns the request ID of a run that has just ended. `key` stands for its trace and its assignment. */
  assign(runId: string, key: string, { beganAt, startedAt, endedAt, ending }: Request): string {
    const trace = this.#use(key);
    const earlier = trace.failures.findLast(
      (failure) => failure.endedAt <= startedAt && beganAt.getTime() <= failure.retryUntil,
    );
    const requestId = earlier && startedAt < trace.answeredAt ? earlier.requestId : runId;

    trace.failures = trace.failures.filter((failure) => failure.requestId !== requestId);
    if (ending === "answered") trace.answeredAt = Math.min(trace.answeredAt, endedAt);
    else trace.failures.push({ requestId, endedAt, retryUntil: Date.now() + MAX_BACKOFF_MS });
    if (trace.failures.length > MAX_FAILURES) trace.failures.shift();
    return requestId;
  }

  #use(key: string): Trace {
    const trace = this.#traces.get(key) ?? { failures: [], answeredAt: Number.POSITIVE_INFINITY };

    // A map keeps the order of insertion, so its first key is the trace that was used longest ago.
    this.#traces.delete(key);
    this.#traces.set(key, trace);
    const [oldest] = this.#traces.keys();
    if (oldest && this.#traces.size > MAX_TRACES) this.#traces.delete(oldest);
    return trace;
  }
}
