/** The methods with which a service reports on the request that it is answering. No method throws an error of its own. */

import { randomUUID } from "node:crypto";
import { ROUTE_FIELDS, type Route } from "./assignments.ts";
import { type EventOptions, type Guardrail, type Metrics, type OutcomeOptions, UNASSIGNED } from "./events.ts";
import type { Evidence } from "./evidence.ts";
import { measure } from "./openai.ts";
import type { Role, Usage } from "./reply.ts";
import type { Request } from "./request.ts";
import type { RunIds } from "./request-ids.ts";
import { TOOL_EVENT } from "./tools.ts";
import { checkOptions } from "./warnings.ts";

const USAGE_FIELDS = [
  "model",
  "inputTokens",
  "outputTokens",
  "cacheReadTokens",
  "cacheWriteTokens",
  "reasoningTokens",
  "serviceTier",
  "cost",
];

export class Run {
  readonly #state: Request;
  readonly #onLateCall: () => void;
  readonly #evidence: Evidence;
  readonly #ids: RunIds;

  constructor(request: Request, onLateCall: () => void, evidence: Evidence, ids: RunIds) {
    this.#state = request;
    this.#onLateCall = onLateCall;
    this.#evidence = evidence;
    this.#ids = ids;
  }

  /** The ID of the run's request, to pass with later feedback. */
  get userRequestId(): string | undefined {
    return this.#ids.byRequest()[0]?.[1].userRequestId;
  }

  /** Records an outcome of the run's request, now or later; see `Evidence.outcome`. */
  outcome(event: string, metrics?: Metrics, options?: OutcomeOptions): void {
    const isCorrection = Number.isFinite(options?.version); // it stays invalid without an ID
    const eventId = options?.eventId ?? (isCorrection ? undefined : randomUUID()); // the copies for all flags share it
    for (const [unit, ids] of this.#ids.byRequest())
      this.#evidence.outcome(unit, event, metrics, { ...options, ...ids, ...this.#markOf(unit), eventId });
  }

  /** Records the result of a check of the run's request, now or later; see `Evidence.guardrail`. */
  guardrail(name: string, value: number | boolean, options: Guardrail): void {
    const eventId = options?.eventId ?? randomUUID();
    for (const [unit, ids] of this.#ids.byRequest())
      this.#evidence.guardrail(unit, name, value, { ...options, ...ids, ...this.#markOf(unit), eventId });
  }

  /**
   * Runs one of the service's tools, and passes on its result or error: `await run.tool("refund", () => refund(id))`.
   *
   * It is published as an outcome `ai_tool_call`, with its duration and the class of its error. Its time is no part of
   * the next model call's latency.
   */
  tool<T>(name: string, action: () => PromiseLike<T>): Promise<T>;
  tool<T>(name: string, action: () => T): T;
  tool(name: string, action: () => unknown): unknown {
    return this.#state.tools.measure(action, (metrics, errorType) =>
      this.outcome(TOOL_EVENT, metrics, { attributes: { tool: name, ...(errorType && { errorType }) } }),
    );
  }

  /** `unit` is a bare ID if the run has no assignment. */
  #markOf(unit: unknown): EventOptions {
    return { [UNASSIGNED]: typeof unit === "string" && !this.#state.nesting.sharesAssignedRequest };
  }

  get #request(): Request {
    if (this.#state.hasEnded) this.#onLateCall();
    return this.#state;
  }

  /** Measures a response of the openai package, its stream or its promise, and returns it. */
  answered<T>(response: T): T {
    return this.#measure(response, "step");
  }

  /** Measures a helper call, such as a classifier: its tokens and cost count, but it is not the route. */
  used<T>(response: T): T {
    return this.#measure(response, "helper");
  }

  /** Reports a call of any other model client. Omitted parts of the route keep their assigned values. */
  executed(route: Route, usage?: Usage): void {
    checkOptions("the route of run.executed()", route, ROUTE_FIELDS);
    checkOptions("the usage of run.executed()", usage, USAGE_FIELDS);
    const request = this.#request;
    request.report({ ...request.route, ...route });
    request.isExecuted = true;
    request.hasUnreportedCall = false;
    if (usage) {
      const reply = request.add("step");
      reply.usage = { model: request.route.modelRoute, ...usage };
      reply.isComplete = true;
    }
  }

  /** Reports the fallback that runs instead of the assigned route. */
  fellBack(route: Route): void {
    this.#request.report({ promptVersion: this.#state.promptVersion, ...route });
    this.#request.fellBack = true;
  }

  /** Reports that a cache has answered: the model is `cache`, and only helper calls cost anything. */
  cached(): void {
    this.executed({ modelRoute: "cache" });
    this.#request.isCached = true;
  }

  /** Reports that the user gets the answer now, for example after a check of it. The latency then ends here. */
  replied(): void {
    this.#request.noteReplied();
  }

  /** Reports settings that ran, such as `{ reasoningEffort: "high" }`. */
  configured(settings: Record<string, string | number | boolean | undefined>): void {
    for (const [name, value] of Object.entries(settings ?? {})) {
      if (["string", "number", "boolean"].includes(typeof value)) this.#request.settings[name] = String(value);
    }
  }

  /**
   * Reports that the user gets no answer unless another call follows, as when an agent reaches its last step.
   *
   * With an `error`, it reports a failed call that the client has not seen. `model` defaults to the route's model.
   */
  failed(error?: unknown, options?: { model?: string; helper?: boolean }): void {
    checkOptions("run.failed()", options, ["model", "helper"]);
    if (error === undefined) this.#request.fail(undefined);
    else this.#request.failCall(options?.helper ? "helper" : "step", error, { model: options?.model });
  }

  #measure<T>(response: T, role: Role): T {
    try {
      measure(response, this.#request, role);
    } catch {
      // The service must get its response, even if it is frozen.
    }
    return response;
  }
}
