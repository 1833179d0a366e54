/** What happens in one request of a user: its route, its replies, and how and when it ends. */

import type { Route } from "./assignments.ts";
import type { Exposure, Metrics } from "./events.ts";
import { costOf, type Prices } from "./prices.ts";
import { Reply, type Role } from "./reply.ts";

export class Request {
  readonly beganAt = new Date();
  readonly settings: Record<string, string> = {};
  readonly replies: Record<Role, Reply[]> = { step: [], helper: [] };
  route: Route;
  /** Whether the service has said what ran. */
  isReported = false;
  isCached = false;
  fellBack = false;
  /** The reply that the user gets, unless the service has reported another route since. */
  #answer?: Reply;
  /** What has stopped the last attempt. */
  #problem?: "error" | "abort";
  readonly #promised: Route;
  readonly #started = performance.now();
  #activeAt = this.#started;
  #holds = 0;
  #idle?: NodeJS.Timeout;
  #onEnd?: () => void;

  constructor(promised: Route, onEnd: () => void) {
    this.route = this.#promised = promised;
    this.#onEnd = onEnd;
  }

  get hasRun(): boolean {
    return this.isReported || this.replies.step.length > 0 || this.#problem !== undefined;
  }

  add(role: Role): Reply {
    const reply = new Reply();
    this.replies[role].push(reply);
    if (role === "step") {
      this.#answer = reply;
      this.#problem = undefined;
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

  /** Takes what an attempt has thrown. The abort error of the openai package has the name `Error`. */
  fail(error: unknown, signal?: AbortSignal): void {
    const names = error instanceof Error ? `${error.name} ${error.constructor.name}` : "";
    this.#problem ??= signal?.aborted || /AbortError|^TimeoutError/.test(names) ? "abort" : "error";
    this.noteActivity();
  }

  /** Takes the error of a model call that gave no reply. Earlier replies were then only steps towards an answer. */
  failAttempt(error: unknown, signal?: AbortSignal): void {
    if (this.#answer) this.#answer.isIntermediate = true;
    this.fail(error, signal);
  }

  noteActivity(): void {
    this.#activeAt = performance.now();
    this.#idle?.refresh();
  }

  /** Keeps the request open until the returned function is called. Its handler and each stream hold it. */
  hold(): () => void {
    let isHeld = true;
    this.#holds += 1;
    return () => {
      if (isHeld) this.#holds -= 1;
      isHeld = false;
      if (!this.#holds && this.hasRun) this.end(); // otherwise a stream may be about to start
    };
  }

  /** Nothing tells of a stream that is no longer read, so it counts as abandoned after a time without activity. */
  abandonAfter(idleMs: number): void {
    if (this.#onEnd) this.#idle = setTimeout(() => this.abandon(), idleMs).unref();
  }

  abandon(): void {
    if (this.#holds) this.#problem ??= "abort";
    this.end();
  }

  end(): void {
    const onEnd = this.#onEnd;
    clearTimeout(this.#idle);
    this.#onEnd = this.#idle = undefined;
    onEnd?.();
  }

  /** A request is cancelled if it was interrupted before any output for the user. */
  get ending(): "answered" | "failed" | "cancelled" {
    const answer = this.#answer;
    if (this.#problem === "error" || answer?.failed) return "failed";
    if (!answer) return this.#problem ? "cancelled" : "answered";
    const wasInterrupted = this.#problem === "abort" || !answer.isComplete;
    const hasOutput = answer.isComplete || answer.firstTokenAt !== undefined;
    return wasInterrupted && (answer.isIntermediate || !hasOutput) ? "cancelled" : "answered";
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

  /** Returns the metrics of all model calls. A total is unknown if one of its parts is. */
  measure(prices: Prices[]): Metrics {
    const usages = [...this.replies.step, ...this.replies.helper].map((reply) => reply.usage);
    const total = (parts: (number | undefined)[]) =>
      parts.length || this.isCached ? parts.reduce((sum: number, part) => sum + (part ?? Number.NaN), 0) : undefined;
    const since = (time = Number.NaN) => Math.round((time - this.#started) * 1000) / 1000;
    const ending = this.#answer?.failed ? undefined : this.#answer?.ending;
    return {
      latencyMs: since(this.#activeAt),
      timeToFirstTokenMs: since(this.#answer?.firstTokenAt),
      inputTokens: total(usages.map((usage) => usage.inputTokens)),
      outputTokens: total(usages.map((usage) => usage.outputTokens)),
      estimatedCost: total(usages.map((usage) => costOf(usage, prices))),
      modelCalls: total(usages.map(() => 1)),
      refused: ending && ending === "refused",
      filtered: ending && ending === "filtered",
      truncated: ending && ending === "truncated",
    };
  }

  /** Returns another model that answered a step, if the assigned one gave the answer and would hide it. */
  #strayModel(models: string[]): string | undefined {
    const bare = (model = "") => model.replace(/^.*\//, "");
    const assigned = bare(this.#promised.modelRoute);
    const isAssigned = (model?: string) =>
      [bare(model), bare(model).replace(/[-@][0-9][0-9-]{2,}$/, "")].includes(assigned);
    return isAssigned(models.at(-1)) ? models.find((model) => !isAssigned(model)) : undefined;
  }
}

function modelsOf(replies: Reply[]): string[] {
  return replies.flatMap(({ failed, usage }) => (failed ? [] : (usage.model ?? [])));
}
