/** Lists a request's model calls, and adds up their tokens and cost. A total is unknown if any call's value is. */

import type { Metrics } from "./events.ts";
import type { Pricing } from "./prices.ts";
import type { Reply } from "./reply.ts";

export const MAX_LISTED_CALLS = 1000;
/** A response that is passed this soon after another was already there, as after `Promise.all`. */
const SHORTEST_CALL_MS = 1;
const TOTALS = ["inputTokens", "cachedInputTokens", "outputTokens", "estimatedCost"] as const;
/** Parts of the input and the output. Most calls have none, so they are published only above 0. */
const PARTS = ["cacheWriteTokens", "reasoningTokens"] as const;

/** An element of `evidence.calls`. */
export interface ListedCall extends Partial<Record<(typeof TOTALS | typeof PARTS)[number], number>> {
  model?: string;
  helper?: true;
  ending?: string;
  errorType?: string;
  latencyMs?: number;
  /** The same call in an inner run. */
  repeats?: string;
}

/** Returns a call as the list has it. `ending` is undefined for an answer. */
export function listCall(reply: Reply, ending: string | undefined, pricing: Pricing): ListedCall {
  const { model, inputTokens, cacheReadTokens, outputTokens, cacheWriteTokens, reasoningTokens } = reply.billedUsage;
  const name = model ?? reply.triedModel;
  return {
    model: typeof name === "string" && name && name.length <= 256 ? name : undefined,
    helper: reply.role === "helper" || undefined,
    ending,
    errorType: ending === "failed" ? reply.errorType : undefined,
    latencyMs: latencyOf(reply),
    inputTokens: finite(inputTokens),
    cachedInputTokens: inputTokens === undefined ? undefined : finite(cacheReadTokens ?? 0),
    outputTokens: finite(outputTokens),
    cacheWriteTokens: finite(cacheWriteTokens) || undefined,
    reasoningTokens: finite(reasoningTokens) || undefined,
    estimatedCost: finite(pricing.costOf(reply)),
    repeats: reply.repeats,
  };
}

/** Returns the totals of these calls. An unknown total is NaN. */
export function totalsOf(calls: ListedCall[], replies: Reply[]): Metrics {
  const totals: Metrics = {};
  for (const name of TOTALS) totals[name] = calls.reduce((sum, call) => sum + (call[name] ?? Number.NaN), 0);
  for (const name of PARTS) totals[name] = calls.reduce((sum, call) => sum + (call[name] ?? 0), 0) || undefined;
  // Gateways also report a cost of 0 for a model without a price.
  if (totals.estimatedCost === 0 && !replies.some(({ report, usage }) => report && usage.cost === 0))
    totals.freeCall = true;
  return totals;
}

function latencyOf({ beganAt, endedAt }: Reply): number | undefined {
  if (beganAt === undefined || endedAt - beganAt < SHORTEST_CALL_MS) return undefined;
  return Math.round((endedAt - beganAt) * 1000) / 1000;
}

function finite(value: number | undefined): number | undefined {
  return Number.isFinite(value) ? value : undefined;
}
