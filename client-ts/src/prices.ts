/** The cost of a model call. List prices are from the optional package @pydantic/genai-prices, which works offline. */

import { createRequire } from "node:module";
import { formatOf, hasSpecialCounts } from "./fees.ts";
import { type Calculate, type Counts, Rates } from "./rates.ts";
import type { Reply, Usage } from "./reply.ts";
import { warnOnce } from "./warnings.ts";

type KnownUsage = Usage & { model: string; inputTokens: number; outputTokens: number };

/** Returns the cost of a call whose model and tokens are known; undefined if its price is unknown. */
export type Prices = (usage: KnownUsage) => number | undefined;

const STANDARD_TIER = /^(auto|default|standard|on_demand|unspecified|traffic_type_unspecified)$/i;
const BEDROCK_ID = /^(([a-z-]+\.)+[a-z]|.+-v\d+:\d)/;

/**
 * Names that have no list price. The price list matches the start of a name, so it would bill `deepseek-r1:1.5b` on a
 * laptop as DeepSeek's API.
 */
const OWN_MODELS = [
  /^([.~]*|[A-Za-z]:)[/\\]|\/\/|\.(gguf|llamafile|safetensors|onnx|bin)$/, // a path or a file
  /^(ollama|ollama_chat|hosted_vllm|vllm|lm_studio|llamafile)\//, // LiteLLM's prefixes of such servers
  /:(latest|e?[\d.x]+[bm])\b/, // Ollama's tags
  /^(openai\/)?gpt-oss|^(mistralai|moonshotai)\/[A-Z]/, // a vendor's repository on Hugging Face
  /^deepseek\/.*\db\b/, // a distilled model, which DeepSeek does not sell
];
/** A repository, a size or a quantisation. Anybody may host these, so only a prefix such as `groq/` gives a price. */
const OPEN_WEIGHTS = [/\/[^/]*[A-Z][^/]*$|\dB\b/, /deepseek.*\db\b|gguf|awq|gptq|fp8|q\d_/i];

export class Pricing {
  readonly #ownPrices?: Prices;
  readonly #library = loadListPrices();
  /** Each model's rates during one minute, because some rates depend on the time of day. */
  readonly #listings = new Map<string, Listing | undefined>();
  #minute = 0;

  constructor(ownPrices?: Prices) {
    this.#ownPrices = ownPrices;
  }

  /** Returns the stated cost, or else the service's own price, or else the list price. */
  costOf(reply: Reply): number | undefined {
    const { model, inputTokens, outputTokens, cost } = reply.billedUsage;
    if (cost !== undefined || !model) return cost;
    if (inputTokens === undefined || outputTokens === undefined) {
      if (reply.isRecognised && reply.isComplete && !reply.failed)
        warnOnce(`a call of ${model} has no cost, because it reports no usage; in a stream, set include_usage`);
      return undefined;
    }
    try {
      const usage = { ...reply.usage, model, inputTokens, outputTokens };
      return this.#ownPrices?.(usage) ?? this.#listPrice(usage, reply);
    } catch {
      return undefined; // a failing price list leaves the other metrics intact
    }
  }

  /** Returns whether a route is in the price list, or is named like a model that services host. */
  isKnownModel(name: string): boolean {
    return OWN_MODELS.some((pattern) => pattern.test(name)) || this.#listingOf(name, {}) !== undefined;
  }

  #listPrice(usage: KnownUsage, reply: Reply): number | undefined {
    if (!this.#library) {
      warnOnce(
        "costs are unknown, because the list prices cannot be loaded; install @pydantic/genai-prices " +
          "(in node_modules next to a bundle), or pass the option prices",
      );
      return undefined;
    }
    const listing = reply.unlistedFee ? undefined : this.#listingOf(usage.model, priceContext(reply));
    const { input_tokens, output_tokens, cache_read_tokens, cache_write_tokens, ...others } = listing
      ? this.#countsOf(reply.report, listing.provider)
      : ({} as Counts);
    const tokens = {
      input_tokens: usage.inputTokens,
      output_tokens: usage.outputTokens,
      cache_read_tokens: cache_read_tokens || usage.cacheReadTokens || 0,
      cache_write_tokens: cache_write_tokens || usage.cacheWriteTokens || 0,
    };
    const price = listing?.rates.price(tokens, { ...others, ...reply.extras });
    if (price) return price;
    const unlisted = reply.unlistedFee ?? "the model or its service tier";
    warnOnce(`a call of ${usage.model} has no cost, because ${unlisted} has no list price; pass the option prices`);
    return undefined;
  }

  /** Reads a usage with genai-prices. A provider with OpenAI's API may count differently, so its own parser comes first. */
  #countsOf(report: unknown, seller: Provider): Counts {
    const format = hasSpecialCounts(report) && formatOf(report);
    if (!format) return {};
    const [providerId, flavor, root] = format;
    const hasOwnParser = providerId === "openai" && seller.extractors?.some(({ api_flavor }) => api_flavor === flavor);
    const provider = hasOwnParser ? seller : this.#library?.findProvider({ providerId });
    return (provider && this.#library?.extractUsage(provider, { [root]: report }, flavor).usage) ?? {};
  }

  #listingOf(model: string, context: PriceContext): Listing | undefined {
    const minute = Math.floor(Date.now() / 60_000);
    if (minute !== this.#minute) this.#listings.clear();
    this.#minute = minute;

    const key = `${model} ${context.service_tier} ${context.processing} ${context.speed}`;
    if (!this.#listings.has(key)) this.#listings.set(key, this.#findListing(model, context));
    return this.#listings.get(key);
  }

  #findListing(model: string, priceContext: PriceContext): Listing | undefined {
    for (const [providerId, name] of spellingsOf(model)) {
      const calculate = (counts: Counts) => this.#library?.calcPrice(counts, name, { providerId, priceContext });
      const listed = calculate({ input_tokens: 1 });
      if (!listed) continue;

      // Without a variant for an option, genai-prices would return the standard price.
      const variants = listed.model.price_variants?.map(({ when }) => JSON.stringify(when)) ?? [];
      const options = Object.entries(priceContext).map(([option, value]) => JSON.stringify({ [option]: value }));
      if (!options.every((option) => variants.includes(option))) return undefined;
      return { provider: listed.provider, rates: new Rates(calculate as Calculate) };
    }
    return undefined;
  }
}

/** Returns the options that change a call's rates. A tier that was asked for, but not confirmed, has no price. */
function priceContext({ usage, askedTier, speed }: Reply): PriceContext {
  const isStandard = (option?: string) => STANDARD_TIER.test(option ?? "default");
  const tier = usage.serviceTier?.toLowerCase() ?? (isStandard(askedTier) ? undefined : "unconfirmed");
  const context: PriceContext = {};
  if (tier && !isStandard(tier)) context[tier === "batch" ? "processing" : "service_tier"] = tier;
  if (speed && !isStandard(speed)) context.speed = speed;
  return context;
}

/** Yields the provider and model that a name may stand for, the most specific first. */
function* spellingsOf(model: string): Generator<[providerId: string | undefined, name: string]> {
  if (OWN_MODELS.some((pattern) => pattern.test(model))) return;
  const [name = "", providerId] = model.split("/").reverse(); // gateways write openai/gpt-4.1
  if (BEDROCK_ID.test(name)) {
    yield ["aws", name];
    return;
  }
  if (providerId) yield [providerId, name];
  if (!OPEN_WEIGHTS.some((pattern) => pattern.test(model))) yield [undefined, name.replace(/@default$/, "")];
  if (name.startsWith("text-embedding-")) yield ["openai", name]; // the price list does not infer this vendor
}

/** Loads the list prices, if they are installed. That takes a moment, so it is done before any request. */
function loadListPrices(): Calculator | undefined {
  try {
    return createRequire(import.meta.url)("@pydantic/genai-prices");
  } catch {
    return undefined;
  }
}

type PriceContext = Record<string, string>;

interface Provider {
  extractors?: { api_flavor: string }[];
}

/** Who sells a model, and at which rates. */
interface Listing {
  provider: Provider;
  rates: Rates;
}

interface Calculator {
  calcPrice(
    counts: Counts,
    model: string,
    options: { providerId?: string; priceContext: PriceContext },
  ): (ReturnType<Calculate> & { provider: Provider; model: { price_variants?: { when: PriceContext }[] } }) | null;
  findProvider(options: { providerId: string }): Provider | undefined;
  extractUsage(provider: Provider, body: object, flavor: string): { usage: Counts };
}
