/** The cost of a model call. List prices are from the optional package @pydantic/genai-prices, which works offline. */

import { createRequire } from "node:module";
import type { Usage } from "./reply.ts";
import { warnOnce } from "./warnings.ts";

/** Returns the cost of a call whose model and tokens are known; undefined if its price is unknown. */
export type Prices = (
  usage: Usage & { model: string; inputTokens: number; outputTokens: number },
) => number | undefined;

const STANDARD_TIER = /^(auto|default|standard|on_demand)$/;

/** Returns the stated cost, or else the cost from the first price list that has the model. */
export function costOf(usage: Usage, lists: Prices[]): number | undefined {
  const { model, inputTokens, outputTokens } = usage;
  let cost = usage.cost;
  if (!model || inputTokens === undefined || outputTokens === undefined) return cost;
  try {
    for (const prices of lists) cost ??= prices({ ...usage, model, inputTokens, outputTokens });
  } catch {
    // A failing price list leaves the other metrics intact.
  }
  return cost;
}

/** Loads the list prices, if they are installed. That takes a moment, so it is done before any request. */
export function loadListPrices(): Prices[] {
  let library: typeof import("@pydantic/genai-prices");
  try {
    library = createRequire(import.meta.url)("@pydantic/genai-prices");
  } catch {
    return [warnOfMissingPrices];
  }
  const listPrice: Prices = (usage) => {
    if (!STANDARD_TIER.test(usage.serviceTier ?? "default")) return undefined;
    const tokens = {
      input_tokens: usage.inputTokens,
      output_tokens: usage.outputTokens,
      cache_read_tokens: usage.cacheReadTokens ?? 0,
      cache_write_tokens: usage.cacheWriteTokens ?? 0,
    };
    const [name = "", providerId] = usage.model.split("/").reverse(); // gateways write openai/gpt-4.1
    const price = library.calcPrice(tokens, name, { providerId }) ?? library.calcPrice(tokens, name);
    return price?.total_price || undefined;
  };
  return [listPrice];
}

function warnOfMissingPrices(): undefined {
  warnOnce(
    "costs are unknown, because the list prices cannot be loaded; install @pydantic/genai-prices " +
      "(in node_modules next to a bundle), or pass the option prices",
  );
}
