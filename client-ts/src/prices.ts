/** The cost of a model call. List prices are from the optional package @pydantic/genai-prices, which works offline. */

import { createRequire } from "node:module";
import { type Calculate, Rates } from "./rates.ts";
import type { Reply, Usage } from "./reply.ts";
import { warnOnce } from "./warnings.ts";

type KnownUsage = Usage & { model: string; inputTokens: number; outputTokens: number };

/** Returns the cost of a call whose model and tokens are known; undefined if its price is unknown. */
export type Prices = (usage: KnownUsage) => number | undefined;

const STANDARD_TIER = /^(auto|default|standard|on_demand)$/;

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
  readonly #rates = new Map<string, Rates | undefined>();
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

  #listPrice(usage: KnownUsage, { extras, unlistedFee }: Reply): number | undefined {
    if (!this.#library) {
      warnOnce(
        "costs are unknown, because the list prices cannot be loaded; install @pydantic/genai-prices " +
          "(in node_modules next to a bundle), or pass the option prices",
      );
      return undefined;
    }
    const unlisted = STANDARD_TIER.test(usage.serviceTier ?? "default") ? unlistedFee : "its service tier";
    const tokens = {
      input_tokens: usage.inputTokens,
      output_tokens: usage.outputTokens,
      cache_read_tokens: usage.cacheReadTokens ?? 0,
      cache_write_tokens: usage.cacheWriteTokens ?? 0,
    };
    const price = unlisted ? undefined : this.#ratesOf(usage.model)?.price(tokens, extras);
    if (price) return price;
    warnOnce(
      `a call of ${usage.model} has no cost, because ${unlisted ?? "it"} has no list price; pass the option prices`,
    );
    return undefined;
  }

  #ratesOf(model: string): Rates | undefined {
    const minute = Math.floor(Date.now() / 60_000);
    if (minute !== this.#minute) this.#rates.clear();
    this.#minute = minute;

    if (!this.#rates.has(model)) this.#rates.set(model, this.#findRates(model));
    return this.#rates.get(model);
  }

  #findRates(model: string): Rates | undefined {
    if (OWN_MODELS.some((pattern) => pattern.test(model))) return undefined;
    const [name = "", providerId] = model.split("/").reverse(); // gateways write openai/gpt-4.1
    const needsProvider = OPEN_WEIGHTS.some((pattern) => pattern.test(model));
    return Rates.of((counts) => {
      const ofProvider = providerId ? this.#library?.calcPrice(counts, name, { providerId }) : undefined;
      return ofProvider ?? (needsProvider ? undefined : this.#library?.calcPrice(counts, name));
    });
  }
}

/** Loads the list prices, if they are installed. That takes a moment, so it is done before any request. */
function loadListPrices(): Calculator | undefined {
  try {
    return createRequire(import.meta.url)("@pydantic/genai-prices");
  } catch {
    return undefined;
  }
}

interface Calculator {
  calcPrice(counts: Parameters<Calculate>[0], model: string, options?: { providerId?: string }): ReturnType<Calculate>;
}
