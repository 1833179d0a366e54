/** Measures what the openai package returns: chat completions and responses, whole or streamed. */

import type { Reply, Role } from "./reply.ts";
import type { Request } from "./request.ts";

// biome-ignore lint/suspicious/noExplicitAny: the package is optional, and gateways bend its types
type Json = any;

/** Reads a response, a stream or a promise of one. The service keeps using the object that it has. */
export function measure(response: Json, request: Request, role: Role): void {
  if (typeof response?.then === "function") {
    const release = request.hold();
    const arrived = (value: unknown) => measure(value, request, role);
    const rejected = (error: unknown) => role === "step" && request.failAttempt(error);
    response.then(arrived, rejected).then(release, release);
    return;
  }
  if (response?.[Symbol.asyncIterator]) {
    follow(response, request, role);
    return;
  }
  const reply = request.add(role);
  read(response, reply);
  reply.isComplete = true;
}

function follow(stream: Json, request: Request, role: Role): void {
  const release = request.hold();
  let reply: Reply | undefined;
  const arrived = (chunk: unknown) => {
    reply ??= request.add(role);
    read(chunk, reply);
    request.noteActivity();
  };
  const ended = (wasCut: boolean) => {
    // The package throws nothing if a proxy closes the stream.
    if (reply) reply.failed ||= wasCut && !reply.isComplete;
    else if (role === "step") request.failAttempt(undefined, wasCut ? undefined : AbortSignal.abort());
    request.noteActivity();
    release();
  };

  if (typeof stream.on === "function") {
    // The helpers named `stream` read by themselves.
    stream.on("chunk", arrived).on("event", arrived);
    stream.on("end", () => ended(!stream.aborted));
    return;
  }
  const method = stream.iterator ? "iterator" : Symbol.asyncIterator; // `tee` calls only the private `iterator`
  const chunks = { [Symbol.asyncIterator]: stream[method].bind(stream) };
  stream[method] = async function* () {
    let wasCut = false;
    try {
      for await (const chunk of chunks) {
        arrived(chunk);
        yield chunk;
      }
      wasCut = !stream.controller?.signal.aborted;
    } catch (error) {
      wasCut = true;
      throw error;
    } finally {
      ended(wasCut);
    }
  };
}

function read(item: Json, reply: Reply): void {
  try {
    const body = item.response ?? item; // an event of the Responses API has the response so far
    reply.usage.model = body.model || reply.usage.model;
    reply.usage.serviceTier = body.service_tier ?? reply.usage.serviceTier;
    reply.failed ||= Boolean(body.error) || item.type === "error";
    if (item.delta) reply.noteOutput();
    for (const choice of body.choices ?? []) readChoice(choice, reply);
    if (body.object === "response") readOutput(body, reply);
    if (body.usage) readUsage(body.usage, reply);
  } catch {
    // What has another form stays unknown; the service must get its response.
  }
}

function readChoice({ delta, message, finish_reason }: Json, reply: Reply): void {
  const { content, refusal, tool_calls } = delta ?? message ?? {};
  if (delta && (content || refusal || tool_calls)) reply.noteOutput();
  if (refusal) reply.ending = "refused";
  reply.isIntermediate ||= tool_calls?.length > 0;
  if (finish_reason) reply.finish(finish_reason);
}

function readOutput({ status, output, incomplete_details }: Json, reply: Reply): void {
  if (status === "queued" || status === "in_progress") return;
  for (const { type, content } of output ?? []) {
    reply.isIntermediate ||= /^(function|custom_tool|computer|local_shell|apply_patch)_call$/.test(type);
    if (content?.some((part: Json) => part.type === "refusal")) reply.ending = "refused";
  }
  reply.finish(incomplete_details?.reason ?? status);
}

function readUsage(usage: Json, reply: Reply): void {
  const inputTokens = usage.prompt_tokens ?? usage.input_tokens;
  const outputTokens = usage.completion_tokens ?? usage.output_tokens ?? 0; // embeddings have none
  if (!inputTokens && !outputTokens) return; // gateways fill in zeros if the provider reports nothing
  const details = usage.prompt_tokens_details ?? usage.input_tokens_details;
  Object.assign(reply.usage, {
    inputTokens,
    outputTokens: Math.max(outputTokens, usage.total_tokens - inputTokens || 0), // some count reasoning only there
    cacheReadTokens: details?.cached_tokens,
    cacheWriteTokens: details?.cache_write_tokens,
    cost: typeof usage.cost === "number" && !usage.is_byok ? usage.cost : undefined,
  });
}
