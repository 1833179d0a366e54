/** The cost of a model call. List prices are from the optional package @pydantic/genai-prices, which works offline. */

import { createRequire } from "node:module";
import { errorType } from "./errors.ts";
import { formatOf, furtherCounts } from "./fees.ts";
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

/** The price list has only the text rates of these models, whose calls always have a fee or audio. */
const MODEL_FEES = Object.entries({ "its search": /gpt-.*-search-/, "its audio": /gpt-4o.*-audio/ });
/** The counts that are known to have a much higher rate than text. */
const DEAR_COUNT = /audio|ttl_12h/i;
/** What Anthropic adds to the price of tokens for `inference_geo: "us"`. */
const US_SURCHARGE = 0.1;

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
    const usage = { ...reply.usage, model, inputTokens, outputTokens };
    try {
      const ownCost = this.#ownPrices?.({ ...usage });
      if (ownCost !== undefined && ownCost !== null) return ownCost;
    } catch (error) {
      // A list price would hide that the service has other rates.
      const warning = `a call of ${model} has no cost, because the function in the option prices has thrown`;
      warnOnce(`${warning} ${error}`, `${warning} ${errorType(error)}`);
      return undefined;
    }
    try {
      return this.#listPrice(usage, reply);
    } catch {
      return noPrice(model, "its usage"); // a failing price list leaves the other metrics intact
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
    const fee = reply.unlistedFee ?? MODEL_FEES.find(([, names]) => names.test(usage.model))?.[0];
    if (fee) return noPrice(usage.model, fee);
    const listing = this.#listingOf(soldAs(usage.model, reply), priceContext(reply));
    if (!listing) return noPrice(usage.model, "the model or its service tier");

    const [parsed, unread] = this.#readFurtherCounts(reply.report, listing.provider);
    const dear = unread.find((name) => DEAR_COUNT.test(name));
    if (dear) return noPrice(usage.model, dear);
    for (const name of unread)
      warnOnce(`list prices ignore the count ${name}; if it is billed, pass the option prices`);

    const { input_tokens, output_tokens, cache_read_tokens, cache_write_tokens, ...others } = parsed;
    const tokens = {
      input_tokens: usage.inputTokens,
      output_tokens: usage.outputTokens,
      cache_read_tokens: usage.cacheReadTokens || cache_read_tokens || 0,
      cache_write_tokens: usage.cacheWriteTokens || cache_write_tokens || 0,
    };
    const reasoning = Math.min(usage.reasoningTokens || others.output_reasoning_tokens || 0, usage.outputTokens);
    const extras = { ...others, ...reply.extras, output_reasoning_tokens: reasoning };
    const price = listing.rates.price(tokens, extras);
    if (!price) return noPrice(usage.model, "the model or its web search");
    if (!reply.isPinnedToUs) return price;
    return price + US_SURCHARGE * (listing.rates.price(tokens, { ...extras, web_searches: 0 }) ?? 0);
  }

  /**
   * Returns what genai-prices reads in a usage with further counts, and the names of the counts that it does not read.
   *
   * A provider with OpenAI's API may have counts of its own, so its own parser comes first.
   */
  #readFurtherCounts(report: unknown, seller: Provider): [parsed: Counts, unread: string[]] {
    const names = furtherCounts(report);
    const format = names.length ? formatOf(report) : undefined;
    if (!format) return [{}, names];
    const [providerId, flavor, root] = format;
    const hasOwnParser = providerId === "openai" && seller.extractors?.some(({ api_flavor }) => api_flavor === flavor);
    const provider = hasOwnParser ? seller : this.#library?.findProvider({ providerId });
    if (!provider) return [{}, names];

    const mappings = provider.extractors?.find(({ api_flavor }) => api_flavor === flavor)?.mappings ?? [];
    const read = mappings.map(({ path }) =>
      [path]
        .flat()
        .filter((step) => typeof step === "string")
        .join("."),
    );
    const parsed = this.#library?.extractUsage(provider, { [root]: report }, flavor).usage ?? {};
    return [parsed, names.filter((name) => !read.includes(name))];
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

function noPrice(model: string, part: string): undefined {
  warnOnce(`a call of ${model} has no cost, because ${part} has no list price; pass the option prices`);
}

/** Returns the name that decides the price. On Bedrock, Claude's response omits the region that its route names. */
function soldAs(model: string, { id, triedModel = "" }: Reply): string {
  const isFromBedrock = id?.startsWith("msg_bdrk_");
  if (isFromBedrock === false || !model.startsWith("claude")) return model;
  if (triedModel.includes(model) && BEDROCK_ID.test(triedModel.replace(/.*\//, ""))) return triedModel;
  if (isFromBedrock)
    warnOnce(
      `a call of ${model} on Bedrock has the global price; name its profile as the route, or pass the option prices`,
    );
  return model;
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
  extractors?: { api_flavor: string; mappings: { path: string | unknown[] }[] }[];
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
