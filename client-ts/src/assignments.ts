/** Assignments: the variation and the route that a flag has chosen for a unit. */

import { noteUndecided } from "./heartbeats.ts";
import { checkOptions, warnOnce } from "./warnings.ts";

export const ROUTE_FIELDS = ["modelRoute", "promptVersion", "retrievalProfile"];

/** An ID is published as text. A number must be an integer that JavaScript holds exactly. */
export type Id = string | number | bigint;

export interface Route {
  modelRoute?: string;
  promptVersion?: string;
  retrievalProfile?: string;
}

/** Plain data: store it as JSON with the conversation, to publish outcomes hours later. */
export interface Assignment {
  flagKey: string;
  unitId: Id;
  variation: string;
  /** The kind of unit, such as conversation, user or account. */
  assignmentUnit: string;
  experimentKey?: string;
  attributes?: Record<string, string | number | boolean>;
  segments?: string[];
  reason?: string;
  /** The route that the variation should run. */
  promised?: Route;
}

/** One flag's assignment, or those of all flags that a request is under. */
export type Assignments = Assignment | null | undefined | readonly (Assignment | null | undefined)[];

/** Returns one assignment or unit ID, or several, as a list. An empty list stands for no assignment. */
export function asList<U>(units: U | readonly U[]): (U | undefined)[] {
  if (!Array.isArray(units)) return [units as U];
  return units.length ? [...units] : [undefined];
}

/** Returns the route that flags promise together. Each part comes from the first assignment that has it. */
export function promisedRoute(assignments: Assignments): Route {
  const parts = asList(assignments).flatMap((assignment) => Object.entries(assignment?.promised ?? {}));
  return Object.fromEntries(parts.filter(([, part]) => part !== undefined).reverse());
}

export interface FlagOptions {
  unit: string;
  /** The context's fields to publish as attributes. Other fields stay private. */
  attributes?: string[];
  /** The name of the context field that lists the unit's segments. */
  segments?: string;
  /** Maps the provider's variants, such as indexes or IDs, to the variation names in the flag file. */
  variations?: Record<string, string>;
}

interface Details {
  flagKey: string;
  value: unknown;
  variant?: string;
  reason?: string;
  errorCode?: string;
}

const UNDECIDED = /^(error|default|disabled)$/i;
const ONE_SIDED_AFTER = 100; // evaluations on each side
const USE_VARIANTS = "in place of a percentage rollout, split the traffic between two named variants";

/** For each flag, how often it gave each variant; undefined stands for its default. */
const resultsByFlag = new Map<string, Map<string | undefined, number>>();

/** Converts an OpenFeature evaluation to an assignment; undefined after an error, a default or a disabled flag. */
export function assignmentOf(
  details: Details,
  context: { targetingKey?: string; [name: string]: unknown },
  options: FlagOptions,
): Assignment | undefined {
  checkOptions("assignmentOf()", options, ["unit", "attributes", "segments", "variations"]);
  if (!context?.targetingKey)
    warnOnce("the context has no targetingKey, so nobody is assigned; set it to the unit's ID");
  if (!details || !context?.targetingKey) return undefined;

  const { flagKey, variant, reason, value } = details;
  const isUndecided = details.errorCode || UNDECIDED.test(reason ?? "");
  if (!isUndecided && !variant)
    warnOnce(`${flagKey} assigns nothing, because the provider names no variant; ${USE_VARIANTS}`);
  else warnIfOneSided(flagKey, isUndecided ? undefined : variant);
  if (isUndecided || !variant) {
    noteUndecided(flagKey);
    return undefined;
  }

  const promised = typeof value === "string" ? { modelRoute: value } : value;
  return {
    flagKey,
    unitId: context.targetingKey,
    variation: options?.variations?.[variant] ?? variant,
    assignmentUnit: options?.unit,
    attributes: scalarsOf(context, options?.attributes ?? []),
    segments: options?.segments ? (context[options.segments] as string[]) : undefined,
    reason,
    promised: textsOf(promised, ROUTE_FIELDS),
  };
}

/** Warns of a percentage rollout whose remaining units get the default, as in Unleash and GrowthBook. */
function warnIfOneSided(flagKey: string, variant: string | undefined): void {
  const results = resultsByFlag.get(flagKey) ?? new Map<string | undefined, number>();
  resultsByFlag.set(flagKey, results.set(variant, (results.get(variant) ?? 0) + 1));
  if (results.size === 2 && results.has(undefined) && Math.min(...results.values()) >= ONE_SIDED_AFTER)
    warnOnce(`${flagKey} assigns only one variation, and other units get its default; ${USE_VARIANTS}`);
}

/** Returns text, since a stored assignment may reach a client before 0.15.0, which drops events with other values. */
function scalarsOf(context: object, names: string[]): Record<string, string> {
  const isScalar = (value: unknown) => ["string", "boolean"].includes(typeof value) || Number.isFinite(value);
  const entries = Object.entries(context).filter(([name, value]) => names.includes(name) && isScalar(value));
  return Object.fromEntries(entries.map(([name, value]) => [name, String(value)]));
}

function textsOf(source: unknown, names: string[]): Record<string, string> {
  const entries = Object.entries(source ?? {});
  return Object.fromEntries(entries.filter(([name, value]) => names.includes(name) && typeof value === "string"));
}
