/** Builds and validates the three kinds of event. Errors name the field, never its value. */

import { randomUUID } from "node:crypto";
import type { Assignment, Route } from "./assignments.ts";
import type { Kind, Message } from "./publisher.ts";

export type Metrics = Record<string, number | boolean | null | undefined>;

/** Names the request that an event belongs to, or is about. */
export interface RequestNames {
  /** For an outcome or guardrail: the `userRequestId` of the request's run. */
  userRequestId?: string;
  traceId?: string;
}

export interface EventOptions extends RequestNames {
  /** The event time. Default: now. */
  at?: Date;
  /** With an ID, an event that is recorded twice counts once. */
  eventId?: string;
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
  settings: Record<string, string>;
}

const FIELDS = /^(event|eventId|flagKey|experimentKey|unitId|variation|timestamp|attributes|segments)$/;

export function exposure(assignment: Assignment, ran: Exposure, options: EventOptions): Message {
  return encode("exposure", assignment, "ai_model_route_exposure", options, {
    assignmentUnit: text(assignment.assignmentUnit, "assignmentUnit"),
    modelRoute: text(ran.modelRoute ?? "none", "modelRoute"),
    promptVersion: text(ran.promptVersion ?? "none", "promptVersion"),
    retrievalProfile: text(ran.retrievalProfile ?? "none", "retrievalProfile"),
    fallbackUsed: ran.fallbackUsed,
    failed: ran.ending === "failed" || undefined,
    cancelled: ran.ending === "cancelled" || undefined,
    settings: unlessEmpty(ran.settings),
    reason: assignment.reason ? text(assignment.reason, "reason", 1024) : undefined,
  });
}

/** Returns the fields that name an event's trace and request. Throws for an invalid ID. */
export function requestNames({ traceId, userRequestId }: RequestNames): RequestNames {
  return {
    traceId: traceId ? text(traceId, "traceId") : undefined,
    userRequestId: userRequestId ? text(userRequestId, "userRequestId") : undefined,
  };
}

/** Builds an outcome. Only numbers and booleans are kept, so that no text leaves the service. */
export function outcome(
  unit: Assignment | string,
  event: string,
  metrics: Metrics,
  options: OutcomeOptions,
  defaultId: string,
): Message {
  const values = Object.entries(metrics).filter(([, value]) => isValue(value));
  for (const [name] of values) {
    if (FIELDS.test(text(name, "the name of a metric"))) throw new TypeError(`a metric cannot be named ${name}`);
  }
  const fields = { ...Object.fromEntries(values), ...versionField(options) };
  const { at, eventId, traceId, userRequestId } = options;
  return encode("outcome", unit, event, { at, eventId: eventId ?? defaultId, traceId, userRequestId }, fields);
}

function versionField({ version, eventId, at }: OutcomeOptions): object {
  if (version === undefined || version === null) return {};
  if (!eventId || !at) throw new TypeError("version requires the eventId and the time (at) of the corrected outcome");
  if (!Number.isFinite(version) || version < 0) throw new TypeError("version should be a number from 0 up");
  return { "evidence.version": version };
}

/** Names the route that has answered a request without an assignment. */
export function heartbeat(flagKey: string, route: Record<string, string>): Message {
  return encode("outcome", `flag:${flagKey}`, "ai_heartbeat", {}, { attributes: unlessEmpty(route) });
}

/** Returns the known parts of a route, as the attributes of a heartbeat. */
export function routeAttributes({
  modelRoute,
  promptVersion,
  retrievalProfile,
  settings,
}: Exposure): Record<string, string> {
  const parts = { modelRoute, promptVersion, retrievalProfile, settings: JSON.stringify(unlessEmpty(settings)) };
  return Object.fromEntries(Object.entries(parts).flatMap(([name, value]) => (value ? [[name, String(value)]] : [])));
}

export function guardrail(unit: Assignment | string, name: string, value: unknown, options: Guardrail): Message {
  const { severity, confirmed } = options;
  if (!isValue(value)) throw new TypeError("value should be a boolean or a finite number");
  if (!/^(info|warning|severe)$/.test(severity)) throw new TypeError("severity should be info, warning or severe");
  if (typeof (confirmed ?? false) !== "boolean") throw new TypeError("confirmed should be a boolean");
  const fields = { guardrail: text(name, "guardrail"), value, severity, confirmed };
  return encode("guardrail", unit, "ai_guardrail", options, fields);
}

export function isValue(value: unknown): boolean {
  return typeof value === "boolean" || Number.isFinite(value);
}

function encode(kind: Kind, unit: Assignment | string, event: string, options: EventOptions, fields: object): Message {
  const key = text(typeof unit === "string" ? unit : unit.unitId, "unitId", 1024);
  const body = {
    event: text(event, "event"),
    eventId: text(options.eventId ?? randomUUID(), "eventId"),
    unitId: key,
    ...(typeof unit === "string" ? {} : flagFields(unit)),
    ...requestNames(options),
    ...fields,
    timestamp: (options.at ?? new Date()).toISOString(),
  };
  return { kind, key, value: JSON.stringify(body) };
}

function flagFields({ flagKey, experimentKey, variation, attributes, segments }: Assignment): object {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (typeof value !== "string") throw new TypeError(`the attribute ${name} should be a string`);
  }
  return {
    flagKey: text(flagKey, "flagKey"),
    experimentKey: experimentKey ? text(experimentKey, "experimentKey") : undefined,
    variation: text(variation, "variation"),
    attributes: unlessEmpty(attributes),
    segments: unlessEmpty(segments?.map((name) => text(name, "the name of a segment"))),
  };
}

function text(value: unknown, field: string, maxLength = 256): string {
  if (typeof value === "string" && value && value.length <= maxLength) return value;
  throw new TypeError(`${field} should be a string of 1 to ${maxLength} characters`);
}

function unlessEmpty<T extends object>(collection: T | undefined): T | undefined {
  return Object.keys(collection ?? {}).length ? collection : undefined;
}
