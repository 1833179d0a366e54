/** Plays the scenarios that also test the Python client, and prints the events: `node scenarios.ts URL < JSON`. */

import { json } from "node:stream/consumers";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, isStepCount, streamText, tool, wrapLanguageModel } from "ai";
import OpenAI from "openai";
import { z } from "zod";
import { type Assignment, Evidence, MemoryPublisher, type Run } from "../src/index.ts";

export interface Scenario {
  name: string;
  stream: boolean;
  helper?: string;
  fallback?: string;
  abandons?: boolean;
  allow_empty?: boolean;
}

const PROMPT = "a secret question";
const MODEL = "gpt-4.1";

/** Aborts without a reason, as asyncio does. It waits until the server says that it hangs, so no test depends on the clock. */
function deadline(baseURL: string): AbortSignal {
  const controller = new AbortController();
  void fetch(`${baseURL}/hangs`).then(({ ok }) => ok && controller.abort());
  return controller.signal;
}

async function withFallback<T>(run: Run, { fallback }: Scenario, answer: (model: string) => Promise<T>) {
  return answer(MODEL).catch((error) => {
    if (!fallback) throw error;
    run.fellBack({ modelRoute: fallback, promptVersion: "p1" });
    return answer(fallback);
  });
}

export async function withAiSdk(
  evidence: Evidence,
  assignment: Assignment | undefined,
  baseURL: string,
  scenario: Scenario,
  isEnabled = true,
) {
  const provider = createOpenAI({ baseURL, apiKey: "dummy" });
  const wrapped = (name: string, helper = false) =>
    wrapLanguageModel({ model: provider.chat(name), middleware: evidence.middleware({ helper }) });
  const tools = { search: tool({ inputSchema: z.object({}), execute: async () => "found" }) };
  const call = { prompt: PROMPT, tools, stopWhen: isStepCount(5), maxRetries: 1, abortSignal: deadline(baseURL) };

  const response = await evidence.run(
    assignment,
    async (run) => {
      if (scenario.helper) await generateText({ model: wrapped(scenario.helper, true), prompt: PROMPT });
      return withFallback(run, scenario, async (name) => {
        const model = wrapped(name);
        if (!scenario.stream) return new Response((await generateText({ ...call, model })).text);
        return streamText({ ...call, model, telemetry: { isEnabled }, onError() {} }).toTextStreamResponse();
      });
    },
    { allowEmpty: scenario.allow_empty },
  );
  for await (const _ of response.body ?? []) if (scenario.abandons) break;
}

async function withOpenAi(
  evidence: Evidence,
  assignment: Assignment,
  baseURL: string,
  scenario: Scenario,
  helps = false,
) {
  const { completions } = new OpenAI({ baseURL, apiKey: "dummy", maxRetries: 1 }).chat;
  const messages = [{ role: "user" as const, content: PROMPT }];
  const options = { signal: deadline(baseURL) };

  async function step(run: Run, model: string) {
    if (!scenario.stream) {
      return (await run.answered(completions.create({ model, messages }, options))).choices[0]?.finish_reason;
    }
    const request = { model, messages, stream: true as const };
    const stream = helps ? completions.stream(request, options) : await completions.create(request, options);
    let reason: string | null | undefined;
    for await (const { choices } of run.answered(stream)) {
      if (scenario.abandons && choices[0]?.delta.content) break;
      reason ??= choices[0]?.finish_reason;
    }
    return reason;
  }

  await evidence.run(
    assignment,
    async (run) => {
      if (scenario.helper) await run.used(completions.create({ model: scenario.helper, messages }));
      await withFallback(run, scenario, async (model) => {
        while ((await step(run, model)) === "tool_calls");
      });
    },
    { allowEmpty: scenario.allow_empty },
  );
}

const SERVICES: Record<string, typeof withOpenAi> = {
  ai: withAiSdk,
  "ai-without-telemetry": (evidence, assignment, url, scenario) =>
    withAiSdk(evidence, assignment, url, scenario, false),
  openai: withOpenAi,
  "openai-helpers": (evidence, assignment, url, scenario) => withOpenAi(evidence, assignment, url, scenario, true),
};

if (import.meta.filename === process.argv[1]) {
  const promised = { modelRoute: MODEL, promptVersion: "p1" };
  const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user", promised };
  const played: Record<string, unknown> = {};
  for (const scenario of (await json(process.stdin)) as Scenario[]) {
    for (const [service, answer] of Object.entries(SERVICES)) {
      const published = new MemoryPublisher();
      const evidence = new Evidence(published);
      const path = `${service}/${scenario.name}`;
      await answer(evidence, assignment, `${process.argv[2]}/${path}`, scenario).catch(() => {});
      const cannotKnowItsEnd = scenario.abandons || service === "ai-without-telemetry";
      await (cannotKnowItsEnd ? evidence.close() : evidence.flush());
      played[path] = [...published.exposures, ...published.outcomes];
    }
  }
  process.stdout.write(JSON.stringify(played), () => process.exit());
}
