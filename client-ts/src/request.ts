/** The state of one user request: its route, its replies, and how and when it ends. */

import type { Route } from "./assignments.ts";
import type { Exposure, Metrics } from "./events.ts";
import type { Pricing } from "./prices.ts";
import { Reply, type Role } from "./reply.ts";

/** An `abort` is a deadline or a user who left; its signal does not say which. */
type Interruption = "error" | "abort" | "reader_left";

/** How long an SDK may take to start or continue a stream by itself, without a reader. */
const GRACE_MS = 1_000;

export class Request {
  readonly beganAt = new Date();
  /** The same moment by `performance.now()`, like the other times. */
  readonly startedAt = performance.now();
  readonly settings: Record<string, string> = {};
  readonly replies: Record<Role, Reply[]> = { step: [], helper: [] };
  route: Route;
  /** Whether the service has reported the route explicitly. */
  isReported = false;
  isCached = false;
  fellBack = false;
  /** The reply that the user gets, unless the service has reported another route since. */
  #answer?: Reply;
  /** Why the last attempt was interrupted, if it was. */
  #problem?: Interruption;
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

  add(role: Role): Reply {
    const reply = new Reply();
    this.replies[role].push(reply);
    if (role === "step") {
      this.#answer = reply;
      this.#problem = this.#repliedAt = undefined;
    }
    this.noteActivity();
    return reply;
  }

  report(route: Route): void {
    this.route = route;
    this.isReported = true;
    this.#answer = this.#problem = undefined;
    this.noteActivity();
  }

  /** Records the error of an attempt. A timeout is a failure, even if it arrives through an abort signal. */
  fail(error: unknown, signal?: AbortSignal): void {
    const wasAborted = signal?.aborted || /AbortError/.test(namesOf(error));
    const hasTimedOut = isTimeout(error) || isTimeout(signal?.reason);
    if (hasTimedOut) this.#problem = "error";
    else this.#problem ??= wasAborted ? "abort" : "error";
    this.noteActivity();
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

  /** Records the error of a model call that gave no reply. Earlier replies were then only steps towards an answer. */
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
    return { ...this.route, modelRoute, fallbackUsed: this.fellBack, ending: this.ending, settings };
  }

  /** Returns the metrics of all model calls. A total is unknown if any call's value is unknown. */
  measure(pricing: Pricing): Metrics {
    const replies = [...this.replies.step, ...this.replies.helper];
    const usages = replies.map((reply) => reply.billedUsage);
    const total = (parts: (number | undefined)[]) =>
      parts.length || this.isCached ? parts.reduce((sum: number, part) => sum + (part ?? Number.NaN), 0) : undefined;
    const since = (time = Number.NaN) => Math.round((time - this.startedAt) * 1000) / 1000;
    const ending = this.#answer?.failed ? undefined : this.#answer?.ending;
    return {
      latencyMs: since(this.endedAt),
      timeToFirstTokenMs: since(this.#answer?.firstTokenAt),
      inputTokens: total(usages.map((usage) => usage.inputTokens)),
      outputTokens: total(usages.map((usage) => usage.outputTokens)),
      estimatedCost: total(replies.map((reply) => pricing.costOf(reply))),
      modelCalls: total(usages.map(() => 1)),
      refused: ending && ending === "refused",
      filtered: ending && ending === "filtered",
      truncated: ending && ending === "truncated",
      empty: ending || this.#isEmpty ? this.#isEmpty : undefined,
    };
  }

  /** Returns an unassigned model that answered an earlier step, if the assigned model gave the final answer. */
  #strayModel(models: string[]): string | undefined {
    const bare = (model = "") => model.replace(/(\.gguf|\/)$/, "").replace(/^.*\//, "");
    const assigned = bare(this.#promised.modelRoute);
    const isAssigned = (model?: string) =>
      [bare(model), bare(model).replace(/[-@][0-9][0-9-]{2,}$/, "")].includes(assigned);
    return isAssigned(models.at(-1)) ? models.find((model) => !isAssigned(model)) : undefined;
  }
}

function modelsOf(replies: Reply[]): string[] {
  return replies.flatMap(({ failed, usage }) => (failed ? [] : (usage.model ?? [])));
}

/** Returns an error's name and class name, because all errors of the openai package have the name `Error`. */
function namesOf(error: unknown): string {
  return error instanceof Error ? `${error.name} ${error.constructor.name}` : "";
}

function isTimeout(error: unknown): boolean {
  return error instanceof Error && /TimeoutError/.test(`${namesOf(error)} ${namesOf(error.cause)}`);
}
