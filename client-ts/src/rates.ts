/** A model's rates per token, derived from genai-prices, whose own calculation takes most of a measured call's time. */

export type Counts = Record<string, number | undefined>;
export type Calculate = (counts: Counts) => { total_price: number; model_price: object };

const UNITS = ["input_tokens", "output_tokens", "cache_read_tokens", "cache_write_tokens"] as const;
type Tokens = Record<(typeof UNITS)[number], number>;

/**
 * A price is linear in the tokens, as long as the input stays within one tier. So the rate of a unit is the price of
 * one more such token, which is calculated once per tier.
 */
export class Rates {
  readonly #calculate: Calculate;
  readonly #listed: object;
  readonly #tierStarts: number[];
  readonly #byTier = new Map<number, (tokens: Tokens) => number>();

  constructor(calculate: Calculate) {
    this.#calculate = calculate;
    this.#listed = calculate({ input_tokens: 1 }).model_price;
    const tiers: { start: number }[] = Object.values(this.#listed).flatMap((price) => price?.tiers ?? []);
    this.#tierStarts = tiers.map((tier) => tier.start);
  }

  /** Returns the price in US dollars. Bills with `extras`, such as web searches, are left to genai-prices. */
  price(tokens: Tokens, extras: Counts): number | undefined {
    const hasReasoningRate = "output_reasoning_mtok" in this.#listed;
    const billed = Object.entries(extras).filter(
      ([unit, amount]) => amount && (hasReasoningRate || unit !== "output_reasoning_tokens"),
    );
    if (extras.web_searches && !("web_searches_kcount" in this.#listed)) return undefined;
    if (billed.length || tokens.cache_read_tokens + tokens.cache_write_tokens > tokens.input_tokens)
      return this.#calculate({ ...tokens, ...Object.fromEntries(billed) }).total_price;

    const tierStart = Math.max(0, ...this.#tierStarts.filter((start) => start < tokens.input_tokens));
    const price = this.#byTier.get(tierStart) ?? this.#derive(tierStart);
    this.#byTier.set(tierStart, price);
    return Number(price(tokens).toPrecision(9)); // without the rounding errors of the subtractions
  }

  #derive(tierStart: number): (tokens: Tokens) => number {
    const total = (counts: Tokens) => this.#calculate(counts).total_price;
    const step = 1000; // a single token's price would drown in rounding errors
    const base = { input_tokens: tierStart + step, output_tokens: 0, cache_read_tokens: 0, cache_write_tokens: 0 };
    const basePrice = total(base);
    const rates = UNITS.map(
      (unit) => [unit, (total({ ...base, [unit]: base[unit] + step }) - basePrice) / step] as const,
    );
    return (tokens) => rates.reduce((sum, [unit, rate]) => sum + rate * (tokens[unit] - base[unit]), basePrice);
  }
}
