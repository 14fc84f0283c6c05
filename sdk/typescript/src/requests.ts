import { randomKey, toBase64 } from "./bytes.js";
import { type BoomerangError, InvalidRequest, MaybeDone, Unreachable, errorFromProblem, errorFromStatus } from "./errors.js";
import { type Duration, durationToWire } from "./times.js";
import type { Created, NewTask } from "./types.js";

// The server's limits for one batch request. The byte limit leaves a margin for the enclosing JSON.
const BATCH_TASKS_MAX = 1_000;
const BATCH_BYTES_MAX = 1_000_000;

/** Options whose values are option objects themselves, so `toWire` converts their keys too. */
const NESTED_OPTIONS = ["callback", "retry", "job", "resources"];
const DURATION_OPTIONS = [
  "delay", "every", "idempotencyTtl", "timeout", "interval", "intervalMax", "lease", "ratePeriod", "keep",
  "phase", "spread", "grace", "sleep",
];

type Collection =
  | "tasks" | "schedules" | "destinations" | "dead-letters" | "jobs" | "queues"
  | "workers" | "workflows" | "workflow-events" | "runs" | "bulk";

export interface Credentials {
  client?: string;
  password?: string;
  key?: string;
}

export function authorization({ client, password, key }: Credentials): Record<string, string> {
  if ((client === undefined) !== (password === undefined)) throw new TypeError("client and password must be set together");
  if (key !== undefined && client !== undefined) throw new TypeError("set either client and password, or key, but not both");
  if (key !== undefined) return { Authorization: `Bearer ${key}` };
  if (client === undefined) return {};
  return { Authorization: `Basic ${toBase64(new TextEncoder().encode(`${client}:${password}`))}` };
}

/** Returns the API path of the resource with this name or ID. */
export function pathTo(collection: Collection, name: string): string {
  // Reject names that would address another resource. URL normalization resolves "." and ".." even
  // if they are percent-encoded.
  if (["", ".", ".."].includes(name)) throw new TypeError(`invalid name or ID "${name}": it must not be empty, "." or ".."`);
  return `/v1/${collection}/${encodeURIComponent(name)}`;
}

/** Whether `id` is a key. A retry by key may find another item than the first attempt did. */
export function isKey(id: string): boolean {
  return id.startsWith("key:");
}

/**
 * Converts options to the API's format: snake_case keys, durations as strings, `payload_base64` for
 * a binary payload, and no `undefined` values.
 */
export function toWire(options: object): Record<string, unknown> {
  const wire: Record<string, unknown> = {};
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined) continue;
    const bytes = name === "payload" ? bytesOf(value) : undefined;
    if (bytes) wire["payload_base64"] = toBase64(bytes);
    else if (NESTED_OPTIONS.includes(name) && typeof value === "object") wire[name] = toWire(value as object);
    else if (DURATION_OPTIONS.includes(name)) wire[snakeCase(name)] = durationToWire(value as Duration, name);
    else wire[snakeCase(name)] = value;
  }
  return wire;
}

export function bytesOf(value: unknown): Uint8Array | undefined {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  return value instanceof ArrayBuffer ? new Uint8Array(value) : undefined;
}

function snakeCase(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

/**
 * Like `toWire`, but adds a random idempotency key if there is none. A `key` does not make a retry
 * safe: it could undo another client's later `replace`, or create a finished item again.
 */
export async function withIdempotencyKey(options: object): Promise<Record<string, unknown>> {
  const wire = toWire(options);
  wire["idempotency_key"] ??= await randomKey();
  return wire;
}

/** Builds a task's request body. It always has an idempotency key, so that retries are safe. */
export async function taskToWire(options: NewTask): Promise<Record<string, unknown>> {
  if (options.idempotencyKey !== undefined) return toWire(options);
  // Use a short TTL: the key only has to outlive this call's retries, and it takes up space on
  // every node.
  return { ...toWire(options), idempotency_key: await randomKey(), idempotency_ttl: "1h" };
}

/**
 * Splits tasks into JSON-encoded batches that each fit in one request. `start` is the input index
 * of the batch's first task.
 */
export async function* batches(tasks: Iterable<NewTask>): AsyncGenerator<{ start: number; batch: string[] }> {
  let batch: string[] = [];
  let [start, size] = [0, 0];
  for (const options of tasks) {
    const task = JSON.stringify(await taskToWire(options));
    const bytes = new TextEncoder().encode(task).length + 1;
    if (batch.length && (batch.length === BATCH_TASKS_MAX || size + bytes > BATCH_BYTES_MAX)) {
      yield { start, batch };
      [start, size, batch] = [start + batch.length, 0, []];
    }
    batch.push(task);
    size += bytes;
  }
  if (batch.length) yield { start, batch };
}

/**
 * Like `toWire`, but throws on `undefined` and `null`, so that an unset variable cannot silently
 * widen a filter.
 */
export function filterToWire(filter: object): Record<string, unknown> {
  for (const [name, value] of Object.entries(filter)) {
    if (value === undefined || value === null) throw new TypeError(`filter.${name} is ${value}; omit the field to match any value`);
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

export function errorFromResponse(response: Response, text: string): BoomerangError {
  if (response.headers.get("Content-Type")?.startsWith("application/problem+json")) return errorFromProblem(JSON.parse(text));
  const retryAfter = response.headers.get("Retry-After") ?? "";
  return errorFromStatus(response.status, text, /^\d+$/.test(retryAfter) ? Number(retryAfter) * 1_000 : undefined);
}

// Error codes which mean that no connection was established, so the request was not sent.
const NOT_CONNECTED =
  /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|EHOSTUNREACH|ENETUNREACH|UND_ERR_CONNECT_TIMEOUT|ERR_TLS_.*|.*_CERT.*|CERT_.*)$/;

/**
 * Converts a `fetch` failure. Browsers do not expose the cause, so in a browser the result is
 * always `MaybeDone`.
 */
export function errorFromFetch(error: unknown, url: string): BoomerangError {
  const cause = (error as { cause?: { code?: string; message?: string } }).cause;
  const text = `${url}: ${cause?.message || cause?.code || (error as Error).message}`;
  if (NOT_CONNECTED.test(cause?.code ?? "")) {
    return new Unreachable(text, { advice: "check that the node is running and that its address is correct", cause: error });
  }
  return new MaybeDone(text, { advice: "check whether the request was executed before retrying", cause: error });
}

/**
 * Makes the `tasks[N]` index in a batch's error refer to the caller's full list. `start` is the
 * index of the batch's first task in that list.
 */
export function offsetTaskIndex(error: InvalidRequest, start: number): InvalidRequest {
  const shift = (text: string) => text.replace(/^tasks\[(\d+)\]/, (_, index) => `tasks[${Number(index) + start}]`);
  const { detail, field, advice, status } = error;
  return Object.assign(new InvalidRequest(shift(detail), { advice, status }), { field: field && shift(field) });
}

/**
 * Combines the results of two attempts to create a task. After an unknown outcome, a later
 * rejection does not prove that the task was not stored.
 */
export function afterRetry(previous: Created | BoomerangError, result: Created | BoomerangError): Created | BoomerangError {
  return previous instanceof MaybeDone && result instanceof Error ? previous : result;
}
