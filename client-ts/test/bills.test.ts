/** What a run publishes is what the server has billed, or else it has no cost and a warning. With the real SDKs. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import { calcPrice } from "@pydantic/genai-prices";
import { generateText, isStepCount, streamText, tool, wrapLanguageModel } from "ai";
import OpenAI from "openai";
import { z } from "zod";
import { Evidence, MemoryPublisher, type Run } from "../src/index.ts";

const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user" };
const question = { model: "gpt-4.1", messages: [] };
const warnings: string[] = [];
process.on("warning", ({ message }) => warnings.push(message));

/** A service, and a stand-in that calls a tool `toolCalls` times and keeps its own account. */
function service({ toolCalls = 0, output = [] as object[], runningUsage = false } = {}) {
  const account = { modelCalls: 0, inputTokens: 0, outputTokens: 0, estimatedCost: 0 };
  async function fetch(url: unknown, init?: RequestInit) {
    const id = `call${++account.modelCalls}`;
    const [inputs, outputs] = [1000 + 600 * account.modelCalls, 100];
    account.inputTokens += inputs;
    account.outputTokens += outputs;
    account.estimatedCost += (2 * inputs + 8 * outputs) / 1e6;
    if (String(url).endsWith("responses")) {
      const text = { type: "output_text", text: "Rain.", annotations: [] };
      const items = [...output, { type: "message", id, role: "assistant", content: [text] }];
      const usage = { input_tokens: inputs, output_tokens: outputs };
      const head = { id, object: "response", created_at: 1, model: "gpt-4.1", status: "completed" };
      return Response.json({ ...head, output: items, usage });
    }

    const call = { index: 0, id, type: "function", function: { name: "search", arguments: "{}" } };
    const callsTool = account.modelCalls <= toolCalls;
    const message = { role: "assistant", ...(callsTool ? { tool_calls: [call] } : { content: "Rain." }) };
    const end = { index: 0, finish_reason: callsTool ? "tool_calls" : "stop" };
    const head = { id, model: "gpt-4.1", usage: { prompt_tokens: inputs, completion_tokens: outputs } };
    if (!JSON.parse(String(init?.body)).stream)
      return Response.json({ ...head, object: "chat.completion", choices: [{ ...end, message }] });

    const usage = runningUsage ? { prompt_tokens: inputs, completion_tokens: 1 } : undefined;
    const chunks = [
      { ...head, usage, choices: [{ index: 0, delta: message }] },
      { ...head, usage, choices: [{ ...end, delta: {} }] },
      { ...head, choices: [{ ...end, delta: {} }] },
    ];
    const body = chunks.map((chunk) => `data: ${JSON.stringify(chunk)}\n\n`).join("");
    return new Response(body, { headers: { "content-type": "text/event-stream" } });
  }

  const published = new MemoryPublisher();
  const evidence = new Evidence(published);
  const options = { baseURL: "http://127.0.0.1", apiKey: "dummy", fetch };
  const wrapped = (api: "chat" | "responses" = "chat") => {
    const provider = createOpenAI(options);
    const model = api === "chat" ? provider.chat("gpt-4.1") : provider.responses("gpt-4.1");
    return wrapLanguageModel({ model, middleware: evidence.middleware() });
  };
  /** Runs the handler, and compares the outcome with the account. `fees` are NaN if the cost must be absent. */
  async function assertBilled(calls: number, handler: (run: Run) => Promise<unknown>, fees = 0) {
    await evidence.run(assignment, handler);
    await evidence.flush();
    const { modelCalls, inputTokens, outputTokens, estimatedCost, empty } = published.outcomes[0] ?? {};
    assert.equal(account.modelCalls, calls);
    assert.deepEqual(
      { modelCalls, inputTokens, outputTokens, estimatedCost: Number(estimatedCost).toFixed(9), empty },
      { ...account, estimatedCost: (account.estimatedCost + fees).toFixed(9), empty: false },
    );
  }
  return { sdk: new OpenAI(options), wrapped, assertBilled };
}

async function drain(stream: AsyncIterable<unknown>) {
  for await (const _ of stream);
}

for (const stream of [false, true]) {
  const tools = [
    {
      type: "function" as const,
      function: { name: "search", description: "", parameters: {}, function: () => "rain" },
    },
  ];
  const runTools = (sdk: OpenAI) => sdk.chat.completions.runTools({ ...question, tools, stream: stream as false });

  test(`a generator over several calls is billed for each (stream: ${stream})`, async () => {
    const { sdk, assertBilled } = service({ toolCalls: 2, runningUsage: true });
    async function* loop() {
      for (let step = 0; step < 3; step++) {
        if (stream) yield* await sdk.chat.completions.create({ ...question, stream });
        else yield await sdk.chat.completions.create(question);
      }
    }
    await assertBilled(3, (run) => drain(run.answered(loop())));
  });

  test(`runTools and its final completion are billed once (stream: ${stream})`, async () => {
    const { sdk, assertBilled } = service({ toolCalls: 3 });
    await assertBilled(4, async (run) => run.answered(await run.answered(runTools(sdk)).finalChatCompletion()));
  });

  test(`runTools is billed for the calls before it was passed (stream: ${stream})`, async () => {
    const { sdk, assertBilled } = service({ toolCalls: 3 });
    await assertBilled(4, async (run) => {
      const runner = runTools(sdk);
      await runner.emitted("functionToolCallResult");
      await run.answered(runner).done();
    });
  });

  test(`an agent of the AI SDK is billed for its delegate (stream: ${stream})`, async () => {
    const { wrapped, assertBilled } = service({ toolCalls: 1, runningUsage: true });
    const execute = async () => (await generateText({ model: wrapped(), prompt: "Oslo" })).text;
    const search = tool({ inputSchema: z.object({}), execute });
    const call = { model: wrapped(), prompt: "Rain?", tools: { search }, stopWhen: isStepCount(5) };
    await assertBilled(3, async () => (stream ? streamText(call).text : generateText(call)));
  });
}

const search = { type: "web_search_call", id: "s", status: "completed", action: { type: "search", query: "rain" } };

test("a web search is billed", async () => {
  const { sdk, assertBilled } = service({ output: [search, search] });
  await assertBilled(1, (run) => run.answered(sdk.responses.create({ model: "gpt-4.1" })), 0.02);
});

test("a provider's tool without a list price leaves the cost unknown, with a warning", async () => {
  const direct = service({ output: [{ type: "code_interpreter_call" }] });
  await direct.assertBilled(1, (run) => run.answered(direct.sdk.responses.create({ model: "gpt-4.1" })), Number.NaN);
  const { wrapped, assertBilled } = service({ output: [search] });
  await assertBilled(1, () => generateText({ model: wrapped("responses"), prompt: "Rain?" }), Number.NaN);
  assert.equal(warnings.filter((text) => text.includes("has no list price")).length, 2);
});

const BILLS = readFileSync(new URL("../../tests/support/client/bills.ndjson", import.meta.url), "utf8");

for (const line of BILLS.trim().split("\n")) {
  const { name, model, response, bill } = JSON.parse(line);
  test(`a response has its bill: ${name}`, async () => {
    const published = new MemoryPublisher();
    const evidence = new Evidence(published);
    // Gemini and Bedrock are read only through the AI SDK, whose providers count the tokens and pass the usage on.
    const usage = {
      inputTokens: { total: bill.inputTokens },
      outputTokens: { total: bill.outputTokens },
      raw: response.usageMetadata ?? response.usage,
    };
    const doGenerate = async () => ({ usage, finishReason: { unified: "stop" } });
    await evidence.run({ ...assignment, promised: { modelRoute: model } }, async (run) =>
      response.model
        ? run.answered(response)
        : evidence.middleware().wrapGenerate({ model: { modelId: model }, params: {}, doGenerate }),
    );
    const measured = Object.keys(bill).map((field) => [field, published.outcomes[0]?.[field] ?? null]);
    const rounded = measured.map(([field, value]) => [field, value && Number(Number(value).toPrecision(9))]);
    assert.deepEqual(Object.fromEntries(rounded), bill);
  });
}

test("a tier that was asked for has no price unless the response confirms a tier", async () => {
  const published = new MemoryPublisher();
  const evidence = new Evidence(published);
  const usage = { inputTokens: { total: 1000 }, outputTokens: { total: 100 } };
  const call = { model: { modelId: "gpt-5" }, params: { providerOptions: { azure: { serviceTier: "priority" } } } };
  for (const serviceTier of [undefined, "default", "priority"]) {
    const result = { usage, finishReason: { unified: "stop" }, providerMetadata: { azure: { serviceTier } } };
    await evidence.run(assignment, () =>
      evidence.middleware().wrapGenerate({ ...call, doGenerate: async () => result }),
    );
  }
  assert.deepEqual(
    published.outcomes.map((outcome) => outcome.estimatedCost),
    [undefined, 0.00225, 0.0045],
  );
});

for (const style of ["awaited", "returned", "awaited first"]) {
  test(`parse at the token limit is truncated (${style})`, async () => {
    const choices = [{ index: 0, finish_reason: "length", message: { role: "assistant", content: '{"a' } }];
    const usage = { prompt_tokens: 1000, completion_tokens: 100 };
    const fetch = async () => Response.json({ object: "chat.completion", model: "gpt-4.1", choices, usage });
    const sdk = new OpenAI({ baseURL: "http://127.0.0.1", apiKey: "dummy", maxRetries: 0, fetch });
    const published = new MemoryPublisher();
    const evidence = new Evidence(published);
    const parse = () => sdk.chat.completions.parse(question);
    const handlers: Record<string, (run: Run) => unknown> = {
      awaited: async (run) => await run.answered(parse()),
      returned: (run) => run.answered(parse()),
      "awaited first": async (run) => run.answered(await parse()),
    };
    await assert.rejects(async () => evidence.run(assignment, (run) => handlers[style]?.(run)), /length limit/);
    await evidence.flush();

    const { truncated, modelCalls, estimatedCost } = published.outcomes[0] ?? {};
    assert.equal(published.exposures[0]?.failed, undefined);
    assert.deepEqual([truncated, modelCalls, estimatedCost], [true, 1, style === "awaited first" ? undefined : 0.0028]);
  });
}

test("a failed call is listed once, and a run of over 1,000 calls keeps its totals", () => {
  const published = new MemoryPublisher();
  const evidence = new Evidence(published);
  const handler = (run: Run) => {
    run.failed(new RangeError("a secret"), { model: "small", helper: true });
    const error = new TypeError("a secret");
    run.failed(error, { model: "large" });
    throw new Error("no answer", { cause: error });
  };
  assert.throws(() => evidence.run(assignment, handler));
  assert.equal(published.exposures[0]?.errorType, "TypeError");
  const listed = published.outcomes[0]?.["evidence.calls"] as { latencyMs?: number }[];
  for (const call of listed) delete call.latencyMs; // a call has one only if it has taken a millisecond
  assert.deepEqual(listed, [
    { model: "small", helper: true, ending: "failed", errorType: "RangeError" },
    { model: "large", ending: "failed", errorType: "TypeError" },
  ]);

  for (const count of [1000, 1001]) {
    evidence.run(assignment, (run) => {
      for (let step = 0; step < count; step++) run.executed({ modelRoute: "m" }, { cost: 1 });
    });
    const { estimatedCost, "evidence.calls": calls } = published.outcomes.at(-1) ?? {};
    assert.deepEqual([estimatedCost, (calls as unknown[])?.length], [count, count > 1000 ? undefined : count]);
  }
});

function costOf(model: string, usage: object) {
  const published = new MemoryPublisher();
  new Evidence(published).run(assignment, (run) => run.answered({ model, usage }));
  return published.outcomes[0]?.estimatedCost;
}

test("cached rates give the list price in every tier", () => {
  for (const model of ["gpt-5.4", "gemini-2.5-pro", "claude-sonnet-4-5", "gpt-4.1-nano"]) {
    for (const inputs of [1, 9_000, 200_000, 200_001, 271_999, 272_000, 272_001]) {
      const cached = Math.floor(inputs / 2);
      const usage = { prompt_tokens: inputs, completion_tokens: 7, prompt_tokens_details: { cached_tokens: cached } };
      const listed = calcPrice({ input_tokens: inputs, output_tokens: 7, cache_read_tokens: cached }, model);
      assert.ok(Math.abs(Number(costOf(model, usage)) / Number(listed?.total_price) - 1) < 1e-8, `${model} ${inputs}`);
    }
  }
});

test("audio and stated costs are billed", () => {
  const usage = { prompt_tokens: 1000, completion_tokens: 0 };
  const audio = calcPrice({ input_tokens: 1000, output_tokens: 0, input_audio_tokens: 900 }, "gpt-audio");
  assert.equal(costOf("gpt-audio", { ...usage, prompt_tokens_details: { audio_tokens: 900 } }), audio?.total_price);
  assert.equal(
    costOf("m", { ...usage, cost: 0.25, is_byok: true, cost_details: { upstream_inference_cost: 0.5 } }),
    0.75,
  );
  assert.equal(costOf("m", { ...usage, cost: { total_cost: 0.5 } }), 0.5);
  assert.equal(costOf("m", { ...usage, cost_in_usd_ticks: 5e9 }), 0.5);
});

test("an unread count is named once, and a time is not", async () => {
  const usage = { prompt_tokens: 1000, completion_tokens: 100, queue_ms: 7 };
  const costs = [0, 1, 2].map((hops) => costOf("gpt-4.1", { ...usage, details: { hops } }));
  await new Promise(setImmediate);
  assert.deepEqual(costs, [0.0028, 0.0028, 0.0028]);
  assert.equal(warnings.filter((text) => /details.hops|queue_ms/.test(text)).length, 1);
});

test("an error of the own function is logged once, as that error", async () => {
  const published = new MemoryPublisher();
  const prices = ({ inputTokens }: { inputTokens: number }) => {
    throw new RangeError(`no rate for ${inputTokens} tokens`);
  };
  for (const inputTokens of [1, 2])
    new Evidence(published, { prices }).run((run) =>
      run.executed({ modelRoute: "gpt-4.1" }, { inputTokens, outputTokens: 1 }),
    );
  await new Promise(setImmediate);
  assert.deepEqual(
    published.outcomes.map(({ estimatedCost }) => estimatedCost),
    [undefined, undefined],
  );
  assert.deepEqual(
    warnings.flatMap((text) => text.match(/RangeError.*/) ?? []),
    ["RangeError: no rate for 1 tokens"],
  );
});

test("the cost that the AI SDK's gateway states counts, unless it is 0", async () => {
  const published = new MemoryPublisher();
  const evidence = new Evidence(published);
  const usage = { inputTokens: { total: 1000 }, outputTokens: { total: 100 } };
  for (const cost of ["0.06", "0"]) {
    const doGenerate = async () => ({
      usage,
      finishReason: { unified: "stop" },
      providerMetadata: { gateway: { cost } },
    });
    await evidence.run(() =>
      evidence.middleware().wrapGenerate({ model: { modelId: "openai/gpt-4.1" }, params: {}, doGenerate }),
    );
  }
  assert.deepEqual(
    published.outcomes.map(({ estimatedCost }) => estimatedCost),
    [0.06, 0.0028],
  );
});

for (const [model, more] of [
  ["openai/gpt-4.1", { cost: 0.06 }],
  ["gpt-audio", { prompt_tokens_details: { audio_tokens: 900 } }],
  ["gemini-2.5-flash", { total_tokens: 4100 }],
] as const) {
  test(`the AI SDK's chat model has the whole bill of ${model}, also in a stream`, async () => {
    const usage = { prompt_tokens: 1000, completion_tokens: 100, ...more };
    const message = { role: "assistant", content: "Rain." };
    const body = { model, usage, choices: [{ index: 0, finish_reason: "stop", message, delta: message }] };
    const fetch = async (_: unknown, init?: RequestInit) =>
      JSON.parse(String(init?.body)).stream ? new Response(`data: ${JSON.stringify(body)}\n\n`) : Response.json(body);
    const published = new MemoryPublisher();
    const evidence = new Evidence(published);
    const chat = createOpenAI({ baseURL: "http://127.0.0.1", apiKey: "dummy", fetch }).chat(model);
    const wrapped = wrapLanguageModel({ model: chat, middleware: evidence.middleware() });

    await evidence.run(() => generateText({ model: wrapped, prompt: "Weather?" }));
    const types: string[] = [];
    await evidence.run(async () => {
      const { stream } = await wrapped.doStream({ prompt: [] });
      for await (const part of stream) types.push(part.type);
    });
    const cost = costOf(model, usage);
    assert.ok(cost && types.includes("text-delta") && !types.includes("raw"));
    assert.deepEqual(
      published.outcomes.map(({ estimatedCost }) => estimatedCost),
      [cost, cost],
    );
  });
}
