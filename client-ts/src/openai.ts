/** Measures what the openai package returns: chat completions, completions and responses, whole or streamed. */

import { errorType, finishReason } from "./errors.ts";
import { billedTool, readFees, readTokens } from "./fees.ts";
import type { Reply, Role } from "./reply.ts";
import type { Request } from "./request.ts";

// biome-ignore lint/suspicious/noExplicitAny: the package is optional, and gateways deviate from its types
type Json = any;

/** Calls of tools that the service runs itself, before it calls the model again. */
const OWN_TOOL = /^((function|custom_tool|computer|local_shell|shell|apply_patch)_call|mcp_approval_request)$/;
/** The output items that stand for a tool. Only a shell that the provider hosts has its output among them. */
const TOOL_ITEM = /_call$|^shell_call_output$/;
/** How the `system_fingerprint` of Ollama, vLLM and llama.cpp begins. No vendor bills their calls. */
const OWN_SERVER = /^(fp_ollama|vllm-|b\d+-)/;
/** What the model and its provider do on the way to an answer. */
const PREPARATION =
  /^(reasoning|thinking|compaction|mcp_list_tools|(mcp|web_search|file_search|code_interpreter)_call)$/;

/**
 * Measures a response, a stream, or a promise of either. The service keeps using the original object.
 *
 * `beganAt` is when the service passed the promise that has led to this result.
 */
export function measure(result: Json, request: Request, role: Role, beganAt?: number): void {
  if (isApiPromise(result)) followApiPromise(result, request, role);
  else if (typeof result?.then === "function" && !result[Symbol.asyncIterator])
    followPromise(result, request, role, beganAt ?? performance.now());
  else if (result instanceof Response) readHttp(result, request, role, beganAt);
  else if (result?.data && result.response?.headers)
    measure(result.data, request, role, beganAt); // from `withResponse`
  else if (result?.on && result.done) followRunner(result, request, role);
  else if (result?.getReader || result?.pipe) request.add(role).finishUnread();
  else if (result?.[Symbol.asyncIterator]) followStream(result, request, role, beganAt);
  else if (!isRepeated(result, request.replies[role].at(-1))) readWhole(result, request.add(role, beganAt));
}

/** Returns whether a response is the final one of a stream or runner that has already been measured. */
function isRepeated(response: Json, last?: Reply): boolean {
  return last?.source ? last.source === response : Boolean(last?.id && last.id === response?.id);
}

/** Returns whether this is the package's own promise. Awaiting it consumes the body, which `asResponse` needs. */
export function isApiPromise(result: Json): boolean {
  return Boolean(result?.responsePromise && result.parse && result.asResponse);
}

/** Keeps a request open until the response headers arrive, without consuming the body. */
export function awaitHeaders(call: Json, request: Request): void {
  const release = request.hold(() => true);
  call.responsePromise.catch((error: unknown) => request.fail(error)).then(release);
}

function followApiPromise(call: Json, request: Request, role: Role): void {
  const beganAt = performance.now();
  const parse = call.parse.bind(call);
  let copy: Response | undefined;
  // At the token limit, `chat.completions.parse` throws an error that lacks the response, and so its bill.
  const parseOrCopy = () =>
    parse().catch((error: unknown) => {
      if (!copy || !finishReason(error)) throw error;
      request.claim(error);
      return copy.json();
    });
  const asResponse = call.asResponse.bind(call);
  let wantsRawResponse = false;
  let isMeasured = false;
  const release = request.hold(() => true);
  const measureOnce = (result: () => unknown) => {
    if (isMeasured) return;
    isMeasured = true;
    measure(result(), request, role, beganAt);
    release();
  };

  call.parse = () => {
    if (isMeasured) parse().catch((error: unknown) => finishReason(error) && request.claim(error));
    measureOnce(parseOrCopy);
    return parse(); // the package caches the result
  };
  call.asResponse = () => {
    wantsRawResponse = true;
    return asResponse();
  };
  call.responsePromise
    .then(({ response, options }: Json) => {
      const isParsed = options?.__metadata?.helperMethod === "chat.completions.parse";
      if (isMeasured && isParsed && !response.bodyUsed) copy = response.clone();
      measureOnce(wantsRawResponse || isJson(response) ? () => response : parse);
    })
    .catch(() => measureOnce(parse));
}

function followPromise(promise: PromiseLike<unknown>, request: Request, role: Role, beganAt?: number): void {
  const release = request.hold(() => true);
  const onValue = (value: unknown) => measure(value, request, role, beganAt);
  const model = role === "step" ? request.route.modelRoute : undefined;
  const onError = (error: unknown) => request.failObservedCall(role, error, { model, beganAt });
  promise.then(onValue, onError).then(release, release);
}

function isJson(response: Response): boolean {
  return Boolean(response.headers.get("content-type")?.startsWith("application/json"));
}

/** Reads a copy of a JSON body. A stream is left unread, because a copy would keep the service from cancelling it. */
function readHttp(response: Response, request: Request, role: Role, beganAt?: number): void {
  if (!response.ok) {
    request.failObservedCall(role, response, { beganAt });
  } else if (isJson(response) && !response.bodyUsed) {
    const unlessMalformed = (error: unknown) => (error instanceof SyntaxError ? undefined : Promise.reject(error));
    followPromise(response.clone().json().catch(unlessMalformed), request, role, beganAt);
  } else {
    request.add(role).finishUnread();
  }
}

/** Collects the chunks of a stream into a reply, and holds the request until the stream ends. */
class ChunkReader {
  reply?: Reply;
  readonly #request: Request;
  readonly #role: Role;
  readonly release: () => void;
  /** When the next call began, if the client has seen that. */
  #beganAt?: number;

  constructor(request: Request, role: Role, beganAt?: number, isBusy?: () => boolean) {
    this.#beganAt = beganAt;
    this.#request = request;
    this.#role = role;
    this.release = request.hold(isBusy);
  }

  add(): Reply {
    const reply = this.#request.add(this.#role, this.#beganAt);
    this.#beganAt = undefined;
    return reply;
  }

  /** Records that the next call begins now, at the earliest. */
  noteToolResult(): void {
    this.#beganAt = performance.now();
  }

  read(chunk: Json): void {
    if (!this.reply || beginsCall(chunk, this.reply)) this.reply = this.add();
    if (!this.reply.isComplete) this.reply.endedAt = performance.now();
    read(chunk, this.reply);
    if (isAnthropicMessage(chunk)) this.reply.finishUnread();
    else if (!this.reply.isRecognised || chunk?.choices?.[0]?.text) this.reply.noteOutput();
    this.#request.noteActivity();
  }

  /** Handles a stream that ended without an error. That includes aborted streams, and streams that a proxy closed. */
  finish(signal?: AbortSignal): void {
    if (this.reply && !this.reply.isRecognised && !signal?.aborted) this.reply.finishUnread();
    else this.interrupt(undefined, signal);
  }

  interrupt(error: unknown, signal?: AbortSignal): void {
    if (this.reply?.isComplete) return;
    if (!this.reply) {
      this.#request.failObservedCall(this.#role, error, { signal, beganAt: this.#beganAt });
      return;
    }

    this.#request.claim(error);
    const reason = finishReason(error);
    if (reason) this.reply.finish(reason);
    else if (!signal?.aborted) this.reply.fail(errorType(error));
    const wasReplaced = this.reply !== this.#request.replies.step.at(-1); // as by a retry
    if (this.#role === "step" && !wasReplaced && !reason) this.#request.failAttempt(error, signal);
  }

  leave(): void {
    if (!this.reply) this.interrupt(undefined, AbortSignal.abort());
    else if (!this.reply.isRecognised) this.reply.finishUnread();
    this.#request.noteActivity();
  }
}

/** Returns whether a stream's item starts another model call, as in a generator over the calls of a tool loop. */
function beginsCall(item: Json, reply: Reply): boolean {
  if (isAnthropicMessage(item)) return true;
  if (!reply.isComplete) return false;
  if (item?.type === "response.created" || item?.object === "response") return true;
  const { message, delta, text } = item?.choices?.[0] ?? {};
  if (message && !delta) return true;
  const hasOutput = text || delta?.content || delta?.tool_calls?.length;
  return Boolean(hasOutput) && (item.id !== reply.id || (reply.callsTool && reply.usage.outputTokens !== undefined));
}

function followStream(stream: Json, request: Request, role: Role, beganAt?: number): void {
  async function* follow(iterate: () => AsyncIterator<unknown>) {
    const chunks = { [Symbol.asyncIterator]: () => awaitingModel(iterate(), request) };
    let hasReaderLeft = true;
    try {
      for await (const chunk of chunks) {
        reader.read(chunk);
        yield chunk;
      }
      hasReaderLeft = false;
      reader.finish(stream.controller?.signal);
    } catch (error) {
      hasReaderLeft = false;
      reader.interrupt(error);
      throw error;
    } finally {
      if (hasReaderLeft) reader.leave();
      reader.release();
    }
  }

  // In some SDKs, `tee` calls only the private `iterator`. Either method may call the other, so follow the outer one.
  let outerMethod: string | symbol | undefined;
  const replace = (method: string | symbol): boolean => {
    if (typeof stream[method] !== "function") return false; // a wrapper may keep its source under that name
    const original = methodBehindProxy(stream, method);
    return Reflect.set(stream, method, function (this: unknown) {
      const iterate = original.bind(this ?? stream);
      outerMethod ??= method;
      return method === outerMethod ? follow(iterate) : iterate();
    });
  };
  const replaced = ["iterator", Symbol.asyncIterator].filter(replace);
  if (!replaced.length) throw new TypeError("the stream is read-only");
  const reader = new ChunkReader(request, role, beganAt); // last, so that a frozen stream does not hold the request
}

/**
 * Returns the method that an assignment replaces. If the stream is a proxy, that is the method of its target.
 *
 * A tracer's proxy, such as Weave's, returns its own method, which calls the target's. Wrapping that would recurse.
 */
function methodBehindProxy(stream: Json, name: string | symbol): () => AsyncIterator<unknown> {
  return Object.getOwnPropertyDescriptor(stream, name)?.value ?? Object.getPrototypeOf(stream)?.[name] ?? stream[name];
}

function awaitingModel(chunks: AsyncIterator<unknown>, request: Request): AsyncIterator<unknown> {
  return { next: () => request.awaitModel(chunks.next()), return: chunks.return?.bind(chunks) };
}

/** Follows the helpers `stream` and `runTools`, which consume their stream. `runTools` makes several model calls. */
function followRunner(runner: Json, request: Request, role: Role): void {
  const readEarlier = (completion: unknown) => {
    const reply = request.add(role);
    reply.beganAt = undefined; // the client has seen neither its start nor its end
    readWhole(completion, reply);
  };
  if (runner.ended) {
    for (const completion of runner.allChatCompletions?.() ?? [undefined]) readEarlier(completion);
    if (runner.errored) request.failObservedCall(role, undefined);
    return;
  }

  const earlierCompletions: unknown[] = runner.allChatCompletions?.() ?? [];
  for (const completion of earlierCompletions) readEarlier(completion);

  // Leaving a loop aborts the runner, which would look like a deadline.
  let hasReaderLeft = false;
  const iterate = runner[Symbol.asyncIterator]?.bind(runner);
  if (iterate) {
    runner[Symbol.asyncIterator] = () => {
      const iterator = iterate();
      const stop = iterator.return?.bind(iterator);
      iterator.return = async (value: unknown) => {
        hasReaderLeft = true;
        return stop?.(value) ?? { done: true, value };
      };
      return iterator;
    };
  }

  // A listener for errors would keep the runner from reporting an error that the service ignores.
  let error: unknown;
  const emit = runner._emit?.bind(runner);
  runner._emit = (name: string, ...values: unknown[]) => {
    if (name === "error") error = values[0];
    return emit?.(name, ...values);
  };

  const reader = new ChunkReader(request, role, performance.now(), () => true);
  let hasCompletion = earlierCompletions.length > 0;
  for (const name of ["chunk", "event"]) runner.on(name, (chunk: unknown) => reader.read(chunk));
  runner.on("functionToolCallResult", () => reader.noteToolResult());
  runner.on("chatCompletion", (completion: unknown) => {
    if (!reader.reply) readWhole(completion, reader.add());
    reader.reply = undefined;
    hasCompletion = true;
  });
  runner.on("end", () => {
    if (runner.errored && !hasReaderLeft)
      reader.interrupt(error, runner.aborted ? runner.controller?.signal : undefined);
    else if (reader.reply && hasReaderLeft) reader.leave();
    else if (reader.reply) reader.finish();
    else if (!hasCompletion) request.add(role).finishUnread();
    reader.release();
  });
}

function readWhole(response: unknown, reply: Reply): void {
  reply.source = response;
  read(response, reply);
  if (reply.isRecognised || reply.failed) reply.isComplete = true;
  else reply.finishUnread();
}

/** A structured answer can have fields such as `model` or `choices`, so common field names alone prove nothing. */
function isOpenAi(body: Json): boolean {
  if (body.object === "response") return hasAny(body, "output", "usage", "error");
  if (/^(chat\.completion(\.chunk)?|text_completion)$/.test(body.object)) return true;
  const choice = body.choices?.[0];
  const hasMessage = hasAny(choice?.delta ?? choice?.message, "role", "content", "tool_calls", "refusal");
  return hasMessage || hasAny(choice, "finish_reason") || typeof body.usage?.prompt_tokens === "number";
}

/** Of Anthropic's messages, only the model and the bill are read. Its tool runner is a stream of such messages. */
function isAnthropicMessage(body: Json): boolean {
  return body?.type === "message" && typeof body.usage?.input_tokens === "number";
}

function hasAny(value: unknown, ...fields: string[]): boolean {
  return fields.some((field) => field in Object(value));
}

function read(item: Json, reply: Reply): void {
  reply.origin = item;
  try {
    const isEvent = /^response\./.test(item.type); // of the Responses API; some have the response so far
    const body = isEvent ? (item.response ?? {}) : item;
    const isRecognised = isEvent || isOpenAi(body);
    reply.isRecognised ||= isRecognised;
    if (!isRecognised && !isAnthropicMessage(body)) {
      const isError = body.error && (reply.isRecognised || body.error.message || Object.keys(body).length === 1);
      reply.failed ||= Boolean(isError) || item.type === "error";
      if (typeof body.usage?.input_tokens === "number") readUsage(body.usage, reply); // as of an image
      return;
    }

    reply.id = body.id || reply.id;
    reply.usage.model = body.model || reply.usage.model;
    reply.usage.serviceTier = body.service_tier ?? reply.usage.serviceTier;
    if (OWN_SERVER.test(body.system_fingerprint)) reply.unlistedFee = "your own server";
    reply.failed ||= Boolean(body.error);
    if (item.delta) reply.noteOutput();
    if (body.choices || body.object === "chat.completion") reply.noteContent(false);
    if (/^response\.(output_text|audio)\.delta$/.test(item.type)) reply.noteContent(item.delta);
    if (item.type === "response.output_item.done") readBlock(item.item, reply);
    for (const choice of body.choices ?? []) readChoice(choice, reply);
    if (body.object === "response") readOutput(body, reply);
    if (body.usage) readUsage(body.usage, reply);
    else if (body.timings) readTimings(body.timings, reply);
    if (!isRecognised) readServerTools(body, reply);
  } catch {
    // Fields in an unexpected format stay unknown; the service must still get its response.
  }
}

function readChoice(choice: Json, reply: Reply): void {
  const { delta, message, text, error, finish_reason, provider_specific_fields } = choice;
  const { content, refusal, tool_calls, function_call, audio, images } = delta ?? message ?? {};
  if (delta && (content || refusal || tool_calls)) reply.noteOutput();
  if (refusal) reply.ending = "refused";
  readContent(content ?? text, reply);
  reply.noteContent(audio ?? images?.length);
  if (tool_calls?.length || function_call) reply.noteToolCall();
  reply.failed ||= Boolean(error);
  if (finish_reason) reply.finish(finish_reason);
  reply.noteNativeReason(choice.native_finish_reason ?? provider_specific_fields?.native_finish_reason);
}

function readOutput({ status, output, incomplete_details, tool_usage }: Json, reply: Reply): void {
  if (status === "queued" || status === "in_progress") return;
  readContent(output, reply);
  const isSearch = ({ type, action }: Json) => type === "web_search_call" && (action?.type ?? "search") === "search";
  // One item may stand for several billed searches, or for none.
  reply.extras.web_searches = tool_usage?.web_search?.num_requests ?? output?.filter(isSearch).length;
  const types: string[] = output?.map(({ type }: Json) => type) ?? [];
  reply.unlistedFee ??= billedTool(types.filter((type) => TOOL_ITEM.test(type)));
  reply.finish(incomplete_details?.reason ?? status);
}

function readServerTools({ content }: Json, reply: Reply): void {
  const uses = content?.filter(({ type }: Json) => type === "server_tool_use") ?? [];
  reply.unlistedFee ??= billedTool(uses.map(({ name }: Json) => name));
}

/** Reads a text, or a list of typed blocks. */
function readContent(content: Json, reply: Reply): void {
  const isList = Array.isArray(content);
  reply.noteContent(!isList && content);
  if (isList) for (const block of content) readBlock(block, reply);
}

/** A block of an unknown type counts as an answer, so that new media do not fail requests. */
function readBlock({ type, text, content }: Json, reply: Reply): void {
  if (type === "text" || type === "output_text") reply.noteContent(text);
  else if (type === "message") readContent(content, reply);
  else if (type === "refusal") reply.ending = "refused";
  else if (OWN_TOOL.test(type)) reply.noteToolCall();
  else reply.noteContent(!PREPARATION.test(type));
}

/** llama.cpp ends each stream with its timings, even without `include_usage`. */
function readTimings({ cache_n = 0, prompt_n = 0, predicted_n }: Json, reply: Reply): void {
  readUsage({ prompt_tokens: cache_n + prompt_n, completion_tokens: predicted_n }, reply);
}

function readUsage(usage: Json, reply: Reply): void {
  const tokens = readTokens(usage);
  if (!tokens) return;
  Object.assign(reply.usage, tokens);
  readFees(usage, reply);
}
