/** The measurements of one model response. Its content is only tested for presence, and never copied. */

import { warnOnce } from "./warnings.ts";

/** What one model call consumed; a missing field is unknown. */
export interface Usage {
  model?: string;
  /** All input tokens, including those read from or written to a cache. */
  inputTokens?: number;
  outputTokens?: number;
  cacheReadTokens?: number;
  cacheWriteTokens?: number;
  serviceTier?: string;
  /** The cost that the service or the response states. */
  cost?: number;
}

/** A `step` leads to the user's answer. A `helper`, such as a classifier, only adds tokens and cost. */
export type Role = "step" | "helper";
type Ending = "finished" | "refused" | "filtered" | "truncated";

const ENDINGS: Record<string, Ending> = {
  stop: "finished",
  completed: "finished",
  tool_calls: "finished",
  refusal: "refused",
  content_filter: "filtered",
  length: "truncated",
  max_output_tokens: "truncated",
};

export class Reply {
  usage: Usage = {};
  ending?: Ending;
  isComplete = false;
  failed = false;
  /** Whether its format is known, so that a stream without a finish reason must have been cut. */
  isRecognised = false;
  /** Whether the user's answer is still to come, as after a tool call. */
  isIntermediate = false;
  /** When a stream's first output arrived, by `performance.now()`. */
  firstTokenAt?: number;

  noteOutput(): void {
    this.firstTokenAt ??= performance.now();
  }

  /** Completes a reply whose format is unknown. The reply does not count as failed. */
  finishUnread(): void {
    this.isComplete = true;
    warnOnce(
      "a response has a format that the client cannot read, so its tokens and ending may be unknown; " +
        "use a supported SDK version and its parsed response, or report the call with run.executed()",
    );
  }

  /** Records a finish reason. An unknown reason completes the reply, but its ending is unknown. */
  finish(reason: string): void {
    const name = reason.replace("-", "_");
    this.isComplete = true;
    this.isIntermediate ||= name === "tool_calls";
    this.failed ||= name === "error" || name === "failed";
    this.ending ??= ENDINGS[name]; // a refusal is followed by a normal stop
  }
}
