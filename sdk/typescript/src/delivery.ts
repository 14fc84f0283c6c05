import { fromBase64 } from "./bytes.js";
import { checkOptions } from "./options.js";
import { type Duration, toMillis } from "./times.js";

/**
 * Rejects a delivery, which Boomerang records as a failed attempt. A handler can throw it to have
 * `message` stored with the failure.
 *
 * `status` is the HTTP status of the response and must not be 2xx. Default: 422. 410 prevents
 * further attempts. `retryAfter` is the minimum delay before the next attempt. It applies only to
 * status 429 or 503.
 */
export class Rejected extends Error {
  override readonly name = "Rejected";
  readonly status: number;
  readonly headers: Record<string, string>;

  constructor(message: string, options: { status?: number; retryAfter?: Duration } = {}) {
    super(message);
    const { status = 422, retryAfter } = checkOptions(options, "status", "retryAfter");
    this.status = status;
    this.headers =
      retryAfter === undefined
        ? {}
        : { "Retry-After": String(Math.ceil(toMillis(retryAfter, "retryAfter") / 1_000)) };
  }
}

/**
 * Fencing token that increases with each delivery of an occurrence. Compare `term` first, then
 * `seq`.
 */
export interface Fence {
  term: number;
  seq: number;
}

/**
 * Describes the dead letter (an occurrence that exhausted its attempts) that a delivery is a copy
 * of. Copies are sent to the task's `deadLetters` URL.
 */
export interface DeadLetterCopy {
  id: string;
  attempts: number;
  /** Error of the last attempt. */
  error: string;
}

/** One attempt to deliver an occurrence of a task. */
export class Delivery {
  readonly task: string;
  /** Occurrence number, starting at 0. */
  readonly occurrence: number;
  /** Attempt number, starting at 1. */
  readonly attempt: number;
  readonly due: Date;
  readonly fence: Fence;
  /** The client that owns the task. */
  readonly client: string;
  readonly name: string | undefined;
  readonly correlationId: string | undefined;
  /** W3C Trace Context header that identifies this delivery's span. */
  readonly traceparent: string | undefined;
  readonly contentType: string;
  /** Set only if this delivery is the copy of a dead letter. */
  readonly deadLetter: DeadLetterCopy | undefined;

  /** @param body The raw payload. */
  constructor(
    headers: Headers,
    readonly body: Uint8Array,
  ) {
    const text = (name: string) => {
      const value = headers.get(`x-boomerang-${name}`);
      return value === null ? undefined : decodeURIComponent(value);
    };
    const required = (name: string, pattern: RegExp) => {
      const value = headers.get(`x-boomerang-${name}`) ?? "";
      if (!pattern.test(value)) {
        throw new Rejected(`missing or invalid header X-Boomerang-${name}: "${value}"`, {
          status: 400,
        });
      }
      return value;
    };
    const number = (name: string) => Number(required(name, /^\d+$/));
    const [term, seq] = required("fence", /^\d+\.\d+$/)
      .split(".")
      .map(Number);
    const deadLetterId = text("dead-letter");
    this.task = required("task-id", /./);
    this.occurrence = number("occurrence");
    this.attempt = number("attempt");
    this.due = new Date(number("due"));
    this.fence = { term: term!, seq: seq! };
    this.client = text("client-id") ?? "";
    this.name = text("name");
    this.correlationId = text("correlation-id");
    this.traceparent = headers.get("traceparent") ?? undefined;
    this.contentType = headers.get("content-type") ?? "application/octet-stream";
    this.deadLetter =
      deadLetterId === undefined
        ? undefined
        : { id: deadLetterId, attempts: number("dead-attempts"), error: text("dead-error") ?? "" };
  }

  /** Idempotency key. It is the same for all attempts of an occurrence or dead letter copy. */
  get key(): string {
    return this.deadLetter?.id ?? `${this.task}.${this.occurrence}`;
  }

  /**
   * The body, decoded by content type: a parsed value for JSON, a string for `text/*`, otherwise
   * bytes. Throws if the body is not valid for its content type.
   */
  get payload(): any {
    const mediaType = this.contentType.split(";")[0]!.trim().toLowerCase();
    const text = () => new TextDecoder("utf-8", { fatal: true }).decode(this.body);
    if (mediaType === "application/json" || mediaType.endsWith("+json")) return JSON.parse(text());
    return mediaType.startsWith("text/") ? text() : this.body;
  }
}

/**
 * Returns a secret's HMAC key: the base64-decoded text after `whsec_`, or the UTF-8 bytes of a
 * secret without that prefix.
 */
export function signingKey(secret: string): Uint8Array {
  if (!secret) throw new TypeError("a secret must not be empty");
  if (!secret.startsWith("whsec_")) return new TextEncoder().encode(secret);
  const encoded = secret.slice("whsec_".length);
  if (!/^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$/.test(encoded) || !encoded) {
    throw new TypeError("a secret that starts with 'whsec_' must continue with valid base64");
  }
  return fromBase64(encoded);
}

/**
 * Verifies a Standard Webhooks signature. Throws `Rejected` unless the request was signed with one
 * of `keys` and its timestamp is within `tolerance` of `now`. `tolerance` and `now` are in
 * milliseconds. The request may carry several signatures, of which one must match.
 */
export async function verify(
  keys: readonly Uint8Array[],
  headers: Headers,
  body: Uint8Array,
  { now, tolerance }: { now: number; tolerance: number },
): Promise<void> {
  const [id, timestamp, signatures] = ["id", "timestamp", "signature"].map((name) =>
    headers.get(`webhook-${name}`),
  );
  if (!id || !signatures || !/^\d+$/.test(timestamp ?? "")) {
    throw new Rejected(
      "missing or invalid webhook-id, webhook-timestamp or webhook-signature header",
      { status: 401 },
    );
  }
  if (Math.abs(now - Number(timestamp) * 1_000) > tolerance) {
    throw new Rejected(
      "webhook-timestamp is outside the tolerance; check the sender's and receiver's clocks",
      { status: 401 },
    );
  }
  const prefix = new TextEncoder().encode(`${id}.${timestamp}.`);
  const signed = new Uint8Array(prefix.length + body.length);
  signed.set(prefix);
  signed.set(body, prefix.length);
  const { subtle } = crypto;
  // Each is `v1,` and an HMAC-SHA256 in base64.
  const candidates = signatures
    .split(" ")
    .filter((signature) => /^v1,[A-Za-z0-9+/]{43}=$/.test(signature));
  for (const key of keys) {
    const imported = await subtle.importKey(
      "raw",
      new Uint8Array(key),
      { name: "HMAC", hash: "SHA-256" },
      false,
      ["verify"],
    );
    for (const signature of candidates) {
      // `subtle.verify` compares in constant time.
      const mac = new Uint8Array(fromBase64(signature.slice("v1,".length)));
      if (await subtle.verify("HMAC", imported, mac, signed)) return;
    }
  }
  throw new Rejected("webhook-signature does not match any of the receiver's secrets", {
    status: 401,
  });
}
