// What a handler puts out: its log, progress, result or failure.
import { toBase64 } from "./bytes.js";
import { bytesOf, toWire } from "./requests.js";
import { type Duration, millisecondsOf } from "./times.js";

export const PROGRESS_BYTES_MAX = 4 << 10;
const RESULT_BYTES_MAX = 64 << 10;
const ERROR_LETTERS_MAX = 2 << 10;
const TAIL_LETTERS = 4 << 10;
const CHUNK_BYTES = 4 << 10;
const CHUNKS_PER_REQUEST = 64;
const WAITING_BYTES_MAX = 4 << 20;
const DROPPED = "[lines are missing here: they were written faster than they could be stored]\n";

export type StopReason = "cancelled" | "timeout" | "lease_lost" | "shutdown";

/** The request that ends a run. */
export interface Report {
  verb: "complete" | "fail" | "release";
  fields?: object;
}

/** The handler is to stop. Let it pass. */
export class Stopped extends Error {
  override readonly name = "Stopped";

  constructor(readonly reason: StopReason) {
    super(reason);
  }
}

/** A failure by which a handler says what follows. */
export class JobFailure extends Error {
  override readonly name = "JobFailure";
  /** No other attempt is made. */
  readonly permanent: boolean;
  /** Milliseconds before the next attempt, instead of the pause of the retry policy. */
  readonly delay: number | undefined;

  constructor(text: string, { permanent = false, delay }: { permanent?: boolean; delay?: Duration } = {}) {
    super(text);
    this.permanent = permanent;
    this.delay = delay === undefined ? undefined : Math.max(0, millisecondsOf(delay));
  }
}

const encode = (text: string) => new TextEncoder().encode(text);

/** Without halves of surrogate pairs, which the node refuses. */
const wellFormed = (text: string) => new TextDecoder().decode(encode(text));

/** A copy of the value in the member that can hold it. Throws where the node would refuse the whole request. */
export function field(name: string, value: unknown, bytesMax: number): object {
  const data = bytesOf(value) ?? JSON.stringify(value ?? null);
  const { length } = typeof data === "string" ? encode(data) : data;
  if (length > bytesMax) throw new RangeError(`${name} has ${length} bytes; the limit is ${bytesMax}`);
  return typeof data === "string" ? { [name]: JSON.parse(data) } : { [`${name}_base64`]: toBase64(data) };
}

export function completion(result: unknown): Report {
  try {
    return { verb: "complete", fields: result === undefined ? {} : field("result", result, RESULT_BYTES_MAX) };
  } catch (error) {
    // Another attempt would repeat the work, and end the same way.
    throw new JobFailure(`the result cannot be stored: ${(error as Error).message}`, { permanent: true });
  }
}

export function failure(error: unknown, stopped: StopReason | undefined): Report {
  const fail = (text: string, more = {}): Report => ({
    verb: "fail",
    fields: toWire({ error: wellFormed(text.slice(0, ERROR_LETTERS_MAX)), ...more }),
  });
  if (error instanceof JobFailure) return fail(error.message, { retryable: !error.permanent, delay: error.delay });
  if (stopped === "shutdown") return { verb: "release" };
  return fail(stopped ? `stopped: ${stopped}` : String(error));
}

/** The part of a run's log that is not sent yet, and its tail. */
export class Log {
  readonly #chunks: { data: Uint8Array; stderr: boolean }[] = [];
  #written = 0;
  #sent = 0;
  #dropping = false;
  #tail = "";

  /** Bytes, with those of a request that is under way. */
  get waiting(): number {
    return this.#written - this.#sent;
  }

  get tail(): string {
    return wellFormed(this.#tail);
  }

  write(line: string, stderr: boolean): void {
    let data = encode(`${line}\n`);
    this.#tail = `${this.#tail}${line}\n`.slice(-TAIL_LETTERS);
    const wasDropping = this.#dropping;
    this.#dropping = this.waiting + data.length > WAITING_BYTES_MAX;
    if (this.#dropping) {
      if (wasDropping) return;
      [data, stderr] = [encode(DROPPED), true];
    }
    this.#written += data.length;
    const before = this.#chunks.at(-1)?.stderr === stderr ? this.#chunks.pop()!.data : [];
    const all = new Uint8Array(before.length + data.length);
    all.set(before);
    all.set(data, before.length);
    for (let start = 0; start < all.length; start += CHUNK_BYTES) {
      this.#chunks.push({ data: all.subarray(start, start + CHUNK_BYTES), stderr });
    }
  }

  /** The fields of the next request, and its bytes, to be given to `sent` afterwards. */
  take(): { fields: object; count: number } {
    const taken = this.#chunks.splice(0, CHUNKS_PER_REQUEST);
    const chunks = taken.map(({ data, stderr }) => ({ text_base64: toBase64(data), stderr }));
    return { fields: { offset: this.#sent, chunks }, count: taken.reduce((sum, { data }) => sum + data.length, 0) };
  }

  sent(count: number): void {
    this.#sent += count;
  }
}
