// The service of docs/tutorial.md, in TypeScript.
import { existsSync, readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { Evidence, kafkaPublisher } from "evidence-client";
import kafkajs from "kafkajs";

const kafka = new kafkajs.Kafka({ brokers: ["127.0.0.1:19092"] });
const producer = kafka.producer({ createPartitioner: kafkajs.Partitioners.DefaultPartitioner });
const evidence = new Evidence(kafkaPublisher(producer));

async function callModel(model: string) {
  await setTimeout(50 + 100 * Math.random());
  if (model === "gpt-4.1" && existsSync("outage")) throw new Error("the model is down");
  const choices = [{ index: 0, finish_reason: "stop", message: { content: "Yes." } }];
  return { object: "chat.completion", model, choices, usage: { prompt_tokens: 900, completion_tokens: 200 } };
}

function chooseVariation(flag: any): string {
  let draw = 100 * Math.random();
  for (const [variation, percent] of flag.targeting?.fractional.filter(Array.isArray) ?? []) {
    draw -= percent;
    if (draw < 0) return variation;
  }
  return flag.defaultVariant;
}

let running = true;
process.once("SIGINT", () => (running = false));

while (running) {
  const flag = JSON.parse(readFileSync("flagd.json", "utf8")).flags.answer;
  const variation = chooseVariation(flag);
  const assignment = { flagKey: "answer", unitId: crypto.randomUUID(), variation, assignmentUnit: "user" };
  try {
    await evidence.run(assignment, (run) => run.answered(callModel(flag.variants[variation])));
    evidence.outcome(assignment, "task_done", { solved: Math.random() < 0.7 });
  } catch (error) {
    console.log(String(error));
  }
}
await evidence.close();
await producer.disconnect();
