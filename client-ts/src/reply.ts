/** What is known of one response of a model. Content is only tested for presence, and never copied. */

/** What one model call consumed; what is missing is unknown. */
export interface Usage {
  model?: string;
  /** All input tokens, including those read from or written to a cache. */
  inputTokens?: number;
  outputTokens?: number;
  cacheReadTokens?: number;
  cacheWriteTokens?: number;
  serviceTier?: string;
  /** As the service or the response states it. */
  cost?: number;
}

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
  /** Whether the user's answer is still to come, as after a tool call. */
  isIntermediate = false;
  /** Of a stream, by `performance.now()`. */
  firstTokenAt?: number;

  noteOutput(): void {
    this.firstTokenAt ??= performance.now();
  }

  /** Takes a finish reason. An unfamiliar one completes the reply, but its ending is unknown. */
  finish(reason: string): void {
    const name = reason.replace("-", "_");
    this.isComplete = true;
    this.isIntermediate ||= name === "tool_calls";
    this.failed ||= name === "error" || name === "failed";
    this.ending ??= ENDINGS[name]; // a refusal is followed by a normal stop
  }
}
