/** Keeps a request open until the stream that its handler returned has ended. An agent may call more models in it. */

import { Readable } from "node:stream";
import type { Request } from "./request.ts";

/** Calls a function inside the run. Otherwise a generator's code would run in the async context of its reader. */
export type InRun = <T>(action: () => T) => T;

/** Returns the handler's result. A web stream, or a Response with a streamed body, is replaced by an observed copy. */
export function followReturned<T>(result: T, request: Request, inRun: InRun): T {
  try {
    if (result instanceof Response) return followResponse(result, request, inRun) as T;
    if (result instanceof ReadableStream) return followWebStream(result, request, inRun) as T;
    if (result instanceof Readable) followNodeStream(result, request, inRun);
    else if (isAsyncGenerator(result)) followGenerator(result, request, inRun);
  } catch {
    // The service must get its result, even a locked stream.
  }
  return result;
}

/** Keeps a request open while a stream lasts. The request is not idle while the reader waits for the next item. */
class StreamHold {
  readonly #request: Request;
  readonly #release: () => void;
  #pendingReads = 0;

  constructor(request: Request, isBeingRead = () => this.#pendingReads > 0) {
    this.#request = request;
    this.#release = request.hold(isBeingRead);
  }

  async read<T extends { done?: boolean }>(next: Promise<T>): Promise<T> {
    this.#pendingReads += 1;
    try {
      const item = await next;
      if (item.done) this.finish();
      return item;
    } catch (error) {
      this.fail(error);
      throw error;
    } finally {
      this.#pendingReads -= 1;
      this.#request.restartIdleTimer();
    }
  }

  /** A failure is published at once. An answer waits for model calls that still run, to count their tokens. */
  finish(): void {
    if (this.#request.ending === "failed") this.#request.end();
    this.#release();
  }

  fail(error: unknown): void {
    this.#request.failHandler(error);
    this.#request.end();
  }

  cancel(reason?: unknown): void {
    this.#request.noteReaderLeft(reason);
    if (this.#request.ending !== "answered") this.#request.end();
    this.#release();
  }
}

function followResponse(response: Response, request: Request, inRun: InRun): Response {
  const { status, statusText, headers } = response;
  const isWholeJson = request.hasRun && headers.get("content-type")?.startsWith("application/json");
  if (isWholeJson || !response.body) return response;

  const ResponseClass = response.constructor as typeof Response; // frameworks have subclasses
  return new ResponseClass(followWebStream(response.body, request, inRun), { status, statusText, headers });
}

function followWebStream(stream: ReadableStream, request: Request, inRun: InRun): ReadableStream {
  const reader = stream.getReader();
  const hold = new StreamHold(request);
  let wasCancelled = false;
  return new ReadableStream(
    {
      async pull(controller) {
        const { done, value } = await hold.read(inRun(() => reader.read()));
        if (wasCancelled) return;
        if (done) controller.close();
        else controller.enqueue(value);
      },
      cancel(reason) {
        wasCancelled = true;
        hold.cancel(reason);
        return reader.cancel(reason);
      },
    },
    { highWaterMark: 2 }, // a body of one chunk ends its run even if nobody reads it
  );
}

function followNodeStream(stream: Readable, request: Request, inRun: InRun): void {
  if (stream.closed) return;
  const read = stream._read.bind(stream);
  stream._read = (size) => inRun(() => read(size));

  const hold = new StreamHold(request, () => stream.readableFlowing !== null && !stream.readableLength);
  stream.once("close", () => {
    const error: NodeJS.ErrnoException | null = stream.errored;
    const hasReaderLeft = !error || error.code === "ERR_STREAM_PREMATURE_CLOSE" || error.code === "ABORT_ERR";
    if (stream.readableEnded) hold.finish();
    else if (hasReaderLeft) hold.cancel(error);
    else hold.fail(error);
  });
}

function isAsyncGenerator(result: unknown): result is AsyncGenerator {
  return Object.isExtensible(result) && [Symbol.asyncIterator, "next", "return"].every((key) => key in Object(result));
}

function followGenerator(generator: AsyncGenerator, request: Request, inRun: InRun): void {
  const next = generator.next.bind(generator);
  const stop = generator.return.bind(generator);
  const hold = new StreamHold(request);
  generator.next = (...values) => hold.read(inRun(() => next(...values)));
  generator.return = (value) => {
    hold.cancel();
    return inRun(() => stop(value));
  };
}
