/** Reports each answer in three ways, and prints the events: `node answers.ts < JSON`. A list is a stream. */

import assert from "node:assert/strict";
import { json } from "node:stream/consumers";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, Output, wrapLanguageModel } from "ai";
import { Evidence, MemoryPublisher } from "../src/index.ts";

const promised = { modelRoute: "gpt-4.1" };
const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user", promised };
const published = new MemoryPublisher();
const evidence = new Evidence(published);

async function* streamOf(items: unknown[]) {
  yield* items;
}

/** Sends the text as a prompt of the AI SDK, and gets it back as a structured answer. */
function echo(content: string) {
  const choices = [{ index: 0, message: { role: "assistant", content }, finish_reason: "stop" }];
  const fetch = async () => Response.json({ choices });
  const provider = createOpenAI({ baseURL: "http://127.0.0.1", apiKey: "dummy", fetch });
  const model = wrapLanguageModel({ model: provider.chat(promised.modelRoute), middleware: evidence.middleware() });
  return generateText({ model, prompt: content, output: Output.json() });
}

for (const answer of (await json(process.stdin)) as unknown[]) {
  for (const method of ["answered", "used"] as const) {
    await evidence.run(assignment, async (run) => {
      run.executed(promised);
      if (Array.isArray(answer)) for await (const _ of run[method](streamOf(answer)));
      else run[method](answer);
    });
  }
  const { output } = await evidence.run(assignment, () => echo(JSON.stringify(answer)));
  assert.deepEqual(output, answer);
}
console.log(JSON.stringify(published));
