/** Runs without an assignment, and runs inside other runs. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { assignmentOf, Evidence, MemoryPublisher, type Run } from "../src/index.ts";

const flagged = (flagKey: string) => ({ flagKey, unitId: "u", variation: "control", assignmentUnit: "user" });
const usage = { prompt_tokens: 100, completion_tokens: 20 };
const completion = (id?: string) => ({
  id,
  model: "large",
  choices: [{ message: { content: "Yes." }, finish_reason: "stop" }],
  usage,
});

function recording() {
  const published = new MemoryPublisher();
  const repeats = () =>
    published.outcomes.map((outcome) =>
      ((outcome["evidence.calls"] ?? [{}]) as { repeats?: string }[]).map((call) => call.repeats),
    );
  return { published, repeats, evidence: new Evidence(published, { prices: () => 2 }) };
}

test("a run without a flag publishes one event, which its feedback names", () => {
  const { evidence, published } = recording();
  const handler = (run: Run) => run.answered(completion()) && run;
  const run = evidence.run(handler, { unitId: 7, attributes: { feature: "summary" } });
  run.outcome("thumbs", { up: true });

  const ids = { unitId: "7", userRequestId: run.userRequestId };
  const attributes = { feature: "summary", modelRoute: "large" };
  assert.partialDeepStrictEqual(published.outcomes, [
    { event: "ai_unassigned_request", ...ids, attributes, estimatedCost: 2 },
    { event: "thumbs", ...ids },
  ]);
  assert.deepEqual([published.exposures, evidence.counts().skipped], [[], {}]);
});

function feedbackMarks(run: Run, published: MemoryPublisher) {
  run.outcome("thumbs", { up: true });
  run.guardrail("unsafe", true, { severity: "severe" });
  return [published.outcomes.at(-1)?.attributes, published.guardrails.at(-1)?.attributes];
}

const MARKED = [{ "evidence.unassigned": "true" }, { "evidence.unassigned": "true" }];
const UNMARKED = [undefined, undefined];

test("only a run without any assignment marks its feedback", () => {
  const { evidence, published } = recording();
  const handler = (run: Run) => run.answered(completion()) && run;
  const options = { unitId: "u" };
  assert.deepEqual(feedbackMarks(evidence.run(handler, options), published), MARKED);
  assert.deepEqual(feedbackMarks(evidence.run(undefined, handler, options), published), MARKED);
  assert.deepEqual(feedbackMarks(evidence.run([undefined, flagged("route")], handler, options), published), UNMARKED);

  evidence.outcome("u", "cancelled");
  assert.equal(published.outcomes.at(-1)?.attributes, undefined);
});

test("a run inside or around an assigned run marks nothing", () => {
  const { evidence, published } = recording();
  const handler = (run: Run) => run.answered(completion()) && run;
  const inner = evidence.run(flagged("route"), () => evidence.run(handler));
  const outer = evidence.run((run) => evidence.run(flagged("route"), handler) && run);
  const outerWithoutFlags = evidence.run((run) => evidence.run(handler) && run);
  assert.deepEqual(feedbackMarks(inner, published), UNMARKED);
  assert.deepEqual(feedbackMarks(outer, published), UNMARKED);
  assert.deepEqual(feedbackMarks(outerWithoutFlags, published), MARKED);
});

test("a failed job has its model, and its retry has the same unit and request", () => {
  const { evidence, published } = recording();
  const options = { model: "large", traceId: "t" };
  assert.throws(() => evidence.run(() => JSON.parse(""), options));
  const id = evidence.run((run) => run.answered(completion()) && run.userRequestId, options);

  const ids = { unitId: `request:${id}`, userRequestId: id };
  const attributes = { modelRoute: "large", errorType: "SyntaxError" };
  assert.partialDeepStrictEqual(published.outcomes, [{ ...ids, failed: true, attributes }, ids]);
});

test("a job with only helper calls is published", async () => {
  const { evidence, published } = recording();
  evidence.run((run) => run.used(completion()));
  await evidence.close();
  assert.partialDeepStrictEqual(published.outcomes, [{ attributes: { modelRoute: "large" }, estimatedCost: 2 }]);
});

test("only a flag that gave no assignment gets heartbeats", (context) => {
  context.mock.timers.enable({ apis: ["Date"], now: 1.8e12 });
  const { evidence, published } = recording();
  const answer = (run: Run) => run.answered(completion());
  const heartbeats = () => published.outcomes.flatMap((each) => (each.event === "ai_heartbeat" ? [each.unitId] : []));
  evidence.run([flagged("route"), flagged("tone")], answer);
  context.mock.timers.tick(20_000);

  evidence.run(answer, { unitId: "u" });
  assert.deepEqual(heartbeats(), []);
  const details = { flagKey: "tone", value: "p1", reason: "DISABLED" };
  evidence.run(assignmentOf(details, { targetingKey: "u" }, { unit: "user" }), answer);
  assert.deepEqual(heartbeats(), ["flag:tone"]);
  evidence.run([undefined, assignmentOf(details, { targetingKey: "u" }, { unit: "user" })], answer);
  assert.deepEqual(heartbeats(), ["flag:tone", "flag:route"]);
});

for (const id of ["c1", undefined])
  test(`a response with the ID ${id} is a repeat in the outer run, but its own call is none`, async () => {
    const { evidence, published, repeats } = recording();
    await evidence.run(flagged("tone"), async (outer) => {
      outer.used(completion(id && "own"));
      outer.answered(await evidence.run(flagged("route"), async (inner) => inner.answered(completion(id))));
    });
    assert.deepEqual(repeats(), [[undefined], [undefined, `${published.exposures[0]?.eventId}/1`]]);
    assert.partialDeepStrictEqual(published.outcomes, [{ estimatedCost: 2 }, { estimatedCost: 4 }]);
  });

for (const chunksRead of [1, 2])
  test(`a stream of nested runs is one call, after ${chunksRead} of its 2 chunks`, async () => {
    async function* chunks() {
      yield { id: "c1", model: "large", choices: [{ delta: { content: "Yes." } }] };
      yield { id: "c1", model: "large", choices: [{ delta: {}, finish_reason: "stop" }], usage };
    }
    const { evidence, repeats } = recording();
    const stream = evidence.run(flagged("tone"), (outer) =>
      outer.answered(evidence.run(flagged("route"), (inner) => inner.answered(chunks()))),
    );
    for await (const _ of stream) if (chunksRead === 1) break;
    await evidence.close();
    assert.deepEqual(repeats().flat().map(Boolean), [false, true]);
  });

test("an error that leaves nested runs is one call", () => {
  const { evidence, repeats } = recording();
  assert.throws(() => evidence.run(flagged("tone"), () => evidence.run(flagged("route"), () => JSON.parse(""))));
  assert.deepEqual(repeats().flat().map(Boolean), [false, true]);
});

test("runs that are not nested never share a call", () => {
  const { evidence, repeats } = recording();
  const response = completion("c1");
  for (const flagKey of ["tone", "route"]) evidence.run(flagged(flagKey), (run) => run.answered(response));
  assert.deepEqual(repeats(), [[undefined], [undefined]]);
});
