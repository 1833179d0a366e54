/** Reads what a provider's usage report says of its price, apart from the counts, which genai-prices reads. */

import type { Reply } from "./reply.ts";

// biome-ignore lint/suspicious/noExplicitAny: each provider has its own format
type Json = any;

const TICKS_PER_DOLLAR = 1e10;
const PLAIN_COUNTS = new Set(["prompt_tokens", "completion_tokens", "input_tokens", "output_tokens", "total_tokens"]);

/** Reads a `usage` as OpenAI, Anthropic, Gemini, Bedrock or a gateway has sent it. */
export function readFees(report: Json, reply: Reply): void {
  if (!report) return;
  reply.report = report;
  reply.usage.cost = statedCost(report) ?? reply.usage.cost;
  reply.usage.serviceTier ??=
    report.service_tier ?? report.serviceTier ?? report.trafficType?.replace("ON_DEMAND_", "") ?? undefined;
  reply.speed = report.speed ?? undefined;

  // Anthropic bills further models and context compaction at other rates.
  if (report.iterations?.some((step: Json) => step.type !== "message")) reply.unlistedFee = "a compaction or fallback";
  const details = report.input_tokens_details ?? report.prompt_tokens_details;
  if (details?.cache_write_tokens_details?.ttl_12h_tokens) reply.unlistedFee = "a cache write for 12 hours";
}

/** Returns whether a report has counts besides its totals. Parsing all reports would slow a run by a third. */
export function hasSpecialCounts(report: Json): boolean {
  for (const name in report) {
    const value = report[name];
    if (typeof value === "object" ? hasSpecialCounts(value) : value > 0 && !PLAIN_COUNTS.has(name)) return true;
  }
  return false;
}

/** Returns the provider and API flavor under which genai-prices reads a usage report, and the field that holds it. */
export function formatOf(report: Json): [providerId: string, flavor: string, root: string] | undefined {
  if (typeof report !== "object" || !report) return undefined;
  if ("promptTokenCount" in report) return ["google", "default", "usageMetadata"];
  if ("inputTokens" in report) return ["aws", "default", "usage"];
  if ("prompt_tokens" in report) return "completion_tokens" in report ? ["openai", "chat", "usage"] : undefined;
  if (!("input_tokens" in report && "output_tokens" in report)) return undefined;
  return "input_tokens_details" in report || "total_tokens" in report
    ? ["openai", "responses", "usage"]
    : ["anthropic", "default", "usage"];
}

/** Returns the cost in US dollars that OpenRouter, Perplexity or xAI adds to the usage. */
function statedCost({ cost, cost_in_usd_ticks, is_byok, cost_details }: Json): number | undefined {
  if (typeof cost_in_usd_ticks === "number") return cost_in_usd_ticks / TICKS_PER_DOLLAR;
  const stated = cost?.total_cost ?? cost;
  const upstream = is_byok ? cost_details?.upstream_inference_cost : 0; // with your own key, `cost` is only a fee
  return typeof stated === "number" && typeof upstream === "number" ? stated + upstream : undefined;
}
