/** Notices a model call that nested runs have both recorded, so that the analysts' tables can count it once. */

import { AsyncLocalStorage } from "node:async_hooks";
import { MAX_LISTED_CALLS } from "./bills.ts";
import type { Reply } from "./reply.ts";

const MAX_DEPTH = 8;

/** The current run and the runs around it. All clients of a process share it, since each team may have its own. */
const enclosing = new AsyncLocalStorage<Nesting[]>();

/** Connects a run with the runs around it. Only these are compared, because some servers repeat their responses' IDs. */
export class Nesting {
  readonly #outerRuns = (enclosing.getStore() ?? []).filter((run) => run.#innerCalls).slice(-MAX_DEPTH);
  /** The latest calls that inner runs have published, each with its run's event ID and its step, as in `317c/2`. */
  #innerCalls?: { reply: Reply; name: string }[] = [];
  #isAssigned = false;
  #containsAssignedRun = false;

  /** Whether a run inside or around this run has an assignment, so that its variation shapes the result. */
  get sharesAssignedRequest(): boolean {
    return this.#containsAssignedRun || this.#outerRuns.some((run) => run.#isAssigned);
  }

  noteAssignment(): void {
    this.#isAssigned = true;
    for (const run of this.#outerRuns) run.#containsAssignedRun = true;
  }

  /** Calls an action, so that the runs which it starts are inside this run. */
  around<T>(action: () => T): T {
    return enclosing.run([...this.#outerRuns, this], action);
  }

  /** Returns the name under which an inner run has published this call, if any. */
  takeOriginal(reply: Reply): string | undefined {
    const index = this.#innerCalls?.findIndex((inner) => isSameCall(inner.reply, reply)) ?? -1;
    return index < 0 ? undefined : this.#innerCalls?.splice(index, 1)[0]?.name;
  }

  /** Tells the outer runs that this run has published a call. */
  announce(reply: Reply, name: string): void {
    for (const run of this.#outerRuns) {
      const calls = run.#innerCalls;
      if (calls && calls.push({ reply, name }) > MAX_LISTED_CALLS) calls.shift();
    }
  }

  end(): void {
    this.#innerCalls = undefined;
  }
}

function isSameCall(inner: Reply, outer: Reply): boolean {
  const hasSameOrigin = inner.id
    ? inner.id === outer.id
    : typeof inner.origin === "object" && [outer.origin, (outer.origin as Error)?.cause].includes(inner.origin);
  const [first, second] = [inner.billedUsage, outer.billedUsage];
  return hasSameOrigin && first.inputTokens === second.inputTokens && first.outputTokens === second.outputTokens;
}
