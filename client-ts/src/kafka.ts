/** Publishes through the service's own producer, in the background. */

import { setTimeout as sleep } from "node:timers/promises";
import { unfinished } from "./exit.ts";
import { type DropReason, type Kind, type Message, Publisher } from "./publisher.ts";
import { checkOptions } from "./warnings.ts";

/** A producer of kafkajs, or of a compatible client. It must use Java's partitioner, which is their default. */
export interface Producer {
  connect?(): Promise<unknown>;
  send(record: { topic: string; messages: { key: string; value: string }[] }): Promise<unknown>;
}

export interface KafkaOptions {
  topics?: Partial<Record<Kind, string>>;
  /** Limits of the queue; further events are dropped. Defaults: 100,000 and 64 MiB. */
  maxMessages?: number;
  maxBytes?: number;
  /** How long an event is retried. Default: for as long as the brokers are away. */
  timeoutMs?: number;
}

interface Queued extends Message {
  bytes: number;
  expiresAt: number;
}

const BATCH_BYTES = 900_000; // below Kafka's default limit of 1 MiB
const RECORD_OVERHEAD_BYTES = 20;
const LINGER_MS = 5;
const RETRY_MS = 1_000;
/** How long the brokers may refuse a topic's events before these are dropped. A permission may be about to arrive. */
const REFUSAL_MS = 300_000;
/** Kafka's error codes for a batch that is too large. */
const TOO_LARGE = [10, 18];
/** Kafka's error codes for an unknown or invalid topic, a missing permission, an invalid time, login or record. */
const REFUSED = [3, 17, 29, 31, 32, 58, 87, "KafkaJSSASLAuthenticationError"];

export function kafkaPublisher(producer: Producer, options: KafkaOptions = {}): Publisher {
  checkOptions("kafkaPublisher()", options, ["topics", "maxMessages", "maxBytes", "timeoutMs"]);
  checkOptions("topics", options?.topics, ["exposure", "outcome", "guardrail"]);
  return new KafkaPublisher(producer, options);
}

class KafkaPublisher extends Publisher {
  readonly #producer: Producer;
  readonly #options: KafkaOptions;
  /** One queue per topic, so that a failing topic does not delay the others. */
  readonly #queues: Record<Kind, Queued[]> = { exposure: [], outcome: [], guardrail: [] };
  #bytes = 0;
  #firstConnection?: Promise<unknown>;

  constructor(producer: Producer, options: KafkaOptions) {
    super();
    this.#producer = producer;
    this.#options = options;
  }

  publish(message: Message): void {
    const { topics, maxMessages = 100_000, maxBytes = 64 << 20, timeoutMs = Number.POSITIVE_INFINITY } = this.#options;
    const bytes = Buffer.byteLength(message.key) + Buffer.byteLength(message.value) + RECORD_OVERHEAD_BYTES;
    if (bytes > BATCH_BYTES) {
      this.drop("too_large", `an event has ${bytes} bytes; send fewer attributes or metrics`);
    } else if (this.counts.queued >= maxMessages || this.#bytes + bytes > maxBytes) {
      this.drop("queue_full", "the brokers are down, or slower than the service");
    } else {
      const queue = this.#queues[message.kind];
      queue.push({ ...message, bytes, expiresAt: performance.now() + timeoutMs });
      this.counts.queued += 1;
      this.#bytes += bytes;
      if (queue.length === 1) void this.#drain(queue, topics?.[message.kind] ?? `${message.kind}s`);
    }
  }

  /** Sends until the queue is empty. A retry has the same bytes and IDs, so workers count its events once. */
  async #drain(queue: Queued[], topic: string): Promise<void> {
    unfinished.queues.add(queue);
    await sleep(LINGER_MS);
    this.#firstConnection ??= this.#connect();
    await this.#firstConnection;
    let maxBatchLength = Number.POSITIVE_INFINITY;
    let refusedAt: number | undefined;
    while (queue.length) {
      const messages = firstBatch(queue, maxBatchLength);
      try {
        await this.#producer.send({ topic, messages });
        this.counts.acknowledged += this.#remove(queue, messages.length).length;
        refusedAt = undefined;
        maxBatchLength *= 2;
      } catch (error) {
        if (hasCode(error, TOO_LARGE)) {
          if (messages.length === 1) this.#dropFirst(queue, 1, "too_large", error);
          maxBatchLength = Math.ceil(messages.length / 2);
          continue;
        }
        this.warn(`cannot publish to ${topic}; retrying`, String(error));
        await sleep(RETRY_MS, undefined, { ref: false });
        const refusal = [await this.#connect(), error].find((cause) => hasCode(cause, REFUSED));

        const now = performance.now();
        refusedAt = refusal ? (refusedAt ?? now) : undefined;
        if (now - (refusedAt ?? now) >= REFUSAL_MS) this.#dropFirst(queue, messages.length, "delivery_failed", refusal);
        this.#dropFirst(queue, queue.filter((message) => message.expiresAt <= now).length, "timed_out", error);
      }
    }
    unfinished.queues.delete(queue);
  }

  /** Returns any error. A service that awaits `connect` itself cannot start while the brokers are down. */
  async #connect(): Promise<unknown> {
    try {
      await this.#producer.connect?.();
      return undefined;
    } catch (error) {
      return error;
    }
  }

  #dropFirst(queue: Queued[], count: number, reason: DropReason, error: unknown): void {
    for (const _ of this.#remove(queue, count)) this.drop(reason, String(error));
  }

  #remove(queue: Queued[], count: number): Queued[] {
    const removed = queue.splice(0, count);
    this.counts.queued -= removed.length;
    for (const { bytes } of removed) this.#bytes -= bytes;
    return removed;
  }
}

/** Returns whether a broker has answered with one of the codes or names. kafkajs wraps the error of its last retry. */
function hasCode(error: unknown, codes: (number | string)[]): boolean {
  const { code, name, cause } = Object(error);
  return codes.includes(code ?? name) || (cause !== undefined && hasCode(cause, codes));
}

function firstBatch(queue: Queued[], maxLength: number): { key: string; value: string }[] {
  const batch = [];
  let total = 0;
  for (const { key, value, bytes } of queue) {
    total += bytes;
    if (total > BATCH_BYTES || batch.length >= maxLength) break;
    batch.push({ key, value });
  }
  return batch;
}
