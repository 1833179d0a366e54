/** Assignments: the variation and the route that a flag has chosen for a unit. */

import { checkOptions, warnOnce } from "./warnings.ts";

export const ROUTE_FIELDS = ["modelRoute", "promptVersion", "retrievalProfile"];

export interface Route {
  modelRoute?: string;
  promptVersion?: string;
  retrievalProfile?: string;
}

/** Plain data: store it as JSON with the conversation, to publish outcomes hours later. */
export interface Assignment {
  flagKey: string;
  unitId: string;
  variation: string;
  /** The kind of unit, such as conversation, user or account. */
  assignmentUnit: string;
  experimentKey?: string;
  attributes?: Record<string, string>;
  segments?: string[];
  reason?: string;
  /** The route that the variation should run. */
  promised?: Route;
}

export interface FlagOptions {
  unit: string;
  /** The context's string fields to publish as attributes. Other fields stay private. */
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

/** Converts an OpenFeature evaluation to an assignment; undefined after an error, a default or a disabled flag. */
export function assignmentOf(
  details: Details,
  context: { targetingKey?: string; [name: string]: unknown },
  options: FlagOptions,
): Assignment | undefined {
  checkOptions("assignmentOf()", options, ["unit", "attributes", "segments", "variations"]);
  if (!context?.targetingKey)
    warnOnce("the context has no targetingKey, so nothing is recorded; set it to the unit's ID");
  if (!details?.variant || !context?.targetingKey || details.errorCode || UNDECIDED.test(details.reason ?? "")) {
    return undefined;
  }
  const { flagKey, variant, reason, value } = details;
  const promised = typeof value === "string" ? { modelRoute: value } : value;
  return {
    flagKey,
    unitId: context.targetingKey,
    variation: options?.variations?.[variant] ?? variant,
    assignmentUnit: options?.unit,
    attributes: textsOf(context, options?.attributes ?? []),
    segments: options?.segments ? (context[options.segments] as string[]) : undefined,
    reason,
    promised: textsOf(promised, ROUTE_FIELDS),
  };
}

function textsOf(source: unknown, names: string[]): Record<string, string> {
  const entries = Object.entries(source ?? {});
  return Object.fromEntries(entries.filter(([name, value]) => names.includes(name) && typeof value === "string"));
}
