/** Heartbeats show which route answers after a flag has stopped assigning, so that a rollback can be verified. */

import { AsyncLocalStorage } from "node:async_hooks";

const INTERVAL_MS = 10_000;
/** For how long after its last exposure a flag gets heartbeats. */
const DURATION_MS = 3_600_000;

const undecidedFlags = new AsyncLocalStorage<string[]>();

/** Tells the caller's next run that a flag gave no assignment. */
export function noteUndecided(flagKey: string): void {
  undecidedFlags.enterWith([...new Set([...(undecidedFlags.getStore() ?? []), flagKey])]);
}

/** Returns the flags that have given the caller no assignment since its last run. */
export function takeUndecided(): string[] {
  const flagKeys = undecidedFlags.getStore() ?? [];
  if (flagKeys.length) undecidedFlags.enterWith([]);
  return flagKeys;
}

export class HeartbeatSchedule {
  readonly #exposedAt = new Map<string, number>();
  readonly #sent = new Set<string>();
  #intervalBeganAt = 0;

  noteExposure(flagKey: string, now: number): void {
    this.#exposedAt.set(flagKey, now);
  }

  /**
   * Returns the flags that need a heartbeat, now that this route has answered a request to which `flagKeys` gave no
   * assignment. If it is not known which flags these are, pass none: it may then be any flag.
   */
  takeDue(route: string, now: number, flagKeys: string[]): string[] {
    const silent = [...this.#exposedAt].filter(([, at]) => now - at >= INTERVAL_MS && now - at < DURATION_MS);
    if (!silent.length) return [];
    if (now - this.#intervalBeganAt >= INTERVAL_MS) {
      this.#intervalBeganAt = now;
      this.#sent.clear();
    }
    const due = silent
      .map(([flagKey]) => flagKey)
      .filter((flagKey) => (!flagKeys.length || flagKeys.includes(flagKey)) && !this.#sent.has(flagKey + route));
    for (const flagKey of due) this.#sent.add(flagKey + route);
    return due;
  }
}
