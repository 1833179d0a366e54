/** The route that benchmarks/speed/client_hosts serves. `/answer` records a run, `/plain` does not, `/stream` never ends. */

import { setTimeout as sleep } from "node:timers/promises";
import { createOpenAI } from "@ai-sdk/openai";
import { streamText, wrapLanguageModel } from "ai";
import { Kafka } from "kafkajs";
import { Evidence, kafkaPublisher } from "../src/index.ts";

const assignment = { flagKey: "route", unitId: "user", variation: "candidate", assignmentUnit: "user" };

function chunk(content, finish_reason, usage) {
  const body = { id: "1", model: "gpt-4.1", choices: [{ index: 0, delta: { content }, finish_reason }], usage };
  return Buffer.from(`data: ${JSON.stringify(body)}\n\n`);
}

async function* chunks(isEndless) {
  while (isEndless) yield await sleep(20, chunk("word "));
  yield chunk("ok", "stop", { prompt_tokens: 10, completion_tokens: 1 });
}

export function createRoute(waitUntil) {
  const producer = new Kafka({ brokers: [process.env.BROKER] }).producer();
  const publisher = kafkaPublisher(producer, { topics: JSON.parse(process.env.TOPICS ?? "{}") });
  const evidence = new Evidence(publisher, { waitUntil });

  const fetch = async (_, { body }) => new Response(ReadableStream.from(chunks(body.includes("/stream"))));
  const plain = createOpenAI({ baseURL: "http://127.0.0.1", apiKey: "dummy", fetch }).chat("gpt-4.1");
  const measured = wrapLanguageModel({ model: plain, middleware: evidence.middleware() });

  function route({ url }) {
    const respond = (model) => streamText({ model, prompt: url }).toTextStreamResponse();
    return url.endsWith("/plain") ? respond(plain) : evidence.run(assignment, () => respond(measured));
  }
  return Object.assign(route, { evidence });
}
