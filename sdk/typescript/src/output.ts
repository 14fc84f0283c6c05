// A handler's output: its log, progress, and result or failure.
import { toBase64, utf8Length } from "./bytes.js";
import { CodecError } from "./codec.js";
import type { Retry } from "./models.js";
import { checkOptions } from "./options.js";
import { bytesOf, toWire } from "./requests.js";
import { type Duration, toMillis } from "./times.js";

export const PROGRESS_BYTES_MAX = 4 << 10;
export const RESULT_BYTES_MAX = 64 << 10;
const ERROR_CHARS_MAX = 2 << 10;
const STACK_BYTES_MAX = 8 << 10;
const CAUSES_MAX = 4;
/** How much of the end of the log is sent with the final report. */
const TAIL_CHARS = 4 << 10;
const CHUNK_BYTES = 4 << 10;
const CHUNKS_PER_REQUEST = 64;
const UNSENT_BYTES_MAX = 4 << 20;
const DROPPED_MARKER =
  "[lines are missing here: they were written faster than they could be stored]\n";

export type StopReason = "cancelled" | "timeout" | "lease_lost" | "shutdown";

/** The outcome of an attempt, and the fields that describe it. */
export interface Report {
  outcome: "complete" | "fail" | "release" | "suspend";
  fields?: Record<string, unknown>;
}

/** Thrown when the handler should stop. Handlers should let it propagate. */
export class Stopped extends Error {
  override readonly name = "Stopped";

  constructor(readonly reason: StopReason) {
    super(reason);
  }
}

/** Thrown by an untyped handler to suspend its job until a pending step has ended. */
export class Suspended extends Error {
  override readonly name = "Suspended";

  constructor() {
    super("the job continues in a later attempt");
  }
}

/** Thrown by a handler to fail the attempt and control whether and when the job is retried. */
export class JobFailure extends Error {
  override readonly name: string = "JobFailure";
  /** If true, the job is not retried. */
  readonly permanent: boolean;
  /** Time until the next attempt. Overrides the retry policy's backoff. */
  readonly delay: Duration | undefined;

  constructor(message: string, options: { permanent?: boolean; delay?: Duration } = {}) {
    super(message);
    const { permanent = false, delay } = checkOptions(options, "permanent", "delay");
    this.permanent = permanent;
    this.delay =
      delay === undefined ? undefined : { milliseconds: Math.max(0, toMillis(delay, "delay")) };
  }
}

/** Thrown by a handler to return the job to its queue without consuming an attempt. */
export class JobRelease extends Error {
  override readonly name = "JobRelease";
  /** Time until the job can be claimed again. */
  readonly delay: Duration;
  /** With `key`, all jobs with this job's concurrency key wait, as after a 429 response. */
  readonly scope: "job" | "key";

  constructor(message: string, options: { delay: Duration; scope?: "job" | "key" }) {
    super(message);
    const { delay, scope = "job" } = checkOptions(options, "delay", "scope");
    // The server would reject the report, and the job would stay leased.
    if (scope !== "job" && scope !== "key")
      throw new TypeError(`scope must be "job" or "key", but is "${scope}"`);
    this.delay = { milliseconds: Math.max(0, toMillis(delay, "delay")) };
    this.scope = scope;
  }
}

const encode = (text: string) => new TextEncoder().encode(text);

/** Replaces unpaired surrogates, which the server rejects. */
const wellFormed = (text: string) => new TextDecoder().decode(encode(text));

/**
 * Returns a copy of `value` as the JSON field `name`, or as `<name>_base64` for bytes. Throws if
 * the value exceeds `bytesMax`, because the server would reject the whole request.
 */
export function encodeField(
  name: string,
  value: unknown,
  bytesMax: number,
): Record<string, unknown> {
  const data = bytesOf(value) ?? JSON.stringify(value ?? null);
  // A string with few characters cannot exceed the limit, whatever their encoded size.
  const length =
    typeof data === "string" && data.length * 3 > bytesMax ? utf8Length(data) : data.length;
  if (length > bytesMax)
    throw new RangeError(`${name} has ${length} bytes; the limit is ${bytesMax}`);
  return typeof data === "string"
    ? { [name]: JSON.parse(data) }
    : { [`${name}_base64`]: toBase64(data) };
}

export function successReport(result: unknown): Report {
  try {
    return {
      outcome: "complete",
      fields: result === undefined ? {} : encodeField("result", result, RESULT_BYTES_MAX),
    };
  } catch (error) {
    // Fail permanently: a retry would repeat the work and fail in the same way.
    throw new JobFailure(`the result cannot be stored: ${(error as Error).message}`, {
      permanent: true,
    });
  }
}

/** Returns the start of the stack traces of an error and its causes. */
export function stackOf(error: unknown): string | undefined {
  const stacks: string[] = [];
  for (let next = error; next instanceof Error && stacks.length <= CAUSES_MAX; next = next.cause)
    stacks.push(next.stack ?? String(next));
  const bytes = encode(stacks.join("\nCaused by: ")).subarray(0, STACK_BYTES_MAX);
  // In streaming mode, the decoder omits a character that the limit has split.
  return new TextDecoder().decode(bytes, { stream: true }) || undefined;
}

/** Returns the fields of a step whose function has thrown `error`. */
export function stepFailure(error: unknown, retry: Retry | undefined): object {
  const [type, message] =
    error instanceof Error ? [error.name, error.message] : [typeof error, String(error)];
  const isPermanent = error instanceof JobFailure && error.permanent;
  return toWire({
    error: wellFormed(String(message || type).slice(0, ERROR_CHARS_MAX)),
    errorType: type,
    retry: isPermanent ? { attempts: 1 } : retry,
    delay: error instanceof JobFailure ? error.delay : undefined,
  });
}

export function failureReport(error: unknown, stopped: StopReason | undefined): Report {
  if (error instanceof Suspended) return { outcome: "suspend" };
  if (error instanceof JobRelease) {
    const { message, delay, scope } = error;
    return {
      outcome: "release",
      fields: toWire({ error: wellFormed(message.slice(0, ERROR_CHARS_MAX)), delay, scope }),
    };
  }
  const fail = (text: string, extra = {}): Report => ({
    outcome: "fail",
    fields: toWire({
      error: wellFormed(text.slice(0, ERROR_CHARS_MAX)) || "the handler threw an empty error",
      stack: stackOf(error),
      ...extra,
    }),
  });
  if (error instanceof JobFailure)
    return fail(error.message, { retryable: !error.permanent, delay: error.delay });
  if (error instanceof CodecError && error.permanent)
    return fail(String(error), { retryable: false });
  if (stopped === "shutdown") return { outcome: "release" };
  return fail(stopped ? `stopped: ${stopped}` : String(error));
}

/** Returns the failure to report instead of a report that the server finds invalid. */
export function rejectedReport({ fields = {} }: Report, reason: string): Report {
  const { error, retryable, stack } = fields;
  const text = `the server rejected the attempt's outcome (${reason})${error ? `: ${error}` : ""}`;
  return {
    outcome: "fail",
    fields: { error: wellFormed(text.slice(0, ERROR_CHARS_MAX)), retryable, stack },
  };
}

/** Buffers the unsent part of a job log, and keeps the log's tail for the final report. */
export class LogBuffer {
  readonly #chunks: { data: Uint8Array; stderr: boolean }[] = [];
  #writtenBytes = 0;
  #sentBytes = 0;
  #dropping = false;
  #tail = "";

  /** Includes the bytes of the request that is in flight. */
  get unsentBytes(): number {
    return this.#writtenBytes - this.#sentBytes;
  }

  get tail(): string {
    return wellFormed(this.#tail);
  }

  write(line: string, stderr: boolean): void {
    let data = encode(`${line}\n`);
    this.#tail = `${this.#tail}${line}\n`.slice(-TAIL_CHARS);
    const wasDropping = this.#dropping;
    this.#dropping = this.unsentBytes + data.length > UNSENT_BYTES_MAX;
    if (this.#dropping) {
      if (wasDropping) return;
      [data, stderr] = [encode(DROPPED_MARKER), true];
    }
    this.#writtenBytes += data.length;
    const lastChunk = this.#chunks.at(-1)?.stderr === stderr ? this.#chunks.pop()!.data : [];
    const merged = new Uint8Array(lastChunk.length + data.length);
    merged.set(lastChunk);
    merged.set(data, lastChunk.length);
    for (let start = 0; start < merged.length; start += CHUNK_BYTES) {
      this.#chunks.push({ data: merged.subarray(start, start + CHUNK_BYTES), stderr });
    }
  }

  /**
   * Removes the next batch of chunks and returns its request fields and byte count. Pass the count
   * to `markSent` after the request.
   */
  take(): { fields: object; count: number } {
    const taken = this.#chunks.splice(0, CHUNKS_PER_REQUEST);
    const chunks = taken.map(({ data, stderr }) => ({ text_base64: toBase64(data), stderr }));
    return {
      fields: { offset: this.#sentBytes, chunks },
      count: taken.reduce((sum, { data }) => sum + data.length, 0),
    };
  }

  markSent(count: number): void {
    this.#sentBytes += count;
  }
}
