import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { assignmentOf, Evidence, kafkaPublisher, MemoryPublisher, type Producer, type Run } from "../src/index.ts";

const promised = { modelRoute: "gpt-4.1", promptVersion: "p1" };
const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user", promised };

function recording(options = {}) {
  const published = new MemoryPublisher();
  return { published, evidence: new Evidence(published, options) };
}

test("a retry has the same IDs, and a full queue drops and counts events", async () => {
  const sent: unknown[] = [];
  const producer: Producer = {
    async send(record) {
      if (sent.push(record) === 1) throw new Error("the broker is away");
    },
  };
  const evidence = new Evidence(kafkaPublisher(producer, { maxMessages: 2 }));
  for (const _ of [1, 2, 3]) evidence.outcome("u", "done");
  assert.deepEqual(sent, []);
  assert.equal(await evidence.flush(60_000), 0);
  assert.deepEqual(sent[0], sent[1]);
  assert.deepEqual(evidence.counts(), { acknowledged: 2, queued: 0, dropped: { queue_full: 1 }, skipped: {} });
});

test("events of a failing topic expire without delaying other topics; batches fit into a request", async () => {
  const producer: Producer = {
    async send({ topic, messages }) {
      assert(topic === "outcomes" && messages.map(({ value }) => value).join("").length < 1e6);
    },
  };
  const evidence = new Evidence(kafkaPublisher(producer, { timeoutMs: 0 }));
  evidence.guardrail("u", "unsafe", true, { severity: "severe" });
  for (const size of [6e5, 6e5, 1e6]) evidence.outcome({ ...assignment, attributes: { a: "x".repeat(size) } }, "done");
  assert.equal(await evidence.flush(60_000), 0);
  assert.partialDeepStrictEqual(evidence.counts(), { acknowledged: 2, dropped: { too_large: 1, timed_out: 1 } });
});

/** Returns a client whose every attempt to send takes ten minutes, and fails with the next error. */
function failingWith(t: TestContext, errors: object[], connect?: Producer["connect"]) {
  const now = performance.now.bind(performance);
  let skippedMs = 0;
  t.mock.method(performance, "now", () => now() + skippedMs);
  const send = async () => {
    skippedMs += 600_000;
    if (errors.length) throw errors.shift();
  };
  return new Evidence(kafkaPublisher({ send, connect }));
}

test("an event outlasts an outage, and a refusal while the brokers come back", async (t) => {
  const evidence = failingWith(t, [{ code: "ECONNREFUSED" }, { code: 3 }]);
  evidence.outcome("u", "done");
  assert.equal(await evidence.flush(3_600_000), 0);
  assert.deepEqual([evidence.counts().acknowledged, evidence.counts().dropped], [1, {}]);
});

test("an event that the brokers keep refusing is dropped", async (t) => {
  const evidence = failingWith(t, [{ code: 29 }, { cause: { code: 3 } }]);
  evidence.outcome("u", "done");
  assert.equal(await evidence.flush(3_600_000), 0);
  assert.deepEqual(evidence.counts().dropped, { delivery_failed: 1 });
});

test("so is an event of a user who may not log in, or write anything", async (t) => {
  const refusals = [{ code: 31 }, { name: "KafkaJSSASLAuthenticationError" }, { code: 31 }];
  const disconnected = new Error("The producer is disconnected");
  const evidence = failingWith(t, [disconnected, disconnected], () => Promise.reject(refusals.shift()));
  evidence.outcome("u", "done");
  assert.equal(await evidence.flush(3_600_000), 0);
  assert.deepEqual(evidence.counts().dropped, { delivery_failed: 1 });
});

test("a batch that is too large for its topic loses only the event that is too large", async () => {
  const producer: Producer = {
    async send({ messages }) {
      if (JSON.stringify(messages).length > 1_000) throw { code: 10 };
    },
  };
  const evidence = new Evidence(kafkaPublisher(producer));
  for (let n = 0; n < 50; n++) evidence.outcome(n === 7 ? "u".repeat(1_000) : "u", "done");
  assert.equal(await evidence.flush(60_000), 0);
  assert.deepEqual([evidence.counts().acknowledged, evidence.counts().dropped], [49, { too_large: 1 }]);
});

test("a retry is no longer than the failed batch", async () => {
  const lengths: number[] = [];
  const send: Producer["send"] = async ({ messages }) => {
    if (lengths.push(messages.length) > 1) return;
    evidence.outcome("u", "later");
    throw new Error("the acknowledgement is lost");
  };
  const evidence = new Evidence(kafkaPublisher({ send }));
  evidence.outcome("u", "done");
  assert.equal(await evidence.flush(60_000), 0);
  assert.deepEqual(lengths, [1, 1, 1]);
});

test("a closed client sends and connects no more, and leaves the service's producer connected", async () => {
  const calls: string[] = [];
  const connect = async () => calls.push("connect");
  const disconnect = async () => calls.push("disconnect");
  const send = () => Promise.reject(calls.push("send"));
  const evidence = new Evidence(kafkaPublisher({ connect, disconnect, send }));
  evidence.outcome("u", "done");
  while (!calls.includes("send")) await sleep(1);
  assert.equal(await evidence.close(0), 1);
  evidence.outcome("u", "late");
  assert.equal(await evidence.flush(1_500), 1); // longer than the pause before a retry
  assert.deepEqual([calls, evidence.counts().dropped], [["connect", "send"], { closed: 1 }]);
});

test("a producer that connects only once gives a warning with the fix", async (t) => {
  const warn = t.mock.method(process, "emitWarning", () => {});
  const connect = () => Promise.reject(Object.assign(new Error("connect was called before"), { code: -172 }));
  const evidence = new Evidence(kafkaPublisher({ connect, send: connect }, { topics: { outcome: "once" } }));
  evidence.outcome("u", "done");
  while (!warn.mock.callCount()) await sleep(1);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /cannot connect again, so pass a function/);
  await evidence.close(0);
});

test("every ID may be an integer", () => {
  for (const id of [0, 42, 1795292668348461057n]) {
    const { evidence, published } = recording();
    const ids = { traceId: id, userRequestId: id };
    evidence.run({ ...assignment, unitId: id }, (run) => run.executed(promised), ids);
    evidence.guardrail(id, "pii", true, { severity: "info", eventId: id, ...ids });
    const sent = { unitId: `${id}`, traceId: `${id}`, userRequestId: `${id}` };
    assert.partialDeepStrictEqual(
      [published.exposures, published.guardrails],
      [[sent], [{ ...sent, eventId: `${id}` }]],
    );
  }
});

test("an invalid optional argument costs only its field", () => {
  const { evidence, published } = recording();
  const odd = {} as never;
  const unit = { ...assignment, reason: odd, experimentKey: odd, attributes: { plan: "pro", cart: odd } };
  evidence.run(unit, (run) => run.executed(promised), { traceId: "t", userRequestId: odd });
  evidence.guardrail(unit, "pii", true, { severity: "info", confirmed: odd, eventId: odd, traceId: "t" });
  for (const event of [published.exposures[0], published.guardrails[0]])
    assert.deepEqual([event?.traceId, event?.attributes], ["t", { plan: "pro" }]);
  assert.equal(published.exposures[0]?.userRequestId, published.exposures[0]?.eventId);
  assert.deepEqual(evidence.counts().dropped, {});
});

test("an event with an invalid time or version is dropped, since it would count wrongly", () => {
  const { evidence } = recording();
  evidence.outcome("u", "done", {}, { at: "2026-06-07T00:00:00Z" as never });
  evidence.outcome("u", "done", {}, { at: new Date(), eventId: "e", version: "2" as never });
  assert.partialDeepStrictEqual(evidence.counts(), { acknowledged: 0, dropped: { invalid: 2 } });
});

test("attributes that an exclusion may name are published as text", () => {
  const { evidence, published } = recording();
  const context = { targetingKey: "u", staff: true, score: 0.5, age: 40, cart: {} };
  const options = { unit: "user", attributes: ["staff", "score", "cart"] };
  const evaluated = assignmentOf({ flagKey: "answer", value: "m", variant: "v2" }, context, options);
  assert.deepEqual(evaluated?.attributes, { staff: "true", score: "0.5" }); // as older clients require
  evidence.outcome(evaluated, "done");
  evidence.outcome({ ...assignment, attributes: { staff: true, score: 0.5 } }, "done");
  assert.deepEqual(published.outcomes[0]?.attributes, { staff: "true", score: "0.5" });
  assert.deepEqual(published.outcomes[1]?.attributes, { staff: "true", score: "0.5" });
});

test("flush gives up on a producer that hangs", async () => {
  const evidence = new Evidence(kafkaPublisher({ send: () => new Promise(() => {}) }));
  evidence.outcome("u", "done");
  assert.equal(await evidence.flush(20), 1);
});

test("a correction has a version, and needs the ID and time of its outcome", () => {
  const { evidence, published } = recording();
  const correction = { eventId: "ticket-7", at: new Date(), version: 2 };
  for (const fault of [{}, { eventId: undefined }, { at: undefined }, { at: new Date(Number.NaN) }]) {
    evidence.outcome("u", "judged", { solved: false }, { ...correction, ...fault });
  }
  assert.partialDeepStrictEqual(published.outcomes, [{ "evidence.version": 2, solved: false }]);
  assert.deepEqual(evidence.counts().dropped, { invalid: 3 });
});

test("a number beyond the workers' limit is left out of its outcome, but may be an attribute", () => {
  const { evidence, published } = recording();
  evidence.outcome(assignment, "done", { most: -1e50, beyond: -2e50 });
  evidence.run({ ...assignment, attributes: { size: 2e50 } }, (run) => run.answered(null));
  const [{ most, beyond } = {}] = published.outcomes;
  assert.deepEqual([most, beyond], [-1e50, undefined]);
  assert.partialDeepStrictEqual(published.exposures, [{ attributes: { size: "2e+50" } }]);
});

test("wrong arguments are counted, and never thrown or published", () => {
  const { evidence, published } = recording();
  evidence.outcome(assignment, "done", { solved: true, answer: "a secret" as never, cost: Number.NaN });
  evidence.outcome(assignment, "done", null as never);
  evidence.outcome(assignment, "done", { unitId: 1 });
  evidence.guardrail(assignment, "unsafe", 1, undefined as never);
  assert.equal(
    evidence.run({} as never, (run) => run.answered(null)),
    null,
  );
  assert.doesNotMatch(JSON.stringify(published.outcomes), /secret|cost/);
  assert.partialDeepStrictEqual(evidence.counts(), {
    acknowledged: 3,
    dropped: { invalid: 2 },
    skipped: { odd_value: 3 },
  });
});

test("the handler's error is rethrown, and recorded as a failure of the assigned route", () => {
  const { evidence, published } = recording();
  assert.throws(() => evidence.run(assignment, () => JSON.parse("{")), SyntaxError);
  assert.partialDeepStrictEqual(published.exposures, [{ ...promised, failed: true }]);
});

test("other clients, caches and settings are reported by hand; unknown costs stay unknown", () => {
  const { evidence, published } = recording();
  const tokens = { inputTokens: 1e6, outputTokens: 0 };
  evidence.run(assignment, (run) => run.executed({ modelRoute: "openai/gpt-4.1" }, tokens));
  evidence.run(assignment, (run) => run.executed({ modelRoute: "gpt-4.1" }, {}));
  evidence.run(assignment, (run) => run.executed({ modelRoute: "our-own" }, tokens));
  evidence.run(assignment, (run) => [run.configured({ temperature: 0.2 }), run.cached()]);
  assert.deepEqual(
    published.outcomes.map((outcome) => outcome.estimatedCost),
    [2, undefined, undefined, 0],
  );
  assert.partialDeepStrictEqual(published.exposures[3], { modelRoute: "cache", settings: { temperature: "0.2" } });
});

test("a stream of the Responses API outlives its handler, and an unread stream is cancelled", async () => {
  async function* events() {
    yield { type: "response.output_text.delta", delta: "a" };
    const usage = { input_tokens: 7, output_tokens: 3 };
    const ending = { status: "incomplete", incomplete_details: { reason: "max_output_tokens" } };
    yield { type: "response.incomplete", response: { object: "response", model: "gpt-5", usage, ...ending } };
  }
  const { evidence, published } = recording({ idleMs: 1 });
  const stream = evidence.run(assignment, (run) => run.answered(events()));
  for await (const _ of stream) assert.equal(published.exposures.length, 0);
  assert.partialDeepStrictEqual(published.outcomes, [{ inputTokens: 7, outputTokens: 3, truncated: true }]);

  evidence.run(assignment, (run) => run.answered(events()));
  while (published.exposures.length < 2) await sleep(1);
  assert.partialDeepStrictEqual(published.exposures, [{ modelRoute: "gpt-5" }, { cancelled: true }]);
});

test("a disabled flag assigns nothing, and its requests give heartbeats", (context) => {
  context.mock.timers.enable({ apis: ["Date"], now: 1.8e12 });
  const { evidence, published } = recording();
  for (const reason of ["SPLIT", "DISABLED", "DISABLED", "DISABLED"]) {
    const details = { flagKey: "route", value: "gpt-4.1", variant: "1", reason };
    const assigned = assignmentOf(details, { targetingKey: "u" }, { unit: "user", variations: { 1: "candidate" } });
    evidence.run(assigned, (run) => run.executed({}));
    context.mock.timers.tick(6_000);
  }
  assert.deepEqual(
    published.exposures.map((each) => [each.variation, each.modelRoute]),
    [["candidate", "gpt-4.1"]],
  );
  const others = () => published.outcomes.filter((each) => each.event !== "ai_unassigned_request");
  assert.deepEqual(
    others().map((each) => `${each.event} ${each.unitId}`),
    ["ai_model_call u", "ai_heartbeat flag:route"],
  );
  evidence.run(undefined, (run) => run.executed({ modelRoute: "gpt-4o" }));
  assert.deepEqual(others()[2]?.attributes, { modelRoute: "gpt-4o" });
});

test("a rollout that assigns one side or none gives one warning", (context) => {
  const emitWarning = context.mock.method(process, "emitWarning", () => {});
  const evaluate = (times: number, flagKey: string, reason: string, variant?: string) => {
    for (let count = 0; count < times; count++)
      assignmentOf({ flagKey, value: "m", variant, reason }, { targetingKey: "u" }, { unit: "user" });
    return emitWarning.mock.calls.map((call) => String(call.arguments[0]).split(",")[0]);
  };
  evaluate(100, "partial", "DEFAULT");
  assert.deepEqual(evaluate(99, "partial", "SPLIT", "candidate"), []);
  evaluate(2, "partial", "SPLIT", "candidate");
  assert.deepEqual(evaluate(2, "gate", "SPLIT"), ["partial assigns only one variation", "gate assigns nothing"]);
});

test("a run is a request, unless it retries the first run of its trace or names its request", (context) => {
  context.mock.timers.enable({ apis: ["Date"], now: Date.now() });
  const requestsOf = (script: (string | number)[], userRequestId?: string) => {
    const { published, evidence } = recording();
    for (const step of script) {
      if (typeof step === "number") {
        context.mock.timers.tick(step * 1000);
        continue;
      }
      const answer = (run: Run) => {
        run.executed(promised);
        if (step === "failed") throw new Error("no answer");
      };
      const start = () => evidence.run(assignment, answer, { traceId: "connection", userRequestId });
      if (step === "failed") assert.throws(start);
      else start();
    }
    const ids = published.exposures.map((exposure) => exposure.userRequestId);
    return ids.map((id) => [...new Set(ids)].indexOf(id));
  };
  assert.deepEqual(requestsOf(["answered", "failed", "answered"]), [0, 1, 2]);
  assert.deepEqual(requestsOf(["failed", 1, "failed", 60, "answered", "answered"]), [0, 0, 0, 1]);
  assert.deepEqual(requestsOf(["failed", 61, "answered"]), [0, 1]);
  assert.deepEqual(requestsOf(["answered", 600, "answered"], "turn 1"), [0, 0]);
});

test("a run retries only a failure that ended before it began", async () => {
  const requestsOf = async (...batches: string[]) => {
    const { published, evidence } = recording();
    const start = (ending: string) => {
      const answer = async (run: Run) => {
        await Promise.resolve();
        run.executed(promised);
        if (ending === "failed") run.failed();
      };
      return evidence.run(assignment, answer, { traceId: "batch" });
    };
    for (const batch of batches) await Promise.all(batch.split(" ").map(start));
    const ids = published.exposures.map((exposure) => exposure.userRequestId);
    return ids.map((id) => [...new Set(ids)].indexOf(id));
  };
  assert.deepEqual(await requestsOf("failed failed answered failed"), [0, 1, 2, 3]);
  assert.deepEqual(await requestsOf("failed failed", "answered answered answered"), [0, 1, 1, 0, 2]);
  assert.deepEqual(await requestsOf("failed answered", "answered"), [0, 1, 2]);
});

test("a reply ends the latency", (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const latencyOf = (steps: string) => {
    const { published, evidence } = recording();
    evidence.run(assignment, (run) => {
      for (const step of steps.split(" ")) {
        if (step === "answer") run.executed(promised, {});
        if (step === "cache") run.cached();
        if (step === "wait") now += 100;
        if (step === "reply") run.replied();
        if (step === "fail") run.failed();
      }
    });
    return published.outcomes[0]?.latencyMs;
  };
  assert.equal(latencyOf("answer wait"), 0);
  assert.equal(latencyOf("answer wait reply wait"), 100);
  assert.equal(latencyOf("cache wait reply wait"), 100);
  assert.equal(latencyOf("answer reply wait answer wait"), 100);
  assert.equal(latencyOf("answer reply wait fail"), 100);
});

test("each valid flag of a request gets a copy of its events, with the same IDs", () => {
  const { published, evidence } = recording();
  const prompt = { ...assignment, flagKey: "prompt", promised: { promptVersion: "p2" } };
  const flags = [{ ...prompt, variation: "" }, prompt, undefined, assignment];
  for (const _ of [1, 2]) {
    evidence.run(flags, (run) => run.executed({}, { cost: 3 }));
    evidence.outcome(flags, "purchase", { amount: 10 });
    evidence.guardrail(flags, "toxicity", 0, { severity: "info" });
  }

  const events = [...published.exposures, ...published.outcomes, ...published.guardrails];
  const idsOf = (flag: string) => events.filter(({ flagKey }) => flagKey === flag).map(({ eventId }) => eventId);
  assert.deepEqual(idsOf("prompt"), idsOf("route"));
  assert.equal(new Set(idsOf("prompt")).size, 8);
  assert.equal(events.filter(({ estimatedCost }) => estimatedCost === 3).length, 4);
  assert(published.exposures.every((ran) => ran.modelRoute === "gpt-4.1" && ran.promptVersion === "p2"));
});

test("a flag that a rollback disables gets a heartbeat while the other goes on", ({ mock }) => {
  mock.timers.enable({ apis: ["Date"], now: Date.now() });
  const { published, evidence } = recording();
  for (const first of [assignment, undefined]) {
    evidence.run([first, { ...assignment, flagKey: "prompt" }], (run) => run.executed({}));
    mock.timers.tick(10_000);
  }
  assert.equal(published.outcomes.at(-1)?.unitId, "flag:route");
});
