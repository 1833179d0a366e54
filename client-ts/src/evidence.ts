/** The interface for services. Nothing here waits for Kafka or throws in the request path. */

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { AiSdk, type Middleware } from "./ai-sdk.ts";
import { type Assignment, type Assignments, asList, type Id, promisedRoute } from "./assignments.ts";
import { watchEndpoints } from "./endpoints.ts";
import { finishReason } from "./errors.ts";
import * as events from "./events.ts";
import { unfinished } from "./exit.ts";
import { HeartbeatSchedule, takeUndecided } from "./heartbeats.ts";
import { awaitHeaders, isApiPromise } from "./openai.ts";
import { type Prices, Pricing } from "./prices.ts";
import type { Counts, Message, Publisher } from "./publisher.ts";
import { Request } from "./request.ts";
import { RequestIds, RunIds } from "./request-ids.ts";
import { followReturned, type InRun } from "./returned-streams.ts";
import { Run } from "./run.ts";
import { checkOptions, warnOnce } from "./warnings.ts";

const FLUSH_MS = 10_000;
const LONGEST_POLL_MS = 500;
const EVENT_OPTIONS = ["at", "eventId", "userRequestId", "traceId", "attributes"];
const RUN_OPTIONS = ["unitId", "model", "promptVersion", "attributes", "traceId", "userRequestId", "allowEmpty"];

export interface EvidenceOptions {
  /** Your own prices, which take precedence over the list prices. */
  prices?: Prices;
  /** A stream that nobody reads for this long counts as abandoned. Default: five minutes. */
  idleMs?: number;
  /**
   * The function that keeps a serverless process running after its response, such as `after` of Next.js. For each run,
   * outcome and guardrail, it gets a promise that resolves when the events are sent, or after ten seconds of trying.
   */
  waitUntil?: (sent: Promise<void>) => unknown;
}

export interface RunOptions {
  /** The user of a run without an assignment. */
  unitId?: Id;
  /** The model of a failed call, unless an assignment promises one. */
  model?: string;
  /** The version that runs, so that a failed call has it too. It replaces the version that an assignment promises. */
  promptVersion?: string;
  /** They describe the request. An assignment's own attributes take precedence. */
  attributes?: events.Attributes;
  traceId?: Id;
  /** Runs with the same ID are steps or retries of one request, so use a new UUID for each request. */
  userRequestId?: Id;
  /** Whether an empty answer is normal, as in code completion. By default, a request without output has failed. */
  allowEmpty?: boolean;
}

type Handler<T> = (run: Run) => T;

type Maybe<T> = T | null | undefined;

/** Assignments, or a unit ID where the flag is not known. Without either, nothing is recorded. */
type Unit = Assignments | Id;

/** Records exposures, outcomes and guardrails. Create one instance per service. */
export class Evidence {
  readonly #publisher: Publisher;
  readonly #pricing: Pricing;
  readonly #idleMs: number;
  readonly #waitUntil: EvidenceOptions["waitUntil"];
  readonly #current = new AsyncLocalStorage<Request>();
  readonly #open = new Set<Request>();
  readonly #heartbeats = new HeartbeatSchedule();
  readonly #requestIds = new RequestIds();
  readonly #reportOdd: events.Report = (problem) => this.#publisher.skip("odd_value", problem);
  #aiSdk?: AiSdk;

  constructor(publisher: Publisher, options: EvidenceOptions = {}) {
    checkOptions("new Evidence()", options, ["prices", "idleMs", "waitUntil"]);
    const { prices, idleMs = 300_000, waitUntil } = options;
    this.#publisher = publisher;
    this.#pricing = new Pricing(prices);
    this.#idleMs = idleMs;
    this.#waitUntil = waitUntil;
    watchEndpoints(new WeakRef(this.#current));
  }

  /**
   * Calls the handler of one request, and passes on its result or error. The run lasts until its streams end.
   *
   * With several assignments, each flag gets a copy of the events. The copies share their IDs, so they can count once.
   *
   * Pass undefined if a flag gave no assignment, and begin with the handler if the feature has no flag. Such a run
   * publishes one `ai_unassigned_request`. Only undefined also gives the heartbeats that verify a rollback.
   */
  run<T>(assignment: Assignments, handler: Handler<T>, options?: RunOptions): T;
  run<T>(handler: Handler<T>, options?: RunOptions): T;
  run<T>(first: Assignments | Handler<T>, second?: Handler<T> | RunOptions, third?: RunOptions): T {
    if (typeof first === "function") return this.#run([], first, (second as RunOptions) ?? {});
    return this.#run(asList(first), second as Handler<T>, third ?? {});
  }

  /** `assignments` has an element for each flag that was asked. */
  #run<T>(assignments: Maybe<Assignment>[], handler: Handler<T>, options: RunOptions): T {
    checkOptions("evidence.run()", options, RUN_OPTIONS);
    const promised = promisedRoute(assignments);
    promised.modelRoute ??= events.optionalText(options.model, "model", this.#reportOdd);
    const promptVersion = events.optionalText(options.promptVersion, "promptVersion", this.#reportOdd);
    if (promptVersion) promised.promptVersion = promptVersion;
    const undecided = assignments.length ? takeUndecided() : [];
    const request: Request = new Request(promised, Boolean(options.allowEmpty), () => {
      this.#open.delete(request);
      unfinished.requests.delete(request);
      this.#record(assignments, request, ids, options);
      // An undefined that `assignmentOf` has not named may be of any flag.
      const missing = assignments.filter((assignment) => !assignment).length;
      if (missing) this.#recordUndecided(undecided.length < missing ? [] : undecided, request);
    });
    request.promptVersion = promptVersion;
    const ids = new RunIds(this.#requestIds, request, assignments, options, this.#reportOdd);
    if (assignments.some(Boolean)) request.nesting.noteAssignment();
    this.#open.add(request);
    unfinished.requests.add(request);
    this.#keepRunning(request);

    const release = request.hold();
    const inRun: InRun = (action) => this.#current.run(request, () => request.nesting.around(action));
    const onReturn = <V>(value: V) => {
      const followed = followReturned(value, request, inRun);
      release();
      request.abandonAfter(this.#idleMs);
      return followed;
    };
    const onError = (error: unknown) => {
      request.failHandler(error);
      if (finishReason(error))
        release(); // the response's bill may still be being read
      else request.end();
      throw error;
    };
    try {
      const result = inRun(() => handler(new Run(request, () => this.#skipOutsideRun(), this, ids)));
      if (isApiPromise(result)) {
        awaitHeaders(result, request);
        return onReturn(result); // with its methods `withResponse` and `asResponse`
      }
      return result instanceof Promise ? (result.then(onReturn, onError) as T) : onReturn(result);
    } catch (error) {
      return onError(error);
    }
  }

  /** Returns middleware for `wrapLanguageModel`. A `helper`, such as a classifier, adds cost but is not the route. */
  middleware(options?: { helper?: boolean }): Middleware {
    checkOptions("evidence.middleware()", options, ["helper"]);
    this.#aiSdk ??= new AiSdk(() => this.#current.getStore());
    return this.#aiSdk.middleware(options?.helper ? "helper" : "step", () => {
      const request = this.#current.getStore();
      if (request && !request.hasEnded) return request;
      this.#skipOutsideRun();
      return undefined;
    });
  }

  /** Records numbers and booleans by the field names that the flag file's metrics read, at any time after the run. */
  outcome(unit: Unit, event: string, metrics: events.Metrics = {}, options: events.OutcomeOptions = {}): void {
    checkOptions("evidence.outcome()", options, [...EVENT_OPTIONS, "version"]);
    this.#publish<Assignment | Id>(unit, (known, newId) => [
      events.outcome(known, event, metrics, options, newId, this.#reportOdd),
    ]);
    this.#keepRunning();
  }

  /** Records the result of a check for something that must not happen. */
  guardrail(unit: Unit, name: string, value: number | boolean, options: events.Guardrail): void {
    checkOptions("evidence.guardrail()", options, ["severity", "confirmed", ...EVENT_OPTIONS]);
    this.#publish<Assignment | Id>(unit, (known, newId) => [
      events.guardrail(known, name, value, options, newId, this.#reportOdd),
    ]);
    this.#keepRunning();
  }

  counts(): Counts {
    return structuredClone(this.#publisher.counts);
  }

  /**
   * Waits up to `timeoutMs` for the queue to empty; returns the number of queued events plus the number of open runs.
   *
   * It does not wait for open runs, because a stream cannot end while its own callback waits.
   */
  async flush(timeoutMs = FLUSH_MS): Promise<number> {
    await until(() => !this.#publisher.counts.queued, timeoutMs);
    const openRuns = [...this.#open].filter((request) => request.isHeld).length;
    if (openRuns && !this.#waitUntil)
      warnOnce(
        "flush() cannot send the events of open runs; in a serverless function, pass waitUntil to new Evidence()",
      );
    return this.#publisher.counts.queued + openRuns;
  }

  /** Records the runs that are still open as abandoned, flushes, and then sends nothing more. */
  async close(timeoutMs?: number): Promise<number> {
    for (const request of this.#open) request.abandon();
    const unsent = await this.flush(timeoutMs);
    if (unsent) this.#publisher.warnOfUnsent();
    this.#publisher.close();
    return unsent;
  }

  /** Asks a serverless platform not to freeze the process before the request has ended and its events are sent. */
  #keepRunning(request?: Request): void {
    const waitUntil = this.#waitUntil;
    try {
      waitUntil?.(this.#untilSent(request));
    } catch (error) {
      warnOnce(`waitUntil has failed (${error}); outside a request, await evidence.flush()`);
    }
  }

  /** Waits only for as many events as are queued when the request ends, because a busy queue is never empty. */
  async #untilSent(request?: Request): Promise<void> {
    await request?.untilOver();
    const { counts } = this.#publisher;
    const target = counts.acknowledged + counts.queued;
    const isSent = await until(() => !counts.queued || counts.acknowledged >= target, FLUSH_MS);
    if (!isSent) this.#publisher.warnOfUnsent();
  }

  #record(assignments: Maybe<Assignment>[], request: Request, ids: RunIds, { attributes }: RunOptions): void {
    const assigned = assignments.filter(Boolean);
    const hasOnlyHelpers = !assigned.length && request.replies.helper.length > 0; // as in a job that embeds texts
    if (!request.hasRun && !hasOnlyHelpers)
      this.#publisher.skip("not_executed", "use evidence.middleware(), run.answered() or run.executed() in the run");
    else if (assigned.length) this.#recordAssigned(assigned, request, ids, attributes);
    else this.#publish(request, () => this.#unassignedRequest(request, ids, attributes));
  }

  #recordAssigned(assigned: Maybe<Assignment>[], request: Request, ids: RunIds, attributes: events.Attributes): void {
    const at = new Date();
    const { eventId } = ids;
    let measured: events.Measurements | undefined;
    request.shareCalls(eventId);
    this.#publish<Assignment>(assigned, (own) => {
      const known = attributes ? { ...own, attributes: { ...attributes, ...own.attributes } } : own;
      measured ??= request.measure(this.#pricing);
      this.#heartbeats.noteExposure(known.flagKey, Date.now());
      const names = ids.end(known);
      return [
        events.exposure(known, request.exposure(), { ...names, eventId, at: request.beganAt }, this.#reportOdd),
        events.callOutcome(known, measured, { eventId: `${eventId}.call`, userRequestId: names.userRequestId, at }),
      ];
    });
  }

  /** Returns the one event of a run without any assignment, unless inner runs have published all its calls. */
  #unassignedRequest(request: Request, ids: RunIds, attributes: events.Attributes): Message[] {
    if (request.removeRepeats()) return [];
    request.shareCalls(ids.eventId);
    const ran = request.exposure();
    ran.modelRoute ??= request.lastModel;
    const names = ids.end();
    const options = { ...names, eventId: ids.eventId, at: request.beganAt, attributes };
    return [events.unassignedRequest(ids.unitOf(names), ran, request.measure(this.#pricing), options, this.#reportOdd)];
  }

  /** Counts that a flag gave a run no assignment, and publishes the heartbeats that are due. */
  #recordUndecided(flagKeys: string[], request: Request): void {
    if (!request.hasRun) return;
    this.#publisher.skip("no_assignment");
    if (request.ending !== "answered") return;
    this.#publish(request, () => {
      const route = events.routeAttributes(request.exposure());
      const due = this.#heartbeats.takeDue(JSON.stringify(route), Date.now(), flagKeys);
      return due.map((flagKey) => events.heartbeat(flagKey, route, this.#reportOdd));
    });
  }

  #skipOutsideRun(): void {
    const fix = "make the call inside evidence.run(), whose handler must await it or return its stream";
    this.#publisher.skip("outside_run", `a model call is outside a run, or its run has ended; ${fix}`);
  }

  /** Publishes the events of each assignment or unit ID. All get the same new ID. */
  #publish<U>(units: Maybe<U> | readonly Maybe<U>[], build: (unit: U, newId: string) => Message[]): void {
    const newId = randomUUID();
    for (const unit of asList<Maybe<U>>(units)) {
      try {
        if (unit || unit === 0 || unit === 0n)
          for (const message of build(unit, newId)) this.#publisher.publish(message);
        else this.#publisher.skip("no_assignment");
      } catch (error) {
        this.#publisher.drop("invalid", String(error));
      }
    }
  }
}

/** Returns whether the condition came true in time. The pauses grow, because in an outage many requests wait. */
async function until(condition: () => boolean, timeoutMs: number): Promise<boolean> {
  const deadline = performance.now() + timeoutMs;
  let pauseMs = 5;
  do {
    await sleep(pauseMs);
    pauseMs = Math.max(1, Math.min(pauseMs * 1.5, LONGEST_POLL_MS, deadline - performance.now()));
  } while (!condition() && performance.now() < deadline);
  return condition();
}
