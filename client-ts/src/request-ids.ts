/** Gives each run the ID of its request. */

const MAX_BACKOFF_MS = 60_000;
const MAX_TRACES = 10_000;

interface LastRun {
  requestId: string;
  /** A run that begins by this time is a retry. */
  retryUntil: number;
  /** Whether any run of the trace was answered. */
  hasAnswer: boolean;
}

/**
 * Names a request after its first run. A run is a request of its own, unless it is a retry: it begins within a minute
 * after a failed run of its trace. Once a trace has had an answer, it may span a conversation, so a run after a failure
 * is then the user's next turn.
 */
export class RequestIds {
  readonly #lastRuns = new Map<string, LastRun>();

  /** Returns the request ID of a run that has just ended. `trace` stands for its trace and its assignment. */
  assign(runId: string, trace: string, beganAt: Date, isAnswered: boolean): string {
    const last = this.#lastRuns.get(trace);
    const isRetry = last && !last.hasAnswer && beganAt.getTime() <= last.retryUntil;
    const requestId = isRetry ? last.requestId : runId;

    // A map keeps the order of insertion, so its first key is the trace that was used longest ago.
    this.#lastRuns.delete(trace);
    const hasAnswer = isAnswered || Boolean(last?.hasAnswer);
    this.#lastRuns.set(trace, { requestId, retryUntil: Date.now() + MAX_BACKOFF_MS, hasAnswer });
    const [oldest] = this.#lastRuns.keys();
    if (oldest && this.#lastRuns.size > MAX_TRACES) this.#lastRuns.delete(oldest);
    return requestId;
  }
}
