/** Publishes through producers of the service's Kafka library, in the background. */

import { setTimeout as sleep } from "node:timers/promises";
import { Connection, type Producer, WRONG_STATE } from "./connection.ts";
import { unfinished } from "./exit.ts";
import { type DropReason, type Kind, type Message, Publisher } from "./publisher.ts";
import { checkOptions } from "./warnings.ts";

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
/** Kafka's error codes for an unknown or invalid topic, and for a missing permission to use a topic. */
const BAD_TOPIC = [3, 17, 29];
/** Also those for any other permission, an invalid time, record or login. Negative codes are librdkafka's own. */
const REFUSED = [...BAD_TOPIC, -188, -190, 31, 32, 87, 58, -169, "KafkaJSSASLAuthenticationError"];
const USE_FUNCTION = "pass a function that creates producers to kafkaPublisher()";

/** Takes a function that creates a producer, so that a producer can be replaced; or else the service's own producer. */
export function kafkaPublisher(producer: Producer | (() => Producer), options: KafkaOptions = {}): Publisher {
  checkOptions("kafkaPublisher()", options, ["topics", "maxMessages", "maxBytes", "timeoutMs"]);
  checkOptions("topics", options?.topics, ["exposure", "outcome", "guardrail"]);
  return new KafkaPublisher(producer, options);
}

class KafkaPublisher extends Publisher {
  /** The connection of each topic. A producer of the service is shared by all topics. */
  readonly #connections: Record<Kind, Connection>;
  readonly #isShared: boolean;
  readonly #options: KafkaOptions;
  /** One queue per topic, so that a failing topic does not delay the others. */
  readonly #queues: Record<Kind, Queued[]> = { exposure: [], outcome: [], guardrail: [] };
  #bytes = 0;
  #isClosed = false;

  constructor(producer: Producer | (() => Producer), options: KafkaOptions) {
    super();
    this.#isShared = typeof producer !== "function";
    const exposure = new Connection(producer);
    const connection = () => (this.#isShared ? exposure : new Connection(producer));
    this.#connections = { exposure, outcome: connection(), guardrail: connection() };
    this.#options = options;
  }

  publish(message: Message): void {
    const { maxMessages = 100_000, maxBytes = 64 << 20, timeoutMs = Number.POSITIVE_INFINITY } = this.#options;
    const bytes = Buffer.byteLength(message.key) + Buffer.byteLength(message.value) + RECORD_OVERHEAD_BYTES;
    if (this.#isClosed) {
      this.drop("closed", "recorded after close()");
    } else if (bytes > BATCH_BYTES) {
      this.drop("too_large", `an event has ${bytes} bytes; send fewer attributes or metrics`);
    } else if (this.counts.queued >= maxMessages || this.#bytes + bytes > maxBytes) {
      this.drop("queue_full", "the brokers are down, or slower than the service");
    } else {
      const queue = this.#queues[message.kind];
      queue.push({ ...message, bytes, expiresAt: performance.now() + timeoutMs });
      this.counts.queued += 1;
      this.#bytes += bytes;
      if (queue.length === 1) void this.#drain(message.kind);
    }
  }

  override close(): void {
    this.#isClosed = true;
    for (const connection of Object.values(this.#connections)) connection.close();
  }

  /** Sends until the queue is empty. A retry has the same bytes and IDs, so workers count its events once. */
  async #drain(kind: Kind): Promise<void> {
    const queue = this.#queues[kind];
    const topic = this.#topicOf(kind);
    unfinished.queues.add(queue);
    await sleep(LINGER_MS);
    let maxBatchLength = Number.POSITIVE_INFINITY;
    let refusedAt: number | undefined;
    while (queue.length && !this.#isClosed) {
      const messages = firstBatch(queue, maxBatchLength);
      try {
        await this.#connections[kind].send({ topic, messages });
        this.counts.acknowledged += this.#remove(queue, messages.length).length;
        refusedAt = undefined;
        maxBatchLength *= 2;
      } catch (error) {
        if (this.#isClosed) break;
        if (hasCode(error, TOO_LARGE)) {
          if (messages.length === 1) this.#dropFirst(queue, 1, "too_large", error);
          maxBatchLength = Math.ceil(messages.length / 2);
          continue;
        }
        this.warn(`cannot publish to ${topic}; retrying`, this.#explain(error));
        this.#connections[kind].reset();
        await sleep(RETRY_MS, undefined, { ref: false });

        const now = performance.now();
        const [first] = queue;
        refusedAt = hasCode(error, REFUSED) ? (refusedAt ?? now) : undefined;
        if (now - (refusedAt ?? now) >= REFUSAL_MS) this.#dropFirst(queue, messages.length, "delivery_failed", error);
        this.#dropFirst(queue, queue.filter((message) => message.expiresAt <= now).length, "timed_out", error);
        // If a broker has stored the batch of an idempotent producer, it accepts only an equal batch as the retry.
        maxBatchLength = queue[0] === first ? messages.length : Number.POSITIVE_INFINITY;
      }
    }
    if (!queue.length) unfinished.queues.delete(queue);
  }

  #topicOf(kind: Kind): string {
    return this.#options.topics?.[kind] ?? `${kind}s`;
  }

  /** Adds the cause and the fix to the errors that only a shared producer has. */
  #explain(error: unknown): string {
    if (!this.#isShared) return String(error);
    if (hasCode(error, [WRONG_STATE])) return `${error}; this producer cannot connect again, so ${USE_FUNCTION}`;
    if (!hasCode(error, BAD_TOPIC)) return String(error);

    const topics = Object.keys(this.#queues).map((kind) => this.#topicOf(kind as Kind));
    const cause = "with kafkajs, one missing or forbidden topic fails all topics of a producer";
    return `${error}; ${cause}, so check ${topics.join(", ")} and your own topics, or ${USE_FUNCTION}`;
  }

  #dropFirst(queue: Queued[], count: number, reason: DropReason, error: unknown): void {
    for (const _ of this.#remove(queue, count)) this.drop(reason, this.#explain(error));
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
