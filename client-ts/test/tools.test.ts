/** A tool is an outcome of its request, and no part of a model call's latency. Feedback has labels. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { Evidence, MemoryPublisher } from "../src/index.ts";

const assignment = {
  flagKey: "route",
  unitId: "ada",
  variation: "candidate",
  assignmentUnit: "user",
  attributes: { plan: "pro" },
};
const answer = (id: string) => ({
  id,
  model: "gpt-4.1",
  choices: [{ message: { content: "Yes." }, finish_reason: "stop" }],
  usage: { prompt_tokens: 10, completion_tokens: 2 },
});

function service(context: TestContext) {
  let now = 1;
  context.mock.method(performance, "now", () => now);
  const published = new MemoryPublisher();
  return {
    published,
    evidence: new Evidence(published),
    wait: (milliseconds: number) => {
      now += milliseconds;
    },
    tools: () => published.outcomes.filter(({ event }) => event === "ai_tool_call"),
  };
}

test("parallel tools pass on their results and errors, and the next call leaves them out", async (context) => {
  const { published, evidence, wait, tools } = service(context);
  await evidence.run(assignment, async (run) => {
    wait(40);
    run.answered(answer("1"));
    const [search, refund] = [Promise.withResolvers<string>(), Promise.withResolvers<string>()];
    const found = run.tool("search", () => search.promise);
    const refunded = run.tool("refund", () => refund.promise);
    wait(100);
    search.resolve("rain");
    assert.equal(await found, "rain");
    wait(500);
    refund.reject(new RangeError("a secret"));
    await assert.rejects(refunded, RangeError);
    wait(50);
    run.answered(answer("2"));
  });

  assert.deepEqual(
    tools().map(({ durationMs, failed, attributes }) => [durationMs, failed, attributes]),
    [
      [100, false, { tool: "search", plan: "pro" }],
      [600, true, { tool: "refund", errorType: "RangeError", plan: "pro" }],
    ],
  );
  const request = published.outcomes.at(-1) ?? {};
  const calls = request["evidence.calls"] as { latencyMs: number }[];
  assert.deepEqual([request.latencyMs, ...calls.map((call) => call.latencyMs)], [690, 40, 50]);
  assert.equal(tools()[0]?.userRequestId, request.userRequestId);
  assert.doesNotMatch(JSON.stringify(published.outcomes), /secret/);
});

test("a synchronous tool needs no assignment, and an abort is no failure", (context) => {
  const { evidence, tools } = service(context);
  evidence.run(
    (run) => {
      assert.equal(
        run.tool("add", () => 3),
        3,
      );
      assert.throws(() => run.tool("search", () => AbortSignal.abort().throwIfAborted()));
      run.answered(answer("1"));
    },
    { unitId: "ada" },
  );
  assert.deepEqual(
    tools().map(({ unitId, failed, cancelled, attributes }) => [unitId, failed, cancelled, attributes]),
    [
      ["ada", false, undefined, { tool: "add", "evidence.unassigned": "true" }],
      ["ada", false, true, { tool: "search", "evidence.unassigned": "true" }],
    ],
  );
});

test("feedback has its labels beside those of the assignment", (context) => {
  const { published, evidence } = service(context);
  evidence.outcome(assignment, "feedback", { up: false }, { attributes: { reason: "slow", plan: "other" } });
  evidence.outcome("ada", "refund", {}, { attributes: "slow" as never });
  evidence.guardrail("ada", "personal_data", true, { severity: "warning", attributes: { kind: "address" } });
  assert.deepEqual(
    [...published.outcomes, ...published.guardrails].map(({ attributes }) => attributes),
    [{ reason: "slow", plan: "pro" }, undefined, { kind: "address" }],
  );
});

test("failed calls and fallbacks have the run's prompt version", (context) => {
  const { published, evidence } = service(context);
  const promising = { ...assignment, promised: { modelRoute: "a", promptVersion: "v1" } };
  const options = { promptVersion: "v2" };
  evidence.run(promising, (run) => run.failed(new Error()), options);
  evidence.run(promising, (run) => run.fellBack({ modelRoute: "b" }), options);
  evidence.run((run) => run.failed(new Error()), options);
  assert.deepEqual(
    published.exposures.map(({ promptVersion }) => promptVersion),
    ["v2", "v2"],
  );
  assert.deepEqual(published.outcomes.at(-1)?.attributes, { promptVersion: "v2", errorType: "Error" });
});
