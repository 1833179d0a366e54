/** The measurements of one model response. Its content is only tested for presence, and never copied. */

import { warnOnce } from "./warnings.ts";

/** What one model call consumed; a missing field is unknown. */
export interface Usage {
  model?: string;
  /** All input tokens, including those read from or written to a cache. */
  inputTokens?: number;
  /** All output tokens, including reasoning. */
  outputTokens?: number;
  cacheReadTokens?: number;
  cacheWriteTokens?: number;
  reasoningTokens?: number;
  serviceTier?: string;
  /** The cost that the service or the response states. */
  cost?: number;
}

/** A `step` leads to the user's answer. A `helper`, such as a classifier, only adds tokens and cost. */
export type Role = "step" | "helper";
type Ending = "finished" | "refused" | "filtered" | "truncated" | "failed";

const REASONS: Record<Ending, string> = {
  finished: "stop end_turn stop_sequence eos eos_token complete completed",
  refused: "refusal",
  filtered: `content_filter content_filtered guardrail_intervened safety recitation blocklist prohibited_content
    spii model_armor image_safety image_recitation image_prohibited_content language escalation`,
  truncated: `length max_tokens max_output_tokens model_length model_context_window_exceeded context_exceeded
    continuation max_messages reasoning_deadline_exceeded incomplete`,
  failed: `error failed server_timeout insufficient_system_resource malformed_function_call malformed_response
    malformed_model_output malformed_tool_use abort aborted cancelled canceled timeout network_error other
    image_other no_image unexpected_tool_call too_many_tool_calls missing_thought_signature pup_limited_disabled
    schema_enforcement_failed interrupted`,
};
const TOOL_REASON = /^(tool_call|tool_calls|tool_use|function_call|pause_turn|compaction|steered)$/;
const ENDINGS = new Map(
  Object.entries(REASONS).flatMap(([ending, reasons]) => reasons.split(/\s+/).map((name) => [name, ending as Ending])),
);

export class Reply {
  readonly role: Role;
  usage: Usage = {};
  /** The usage in the provider's own format. */
  report?: unknown;
  /** The service tier that was requested. The provider may serve another. */
  askedTier?: string;
  /** Anthropic's option for fast mode. */
  speed?: string;
  /** Whether Anthropic has kept the call in the US, for a surcharge. */
  isPinnedToUs = false;
  /** Billed quantities that `report` lacks, under the names that genai-prices uses. */
  readonly extras: Record<string, number | undefined> = {};
  /** Something that was billed and has no list price, in words. */
  unlistedFee?: string;
  /** The response's ID, and the response itself unless it was streamed. */
  id?: string;
  source?: unknown;
  /** The response, its latest chunk or its error, by which nested runs recognise a call without an ID. */
  origin?: unknown;
  /** The same call in an inner run, which has published it. */
  repeats?: string;
  ending?: Ending;
  isComplete = false;
  failed = false;
  /** Why the call failed: an error's class, an HTTP status or a finish reason. */
  errorType?: string;
  /** The model of the route when the call was made, or the model that a middleware has seen called. */
  triedModel?: string;
  /** Whether its format is known, so that a stream without a finish reason must have been cut. */
  isRecognised = false;
  /** Whether the user's answer is still to come, as after a tool call. */
  isIntermediate = false;
  /** When the call began, if that is known, and when its latest part or its error arrived; by `performance.now()`. */
  beganAt?: number;
  endedAt = performance.now();
  /** When a stream's first output arrived, by `performance.now()`. */
  firstTokenAt?: number;
  /** Whether text or media for the user arrived; undefined if the client cannot see the content. */
  hasContent?: boolean;
  callsTool = false;

  constructor(role: Role, triedModel?: string) {
    this.role = role;
    this.triedModel = triedModel;
  }

  /** Whether the call failed before any output or usage, and so cost nothing. */
  get isUnbilled(): boolean {
    const { inputTokens, cost } = this.usage;
    return this.failed && this.firstTokenAt === undefined && !this.hasContent && (inputTokens ?? cost) === undefined;
  }

  /** Whether the model finished without text, media, a tool call or a refusal, and no filter explains that. */
  get isEmpty(): boolean {
    if (!this.isComplete || this.failed || this.ending === "refused" || this.ending === "filtered") return false;
    return this.hasContent === false && !this.callsTool;
  }

  /** An unfinished stream has at most a running count of its output, which the provider has exceeded. */
  get billedUsage(): Usage {
    return this.isComplete
      ? this.usage
      : { ...this.usage, outputTokens: undefined, reasoningTokens: undefined, cost: undefined };
  }

  /** Records text or media for the user, or its absence. White space alone is no answer. */
  noteContent(content: unknown): void {
    this.hasContent ||= typeof content === "string" ? /\S/.test(content) : Boolean(content);
  }

  noteToolCall(): void {
    this.callsTool = this.isIntermediate = true;
  }

  fail(errorType: string | undefined): void {
    if (!this.failed && !this.isComplete) this.endedAt = performance.now();
    this.failed = true;
    this.errorType ??= errorType;
  }

  noteOutput(): void {
    this.firstTokenAt ??= performance.now();
  }

  /** Completes a reply whose format is unknown. The reply does not count as failed. */
  finishUnread(): void {
    this.isComplete = true;
    this.hasContent = undefined;
    warnOnce(
      "a response has a format that the client cannot read, so its tokens and ending may be unknown; " +
        "use a supported SDK version and its parsed response, or report the call with run.executed()",
    );
  }

  /** Records the provider's own reason, if a gateway or an SDK has replaced it by a normal stop. */
  noteNativeReason(reason: unknown): void {
    if (this.ending !== "finished") return;
    this.ending = ENDINGS.get(String(reason).toLowerCase()) ?? this.ending;
    if (this.ending === "failed") this.fail(String(reason));
  }

  /** Records a finish reason. An unknown reason completes the reply, but its ending is unknown. */
  finish(reason: string): void {
    const name = reason.toLowerCase().replaceAll("-", "_");
    const callsTool = TOOL_REASON.test(name);
    const ending = callsTool ? "finished" : ENDINGS.get(name);
    this.isComplete = true;
    if (callsTool) this.noteToolCall();
    if (ending === "failed") this.fail(reason);
    this.ending ??= ending; // a refusal is followed by a normal stop
    if (this.ending) return;
    warnOnce(
      `the finish reason ${JSON.stringify(reason.slice(0, 60))} is unknown, so only the output decides whether ` +
        "the request was answered; if it means an error, call run.failed()",
    );
  }
}
