/** Measures the model calls of the Vercel AI SDK, whose middleware sees one format for all providers. */

import { subscribe } from "node:diagnostics_channel";
import { errorType } from "./errors.ts";
import { isGrounded, readFees, readTokens } from "./fees.ts";
import type { Reply, Role } from "./reply.ts";
import type { Request } from "./request.ts";

/** The fields that are read from a result, or from a part of a stream. */
interface Part {
  type?: string;
  delta?: string;
  text?: string;
  content?: Part[];
  toolName?: string;
  providerExecuted?: boolean;
  modelId?: string;
  error?: unknown;
  rawValue?: { usage?: unknown };
  response?: { modelId?: string; body?: { service_tier?: string; usage?: unknown } };
  finishReason?: { unified?: string; raw?: string };
  providerMetadata?: ByProvider;
  usage?: {
    inputTokens?: { total?: number; cacheRead?: number; cacheWrite?: number };
    outputTokens?: { total?: number; reasoning?: number };
    raw?: unknown;
  };
}

/** The options or metadata of a call, under a key such as `openai`, `azure` or `vertex`. */
type ByProvider = Record<string, { serviceTier?: unknown; groundingMetadata?: unknown; cost?: unknown } | undefined>;

interface Call {
  params: { abortSignal?: AbortSignal; providerOptions?: ByProvider; includeRawChunks?: boolean };
  model: { modelId: string; provider?: string; doStream?(params: never): PromiseLike<unknown> };
}

type StreamEnd = "closed" | "cancelled" | "broken";

export interface Middleware {
  wrapGenerate<T extends object>(call: Call & { doGenerate: () => PromiseLike<T> }): Promise<T>;
  wrapStream<T extends { stream: ReadableStream }>(call: Call & { doStream: () => PromiseLike<T> }): Promise<T>;
}

/** `streamText` returns at once and never throws. Only the SDK's tracing channel says when its last step has ended. */
export class AiSdk {
  /** For each running `streamText`, oldest first: the function that stops it from keeping the request open. */
  readonly #traced = new WeakMap<Request, Set<() => void>>();
  /** Without the SDK's telemetry, a request stays open after a failure or a tool call, until its next step begins. */
  readonly #awaitingStep = new WeakMap<Request, () => void>();

  constructor(current: () => Request | undefined) {
    const endings = new WeakMap<object, () => void>();
    subscribe("tracing:ai:telemetry:start", (message) => {
      const span = message as { type: string; error?: unknown };
      const request = current();
      if (request && span.type === "executeTool")
        endings.set(
          span,
          request.hold(() => true),
        );
      if (!request || span.type !== "streamText") return;
      const release = request.hold();
      const running = this.#traced.get(request) ?? new Set();
      this.#traced.set(request, running.add(release));
      endings.set(span, () => {
        const answer = request.replies.step.at(-1);
        if (span.error && (!answer?.isComplete || answer.isIntermediate)) request.fail(span.error);
        running.delete(release);
        release();
      });
    });
    subscribe("tracing:ai:telemetry:asyncEnd", (span) => endings.get(span as object)?.());
  }

  /** `requestOfCall` returns the open request, and warns if there is none. */
  middleware(role: Role, requestOfCall: () => Request | undefined): Middleware {
    return {
      wrapGenerate: async (call) => {
        const request = requestOfCall();
        if (!request) return call.doGenerate();
        const [result, reply] = await attempt(request, role, call, call.doGenerate);
        read(result, reply);
        if ((result as Part).finishReason?.unified === "interrupted") reply.failed = true;
        else reply.isComplete = true;
        return result;
      },
      wrapStream: async (call) => {
        const request = requestOfCall();
        if (!request) return call.doStream();
        const signal = call.params.abortSignal;
        const running = this.#traced.get(request);
        const releaseStreamText = [...(running ?? [])].at(-1);
        const release = this.#holdStep(request, role, signal);
        const addsRawChunks = !call.params.includeRawChunks && hidesBill(call.model);
        const withRawChunks = () => call.model.doStream?.({ ...call.params, includeRawChunks: true } as never);
        const send = addsRawChunks ? (withRawChunks as typeof call.doStream) : call.doStream;
        const [result, reply] = await attempt(request, role, call, send).catch((error) => {
          release(error?.isRetryable);
          throw error;
        });
        const onEnd = (end: StreamEnd) => {
          reply.failed ||= !reply.isComplete && end !== "cancelled" && !signal?.aborted;
          release(reply.isIntermediate && !reply.failed);
          if (end === "broken" && releaseStreamText) {
            // The tracing channel never reports the end of a `streamText` whose connection has dropped.
            running?.delete(releaseStreamText);
            releaseStreamText();
          }
        };
        return { ...result, stream: observe(result.stream, request, reply, onEnd, addsRawChunks) };
      },
    };
  }

  /** Keeps the request open during a streamed call. `mayContinue` means that a retry or another step may follow. */
  #holdStep(request: Request, role: Role, signal?: AbortSignal): (mayContinue: boolean) => void {
    const release = request.hold();
    this.#awaitingStep.get(request)?.();
    const aborted = () => {
      if (role === "step") request.fail(signal?.reason, signal);
      release();
    };
    if (signal?.aborted) aborted();
    else signal?.addEventListener("abort", aborted, { once: true });

    return (mayContinue) => {
      const finish = () => signal?.removeEventListener("abort", aborted);
      if (this.#traced.has(request) || !mayContinue) release();
      if (!mayContinue) return finish();
      this.#awaitingStep.set(request, () => {
        finish();
        release();
      });
    };
  }
}

async function attempt<T>(request: Request, role: Role, call: Call, send: () => PromiseLike<T>): Promise<[T, Reply]> {
  request.seesAllCalls ||= role === "step";
  const beganAt = performance.now();
  try {
    const result = await request.awaitModel(send());
    const reply = request.add(role, beganAt);
    reply.usage.model = reply.triedModel = call.model.modelId;
    reply.askedTier = tierIn(call.params.providerOptions);
    return [result, reply];
  } catch (error) {
    request.failObservedCall(role, error, { model: call.model.modelId, signal: call.params.abortSignal, beganAt });
    throw error;
  }
}

/** Returns whether only the raw chunks have a gateway's cost, or audio tokens. They would slow all other streams. */
function hidesBill({ provider, modelId }: Call["model"]): boolean {
  return Boolean(provider?.endsWith(".chat")) && /\/|audio/.test(modelId);
}

function observe(
  stream: ReadableStream,
  request: Request,
  reply: Reply,
  onEnd: (end: StreamEnd) => void,
  dropsRawChunks: boolean,
) {
  const reader = stream.getReader();
  const nextWithoutRaw = async () => {
    let next = await reader.read();
    for (; next.value?.type === "raw"; next = await reader.read()) read(next.value, reply);
    return next;
  };
  let wasCancelled = false;
  return new ReadableStream({
    async pull(controller) {
      const { done, value } = await request
        .awaitModel(dropsRawChunks ? nextWithoutRaw() : reader.read())
        .catch((error) => {
          request.noteActivity();
          reply.endedAt = performance.now();
          reply.errorType ??= errorType(error);
          onEnd("broken");
          throw error;
        });
      if (wasCancelled) return;
      if (!reply.isComplete) reply.endedAt = performance.now();
      if (!done) read(value, reply);
      request.noteActivity();
      if (!done) return controller.enqueue(value);
      onEnd("closed");
      controller.close();
    },
    cancel(reason) {
      wasCancelled = true;
      onEnd("cancelled");
      return reader.cancel(reason);
    },
  });
}

function readContent({ type, text, delta, toolName, providerExecuted }: Part, reply: Reply): void {
  if (type === "text" || type === "text-delta") reply.noteContent(text ?? delta);
  else reply.noteContent(type === "file");
  reply.callsTool ||= (type === "tool-call" && !providerExecuted) || type === "tool-approval-request";
  // The service chooses a tool's name, so the name does not tell its fee. Calls of MCP servers have none.
  if (type === "tool-call" && providerExecuted && !toolName?.startsWith("mcp."))
    reply.unlistedFee = "a provider's tool";
}

function read(part: Part, reply: Reply): void {
  reply.origin = part;
  const { type, delta, modelId, response, finishReason, usage, providerMetadata } = part;
  for (const block of Array.isArray(part.content) ? [part, ...part.content] : [part]) readContent(block, reply);
  reply.usage.model = modelId || response?.modelId || reply.usage.model;
  reply.isIntermediate ||= type === "tool-input-start";
  if (type === "error") reply.fail(errorType(part.error));
  if (delta) reply.noteOutput();
  if (isChatUsage(part.rawValue?.usage)) reply.report = part.rawValue?.usage;
  if (!finishReason?.unified) {
    if (finishReason || type === "finish") reply.finishUnread(); // from another version of the SDK
    return;
  }

  const wasCut = finishReason.unified === "interrupted" || (finishReason.unified === "other" && !finishReason.raw);
  if (!wasCut) {
    reply.isIntermediate = false; // the provider itself may have run the tool
    // The SDK calls an abort `other`, and a refusal `content-filter`.
    const isRawClearer = finishReason.unified === "other" || finishReason.raw === "refusal";
    reply.finish((isRawClearer && finishReason.raw) || finishReason.unified);
    reply.noteNativeReason(finishReason.raw);
  }
  Object.assign(reply.usage, {
    inputTokens: usage?.inputTokens?.total,
    outputTokens: usage?.outputTokens?.total,
    cacheReadTokens: usage?.inputTokens?.cacheRead,
    cacheWriteTokens: usage?.inputTokens?.cacheWrite,
    reasoningTokens: usage?.outputTokens?.reasoning,
    serviceTier: tierIn(providerMetadata) ?? response?.body?.service_tier,
  });
  readBill(part, reply);
}

function readBill({ response, usage, providerMetadata = {} }: Part, reply: Reply): void {
  // The SDK's `raw` lacks the fields that it does not know, such as a gateway's cost.
  const sent = response?.body?.usage ?? reply.report;
  const report = isChatUsage(sent) ? sent : usage?.raw;
  const tokens = isChatUsage(report) ? readTokens(report) : undefined;
  if (tokens) {
    reply.usage.outputTokens = Math.max(reply.usage.outputTokens ?? 0, tokens.outputTokens ?? 0);
    for (const name of ["cacheReadTokens", "cacheWriteTokens", "reasoningTokens"] as const)
      reply.usage[name] ||= tokens[name];
  }
  readFees(report, reply);

  const gatewayCost = Number.parseFloat(String(providerMetadata.gateway?.cost));
  if (gatewayCost > 0) reply.usage.cost = gatewayCost; // 0 if the service has its own key at the provider
  if (Object.values(providerMetadata).some((metadata) => isGrounded(metadata?.groundingMetadata)))
    reply.unlistedFee = "grounding";
}

function isChatUsage(report: unknown): boolean {
  return typeof (report as { prompt_tokens?: unknown } | undefined)?.prompt_tokens === "number";
}

function tierIn(byProvider: ByProvider = {}): string | undefined {
  const tiers = Object.values(byProvider).map((fields) => fields?.serviceTier);
  const names = tiers.map((tier) => (tier as { type?: unknown } | undefined)?.type ?? tier); // Bedrock's is an object
  return names.find((name) => typeof name === "string");
}
