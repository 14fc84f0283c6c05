import { randomKey, toBase64 } from "./bytes.js";
import { type BoomerangError, errorFromProblem, errorFromStatus } from "./errors.js";
import type { Node } from "./nodes.js";
import type { RetryState } from "./retries.js";
import { type Duration, durationToWire } from "./times.js";
import { type HttpResponse, errorFromFetch } from "./transport.js";
import { DURATION_FIELDS, OBJECT_FIELDS } from "./wire.js";

/**
 * Options whose values are option objects themselves, so `toWire` converts their keys too. Other
 * objects, such as payloads and labels, are user data.
 */
const NESTED_OPTIONS = new Set(OBJECT_FIELDS);
/** The API's schemas do not describe workflow steps, which have `sleep`. */
const DURATION_OPTIONS = new Set([...DURATION_FIELDS, "sleep"]);
/** Limits the cache of converted names, in case a caller passes arbitrary keys. */
const CACHED_NAMES_MAX = 1_000;
const snakeCaseNames = new Map<string, string>();

type Collection =
  | "tasks"
  | "schedules"
  | "destinations"
  | "dead-letters"
  | "jobs"
  | "queues"
  | "workers"
  | "workflows"
  | "workflow-events"
  | "runs"
  | "bulk";

const STATE_CHANGES = new RegExp(
  "^/v1/(runs/complete|[^/]+/[^/]+/(pause|resume|cancel|retry|trigger|backfill|drain|leave" +
    "|signals/[^/]+|steps/[^/]+/(approve|reject)))$",
);

/** Whether the request needs a request ID, with which the server executes it at most once. */
export function changesState(method: string, path: string): boolean {
  return method === "POST" ? STATE_CHANGES.test(path) : method !== "GET";
}

/** What all copies of a request that claims jobs share. */
export interface Claim {
  readonly id: string;
  /** Set once a copy may have claimed jobs. Later copies only ask for those. */
  isRepeat: boolean;
  /** Milliseconds from the response's first byte to its latest. */
  transferMs: number;
  /** Called for each part of the response. If true, the call fails. */
  isAbandoned(): boolean;
}

export interface RequestOptions {
  /** A string is sent as is, and any other value as JSON. */
  body?: unknown;
  headers?: Record<string, string>;
  query?: object;
  signal?: AbortSignal;
  /** Whether the request is safe to repeat as it is. Implied for a GET, state change or claim. */
  idempotent?: boolean;
  /** If false, the request never asks for a redirect to the leader. */
  redirects?: boolean;
  /** The trace context to send, or `null` for none. Default: that of the active span. */
  traceparent?: string | null;
  /** Long-poll duration in milliseconds. It is added to `timeout` and `attemptTimeout`. */
  wait?: number;
  /** Continues the retries of a call that began earlier, under that call's deadline. */
  retries?: RetryState;
  /**
   * Caps the call at this many milliseconds, and at `attemptTimeout`. The call hedges and fails
   * over, but fails instead of backing off. For callers that have their own retry loop. A finite
   * cap restarts for an attempt that has waited for a connection for a third of it.
   */
  singleAttemptTimeout?: number;
  claim?: Claim;
  /** Where to send the first attempt. Default: the current node. */
  firstNode?: Node;
  /** Whether a successful response shows that later calls should go to another node. */
  failOverIf?: (body: unknown) => boolean;
}

/** Returns the API path of the resource with this name or ID. */
export function pathTo(collection: Collection, name: string): string {
  return `/v1/${collection}/${pathSegment(name)}`;
}

export function pathToQueueKey(queue: string, key: string): string {
  return `${pathTo("queues", queue)}/keys/${pathSegment(key)}`;
}

export function pathSegment(name: string): string {
  // Reject names that would address another resource. URL normalization resolves "." and ".." even
  // if they are percent-encoded.
  if (["", ".", ".."].includes(name))
    throw new TypeError(`invalid name or ID "${name}": it must not be empty, "." or ".."`);
  return encodeURIComponent(name);
}

export function isKey(id: string): boolean {
  return id.startsWith("key:");
}

/**
 * Converts options to the API's format: snake_case keys, durations as strings, `payload_base64` for
 * a binary payload, and no `undefined` values.
 */
export function toWire(options: object): Record<string, unknown> {
  const wire: Record<string, unknown> = {};
  for (const name of Object.keys(options)) {
    const value = (options as Record<string, unknown>)[name];
    if (value === undefined) continue;
    const bytes = name === "payload" ? bytesOf(value) : undefined;
    if (bytes) wire["payload_base64"] = toBase64(bytes);
    else if (NESTED_OPTIONS.has(name) && value && typeof value === "object")
      wire[snakeCase(name)] = toWire(value);
    else if (DURATION_OPTIONS.has(name))
      wire[snakeCase(name)] = durationToWire(value as Duration, name);
    else wire[snakeCase(name)] = value;
  }
  return wire;
}

export function bytesOf(value: unknown): Uint8Array | undefined {
  if (ArrayBuffer.isView(value))
    return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  return value instanceof ArrayBuffer ? new Uint8Array(value) : undefined;
}

function snakeCase(name: string): string {
  let converted = snakeCaseNames.get(name);
  if (converted === undefined) {
    converted = name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
    if (snakeCaseNames.size < CACHED_NAMES_MAX) snakeCaseNames.set(name, converted);
  }
  return converted;
}

/**
 * Like `toWire`, but adds a random idempotency key if there is none. A `key` does not make a retry
 * safe: it could undo another client's later `replace`, or create a finished item again.
 */
export function withIdempotencyKey(options: object): Record<string, unknown> {
  const wire = toWire(options);
  wire["idempotency_key"] ??= randomKey();
  return wire;
}

/**
 * Like `toWire`, but throws on `undefined` and `null`, so that an unset variable cannot silently
 * widen a filter.
 */
export function filterToWire(filter: object): Record<string, unknown> {
  for (const [name, value] of Object.entries(filter)) {
    if (value === undefined || value === null)
      throw new TypeError(`filter.${name} is ${value}; omit the field to match any value`);
  }
  return toWire(filter);
}

/** Builds a query string. An array becomes a repeated parameter. */
export function queryString(options: object): string {
  const wire = Object.entries(toWire(options)).flatMap(([name, value]) =>
    [value].flat().map((item) => [name, item instanceof Date ? item.toISOString() : String(item)]),
  );
  return wire.length ? `?${new URLSearchParams(wire)}` : "";
}

/** Returns the body of a successful response, and throws the error of any other. */
export function parseResponse(response: HttpResponse, url: string): unknown {
  try {
    if (response.status < 200 || response.status >= 300) throw errorFromResponse(response);
    return response.text ? JSON.parse(response.text) : undefined;
  } catch (error) {
    // A `SyntaxError` means that the response is not valid JSON.
    throw error instanceof SyntaxError ? errorFromFetch(error, url) : error;
  }
}

export function errorFromResponse({ status, headers, text }: HttpResponse): BoomerangError {
  if (headers.get("Content-Type")?.startsWith("application/problem+json"))
    return errorFromProblem(JSON.parse(text));
  const retryAfter = headers.get("Retry-After") ?? "";
  return errorFromStatus(
    status,
    text,
    /^\d+$/.test(retryAfter) ? Number(retryAfter) * 1_000 : undefined,
  );
}
