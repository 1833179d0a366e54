/** The tools that a service runs between its model calls. */

import { errorType, isAbort } from "./errors.ts";
import type { Metrics } from "./events.ts";

export const TOOL_EVENT = "ai_tool_call";

/** Measures the tools of one request. */
export class Tools {
  #running = 0;
  #endedAt = 0;

  /** Returns when a model call began, at the earliest. While a tool runs, the call may be that tool's own. */
  skip(earliest: number): number {
    return this.#running ? earliest : Math.max(earliest, this.#endedAt);
  }

  /** Runs a tool, and passes on its result or error. `record` gets the metrics and the class of the error. */
  measure<T>(action: () => T, record: (metrics: Metrics, errorType?: string) => void): T {
    const beganAt = performance.now();
    this.#running += 1;
    const end = (metrics: Metrics, error?: unknown) => {
      this.#running -= 1;
      this.#endedAt = performance.now();
      record({ durationMs: Math.round((this.#endedAt - beganAt) * 1000) / 1000, ...metrics }, errorType(error));
    };
    const onValue = <V>(value: V) => {
      end({ failed: false });
      return value;
    };
    const onError = (error: unknown) => {
      if (isAbort(error)) end({ failed: false, cancelled: true });
      else end({ failed: true }, error);
      throw error;
    };

    let result: T;
    try {
      result = action();
    } catch (error) {
      return onError(error);
    }
    // The query builders of databases are no promises, but run when they are awaited.
    const isPending = typeof (result as PromiseLike<unknown> | undefined)?.then === "function";
    return isPending ? (Promise.resolve(result).then(onValue, onError) as T) : onValue(result);
  }
}
