import { toBase64, uniqueText } from "./bytes.js";
import { type BoomerangError, InvalidRequest, MaybeDone, Unreachable, errorOf, errorOfAnswer } from "./errors.js";
import type { NewTask } from "./types.js";

// What the node takes in one request, with room for the rest of the body.
const BATCH_TASKS = 1_000;
const BATCH_BYTES = 1_000_000;

const NESTED = ["callback", "retry", "schedule", "resources", "timetable"];

type Kind = "tasks" | "schedules" | "dead-letters" | "jobs" | "queues" | "workers" | "workflows" | "workflow-events" | "runs";

export interface Credentials {
  client?: string;
  password?: string;
  key?: string;
}

export function authorization({ client, password, key }: Credentials): Record<string, string> {
  if ((client === undefined) !== (password === undefined)) throw new TypeError("client and password belong together");
  if (key !== undefined && client !== undefined) throw new TypeError("either a client and its password, or a key");
  if (key !== undefined) return { Authorization: `Bearer ${key}` };
  if (client === undefined) return {};
  return { Authorization: `Basic ${toBase64(new TextEncoder().encode(`${client}:${password}`))}` };
}

/** Where something of this kind is that has a name or an id. */
export function pathTo(kind: Kind, name: string): string {
  // On the way, such a part of an address is taken for a folder, however it is written.
  if (["", ".", ".."].includes(name)) throw new TypeError(`there is nothing by the name of "${name}"`);
  return `/v1/${kind}/${encodeURIComponent(name)}`;
}

/** With the names of the API, and a payload in the member that can hold it; what is `undefined` is left out. */
export function toWire(options: object): Record<string, unknown> {
  const wire: Record<string, unknown> = {};
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined) continue;
    const bytes = name === "payload" ? bytesOf(value) : undefined;
    if (bytes) wire["payload_base64"] = toBase64(bytes);
    else if (NESTED.includes(name) && typeof value === "object") wire[name] = toWire(value as object);
    // Rounded up: nothing is due early.
    else if (typeof value === "number" && !["payload", "input"].includes(name)) wire[snake(name)] = Math.ceil(value);
    else wire[snake(name)] = value;
  }
  return wire;
}

export function bytesOf(value: unknown): Uint8Array | undefined {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  return value instanceof ArrayBuffer ? new Uint8Array(value) : undefined;
}

function snake(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

/** With an idempotency key, by which it can be sent again and is stored once. */
export async function newTask(options: Partial<NewTask>): Promise<Record<string, unknown>> {
  if (options.idempotencyKey !== undefined) return toWire(options);
  // It has to outlive the attempts of one call, and each that is remembered takes room on every node.
  return { ...toWire(options), idempotency_key: await uniqueText(), idempotency_ttl: "1h" };
}

/** As many as fit into one request, each encoded, and the place of the first of them. */
export async function* batches(tasks: Iterable<NewTask>): AsyncGenerator<{ start: number; batch: string[] }> {
  let batch: string[] = [];
  let [start, size] = [0, 0];
  for (const options of tasks) {
    const task = JSON.stringify(await newTask(options));
    const bytes = new TextEncoder().encode(task).length + 1;
    if (batch.length && (batch.length === BATCH_TASKS || size + bytes > BATCH_BYTES)) {
      yield { start, batch };
      [start, size, batch] = [start + batch.length, 0, []];
    }
    batch.push(task);
    size += bytes;
  }
  if (batch.length) yield { start, batch };
}

/** Refuses `undefined`: a variable that is not set must not mean everybody's. */
export function filterToWire(filter: object): Record<string, unknown> {
  for (const [name, value] of Object.entries(filter)) {
    if (value === undefined || value === null) throw new TypeError(`${name} of a filter is ${value}; leave it out for any`);
  }
  return toWire(filter);
}

/** A list is a name that is given several times. */
export function query(options: object): string {
  const wire = Object.entries(toWire(options)).flatMap(([name, value]) =>
    [value].flat().map((one) => [name, one instanceof Date ? one.toISOString() : String(one)]),
  );
  return wire.length ? `?${new URLSearchParams(wire)}` : "";
}

export function errorIn(response: Response, text: string): BoomerangError {
  if (response.headers.get("Content-Type")?.startsWith("application/problem+json")) return errorOf(JSON.parse(text));
  const after = response.headers.get("Retry-After") ?? "";
  return errorOfAnswer(response.status, text, /^\d+$/.test(after) ? Number(after) * 1_000 : undefined);
}

// With these, no connection has come about.
const NOT_CONNECTED =
  /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|EHOSTUNREACH|ENETUNREACH|UND_ERR_CONNECT_TIMEOUT|ERR_TLS_.*|.*_CERT.*|CERT_.*)$/;

/** Of a `fetch` that has failed. A browser does not say why, so there an answer may always have been lost. */
export function errorOfFetch(error: unknown, url: string): BoomerangError {
  const cause = (error as { cause?: { code?: string; message?: string } }).cause;
  const text = `${url}: ${cause?.message || cause?.code || (error as Error).message}`;
  if (NOT_CONNECTED.test(cause?.code ?? "")) {
    return new Unreachable(text, { advice: "see whether a node is there, and whether its address is right", cause: error });
  }
  return new MaybeDone(text, { advice: "look whether it was done before asking again", cause: error });
}

/** The path of a field in a batch as one in the list that the batch was taken from, `start` tasks into it. */
export function inWholeList(error: InvalidRequest, start: number): InvalidRequest {
  const moved = (text: string) => text.replace(/^tasks\[(\d+)\]/, (_, place) => `tasks[${Number(place) + start}]`);
  const { detail, field, advice, status } = error;
  return Object.assign(new InvalidRequest(moved(detail), { advice, status }), { field: field && moved(field) });
}
