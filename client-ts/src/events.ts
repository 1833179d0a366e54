/** Builds and validates the three kinds of event. Errors name the field, never its value. */

import { randomUUID } from "node:crypto";
import type { Assignment, Id, Route } from "./assignments.ts";
import type { ListedCall } from "./bills.ts";
import type { Kind, Message } from "./publisher.ts";

export type Metrics = Record<string, number | boolean | null | undefined>;

/** Names the request that an event belongs to, or is about. */
export interface RequestNames {
  /** For an outcome or guardrail: the `userRequestId` of the request's run. */
  userRequestId?: Id;
  traceId?: Id;
}

/** The option by which a run without an assignment marks its feedback, which then counts for no flag. */
export const UNASSIGNED = Symbol("unassigned");

export interface EventOptions extends RequestNames {
  /** Set by runs. */
  [UNASSIGNED]?: boolean;
  /** The event time. Default: now. */
  at?: Date;
  /** With an ID, an event that is recorded twice counts once. */
  eventId?: Id;
  /** Short labels, such as a thumb's reason; never a user's comment. Those of the assignment take precedence. */
  attributes?: Attributes;
}

export interface OutcomeOptions extends EventOptions {
  /** Corrects an outcome: the highest version counts. It requires that outcome's `eventId` and `at`. */
  version?: number;
}

export interface Guardrail extends EventOptions {
  severity: "info" | "warning" | "severe";
  /** Whether a person or a second system has confirmed the result. */
  confirmed?: boolean;
}

/** The route that actually ran, and how the request ended. */
export interface Exposure extends Route {
  fallbackUsed: boolean;
  ending: "answered" | "failed" | "cancelled";
  errorType?: string;
  settings: Record<string, string>;
}

/** The metrics of a run's model calls, and their list. */
export interface Measurements {
  metrics: Metrics;
  calls?: ListedCall[];
}

export type Attributes = Assignment["attributes"];

const FIELDS = /^(event|eventId|flagKey|experimentKey|unitId|variation|timestamp|attributes|segments)$/;
const MAX_NUMBER = 1e50; // workers reject an event with a larger one

/** Is told of each invalid optional field. The event is published without that field. */
export type Report = (problem: string) => void;

export function exposure(assignment: Assignment, ran: Exposure, options: EventOptions, report: Report): Message {
  const fields = {
    assignmentUnit: text(assignment.assignmentUnit, "assignmentUnit"),
    modelRoute: text(ran.modelRoute ?? "none", "modelRoute"),
    promptVersion: optionalText(ran.promptVersion, "promptVersion", report) ?? "none",
    retrievalProfile: optionalText(ran.retrievalProfile, "retrievalProfile", report) ?? "none",
    fallbackUsed: ran.fallbackUsed,
    failed: ran.ending === "failed" || undefined,
    errorType: ran.ending === "failed" ? ran.errorType : undefined,
    cancelled: ran.ending === "cancelled" || undefined,
    settings: unlessEmpty(ran.settings),
    reason: optionalText(assignment.reason, "reason", report, 1024),
  };
  return encode("exposure", assignment, "ai_model_route_exposure", options, fields, report);
}

/** Returns the text of an optional ID or name; undefined if it is absent or invalid. */
export function optionalText(value: unknown, field: string, report: Report, maxLength?: number): string | undefined {
  if ((value ?? "") === "") return undefined;
  return optional(report, () => text(idText(value), field, maxLength));
}

/** Returns the options that all events have, without invalid IDs. Throws for an invalid time. */
function validOptions(options: EventOptions, report: Report): EventOptions {
  const { at, eventId, traceId, userRequestId } = options ?? {};
  return {
    at: at === undefined || at === null ? undefined : time(at),
    eventId: optionalText(eventId, "eventId", report),
    traceId: optionalText(traceId, "traceId", report),
    userRequestId: optionalText(userRequestId, "userRequestId", report),
  };
}

/** Builds an outcome. Only numbers and booleans are kept, so that no text leaves the service. */
export function outcome(
  unit: Assignment | Id,
  event: string,
  metrics: Metrics,
  options: OutcomeOptions,
  newId: string,
  report: Report,
): Message {
  const values = Object.entries(metrics ?? {}).filter(([name, value]) => optional(report, () => isMetric(name, value)));
  const valid = validOptions(options, report);
  const fields = {
    ...Object.fromEntries(values),
    ...versionField(options?.version, valid),
    ...attributesField(unit, options, report),
  };
  return encode("outcome", unit, event, { ...valid, eventId: valid.eventId ?? newId }, fields, report);
}

/** Builds the outcome with a run's measurements, without those that are unknown. Its options are valid. */
export function callOutcome(assignment: Assignment, measured: Measurements, options: EventOptions): Message {
  const ignoreOdd = () => {}; // the exposure reports odd fields
  return encode("outcome", assignment, "ai_model_call", options, measuredFields(measured), ignoreOdd);
}

/** Builds the one event of a run without any assignment. Its options are valid. */
export function unassignedRequest(
  unitId: string,
  ran: Exposure,
  measured: Measurements,
  options: EventOptions,
  report: Report,
): Message {
  const attributes = Object.assign(attributeTexts(options.attributes, report), routeAttributes(ran));
  if (ran.ending === "failed" && ran.errorType) attributes.errorType = ran.errorType;

  const fields = measuredFields(measured);
  fields.attributes = attributes;
  if (ran.ending !== "answered") fields[ran.ending] = true;
  if (ran.fallbackUsed) fields.fallbackUsed = true;
  return encode("outcome", unitId, "ai_unassigned_request", options, fields, report);
}

function measuredFields({ metrics, calls }: Measurements): Record<string, unknown> {
  const fields: Record<string, unknown> = {};
  for (const name in metrics) if (isValue(metrics[name])) fields[name] = metrics[name];
  fields["evidence.calls"] = calls;
  return fields;
}

/** Returns false for a metric without a value. Throws for an invalid metric. */
function isMetric(name: string, value: unknown): boolean {
  if (value === undefined || value === null) return false;
  if (!isValue(value)) throw new TypeError(`${name} should be a boolean, or a number up to ±${MAX_NUMBER}`);
  if (FIELDS.test(text(name, "the name of a metric"))) throw new TypeError(`a metric cannot be named ${name}`);
  return true;
}

/** Throws without the ID and the time, since the correction would count beside the outcome that it corrects. */
function versionField(version: number | undefined, { eventId, at }: EventOptions): object {
  if (version === undefined || version === null) return {};
  if (!eventId || !at) throw new TypeError("version requires the eventId and the time (at) of the corrected outcome");
  if (!Number.isFinite(version) || version < 0 || version > MAX_NUMBER)
    throw new TypeError(`version should be a number from 0 to ${MAX_NUMBER}`);
  return { "evidence.version": version };
}

/** Returns the attributes of an outcome or guardrail that has more than those of its assignment. */
function attributesField(unit: Assignment | Id, options: EventOptions, report: Report): object {
  const own = attributeTexts(options?.attributes, report);
  if (options?.[UNASSIGNED]) own["evidence.unassigned"] = "true";
  if (!unlessEmpty(own)) return {};
  const assigned = typeof unit === "object" ? attributeTexts(unit.attributes, () => {}) : {}; // `encode` reports these
  return { attributes: { ...own, ...assigned } };
}

/** Names the route that has answered a request without an assignment. */
export function heartbeat(flagKey: string, route: Record<string, string>, report: Report): Message {
  return encode("outcome", `flag:${flagKey}`, "ai_heartbeat", {}, { attributes: unlessEmpty(route) }, report);
}

/** Returns the known parts of a route, as attributes. */
export function routeAttributes({
  modelRoute,
  promptVersion,
  retrievalProfile,
  settings,
}: Exposure): Record<string, string> {
  const parts = { modelRoute, promptVersion, retrievalProfile, settings: JSON.stringify(unlessEmpty(settings)) };
  const texts: Record<string, string> = {};
  for (const [name, value] of Object.entries(parts)) if (value) texts[name] = String(value);
  return texts;
}

export function guardrail(
  unit: Assignment | Id,
  name: string,
  value: unknown,
  options: Guardrail,
  newId: string,
  report: Report,
): Message {
  const { severity, confirmed } = options;
  if (!isValue(value)) throw new TypeError(`value should be a boolean, or a number up to ±${MAX_NUMBER}`);
  if (!/^(info|warning|severe)$/.test(severity)) throw new TypeError("severity should be info, warning or severe");
  const isConfirmedValid = typeof (confirmed ?? false) === "boolean";
  if (!isConfirmedValid) report("confirmed should be a boolean");

  const fields = {
    guardrail: text(name, "guardrail"),
    value,
    severity,
    confirmed: isConfirmedValid ? confirmed : undefined,
    ...attributesField(unit, options, report),
  };
  const valid = validOptions(options, report);
  return encode("guardrail", unit, "ai_guardrail", { ...valid, eventId: valid.eventId ?? newId }, fields, report);
}

function isValue(value: unknown, limit = MAX_NUMBER): boolean {
  return typeof value === "boolean" || (typeof value === "number" && Math.abs(value) <= limit);
}

/** Returns the message of an event whose options are valid. */
function encode(
  kind: Kind,
  unit: Assignment | Id,
  event: string,
  options: EventOptions,
  fields: object,
  report: Report,
): Message {
  const isAssignment = typeof unit === "object";
  const key = text(idText(isAssignment ? unit.unitId : unit), "unitId", 1024);
  const body = {
    event: text(event, "event"),
    eventId: options.eventId ?? randomUUID(),
    unitId: key,
    ...(isAssignment ? flagFields(unit, report) : {}),
    traceId: options.traceId,
    userRequestId: options.userRequestId,
    ...fields,
    timestamp: (options.at ?? new Date()).toISOString(),
  };
  return { kind, key, value: JSON.stringify(body) };
}

function attributeTexts(attributes: Attributes, report: Report): Record<string, string> {
  const texts: Record<string, string> = {};
  if (typeof (attributes ?? {}) !== "object" || Array.isArray(attributes)) {
    report("attributes should map names to strings");
    return texts;
  }
  for (const [name, value] of Object.entries(attributes ?? {})) {
    const attribute = isValue(value, Number.MAX_VALUE) ? String(value) : idText(value);
    if (typeof attribute === "string") texts[name] = attribute;
    else if (value !== undefined && value !== null) report(`the attribute ${name} should be a string`);
  }
  return texts;
}

function flagFields({ flagKey, experimentKey, variation, attributes, segments }: Assignment, report: Report): object {
  return {
    flagKey: text(flagKey, "flagKey"),
    experimentKey: optionalText(experimentKey, "experimentKey", report),
    variation: text(variation, "variation"),
    attributes: unlessEmpty(attributeTexts(attributes, report)),
    // Not optional: without its segments, an excluded unit would count.
    segments: unlessEmpty(segments?.map((name) => text(name, "the name of a segment"))),
  };
}

function optional<T>(report: Report, validate: () => T): T | undefined {
  try {
    return validate();
  } catch (error) {
    report(String(error));
    return undefined;
  }
}

/** Returns an integer in decimal. Any other value stays as it is. */
function idText(value: unknown): unknown {
  return typeof value === "bigint" || Number.isSafeInteger(value) ? String(value) : value;
}

/** The present is no substitute for an invalid time: an old event would count in the wrong window. */
function time(at: Date): Date {
  if (Number.isFinite(at.getTime?.())) return at;
  throw new TypeError("at should be a valid Date");
}

function text(value: unknown, field: string, maxLength = 256): string {
  if (typeof value === "string" && value && value.length <= maxLength) return value;
  throw new TypeError(`${field} should be a string of 1 to ${maxLength} characters`);
}

function unlessEmpty<T extends object>(collection: T | undefined): T | undefined {
  return Object.keys(collection ?? {}).length ? collection : undefined;
}
