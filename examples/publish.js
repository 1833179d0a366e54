// A script that publishes once. In a service, use ../client-ts: `send` blocks and throws while the broker is away.
const { Kafka, Partitioners } = require("kafkajs");

const producer = new Kafka({ brokers: ["localhost:9092"] }).producer({
  createPartitioner: Partitioners.DefaultPartitioner,
});

async function publish(topic, event) {
  await producer.send({ topic, messages: [{ key: event.unitId, value: JSON.stringify(event) }] });
}

async function main() {
  await producer.connect();
  await publish("outcomes", {
    event: "support_conversation_outcome",
    flagKey: "support_answer_model_route",
    unitId: "conv_98271",
    variation: "candidate",
    latencyMs: 1840,
    timestamp: new Date(),
  });
  await producer.disconnect();
}

main();
