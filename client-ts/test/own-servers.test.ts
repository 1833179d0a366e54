/** The client reads the servers that teams host, and never bills them at a vendor's price. Python's tests share the data. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import OpenAI from "openai";
import { Evidence, MemoryPublisher, type Run } from "../src/index.ts";

const read = (name: string) => readFileSync(new URL(`../../tests/support/client/${name}`, import.meta.url), "utf8");
const lines = read("own_servers.ndjson").trim().split("\n");
const calls = lines.map((line) => JSON.parse(line));
const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user" };

async function record(handler: (run: Run) => unknown): Promise<Record<string, unknown>> {
  const published = new MemoryPublisher();
  const evidence = new Evidence(published);
  await evidence.run(assignment, handler);
  await evidence.flush();
  return { ...published.exposures[0], ...published.outcomes[0] };
}

/** Returns what the openai package makes of a body, or of a list of chunks. */
function receive(sent: object) {
  const stream = Array.isArray(sent);
  const events = [sent].flat().map((chunk) => `data: ${JSON.stringify(chunk)}\n\n`);
  const fetch = async () => (stream ? new Response(events.join("")) : Response.json(sent));
  return new OpenAI({ apiKey: "none", fetch }).post<AsyncIterable<unknown>>("/call", { stream });
}

for (const { name, sent, model, tokens, truncated } of calls) {
  test(`${name}: one answered call without a list price`, async () => {
    const seen = await record(async (run) => {
      const response = await run.answered(receive(sent));
      if (Array.isArray(sent)) for await (const _ of response);
    });
    assert.deepEqual([seen.modelRoute, seen.modelCalls, seen.truncated, seen.empty], [model, 1, truncated, false]);
    assert.deepEqual([seen.inputTokens, seen.outputTokens], tokens);
    assert.deepEqual([seen.failed, seen.cancelled, seen.estimatedCost], [undefined, undefined, undefined]);
    assert.equal("timeToFirstTokenMs" in seen, Array.isArray(sent));
  });
}

test("each completion in a generator is a call", async () => {
  const completions = calls.filter(({ name }) => name.startsWith("llama.cpp completions"));
  async function* loop() {
    yield* completions.flatMap(({ sent }) => sent);
  }
  const seen = await record(async (run) => {
    for await (const _ of run.answered(loop()));
  });
  assert.deepEqual([seen.failed, seen.modelCalls, seen.outputTokens], [undefined, 3, 5]);
});

test("only the names of vendors have list prices", async () => {
  const names = JSON.parse(read("model_names.json"));
  const priced = [];
  for (const modelRoute of [...names.own, ...names.priced]) {
    const seen = await record((run) => run.executed({ modelRoute }, { inputTokens: 9, outputTokens: 9 }));
    if ("estimatedCost" in seen) priced.push(modelRoute);
  }
  assert.deepEqual(priced, names.priced);
});
