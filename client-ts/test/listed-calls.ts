/** Plays the steps that also test the Python client, and prints the call outcomes: `node listed-calls.ts < JSON`. */

import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { APIConnectionError } from "openai";
import { Evidence, MemoryPublisher, type Run } from "../src/index.ts";

class TimeoutError extends Error {}

const promised = { modelRoute: "large" };
const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user", promised };
const { examples, responses, pauseMs } = (await json(process.stdin)) as {
  examples: Record<string, string[]>;
  responses: Record<string, unknown>;
  pauseMs: number;
};

async function call(name: string) {
  await Promise.resolve(); // the pause begins only once the run has got this promise
  const end = performance.now() + pauseMs + 1;
  while (performance.now() < end) await sleep(end - performance.now()); // a timer may fire early
  if (name === "timeout") throw new TimeoutError();
  if (name === "api_error") throw new APIConnectionError({});
  return structuredClone(responses[name]);
}

async function play(run: Run, step: string) {
  const [action, name = ""] = step.split(" ");
  if (action === "answered" || action === "used") run[action](await call(name));
  else if (action === "awaited") await run.answered(call(name));
  else if (action === "together") await Promise.all([run.used(call(name)), run.used(call(name))]);
  else if (action === "afterwards")
    for (const response of await Promise.all([call(name), call(name)])) run.used(response);
  else if (action === "failed") await call(name).catch((error) => run.failed(error));
  else if (action === "executed") run.executed({ modelRoute: name });
  else if (action === "fell_back") run.fellBack({ modelRoute: name });
  else if (action === "cached") run.cached();
  else if (action === "tool") await call("none");
  else throw new RangeError(action);
}

const published = new MemoryPublisher();
const prices: Record<string, number> = { large: 10, small: 1, free: 0 };
const evidence = new Evidence(published, { prices: ({ model }) => prices[model] });
for (const steps of Object.values(examples)) {
  const handler = async (run: Run) => {
    for (const step of steps) await play(run, step);
  };
  await evidence.run(assignment, handler).catch(() => {});
}
console.log(JSON.stringify(Object.fromEntries(Object.keys(examples).map((name, n) => [name, published.outcomes[n]]))));
