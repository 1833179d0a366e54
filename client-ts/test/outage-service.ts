/** The service of benchmarks/outages. It answers one request per line of JSON: `node outage-service.ts BROKER TOPICS`. */

import { createInterface } from "node:readline";
import { createOpenAI } from "@ai-sdk/openai";
import { streamText, wrapLanguageModel } from "ai";
import { Kafka, Partitioners } from "kafkajs";
import { assignmentOf, Evidence, kafkaPublisher } from "../src/index.ts";

const [broker = "", topics = ""] = process.argv.slice(2);
const producer = new Kafka({ brokers: [broker] }).producer({ createPartitioner: Partitioners.DefaultPartitioner });
await producer.connect();
const evidence = new Evidence(kafkaPublisher(producer, { topics: JSON.parse(topics) }));
console.log("ready");

// Control answers at once, so a queue of its requests means a busy machine. Healthy requests would then time out.
const MAX_PENDING_CONTROL = 2;
let pendingControl = 0;

for await (const line of createInterface({ input: process.stdin })) {
  if (pendingControl >= MAX_PENDING_CONTROL) continue;
  const { details, targetingKey, baseURL, timeout } = JSON.parse(line);
  const provider = createOpenAI({ baseURL, apiKey: "dummy" });
  const model = wrapLanguageModel({ model: provider.chat(details.value), middleware: evidence.middleware() });
  const assignment = assignmentOf(details, { targetingKey }, { unit: "conversation" });
  const call = { model, prompt: "Where is my order?", timeout, maxRetries: 0, onError() {} };
  const response = evidence.run(assignment, () => streamText(call)).toUIMessageStreamResponse();
  const ended = response.text().catch(() => {});
  if (details.variant === "control") {
    pendingControl += 1;
    void ended.then(() => pendingControl--);
  }
}
await producer.disconnect();
