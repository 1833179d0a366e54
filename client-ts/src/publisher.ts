/** The publisher interface, with its counts of delivered, dropped and skipped events. */

export type Kind = "exposure" | "outcome" | "guardrail";
export type DropReason = "invalid" | "too_large" | "queue_full" | "delivery_failed" | "timed_out" | "closed";
export type SkipReason = "no_assignment" | "not_executed" | "odd_value" | "outside_run";

/** A record for Kafka: the unit ID, and the event as JSON. */
export interface Message {
  kind: Kind;
  key: string;
  value: string;
}

export interface Counts {
  acknowledged: number;
  queued: number;
  dropped: Partial<Record<DropReason, number>>;
  skipped: Partial<Record<SkipReason, number>>;
}

const WARNING_INTERVAL_MS = 60_000;

export abstract class Publisher {
  readonly counts: Counts = { acknowledged: 0, queued: 0, dropped: {}, skipped: {} };
  readonly #warnedAt = new Map<string, number>();

  /** Queues a message without waiting. */
  abstract publish(message: Message): void;

  /** Stops sending for good. */
  close(): void {}

  drop(reason: DropReason, why: string): void {
    this.counts.dropped[reason] = (this.counts.dropped[reason] ?? 0) + 1;
    this.warn(`events are dropped (${reason})`, why);
  }

  skip(reason: SkipReason, why?: string): void {
    this.counts.skipped[reason] = (this.counts.skipped[reason] ?? 0) + 1;
    if (why) this.warn(`something is not recorded (${reason})`, why);
  }

  /** Warns that a wait for the queue has timed out, just before the process may be frozen or ended. */
  warnOfUnsent(): void {
    this.warn("events are unsent", `${this.counts.queued} will be lost if the process ends now; check the brokers`);
  }

  protected warn(what: string, why: string): void {
    if (Date.now() - (this.#warnedAt.get(what) ?? 0) < WARNING_INTERVAL_MS) return;
    this.#warnedAt.set(what, Date.now());
    process.emitWarning(`${what}: ${why}`, "EvidenceWarning");
  }
}

/** Keeps the events that a worker would read, for your tests. */
export class MemoryPublisher extends Publisher {
  readonly exposures: Record<string, unknown>[] = [];
  readonly outcomes: Record<string, unknown>[] = [];
  readonly guardrails: Record<string, unknown>[] = [];

  publish({ kind, value }: Message): void {
    this[`${kind}s`].push(JSON.parse(value));
    this.counts.acknowledged += 1;
  }
}
