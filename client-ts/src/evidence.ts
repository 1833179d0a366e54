/** The interface for services. Nothing here waits for Kafka or throws in the request path. */

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { AiSdk, type Middleware } from "./ai-sdk.ts";
import type { Assignment } from "./assignments.ts";
import * as events from "./events.ts";
import { loadListPrices, type Prices } from "./prices.ts";
import type { Counts, Message, Publisher } from "./publisher.ts";
import { Request } from "./request.ts";
import { Run } from "./run.ts";

export interface EvidenceOptions {
  /** Asked before the list prices. */
  prices?: Prices;
  /** After this long without activity, a stream counts as abandoned. Default: five minutes. */
  idleMs?: number;
}

/** An assignment, or a unit ID where the flag is not known. Without either, nothing is recorded. */
type Unit = Assignment | string | null | undefined;

const HEARTBEAT_INTERVAL_MS = 10_000;
const HEARTBEAT_DURATION_MS = 3_600_000;

/** Records exposures, outcomes and guardrails. A service needs one. */
export class Evidence {
  readonly #publisher: Publisher;
  readonly #prices: Prices[];
  readonly #idleMs: number;
  readonly #current = new AsyncLocalStorage<Request>();
  readonly #open = new Set<Request>();
  readonly #exposedAt = new Map<string, number>();
  #heartbeatAt = 0;
  #aiSdk?: AiSdk;

  constructor(publisher: Publisher, { prices, idleMs = 300_000 }: EvidenceOptions = {}) {
    this.#publisher = publisher;
    this.#prices = [...(prices ? [prices] : []), ...loadListPrices()];
    this.#idleMs = idleMs;
  }

  /** Calls the handler of one request, and returns or throws what it does. The run lasts until its streams end. */
  run<T>(assignment: Assignment | null | undefined, handler: (run: Run) => T, options?: { traceId?: string }): T {
    const request: Request = new Request({ ...assignment?.promised }, () => {
      this.#open.delete(request);
      this.#record(assignment, request, options?.traceId);
    });
    this.#open.add(request);

    const release = request.hold();
    const returned = <V>(value: V) => {
      release();
      request.abandonAfter(this.#idleMs);
      return value;
    };
    const threw = (error: unknown) => {
      request.fail(error);
      request.end();
      throw error;
    };
    try {
      const result = this.#current.run(request, handler, new Run(request));
      return result instanceof Promise ? (result.then(returned, threw) as T) : returned(result);
    } catch (error) {
      return threw(error);
    }
  }

  /** Returns middleware for `wrapLanguageModel`. A `helper`, such as a classifier, adds cost but is not the route. */
  middleware(options?: { helper?: boolean }): Middleware {
    this.#aiSdk ??= new AiSdk(() => this.#current.getStore());
    return this.#aiSdk.middleware(options?.helper ? "helper" : "step");
  }

  /** Records numbers and booleans by the field names that the flag file's metrics read, at any time after the run. */
  outcome(unit: Unit, event: string, metrics: events.Metrics = {}, options: events.EventOptions = {}): void {
    this.#publish(unit, (known) => {
      for (const [name, value] of Object.entries(metrics)) {
        if (!events.isValue(value ?? 0)) this.#publisher.skip("odd_value", `${name} should be a number or a boolean`);
      }
      return [events.outcome(known, event, metrics, options)];
    });
  }

  /** Records the result of a check for something that must not happen. */
  guardrail(unit: Unit, name: string, value: number | boolean, options: events.Guardrail): void {
    this.#publish(unit, (known) => [events.guardrail(known, name, value, options)]);
  }

  counts(): Counts {
    return structuredClone(this.#publisher.counts);
  }

  /** Waits until nothing is queued, for at most `timeoutMs`; returns how many events still are. */
  async flush(timeoutMs = 10_000): Promise<number> {
    const deadline = performance.now() + timeoutMs;
    do await sleep(5);
    while (this.#publisher.counts.queued && performance.now() < deadline);
    return this.#publisher.counts.queued;
  }

  /** Records the runs that are still open as abandoned, and flushes. Call it before the process ends. */
  close(timeoutMs?: number): Promise<number> {
    for (const request of this.#open) request.abandon();
    return this.flush(timeoutMs);
  }

  #record(assignment: Assignment | null | undefined, request: Request, traceId?: string): void {
    if (!request.hasRun) {
      this.#publisher.skip("not_executed", "use evidence.middleware(), run.answered() or run.executed() in the run");
      return;
    }
    this.#publish(assignment, (known) => {
      const eventId = randomUUID();
      this.#exposedAt.set(known.flagKey, Date.now());
      return [
        events.exposure(known, { ...request.exposure(), traceId }, { eventId, at: request.beganAt }),
        events.outcome(known, "ai_model_call", request.measure(this.#prices), { eventId: `${eventId}.call` }),
      ];
    });
    if (!assignment && request.ending === "answered") this.#sendHeartbeats(Date.now());
  }

  /** Shows that the service still answers after a flag has stopped assigning, so that a rollback can be verified. */
  #sendHeartbeats(now: number): void {
    if (now - this.#heartbeatAt < HEARTBEAT_INTERVAL_MS) return;
    for (const [flagKey, exposedAt] of this.#exposedAt) {
      if (now - exposedAt >= HEARTBEAT_INTERVAL_MS && now - exposedAt < HEARTBEAT_DURATION_MS) {
        this.outcome(`flag:${flagKey}`, "ai_heartbeat");
        this.#heartbeatAt = now;
      }
    }
  }

  #publish<U>(unit: U | null | undefined, build: (unit: U) => Message[]): void {
    try {
      if (unit) for (const message of build(unit)) this.#publisher.publish(message);
      else this.#publisher.skip("no_assignment");
    } catch (error) {
      this.#publisher.drop("invalid", String(error));
    }
  }
}
