/** Heartbeats show which route answers after a flag has stopped assigning, so that a rollback can be verified. */

const INTERVAL_MS = 10_000;
/** For how long after its last exposure a flag gets heartbeats. */
const DURATION_MS = 3_600_000;

export class HeartbeatSchedule {
  readonly #exposedAt = new Map<string, number>();
  readonly #sentRoutes = new Set<string>();
  #intervalBeganAt = 0;

  noteExposure(flagKey: string, now: number): void {
    this.#exposedAt.set(flagKey, now);
  }

  /** Returns the flags that need a heartbeat, now that this route has answered without an assignment. */
  takeDue(route: string, now: number): string[] {
    const silent = [...this.#exposedAt].filter(([, at]) => now - at >= INTERVAL_MS && now - at < DURATION_MS);
    if (!silent.length) return [];
    if (now - this.#intervalBeganAt >= INTERVAL_MS) {
      this.#intervalBeganAt = now;
      this.#sentRoutes.clear();
    }
    if (this.#sentRoutes.has(route)) return [];
    this.#sentRoutes.add(route);
    return silent.map(([flagKey]) => flagKey);
  }
}
