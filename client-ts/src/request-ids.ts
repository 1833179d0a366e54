/** Gives each run the ID of its request. */

import { randomUUID } from "node:crypto";
import { type Assignment, type Assignments, asList, type Id } from "./assignments.ts";
import { type Attributes, optionalText, type Report, type RequestNames } from "./events.ts";
import type { Request } from "./request.ts";

const MAX_BACKOFF_MS = 60_000;
const MAX_TRACES = 10_000;
const MAX_FAILURES = 100;
/** A request without a user has this prefix and its own ID as its unit ID. */
const ANONYMOUS_UNIT_PREFIX = "request:";

interface Failure {
  requestId: string;
  /** By `performance.now()`, which orders runs within a millisecond. */
  endedAt: number;
  /** By `Date.now()`. A run that begins later is no retry. */
  retryUntil: number;
}

/** What the ended runs of a trace have shown. */
interface Trace {
  /** The latest runs without an answer that no run has retried. */
  failures: Failure[];
  /** When the first answer ended, by `performance.now()`. */
  answeredAt: number;
}

/** The names of a request, as they are published. */
type Names = { traceId?: string; userRequestId?: string };

/** What a run says of its request besides an assignment. */
type Caller = RequestNames & { unitId?: Id; attributes?: Attributes };

/** The IDs of one run. Feedback may need them before the run ends. */
export class RunIds {
  readonly eventId = randomUUID();
  readonly #traces: RequestIds;
  readonly #request: Request;
  readonly #assignments: Assignments;
  readonly #options: Caller;
  readonly #report: Report;
  /** By trace and assignment. They differ only if the run is a retry under some of its flags. */
  readonly #requestIds = new Map<string, string>();

  /** `options` is read anew each time, because a handler may set the IDs once it knows them. */
  constructor(traces: RequestIds, request: Request, assignments: Assignments, options: Caller, report: Report) {
    this.#traces = traces;
    this.#request = request;
    this.#assignments = assignments;
    this.#options = options;
    this.#report = report;
  }

  /** The valid IDs in the run's options. */
  get #given(): Names {
    return {
      traceId: optionalText(this.#options.traceId, "traceId", this.#report),
      userRequestId: optionalText(this.#options.userRequestId, "userRequestId", this.#report),
    };
  }

  /** Returns the assignments with the IDs of their exposures. Nearly always, all have the same IDs. */
  byRequest(): [Assignments | Id, Names][] {
    const each = asList(this.#assignments).flatMap((one): [Assignment, Names][] => (one ? [[one, this.#of(one)]] : []));
    const first = each[0]?.[1];
    if (!first) {
      const names = this.#of(undefined);
      return [[this.unitOf(names), names]];
    }
    return each.every(([, ids]) => ids.userRequestId === first.userRequestId) ? [[this.#assignments, first]] : each;
  }

  /** Returns the unit ID of a run without any assignment. Its retries and its feedback get the same ID. */
  unitOf({ userRequestId }: Names): string {
    return optionalText(this.#options.unitId, "unitId", this.#report, 1024) ?? ANONYMOUS_UNIT_PREFIX + userRequestId;
  }

  /** Returns the IDs of the run's events under one flag, or none. The first call decides them. */
  #of(assignment: Assignment | undefined): Names {
    const { traceId, userRequestId } = this.#given;
    if (userRequestId || !traceId) return { traceId, userRequestId: userRequestId || this.eventId };

    const key = this.#keyOf(traceId, assignment);
    const requestId = this.#requestIds.get(key) ?? this.#traces.assign(this.eventId, key, this.#request);
    this.#requestIds.set(key, requestId);
    return { traceId, userRequestId: requestId };
  }

  /** Returns the IDs of the run under one flag, or none, when it has just ended. */
  end(assignment?: Assignment): Names {
    const names = this.#of(assignment);
    if (!names.traceId) return names;
    const key = this.#keyOf(names.traceId, assignment);
    const requestId = this.#requestIds.get(key);
    if (requestId) this.#traces.noteEnd(requestId, key, this.#request);
    return names;
  }

  /** Returns what a run and its retry have in common. */
  #keyOf(traceId: string, assignment: Assignment | undefined): string {
    const parts = assignment
      ? [assignment.flagKey, assignment.unitId, assignment.variation]
      : [this.#options.unitId, ...Object.entries(this.#options.attributes ?? {}).flat()];
    return [traceId, ...parts].map(String).join("\0");
  }
}

/**
 * Names a request after its first run. A run is a request of its own, unless it is a retry: it begins within a minute
 * after a failed run of its trace has ended. Once a trace has had an answer, it may span a conversation, so a later run
 * is the user's next turn.
 */
export class RequestIds {
  readonly #traces = new Map<string, Trace>();

  /** Returns the request ID of a run; call it once per run. `key` stands for its trace and its assignment. */
  assign(runId: string, key: string, { beganAt, startedAt }: Request): string {
    const trace = this.#use(key);
    const earlier = trace.failures.findLast(
      (failure) => failure.endedAt <= startedAt && beganAt.getTime() <= failure.retryUntil,
    );
    const requestId = earlier && startedAt < trace.answeredAt ? earlier.requestId : runId;

    trace.failures = trace.failures.filter((failure) => failure.requestId !== requestId);
    return requestId;
  }

  /** Remembers how a run has just ended. */
  noteEnd(requestId: string, key: string, { endedAt, ending }: Request): void {
    const trace = this.#use(key);
    if (ending === "answered") trace.answeredAt = Math.min(trace.answeredAt, endedAt);
    else trace.failures.push({ requestId, endedAt, retryUntil: Date.now() + MAX_BACKOFF_MS });
    if (trace.failures.length > MAX_FAILURES) trace.failures.shift();
  }

  #use(key: string): Trace {
    const trace = this.#traces.get(key) ?? { failures: [], answeredAt: Number.POSITIVE_INFINITY };

    // A map keeps the order of insertion, so its first key is the trace that was used longest ago.
    this.#traces.delete(key);
    this.#traces.set(key, trace);
    const [oldest] = this.#traces.keys();
    if (oldest && this.#traces.size > MAX_TRACES) this.#traces.delete(oldest);
    return trace;
  }
}
