/** Reads what a provider's usage report says of its tokens and its price. */

import type { Reply, Usage } from "./reply.ts";

// biome-ignore lint/suspicious/noExplicitAny: each provider has its own format
type Json = any;

const TICKS_PER_DOLLAR = 1e10;

/** The fields of usage reports that the published tokens include at the same rate, or that cost nothing. */
const INCLUDED_COUNTS = new Set(
  `prompt_tokens completion_tokens input_tokens output_tokens total_tokens reasoning_tokens
  cached_tokens num_cached_tokens prompt_cache_hit_tokens prompt_cache_miss_tokens
  cache_read_input_tokens cache_creation_input_tokens
  prompt_tokens_details.cached_tokens prompt_tokens_details.cache_write_tokens prompt_tokens_details.text_tokens
  prompt_tokens_details.cache_creation_tokens prompt_tokens_details.cache_write_tokens_details.ttl_30m_tokens
  prompt_tokens_details.cache_creation_token_details.ephemeral_5m_input_tokens
  completion_tokens_details.reasoning_tokens completion_tokens_details.text_tokens
  completion_tokens_details.accepted_prediction_tokens completion_tokens_details.rejected_prediction_tokens
  input_tokens_details.cached_tokens input_tokens_details.cache_write_tokens input_tokens_details.text_tokens
  input_tokens_details.cache_write_tokens_details.ttl_30m_tokens
  output_tokens_details.reasoning_tokens output_tokens_details.thinking_tokens output_tokens_details.text_tokens
  cache_creation.ephemeral_5m_input_tokens server_tool_use.web_fetch_requests iterations
  promptTokenCount candidatesTokenCount thoughtsTokenCount cachedContentTokenCount totalTokenCount
  inputTokens outputTokens totalTokens
  cacheReadInputTokens cacheWriteInputTokens cacheReadInputTokenCount cacheWriteInputTokenCount`.split(/\s+/),
);
/** The names of times and prices. */
const NO_COUNT = /(_time|_ms|_duration)$|cost/;

/** The tools that the service runs itself, that cost only their tokens, or that the usage counts. */
const FREE_TOOL =
  /^((function|custom_tool|computer|local_shell|shell|apply_patch|mcp|web_search)_call|tool_search.*|web_fetch|web_search)$/;
/** Anthropic bills these by the hour, except in a call that searches or fetches the web. */
const CLAUDES_CODE = /^(bash_|text_editor_)?code_execution$/;

/** Reads a `usage` as OpenAI, Anthropic, Gemini, Bedrock or a gateway has sent it. */
export function readFees(report: Json, reply: Reply): void {
  if (!report) return;
  reply.report = report;
  reply.usage.cost = statedCost(report) ?? reply.usage.cost;
  reply.usage.serviceTier ??=
    report.service_tier ?? report.serviceTier ?? report.trafficType?.replace("ON_DEMAND_", "") ?? undefined;
  reply.speed = report.speed ?? undefined;
  reply.isPinnedToUs = report.inference_geo === "us";

  // Anthropic bills further models and context compaction at other rates.
  if (report.iterations?.some((step: Json) => step.type !== "message")) reply.unlistedFee = "a compaction or fallback";
}

/** Returns the counts above 0 that may change a price, by names such as `prompt_tokens_details.audio_tokens`. */
export function furtherCounts(report: Json, prefix = "", names: string[] = []): string[] {
  if (typeof report !== "object") return names;
  if (Array.isArray(report)) {
    for (const element of report) furtherCounts(element, prefix, names);
    return names;
  }
  for (const key in report) {
    const value = report[key];
    if (!value || INCLUDED_COUNTS.has(prefix + key) || NO_COUNT.test(key)) continue;
    if (typeof value === "number") names.push(prefix + key);
    else furtherCounts(value, `${prefix}${key}.`, names);
  }
  return names;
}

/** Returns one of a call's tools that is not known to be free. */
export function billedTool(tools: string[]): string | undefined {
  const usesWeb = tools.includes("web_search") || tools.includes("web_fetch");
  return tools.find((name) => !FREE_TOOL.test(name) && !(usesWeb && CLAUDES_CODE.test(name)));
}

/** Returns whether Gemini has searched the web, maps or a data store. The usage omits their fees. */
export function isGrounded(metadata: Json): boolean {
  const searches = metadata?.webSearchQueries?.length || metadata?.imageSearchQueries?.length;
  return Boolean(
    searches || metadata?.retrievalQueries?.length || metadata?.groundingChunks?.some((chunk: Json) => chunk.maps),
  );
}

/** Reads the tokens of a `usage` as OpenAI, Anthropic or a gateway has sent it. */
export function readTokens(usage: Json): Usage | undefined {
  const { cache_read_input_tokens: cacheReads, cache_creation_input_tokens: cacheWrites } = usage;
  const inputTokens = usage.prompt_tokens ?? usage.input_tokens + (cacheReads ?? 0) + (cacheWrites ?? 0); // Anthropic's are apart
  const shownOutput = usage.completion_tokens ?? usage.output_tokens; // embeddings have none
  if (!inputTokens && !shownOutput) return undefined; // gateways fill in zeros if the provider reports nothing

  const hiddenOutput = Math.max(usage.total_tokens - inputTokens - (shownOutput ?? 0) || 0, 0); // some count reasoning only in the total
  const input = usage.prompt_tokens_details ?? usage.input_tokens_details;
  const output = usage.completion_tokens_details ?? usage.output_tokens_details;
  const ownCacheReads = cacheReads || usage.num_cached_tokens || usage.prompt_cache_hit_tokens || usage.cached_tokens;
  const reasoning = output?.reasoning_tokens || output?.thinking_tokens || usage.reasoning_tokens;
  return {
    inputTokens,
    outputTokens: (shownOutput ?? 0) + hiddenOutput,
    cacheReadTokens: input?.cached_tokens || ownCacheReads || undefined,
    cacheWriteTokens: input?.cache_write_tokens || cacheWrites || undefined,
    reasoningTokens: reasoning || (shownOutput !== undefined && hiddenOutput) || undefined,
  };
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
