/** Measures the CPU time that a run adds, with a list price and two queued events: `npm run bench`. */

import { generateText, streamText, wrapLanguageModel } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { Evidence, kafkaPublisher } from "../src/index.ts";

const ROUNDS = 10;
const RUNS = 30;
const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user" };
const completion = {
  model: "gpt-4.1",
  choices: [{ message: { content: "word" }, finish_reason: "stop" }],
  usage: { prompt_tokens: 100, completion_tokens: 20 },
};
const finish = {
  finishReason: { unified: "stop" as const, raw: "stop" },
  usage: {
    inputTokens: { total: 100, noCache: 100, cacheRead: 0, cacheWrite: 0 },
    outputTokens: { total: 20, text: 20, reasoning: 0 },
  },
};
const deltas = Array(20).fill({ type: "text-delta", id: "1", delta: "word " });
const parts = [
  { type: "text-start", id: "1" },
  ...deltas,
  { type: "text-end", id: "1" },
  { type: "finish", ...finish },
];
const plain = new MockLanguageModelV4({
  modelId: "gpt-4.1",
  doGenerate: async () => ({ ...finish, content: [{ type: "text", text: "word" }], warnings: [] }),
  doStream: async () => ({
    stream: new ReadableStream({
      start(controller) {
        for (const part of parts) controller.enqueue(part);
        controller.close();
      },
    }),
  }),
});

/** Returns the mean CPU time of each call in µs. They take turns, after as many rounds to warm up. */
async function measure(calls: Record<string, () => unknown>): Promise<Record<string, number>> {
  const totals: Record<string, number> = {};
  for (let round = -ROUNDS; round < ROUNDS; round++) {
    for (const [name, call] of Object.entries(calls)) {
      const before = process.threadCpuUsage();
      for (let run = 0; run < RUNS; run++) await call();
      const { user, system } = process.threadCpuUsage(before);
      if (round >= 0) totals[name] = (totals[name] ?? 0) + Math.round((user + system) / RUNS / ROUNDS);
    }
  }
  return totals;
}

const prompt = "question";
const withoutRun = {
  generateText: () => generateText({ model: plain, prompt }),
  streamText: () => streamText({ model: plain, prompt }).text,
};
console.log("without the client, µs:", await measure(withoutRun));

const evidence = new Evidence(kafkaPublisher({ send: async () => {} }));
const model = wrapLanguageModel({ model: plain, middleware: evidence.middleware() });
const inRun = {
  "generateText in a run": () => evidence.run(assignment, () => generateText({ model, prompt })),
  "streamText in a run": () => evidence.run(assignment, () => streamText({ model, prompt })).text,
  "run.answered": () => evidence.run(assignment, (run) => run.answered(completion)),
  "without an assignment": () => evidence.run((run) => run.answered(completion), { unitId: "u", model: "gpt-4.1" }),
};
console.log("with the client, µs:", await measure({ ...withoutRun, ...inRun }));
