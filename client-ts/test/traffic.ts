/** Plays the requests that also test the Python client, and prints the events: `node traffic.ts < JSON`. */

import { json } from "node:stream/consumers";
import { type Assignment, Evidence, MemoryPublisher, type Run } from "../src/index.ts";

interface PlannedRequest {
  id: string;
  /** The unit that the service passes. */
  unit: string | null;
  /** The flags of each run, from the outermost; null for a flag that gives no assignment. */
  runs: (string | null)[][];
  model: string;
  /** The response of each call, or the chunks of its stream; null for a timeout. */
  calls: (object | object[] | null)[];
}

class TimeoutError extends Error {}

const published = new MemoryPublisher();
const evidence = new Evidence(published, { prices: ({ outputTokens }) => outputTokens });

async function pass(run: Run, response: object) {
  if (!Array.isArray(response)) return run.answered(response);
  async function* chunks() {
    yield* response as object[];
  }
  for await (const _ of run.answered(chunks()));
  return response;
}

/** The innermost run makes the calls. An outer run passes on only the last response. */
function play(request: PlannedRequest, [flags = [], ...inner]: PlannedRequest["runs"]): Promise<object> {
  async function handler(run: Run) {
    if (inner.length) return pass(run, await play(request, inner));
    let last = {};
    for (const response of request.calls) {
      if (!response) {
        const error = new TimeoutError();
        run.failed(error);
        throw error;
      }
      last = await pass(run, response);
    }
    return last;
  }
  const assign = (flagKey: string | null): Assignment | null =>
    flagKey ? { flagKey, unitId: request.unit ?? "", variation: "control", assignmentUnit: "user" } : null;
  const options = { userRequestId: request.id, unitId: request.unit ?? undefined, model: request.model };
  return flags.length ? evidence.run(flags.map(assign), handler, options) : evidence.run(handler, options);
}

for (const request of (await json(process.stdin)) as PlannedRequest[])
  await play(request, request.runs).catch((error) => error instanceof TimeoutError || Promise.reject(error));
console.log(JSON.stringify({ exposures: published.exposures, outcomes: published.outcomes }));
