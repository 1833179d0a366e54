import assert from "node:assert/strict";
import { test } from "node:test";
import { type Assignment, Evidence, MemoryPublisher, type Run } from "../src/index.ts";

const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user" };
const otherFlag = { ...assignment, flagKey: "other" };

function recording() {
  const published = new MemoryPublisher();
  const evidence = new Evidence(published);
  const feedback = () => [...published.outcomes, ...published.guardrails].filter((e) => e.event !== "ai_model_call");
  const fail = (failing: Assignment) => {
    const handler = (run: Run) => {
      run.failed();
      return run.userRequestId;
    };
    return evidence.run(failing, handler, { traceId: "t" });
  };
  return { published, evidence, feedback, fail };
}

function ids(events: Record<string, unknown>[]) {
  return events.map(({ userRequestId, traceId }) => [userRequestId, traceId]);
}

for (const options of [{}, { traceId: "t" }, { userRequestId: "r" }]) {
  for (const isRetry of [false, true]) {
    test(`feedback in and after a run has the IDs of its exposure: ${JSON.stringify({ ...options, isRetry })}`, () => {
      const { published, evidence, feedback, fail } = recording();
      const failed = isRetry ? fail(assignment) : "none";
      const handler = (run: Run) => {
        run.guardrail("pii", true, { severity: "warning" });
        run.executed({ modelRoute: "a" });
        return run;
      };
      const run = evidence.run(assignment, handler, options);
      run.outcome("thumbs", { down: true });

      const [exposed] = ids(published.exposures.slice(-1));
      assert.deepEqual(ids(feedback()), [exposed, exposed]);
      assert.equal(run.userRequestId, exposed?.[0]);
      assert.equal(run.userRequestId === failed, isRetry && "traceId" in options);
      assert.deepEqual(evidence.counts().skipped, {});
    });
  }
}

test("each flag's copy has the ID of that flag's exposure", () => {
  const { published, evidence, feedback, fail } = recording();
  const failed = fail(otherFlag);
  const handler = (run: Run) => {
    run.outcome("thumbs");
    run.executed({ modelRoute: "a" });
  };
  evidence.run([assignment, otherFlag], handler, { traceId: "t" });
  assert.deepEqual(ids(feedback()), ids(published.exposures.slice(1)));
  assert.deepEqual(
    feedback().map((event) => event.userRequestId === failed),
    [false, true],
  );
});

test("another process names the request, and a bad ID loses no event", () => {
  const { evidence, feedback } = recording();
  for (const userRequestId of ["r1", "", "r".repeat(257)]) {
    evidence.outcome("u", "thumbs", {}, { userRequestId });
    evidence.guardrail(assignment, "pii", true, { severity: "warning", userRequestId });
  }
  const sent = feedback().map((event) => event.userRequestId);
  assert.deepEqual(sent, ["r1", undefined, undefined, "r1", undefined, undefined]);
  assert.deepEqual(evidence.counts().skipped, { odd_value: 2 });
});

test("a handler can still set the IDs in the options of its run", () => {
  const { published, evidence } = recording();
  const options: { traceId?: string; userRequestId?: string } = {};
  const handler = (run: Run) => {
    run.executed({ modelRoute: "a" });
    Object.assign(options, { traceId: "t", userRequestId: "r" });
  };
  evidence.run(assignment, handler, options);
  assert.deepEqual(ids(published.exposures), [["r", "t"]]);
});

test("the options of an outcome may be inherited, as the getters of a class are", () => {
  const { evidence, feedback } = recording();
  const at = new Date();
  at.setMinutes(at.getMinutes() - 5);
  evidence.outcome(assignment, "thumbs", {}, Object.create({ at, traceId: "t" }));
  assert.deepEqual([feedback()[0]?.timestamp, feedback()[0]?.traceId], [at.toISOString(), "t"]);
});

test("the copies of feedback share their ID, even if they name different requests", () => {
  const { evidence, feedback, fail } = recording();
  fail(otherFlag);
  const run = evidence.run([assignment, otherFlag], (run) => run, { traceId: "t" });
  run.outcome("thumbs", {});
  run.guardrail("pii", true, { severity: "warning" });
  run.outcome("thumbs", {}, { version: 2, at: new Date() });

  const eventIds = feedback().map((event) => event.eventId);
  assert.deepEqual(eventIds, [eventIds[0], eventIds[0], eventIds[2], eventIds[2]]);
});
