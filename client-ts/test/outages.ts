/**
 * Publishes as the lines on stdin say, and answers each with the counts: `node outages.ts LIBRARY OWNER BROKER TOPICS`.
 *
 * `publish` records an outcome and a guardrail. At the end of the input, it closes the client.
 */

import { createInterface } from "node:readline";
import { Evidence, kafkaPublisher } from "../src/index.ts";

const [library = "", owner, broker, topics = ""] = process.argv.slice(2);
const { KafkaJS, Kafka } = (await import(library)).default;
const options = { brokers: [broker], logLevel: 0 };
// The options make both libraries give up within seconds.
const impatient = { "socket.connection.setup.timeout.ms": 1_000, "message.timeout.ms": 3_000 };
const create = KafkaJS
  ? () => new KafkaJS.Kafka({ kafkaJS: { ...options, retry: { retries: 0 } } }).producer(impatient)
  : () => new Kafka(options).producer({ idempotent: true, metadataMaxAge: 1, retry: { retries: 1 } });

const producer = owner === "service" ? create() : undefined;
const evidence = new Evidence(kafkaPublisher(producer ?? create, { topics: JSON.parse(topics) }));
const warnings: string[] = [];
process.on("warning", ({ name, message }) => name === "EvidenceWarning" && warnings.push(message));

for await (const line of createInterface({ input: process.stdin })) {
  if (line === "publish") {
    evidence.outcome("ada", "done");
    evidence.guardrail("ada", "unsafe", false, { severity: "info" });
  }
  console.log(JSON.stringify({ ...evidence.counts(), warnings }));
}
await evidence.close(1_000);
await producer?.disconnect();
