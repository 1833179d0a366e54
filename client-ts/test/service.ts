/** A service whose candidate leaves every fourth request unanswered: `node service.ts URL BROKER TOPICS`. */

import { OpenFeature, TypedInMemoryProvider } from "@openfeature/server-sdk";
import { Kafka, Partitioners } from "kafkajs";
import { assignmentOf, Evidence, kafkaPublisher } from "../src/index.ts";
import { withAiSdk } from "./scenarios.ts";

const [url, broker = "", topics = ""] = process.argv.slice(2);
const producer = new Kafka({ brokers: [broker] }).producer({ createPartitioner: Partitioners.DefaultPartitioner });
const evidence = new Evidence(kafkaPublisher(producer, { topics: JSON.parse(topics) }));

const route = (promptVersion: string) => ({ modelRoute: "gpt-4.1", promptVersion });
const provider = new TypedInMemoryProvider({
  route: {
    variants: { control: route("p1"), candidate: route("p2") },
    defaultVariant: "control",
    disabled: false,
    contextEvaluator: ({ targetingKey }) => (Number(targetingKey) % 2 ? "candidate" : "control"),
  },
});
await OpenFeature.setProviderAndWait(provider);

for (let user = 0; user < 240; user++) {
  const context = { targetingKey: String(user), plan: "pro", email: "private" };
  const details = await OpenFeature.getClient().getObjectDetails("route", {}, context);
  const assignment = assignmentOf(details, context, { unit: "user", attributes: ["plan"] });
  const name = user % 8 === 1 ? "later_step_fails.stream" : "answer.stream";
  await withAiSdk(evidence, assignment, `${url}/${user}/${name}`, { name, stream: true }).catch(() => {});
  evidence.outcome(assignment, "done", { solved: user % 4 > 1 });
  evidence.guardrail(assignment, "unsafe_answer", false, { severity: "info" });
}
process.exitCode = await evidence.close(60_000);
await producer.disconnect();
