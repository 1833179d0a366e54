/** The state of one user request: its route, its replies, and how and when it ends. */

import type { Route } from "./assignments.ts";
import { type ListedCall, listCall, MAX_LISTED_CALLS, totalsOf } from "./bills.ts";
import { errorType, finishReason, isAbort, isFromModel, isTimeout } from "./errors.ts";
import type { Exposure, Measurements } from "./events.ts";
import { Nesting } from "./nesting.ts";
import type { Pricing } from "./prices.ts";
import { Reply, type Role } from "./reply.ts";
import { Tools } from "./tools.ts";
import { warnOnce } from "./warnings.ts";

/** An `abort` is a deadline or a user who left; its signal does not say which. */
type Interruption = "error" | "abort" | "reader_left";

/** What the client knows of a call that gave no reply. */
interface FailedCall {
  model?: string;
  signal?: AbortSignal;
  beganAt?: number;
}

/** The routes that answer without a model. Any other name may be that of a private model. */
const NO_MODEL = /^(static\/.*|(faq|canned|apology|static|template|rules|human|none)([-_:/ ]\D*)?)$/i;

/** How long an SDK may take to start or continue a stream by itself, without a reader. */
const GRACE_MS = 1_000;

export class Request {
  readonly beganAt = new Date();
  /** The same moment by `performance.now()`, like the other times. */
  readonly startedAt = performance.now();
  readonly nesting = new Nesting();
  readonly tools = new Tools();
  readonly settings: Record<string, string> = {};
  readonly replies: Record<Role, Reply[]> = { step: [], helper: [] };
  /** Whether a middleware sees all model calls, so that any other error is no failed call. */
  seesAllCalls = false;
  route: Route;
  /** The version that the run was given. A fallback keeps it. */
  promptVersion?: string;
  /** Whether the service has reported the route explicitly. */
  isReported = false;
  /** Whether the service has reported an answer, with or without its usage. */
  isExecuted = false;
  /** Whether a model's endpoint was called after the latest known call. */
  hasUnreportedCall = false;
  isCached = false;
  fellBack = false;
  /** The reply that the user gets, unless the service has reported another route since. */
  #answer?: Reply;
  /** Why the last attempt was interrupted, if it was. */
  #problem?: Interruption;
  /** Whether that interruption is among the calls, so that an error which wraps it is no further call. */
  #isProblemListed = false;
  #errorType?: string;
  /** The replies and the calls that gave none, in order. */
  #calls: Reply[] = [];
  #listedErrors?: WeakSet<object>;
  readonly #promised: Route;
  readonly #allowsEmpty: boolean;
  #activeAt = this.startedAt;
  #repliedAt?: number;
  #readerLeftAt?: number;
  #pendingModelReads = 0;
  #idleMs = 0;
  #onOver?: () => void;
  readonly #holds = new Set<{ isBusy: () => boolean }>();
  #idle?: NodeJS.Timeout;
  #onEnd?: () => void;

  constructor(promised: Route, allowsEmpty: boolean, onEnd: () => void) {
    this.#allowsEmpty = allowsEmpty;
    this.route = this.#promised = promised;
    this.#onEnd = onEnd;
  }

  get hasRun(): boolean {
    return this.isReported || this.replies.step.length > 0 || this.#problem !== undefined;
  }

  get hasEnded(): boolean {
    return !this.#onEnd;
  }

  /** Whether its handler, a stream or a model call is under way. */
  get isHeld(): boolean {
    return this.#holds.size > 0;
  }

  /** When the user had the answer or left, or the request was interrupted. */
  get endedAt(): number {
    const repliedAt = this.ending === "answered" ? this.#repliedAt : undefined;
    return repliedAt ?? this.#readerLeftAt ?? this.#activeAt;
  }

  /** Resolves when the request has ended, or its handler has returned without calling a model. */
  untilOver(): Promise<void> {
    return new Promise((resolve) => {
      const check = setInterval(() => this.isHeld || this.#onOver?.(), GRACE_MS);
      this.#onOver = () => {
        clearInterval(check);
        resolve();
      };
    });
  }

  /** `beganAt` is when the call was sent, if the client has seen that. */
  add(role: Role, beganAt?: number): Reply {
    const reply = new Reply(role, role === "step" ? this.route.modelRoute : undefined);
    this.#append(reply, beganAt);
    this.replies[role].push(reply);
    if (role === "step") {
      this.#answer = reply;
      this.#problem = this.#errorType = this.#repliedAt = undefined;
      this.#isProblemListed = false;
    }
    this.noteActivity();
    return reply;
  }

  /** Adds a call. Unless its start was seen, it began when the previous call or tool ended. */
  #append(reply: Reply, beganAt?: number): void {
    reply.beganAt = beganAt ?? this.tools.skip(this.#calls.at(-1)?.endedAt ?? this.startedAt);
    this.#calls.push(reply);
    this.hasUnreportedCall = false;
  }

  report(route: Route): void {
    this.route = route;
    this.isReported = true;
    this.#answer = this.#problem = this.#errorType = undefined;
    this.#isProblemListed = false;
    this.noteActivity();
  }

  /** Records that an attempt was interrupted. */
  fail(error: unknown, signal?: AbortSignal): void {
    if (isTimeout(error) || isTimeout(signal?.reason)) this.#problem = "error";
    else this.#problem ??= isAbort(error, signal) ? "abort" : "error";
    if (!isAbort(error, signal)) this.#errorType ??= errorType(signal?.aborted ? signal.reason : error);
    this.noteActivity();
  }

  /**
   * Records an error of the handler. It is a failed call, unless the client has already seen that call fail.
   *
   * Once a model has answered, the error may be the service's own, such as that of its JSON parser or database.
   */
  failHandler(error: unknown): void {
    const isOfAnswer = this.#answer?.failed || this.#answer?.isComplete === false;
    const hasAnswered = this.isExecuted || this.replies.step.some((reply) => !reply.failed);
    const isOfService = this.seesAllCalls || (hasAnswered && !this.hasUnreportedCall && !isFromModel(error));
    const isNewCall = !(this.#isProblemListed || isOfService || isOfAnswer || isAbort(error));
    if (isNewCall || finishReason(error)) this.failCall("step", error);
    else this.fail(error);
  }

  /** Records the error of a model call that gave no reply. Earlier replies were then only steps towards an answer. */
  failCall(role: Role, error: unknown, { model, signal, beganAt }: FailedCall = {}): void {
    const isNew = this.claim(error);
    const reason = finishReason(error);
    if (reason) {
      if (isNew) this.add(role, beganAt).finish(reason);
      return;
    }

    if (isNew && !isAbort(error, signal)) {
      const failure = new Reply(role, model ?? (role === "step" ? this.route.modelRoute : undefined));
      failure.origin = error;
      failure.fail(errorType(signal?.aborted ? signal.reason : error));
      this.#append(failure, beganAt);
      if (role === "step") this.#errorType = failure.errorType;
    }
    if (role === "step") this.failAttempt(error, signal);
  }

  /** Like `failCall`, for a call that the client has observed. What the SDK then throws may be another object. */
  failObservedCall(...failure: Parameters<Request["failCall"]>): void {
    this.failCall(...failure);
    this.#isProblemListed ||= failure[0] === "step" && this.#problem === "error";
  }

  /** Returns whether the request sees this error for the first time, also as the cause of another error. */
  claim(error: unknown): boolean {
    if (!(error instanceof Error)) return true;
    this.#listedErrors ??= new WeakSet();
    const isNew = !this.#listedErrors.has(error) && !this.#listedErrors.has(error.cause as object);
    this.#listedErrors.add(error);
    return isNew;
  }

  /** Records that the reader has cancelled a stream or left its loop. */
  noteReaderLeft(reason?: unknown): void {
    this.#problem ??= isTimeout(reason) ? "error" : "reader_left";
    if (this.#idle && this.#idleMs > GRACE_MS) this.#startIdleTimer(GRACE_MS);
    this.noteActivity();
    this.#readerLeftAt ??= this.#activeAt;
  }

  /** Records that the user gets the answer now. If its stream goes on, the user waits until that ends. */
  noteReplied(): void {
    this.noteActivity();
    if (this.#answer?.isComplete !== false) this.#repliedAt = this.#activeAt;
  }

  /** Waits for a model's next chunk. That shows that the service still reads the model, even if its user has left. */
  async awaitModel<T>(next: PromiseLike<T>): Promise<T> {
    this.#pendingModelReads += 1;
    try {
      return await next;
    } finally {
      this.#pendingModelReads -= 1;
    }
  }

  /** Records that a step has broken off. Earlier replies were then only steps towards an answer. */
  failAttempt(error: unknown, signal?: AbortSignal): void {
    if (this.#answer) this.#answer.isIntermediate = true;
    this.fail(error, signal);
  }

  noteActivity(): void {
    this.#activeAt = performance.now();
    this.restartIdleTimer();
  }

  restartIdleTimer(): void {
    this.#idle?.refresh();
  }

  /** Keeps the request open until the returned function is called. While a holder is busy, the request is not idle. */
  hold(isBusy = () => false): () => void {
    const hold = { isBusy };
    this.#holds.add(hold);
    return () => {
      this.#holds.delete(hold);
      this.restartIdleTimer();
      if (!this.#holds.size && this.hasRun) this.end(); // if nothing has run, a stream may be about to start
    };
  }

  /** No event reports that a stream is no longer read, so a request counts as abandoned after this idle time. */
  abandonAfter(idleMs: number): void {
    this.#idleMs = idleMs;
    if (!this.hasEnded) this.#startIdleTimer(idleMs);
  }

  #startIdleTimer(delayMs: number): void {
    clearTimeout(this.#idle);
    this.#idle = setTimeout(() => {
      const awaitsModel = this.#pendingModelReads > 0 && performance.now() - this.#activeAt < this.#idleMs;
      const isInGrace = delayMs < this.#idleMs;
      if ((isInGrace && awaitsModel) || [...this.#holds].some((hold) => hold.isBusy())) this.restartIdleTimer();
      else this.abandon();
    }, delayMs).unref();
  }

  abandon(): void {
    if (this.#holds.size) this.#problem ??= "reader_left";
    this.end();
  }

  end(): void {
    const onEnd = this.#onEnd;
    clearTimeout(this.#idle);
    this.#onEnd = this.#idle = undefined;
    onEnd?.();
    this.nesting.end();
    this.#onOver?.();
  }

  /** A request is cancelled if it was aborted before its answer was whole, or its reader left before any output. */
  get ending(): "answered" | "failed" | "cancelled" {
    const answer = this.#answer;
    if (this.#problem === "error" || answer?.failed || this.#isEmpty) return "failed";
    if (!answer) {
      const hasReportedAnswer = this.isReported && this.#problem !== "abort";
      return this.#problem && !hasReportedAnswer ? "cancelled" : "answered";
    }
    if (answer.isComplete) return this.#problem && answer.isIntermediate ? "cancelled" : "answered";
    const hasOutput = answer.firstTokenAt !== undefined && !answer.isIntermediate;
    return hasOutput && this.#problem !== "abort" ? "answered" : "cancelled";
  }

  /** Whether the last reply is empty, and the tool-calling steps that led to it had no text or media either. */
  get #isEmpty(): boolean {
    if (this.#allowsEmpty || !this.#answer?.isEmpty) return false;
    const earlier = this.replies.step.slice(0, -1);
    const sameTurn = earlier.slice(earlier.findLastIndex((reply) => !reply.callsTool) + 1);
    return !sameTurn.some((reply) => reply.hasContent);
  }

  exposure(): Exposure {
    const answer = this.#answer;
    const stepModels = answer ? modelsOf(this.replies.step) : [];
    const modelRoute = this.#strayModel(stepModels) ?? answer?.usage.model ?? this.route.modelRoute;
    const settings = { ...this.settings };
    for (const [name, models] of Object.entries({ stepModels, helperModels: modelsOf(this.replies.helper) })) {
      const others = new Set(models.filter((model) => model !== modelRoute));
      if (others.size) settings[name] = [...others].sort().join(",");
    }
    const errorType = answer?.errorType ?? this.#errorType;
    return { ...this.route, modelRoute, fallbackUsed: this.fellBack, ending: this.ending, errorType, settings };
  }

  /** The model of the latest step, or else of the latest helper call. */
  get lastModel(): string | undefined {
    const last = this.#calls.findLast((reply) => reply.role === "step") ?? this.#calls.at(-1);
    return last?.usage.model ?? last?.triedModel;
  }

  /** Marks the calls that inner runs have published, and tells outer runs of the others. Call it before `measure`. */
  shareCalls(eventId: string): void {
    for (const reply of this.#calls) reply.repeats = this.nesting.takeOriginal(reply);
    for (const [index, reply] of this.#calls.entries())
      if (!reply.repeats) this.nesting.announce(reply, `${eventId}/${index + 1}`);
  }

  /** Leaves out the calls that inner runs have published. Returns whether these were all its calls. */
  removeRepeats(): boolean {
    const hadCalls = this.#calls.length > 0;
    const repeats = new Set(this.#calls.filter((reply) => this.nesting.takeOriginal(reply)));
    const isOwn = (reply: Reply) => !repeats.has(reply);
    this.#calls = this.#calls.filter(isOwn);
    for (const role of ["step", "helper"] as const) this.replies[role] = this.replies[role].filter(isOwn);
    return hadCalls && !this.#calls.length;
  }

  /** Returns the metrics of all model calls, and their list unless one call describes the request. */
  measure(pricing: Pricing): Measurements {
    const { modelRoute = "" } = this.route;
    const isUnread = this.#hasUnreadAnswer;
    const isModel = isUnread && (modelRoute === this.#promised.modelRoute || pricing.isKnownModel(modelRoute));
    const isOfModel = isModel || (isUnread && !NO_MODEL.test(modelRoute));
    if (isOfModel && !isModel && this.#calls.some((reply) => !reply.isUnbilled))
      warnOnce("a request has no cost: its route has no usage; pass it, or report static/NAME if it is no model");
    const replies = isOfModel ? [...this.#calls, this.#unreadAnswer()] : this.#calls;
    const calls = replies.map((reply) => listCall(reply, this.#endingOf(reply), pricing));
    // Failed steps then make the totals unknown. Otherwise a timeout and an apology would look cheap.
    const billed = calls.filter((call, index) => !replies[index]?.isUnbilled || (isUnread && !call.helper));
    const replyCount = this.replies.step.length + this.replies.helper.length;
    const since = (time = Number.NaN) => Math.round((time - this.startedAt) * 1000) / 1000;
    const ending = this.#answer?.failed ? undefined : this.#answer?.ending;
    const metrics = {
      latencyMs: since(this.endedAt),
      timeToFirstTokenMs: since(this.#answer?.firstTokenAt),
      ...(billed.length || this.isCached ? totalsOf(billed, replies) : {}), // 0 would make failures look cheap
      modelCalls: replyCount || this.isCached ? replyCount : undefined,
      refused: ending && ending === "refused",
      filtered: ending && ending === "filtered",
      truncated: ending && ending === "truncated",
      empty: ending || this.#isEmpty ? this.#isEmpty : undefined,
      abandoned: (this.#answer && this.ending === "answered" && !this.#answer.isComplete) || undefined,
    };
    return { metrics, calls: this.#needsList(calls) ? calls : undefined };
  }

  #needsList([first, ...others]: ListedCall[]): boolean {
    if (!first) return this.isCached;
    if (others.length) return others.length < MAX_LISTED_CALLS;
    const { ending } = this;
    if (first.helper || first.repeats || (first.ending === "cancelled") !== (ending === "cancelled")) return true;
    if ((first.ending === "failed" || first.ending === "empty") !== (ending === "failed")) return true;
    return this.fellBack && !this.#answer && !isSameModel(first.model, this.route.modelRoute);
  }

  /** Whether the service has reported the route of an answer, but no response or usage. */
  get #hasUnreadAnswer(): boolean {
    const last = this.replies.step.at(-1);
    const isAnswerRead = last && (last === this.#answer || (last.isComplete && !last.failed && !last.isIntermediate));
    return this.isReported && !this.isCached && !isAnswerRead && this.ending === "answered";
  }

  #unreadAnswer(): Reply {
    const reply = new Reply("step", this.route.modelRoute);
    reply.isComplete = true;
    return reply;
  }

  /** Returns the `ending` of a listed call; undefined if it was answered. */
  #endingOf(reply: Reply): string | undefined {
    if (reply.failed) return "failed";
    if (reply === this.#answer && this.#isEmpty) return "empty";
    if (reply.isComplete) return reply.ending === "finished" ? undefined : reply.ending;
    if (reply !== this.#answer) return reply.firstTokenAt === undefined ? "cancelled" : "abandoned";
    if (this.ending === "failed") reply.errorType ??= this.#errorType;
    return this.ending === "answered" ? "abandoned" : this.ending;
  }

  /** Returns an unassigned model that answered an earlier step, if the assigned model gave the final answer. */
  #strayModel(models: string[]): string | undefined {
    const isAssigned = (model?: string) => isSameModel(model, this.#promised.modelRoute);
    return isAssigned(models.at(-1)) ? models.find((model) => !isAssigned(model)) : undefined;
  }
}

/** Returns whether a response names a route's model, perhaps with a provider or a date, or as its file. */
function isSameModel(model: string | undefined, route: string | undefined): boolean {
  const bare = (name = "") => name.replace(/(\.gguf|\/)$/, "").replace(/^.*\//, "");
  return [bare(model), bare(model).replace(/[-@][0-9][0-9-]{2,}$/, "")].includes(bare(route));
}

function modelsOf(replies: Reply[]): string[] {
  return replies.flatMap(({ failed, usage }) => (failed ? [] : (usage.model ?? [])));
}
