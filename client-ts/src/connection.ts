/** Connects a producer when it is needed, and replaces it after a failure if it belongs to the client. */

/** A producer of kafkajs, or of a compatible client. It must use Java's partitioner. */
export interface Producer {
  connect?(): Promise<unknown>;
  disconnect?(): Promise<unknown>;
  send(batch: Batch): Promise<unknown>;
}

interface Batch {
  topic: string;
  messages: { key: string; value: string }[];
}

/** How a producer of kafkajs reports that it was disconnected. */
interface ProducerEvents {
  events?: { DISCONNECT?: string };
  on?(event: string, listener: () => void): unknown;
}

/** Confluent's code for any second `connect`, and for a `send` after the first `connect` has failed. */
export const WRONG_STATE = -172;

export class Connection {
  readonly #source: Producer | (() => Producer);
  #producer?: Producer;
  /** Resolves to the error of the latest `connect`, if it has failed. */
  #connecting?: Promise<unknown>;
  #isClosed = false;
  /** Whether the producer was disconnected after `close`. */
  #isReleased = false;

  constructor(source: Producer | (() => Producer)) {
    this.#source = source;
  }

  /** If the producer cannot send because it could not connect, throws the error of `connect`. */
  async send(batch: Batch): Promise<void> {
    this.#producer ??= typeof this.#source === "function" ? this.#source() : this.#source;
    const producer = this.#producer;
    this.#connecting ??= errorOf(() => producer.connect?.());
    try {
      const connectError = await this.#connecting;
      const cause = Object(connectError).code === WRONG_STATE ? undefined : connectError;
      if (this.#isClosed) throw new Error("the client is closed");
      await producer.send(batch).catch((error) => Promise.reject(cause ?? error));
    } finally {
      // kafkajs completes a pending call even after `disconnect`, and its new socket would keep the process alive.
      if (this.#isReleased) void errorOf(() => producer.disconnect?.());
    }
  }

  /** Makes the next `send` connect again; with a new producer, if the client can create one. */
  reset(): void {
    const producer = this.#producer;
    this.#connecting = undefined;
    if (typeof this.#source !== "function") return;
    this.#producer = undefined;
    void errorOf(() => producer?.disconnect?.());
  }

  /** Disconnects the client's own producer. The service disconnects its producer itself, and may use it until then. */
  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#isReleased = typeof this.#source === "function";
    const producer = this.#producer as ProducerEvents | undefined;
    const disconnected = producer?.events?.DISCONNECT;
    if (disconnected) producer.on?.(disconnected, () => (this.#isReleased = true));
    this.reset();
  }
}

async function errorOf(action: () => unknown): Promise<unknown> {
  try {
    await action();
    return undefined;
  } catch (error) {
    return error;
  }
}
