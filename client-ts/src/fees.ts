/** Reads what a provider's usage report bills beyond plain tokens. */

import type { Reply } from "./reply.ts";

// biome-ignore lint/suspicious/noExplicitAny: each provider has its own format
type Json = any;

const TICKS_PER_DOLLAR = 1e10;

/** Reads a `usage` as OpenAI, Anthropic, Gemini or a gateway has sent it. */
export function readFees(report: Json, reply: Reply): void {
  if (!report) return;
  reply.usage.cost = statedCost(report) ?? reply.usage.cost;
  reply.usage.serviceTier ??= report.service_tier ?? undefined;
  reply.extras.cache_write_1h_tokens = report.cache_creation?.ephemeral_1h_input_tokens;
  reply.extras.input_audio_tokens =
    report.prompt_tokens_details?.audio_tokens ??
    report.promptTokensDetails?.find((part: Json) => part.modality === "AUDIO")?.tokenCount;
  reply.extras.output_audio_tokens = report.completion_tokens_details?.audio_tokens;

  // Anthropic bills fast mode, further models and context compaction at other rates.
  if (report.speed === "fast") reply.unlistedFee = "fast mode";
  if (report.iterations?.some((step: Json) => step.type !== "message")) reply.unlistedFee = "a compaction or fallback";
}

/** Returns the cost in US dollars that OpenRouter, Perplexity or xAI adds to the usage. */
function statedCost({ cost, cost_in_usd_ticks, is_byok, cost_details }: Json): number | undefined {
  if (typeof cost_in_usd_ticks === "number") return cost_in_usd_ticks / TICKS_PER_DOLLAR;
  const stated = cost?.total_cost ?? cost;
  const upstream = is_byok ? cost_details?.upstream_inference_cost : 0; // with your own key, `cost` is only a fee
  return typeof stated === "number" && typeof upstream === "number" ? stated + upstream : undefined;
}
