export { type Assignment, assignmentOf, type FlagOptions, type Id, type Route } from "./assignments.ts";
export type { Producer } from "./connection.ts";
export type { Guardrail, Metrics } from "./events.ts";
export { Evidence, type EvidenceOptions, type RunOptions } from "./evidence.ts";
export { type KafkaOptions, kafkaPublisher } from "./kafka.ts";
export type { Prices } from "./prices.ts";
export { type Counts, MemoryPublisher, type Message, Publisher } from "./publisher.ts";
export type { Usage } from "./reply.ts";
export type { Run } from "./run.ts";
