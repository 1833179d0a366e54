/** When and how a run ends, with the real SDKs. No test closes the client, so each run must end by itself. */

import assert from "node:assert/strict";
import { Readable } from "node:stream";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { createOpenAI } from "@ai-sdk/openai";
import {
  createUIMessageStream,
  createUIMessageStreamResponse,
  generateText,
  isStepCount,
  streamText,
  tool,
  wrapLanguageModel,
} from "ai";
import OpenAI from "openai";
import { z } from "zod";
import { assignmentOf, Evidence, kafkaPublisher, MemoryPublisher } from "../src/index.ts";

const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user" };
const question = { model: "gpt-4.1", messages: [] };
const warnings: string[] = [];
process.on("warning", ({ message }) => warnings.push(message));

function respond(reply: string | undefined, init?: RequestInit): Response {
  if (reply === "error") return Response.json({ error: { message: "too long" } }, { status: 400 });
  const call = { index: 0, id: "1", type: "function", function: { name: "search", arguments: "{}" } };
  const message = { role: "assistant", ...(reply === "tool_calls" ? { tool_calls: [call] } : { content: "Your" }) };
  const isWhole = reply === "stop" || reply === "tool_calls";
  const isStream = JSON.parse(String(init?.body)).stream;
  const choices = [{ index: 0, [isStream ? "delta" : "message"]: message, finish_reason: isWhole ? reply : null }];
  const body = { id: "1", model: "gpt-4.1", choices, usage: { prompt_tokens: 10, completion_tokens: 1 } };
  if (!isStream) return Response.json(body);

  const stream = new ReadableStream({
    start(controller) {
      controller.enqueue(Buffer.from(`data: ${JSON.stringify(body)}\n\n`));
      if (isWhole) controller.close();
      else if (reply === "drop") setTimeout(() => controller.error(new TypeError("terminated")), 20);
      else init?.signal?.addEventListener("abort", () => controller.error(init.signal?.reason));
    },
  });
  return new Response(stream, { headers: { "content-type": "text/event-stream" } });
}

function service(replies: string[], idleMs?: number) {
  const published = new MemoryPublisher();
  const evidence = new Evidence(published, { idleMs });
  const fetch = async (_: unknown, init?: RequestInit) => respond(replies.shift(), init);
  const options = { baseURL: "http://127.0.0.1", apiKey: "dummy", fetch };
  const model = wrapLanguageModel({ model: createOpenAI(options).chat("gpt-4.1"), middleware: evidence.middleware() });
  async function recorded() {
    for (let tries = 0; tries < 500 && !published.exposures.length; tries++) await sleep(5);
    assert.equal(published.exposures.length, 1);
    const ending = ["failed", "cancelled"].find((name) => published.exposures[0]?.[name]) ?? "answered";
    return [ending, published.outcomes[0]?.inputTokens];
  }
  const call = { model, prompt: "Hello", onError() {} };
  return { evidence, call, completions: new OpenAI(options).chat.completions, recorded };
}

async function drain(stream: AsyncIterable<unknown> | Response, onItem = () => {}) {
  try {
    for await (const _ of stream instanceof Response ? (stream.body ?? []) : stream) onItem();
  } catch {
    // The tests check what was published.
  }
}

for (const sdk of ["ai", "openai", "openai's helper"]) {
  for (const [what, reason, expected] of [
    ["drop", undefined, "failed"],
    ["timeout", new DOMException("late", "TimeoutError"), "failed"],
    ["plain abort", undefined, "cancelled"],
  ] as const) {
    test(`with ${sdk}, a ${what} after the first word is ${expected}`, async () => {
      const { evidence, call, completions, recorded } = service([what]);
      const controller = new AbortController();
      const { signal } = controller;
      const { textStream } = await evidence.run(assignment, async (run) => {
        if (sdk === "ai") return streamText({ ...call, abortSignal: signal });
        if (sdk !== "openai") return { textStream: run.answered(completions.stream(question, { signal })) };
        return { textStream: await run.answered(completions.create({ ...question, stream: true }, { signal })) };
      });
      await drain(textStream, () => what !== "drop" && controller.abort(reason));
      assert.equal((await recorded())[0], expected);
    });
  }
}

test("a stream that is split with tee is measured once", async () => {
  const { evidence, completions, recorded } = service(["stop"]);
  const stream = await evidence.run(assignment, (run) =>
    run.answered(completions.create({ ...question, stream: true })),
  );
  await Promise.all(stream.tee().map((branch) => drain(branch)));
  assert.deepEqual(await recorded(), ["answered", 10]);
});

for (const method of ["iterator", Symbol.asyncIterator] as const) {
  test(`a stream with a private iterator is measured once through ${String(method)}`, async () => {
    const { evidence, recorded } = service([]);
    const choices = [{ message: { content: "Your" }, finish_reason: "stop" }];
    const stream = {
      async *iterator() {
        yield { choices, usage: { prompt_tokens: 10, completion_tokens: 1 } };
      },
      [Symbol.asyncIterator]() {
        return this.iterator();
      },
    };
    await drain(evidence.run(assignment, (run) => run.answered(stream))[method]());
    assert.deepEqual(await recorded(), ["answered", 10]);
  });
}

type Chunks = AsyncIterable<unknown>;

const PROXY_HANDLERS: Record<string, ProxyHandler<Chunks>> = {
  "forwards everything": {},
  "iterates over its target, as a tracer does": {
    get(target, name) {
      if (name !== Symbol.asyncIterator) return Reflect.get(target, name);
      return async function* () {
        yield* target;
      };
    },
  },
};
for (const [behaviour, handler] of Object.entries(PROXY_HANDLERS)) {
  test(`a stream is read and measured through a proxy that ${behaviour}`, async () => {
    const { evidence, completions, recorded } = service(["stop"]);
    const proxy = new Proxy<Chunks>(await completions.create({ ...question, stream: true }), handler);

    let chunks = 0;
    await drain(
      evidence.run(assignment, (run) => run.answered(proxy)),
      () => chunks++,
    );

    assert.equal(chunks, 1);
    assert.deepEqual(await recorded(), ["answered", 10]);
  });
}

class ChunkStream {
  iterator: () => AsyncIterator<unknown>;

  constructor(iterator: () => AsyncIterator<unknown>) {
    this.iterator = iterator;
  }

  [Symbol.asyncIterator]() {
    return this.iterator();
  }
}

const WRAPPERS: Record<string, (chunks: AsyncIterator<unknown>) => Chunks> = {
  "keeps its source in a field named iterator": (iterator) => {
    const wrapper = { iterator, [Symbol.asyncIterator]: () => wrapper.iterator };
    return wrapper;
  },
  "keeps its source in another field": (source) => {
    const wrapper = { source, [Symbol.asyncIterator]: () => wrapper.source };
    return wrapper;
  },
  "has an iterator method": (source) => new ChunkStream(() => source),
  "has an iterator method and is sealed": (source) => Object.seal(new ChunkStream(() => source)),
};
for (const [behaviour, wrap] of Object.entries(WRAPPERS)) {
  test(`a stream is read and measured through a wrapper that ${behaviour}`, async () => {
    const { evidence, completions, recorded } = service(["stop"]);
    const stream = await completions.create({ ...question, stream: true });
    const wrapper = wrap(stream[Symbol.asyncIterator]());

    const chunks = [];
    for await (const chunk of evidence.run(assignment, (run) => run.answered(wrapper))) chunks.push(chunk);

    assert.equal(chunks.length, 1);
    assert.deepEqual(await recorded(), ["answered", 10]);
  });
}

test("a stream whose iterator method is read-only can still be read", async () => {
  const { evidence, completions } = service(["stop"]);
  const stream = await completions.create({ ...question, stream: true });
  const iterate = () => stream[Symbol.asyncIterator]();
  const wrapper = Object.defineProperty({ [Symbol.asyncIterator]: iterate }, "iterator", { get: () => iterate });

  const chunks = [];
  for await (const chunk of evidence.run(assignment, (run) => run.answered(wrapper))) chunks.push(chunk);

  assert.equal(chunks.length, 1);
});

const RETURNED: Record<string, (agent: AsyncGenerator<string>) => AsyncIterable<unknown> | Response> = {
  generator: (agent) => agent,
  "Node.js stream": (agent) => Readable.from(agent),
  "web stream": (agent) => new Response(agent as never).body as ReadableStream,
  "UI message stream": (agent) =>
    createUIMessageStreamResponse({ stream: createUIMessageStream({ execute: () => drain(agent) }) }),
};
for (const [name, wrap] of Object.entries(RETURNED)) {
  for (const [last, expected] of Object.entries({ stop: ["answered", 20], error: ["failed", 10] })) {
    test(`an agent in a ${name} is ${expected[0]} after a pause longer than idleMs`, async () => {
      const { evidence, call, recorded } = service(["stop", last], 10);
      async function* agent() {
        yield* streamText(call).textStream;
        await sleep(40);
        yield* streamText(call).textStream;
      }
      await drain(evidence.run(assignment, () => wrap(agent())));
      assert.deepEqual(await recorded(), expected);
    });
  }
}

test("a tool may take longer than idleMs", async () => {
  const { evidence, call, recorded } = service(["tool_calls", "stop"], 10);
  const tools = { search: tool({ inputSchema: z.object({}), execute: () => sleep(40, "found") }) };
  await drain(evidence.run(assignment, () => streamText({ ...call, tools, stopWhen: isStepCount(2) })).textStream);
  assert.deepEqual(await recorded(), ["answered", 20]);
});

test("a complete response keeps its status and headers, and ends its run without being read", async () => {
  const { evidence, call, recorded } = service(["stop"]);
  const head = { status: 201, headers: { "set-cookie": "a=b" } };
  const response = await evidence.run(assignment, async () => new Response((await generateText(call)).text, head));
  assert.deepEqual(await recorded(), ["answered", 10]);
  assert.deepEqual([response.status, response.headers.getSetCookie(), await response.text()], [201, ["a=b"], "Your"]);
});

for (const stream of [false, true]) {
  for (const method of ["withResponse", "asResponse"] as const) {
    for (const place of ["inside", "outside"]) {
      test(`${method} works ${place} run.answered, with stream: ${stream}`, async () => {
        const { evidence, completions, recorded } = service(["stop"]);
        const create = () => completions.create({ ...question, stream });
        const result = await (place === "inside"
          ? evidence.run(assignment, (run) => run.answered(create()[method]()))
          : evidence.run(assignment, (run) => run.answered(create()))[method]());
        if (result instanceof Response) assert.match(await result.text(), /Your/);
        else if (stream) await drain(result.data as never);
        assert.deepEqual(await recorded(), ["answered", stream && method === "asResponse" ? undefined : 10]);
      });
    }
  }

  for (const [last, expected] of Object.entries({ stop: ["answered", 20], error: ["failed", 10] })) {
    test(`runTools is ${expected[0]} by its last call, with stream: ${stream}`, async () => {
      const { evidence, completions, recorded } = service(["tool_calls", last]);
      const search = { name: "search", description: "", parameters: {}, function: () => "found" };
      const body = { ...question, stream: stream as true, tools: [{ type: "function" as const, function: search }] };
      await evidence
        .run(assignment, (run) => run.answered(completions.runTools(body)))
        .done()
        .catch(() => {});
      assert.deepEqual(await recorded(), expected);
    });
  }
}

test("an unknown format is not a failure, and mistakes give warnings", async () => {
  const { evidence, call, recorded } = service(["stop"]);
  async function* unknown() {
    yield { token: "Your" };
  }
  await evidence.run(assignment, (run) => drain(run.answered(unknown())));
  assert.deepEqual(await recorded(), ["answered", undefined]);

  await generateText(call);
  assignmentOf({ flagKey: "route", value: "a", variant: "a" }, {}, { unit: "user" });
  kafkaPublisher({ send: async () => {} }, { topics: { exposures: "ours" } as never });
  await sleep(1);
  for (const text of [/cannot read/, /outside a run/, /no targetingKey/, /unknown option exposures/]) {
    assert.match(warnings.join("\n"), text);
  }
});

test("waitUntil covers a stream and its outcome; flush counts the open run instead of waiting for it", async () => {
  const pending: Promise<void>[] = [];
  const publisher = kafkaPublisher({ send: () => sleep(10) });
  const evidence = new Evidence(publisher, { waitUntil: (sent) => pending.push(sent) });
  const { call } = service(["stop"]);
  const model = wrapLanguageModel({ model: call.model, middleware: evidence.middleware() });
  let unsent = 0;
  const onFinish = async () => {
    unsent = await evidence.flush();
  };

  const response = evidence.run(assignment, () => streamText({ ...call, model, onFinish }).toTextStreamResponse());
  await Promise.all([drain(response), ...pending]);
  assert.deepEqual([unsent, evidence.counts().acknowledged], [1, 2]);

  evidence.outcome(assignment, "done");
  await Promise.all(pending);
  assert.equal(evidence.counts().acknowledged, 3);
});

test("a run without a model call does not keep a function running, and a failing waitUntil is harmless", async () => {
  await new Promise((waitUntil) => new Evidence(new MemoryPublisher(), { waitUntil }).run(assignment, () => 400));
  const evidence = new Evidence(new MemoryPublisher(), { waitUntil: () => assert.fail("outside a request") });
  evidence.outcome("u", "done");
  assert.equal(evidence.counts().acknowledged, 1);
});

for (const readsOn of [false, true]) {
  test(`a latency ends when the reader leaves, and the service reads on: ${readsOn}`, async () => {
    const published = new MemoryPublisher();
    const evidence = new Evidence(published);
    async function* model() {
      yield { choices: [{ delta: { content: "Your" } }] };
      await sleep(1_200); // longer than the grace period
      yield { choices: [{ delta: {}, finish_reason: "stop" }], usage: { prompt_tokens: 10 } };
    }
    const began = performance.now();
    const response = await evidence.run(assignment, async (run) => {
      const chunks = run.answered(model())[Symbol.asyncIterator]();
      await chunks.next();
      if (readsOn) void drain(chunks);
      return new ReadableStream();
    });
    await response.cancel();
    const stayedMs = performance.now() - began;

    for (let tries = 0; tries < 1_000 && !published.outcomes.length; tries++) await sleep(20);
    assert(Number(published.outcomes[0]?.latencyMs) <= stayedMs);
    assert.equal(published.outcomes[0]?.inputTokens, readsOn ? 10 : undefined);
  });
}

test("a provider's error fails a request even if a gateway calls it a stop", async () => {
  const { evidence, recorded } = service([]);
  const choices = [{ message: { content: "Ha" }, finish_reason: "stop", native_finish_reason: "abort" }];
  evidence.run(assignment, (run) => run.answered({ choices }));
  assert.deepEqual(await recorded(), ["failed", undefined]);
});

test("a whole result that the AI SDK calls interrupted has failed", async () => {
  const { evidence, recorded } = service([]);
  const doGenerate = async () => ({
    content: [{ type: "text", text: "Ha" }],
    finishReason: { unified: "interrupted" },
  });
  await evidence.run(assignment, () =>
    evidence.middleware().wrapGenerate({ params: {}, model: { modelId: "m" }, doGenerate }),
  );
  assert.deepEqual(await recorded(), ["failed", undefined]);
});

test("a runner that is both a promise and a stream, as Anthropic's is, is billed for each turn", async () => {
  const { evidence, recorded } = service([]);
  const runner = {
    async *[Symbol.asyncIterator]() {
      for (const id of ["1", "2"]) yield { id, type: "message", usage: { input_tokens: 10 } };
    },
    // biome-ignore lint/suspicious/noThenProperty: as in the SDK
    then: (resolve: () => void): unknown => drain(runner).then(resolve),
  };
  await evidence.run(assignment, (run) => run.answered(runner));
  assert.deepEqual(await recorded(), ["answered", 20]);
});
