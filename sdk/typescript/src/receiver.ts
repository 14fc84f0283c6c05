import { Delivery, Rejected, signingKey, verify } from "./delivery.js";
import { checkOptions } from "./options.js";
import { MemoryStore, type Store } from "./store.js";
import { type Duration, toMillis } from "./times.js";
import { type OpenTelemetry, continueTrace } from "./tracing.js";

export interface ReceiverOptions {
  /** The secret of the task's callback or destination. Pass several during a secret rotation. */
  secrets: string | readonly string[];
  /** Deduplication store. Default: a `MemoryStore`, which is lost on restart. */
  store?: Store;
  /** Maximum difference between a signature's timestamp and now. Default: 5 minutes. */
  tolerance?: Duration;
  /**
   * Called with the error and the delivery when the handler throws anything but `Rejected`.
   * `Receiver.node` also calls it, without a delivery, if the body cannot be read or the store
   * fails. Default: logs with `console.error`.
   */
  onError?: (error: unknown, delivery?: Delivery) => void;
  /** The `@opentelemetry/api` module. With it, the handler continues the task's trace. */
  opentelemetry?: OpenTelemetry;
}

/** The HTTP response to send for a delivery. */
export interface ReceiverResponse {
  status: number;
  headers: Record<string, string>;
  body: string;
}

/** The parts of a `node:http` or Express request that the receiver uses. */
export interface NodeRequest extends AsyncIterable<Uint8Array | string> {
  headers: Record<string, string | string[] | undefined>;
  /** Set if an Express body parser has already consumed the request. */
  body?: unknown;
}

/** The parts of a `node:http` or Express response that the receiver uses. */
export interface NodeResponse {
  writeHead(status: number, headers: Record<string, string>): unknown;
  end(text: string): unknown;
}

/** Upper bound on the size of any payload. */
const BODY_BYTES_MAX = 16 * 1024 * 1024;

/**
 * Webhook receiver that verifies signatures, deduplicates deliveries and passes them to `handler`.
 *
 * Boomerang delivers at least once. After the handler has succeeded, duplicates are acknowledged
 * without calling it again. A delivery with an older fencing token than one already seen is
 * rejected. If the handler throws, the attempt fails and the task's retry policy applies.
 */
export class Receiver {
  readonly #handler: (delivery: Delivery) => unknown;
  readonly #keys: readonly Uint8Array[];
  readonly #store: Store;
  readonly #tolerance: number;
  readonly #onError: (error: unknown, delivery?: Delivery) => void;

  constructor(handler: (delivery: Delivery) => unknown, options: ReceiverOptions) {
    checkOptions(options, "secrets", "store", "tolerance", "onError", "opentelemetry");
    const {
      secrets,
      store = new MemoryStore(),
      tolerance = "5m",
      onError = (error) => console.error(error),
    } = options;
    this.#handler = (delivery) =>
      continueTrace(options.opentelemetry, delivery.traceparent, () => handler(delivery));
    this.#keys = (typeof secrets === "string" ? [secrets] : secrets).map(signingKey);
    if (!this.#keys.length)
      throw new TypeError("secrets is empty; at least one is required to verify deliveries");
    this.#store = store;
    this.#tolerance = toMillis(tolerance, "tolerance");
    this.#onError = onError;
  }

  /**
   * Verifies and parses a request without deduplicating it or calling the handler. Use it if you
   * deduplicate deliveries yourself. Rejects with `Rejected` if the request is invalid.
   */
  async verify(headers: Headers, body: Uint8Array): Promise<Delivery> {
    await verify(this.#keys, headers, body, { now: Date.now(), tolerance: this.#tolerance });
    const delivery = new Delivery(headers, body);
    // The idempotency key comes from unsigned headers, which an attacker who replays the request
    // could change to evade deduplication. The signed `webhook-id` must therefore match the key.
    if (delivery.key !== headers.get("webhook-id")) {
      throw new Rejected("webhook-id does not match the X-Boomerang headers", { status: 401 });
    }
    return delivery;
  }

  /** Handles one request and returns the response to send. `body` must be the raw bytes. */
  async handle(headers: Headers, body: Uint8Array): Promise<ReceiverResponse> {
    let delivery: Delivery;
    try {
      delivery = await this.verify(headers, body);
    } catch (error) {
      if (error instanceof Rejected) return rejection(error);
      throw error;
    }
    const claim = await this.#store.claim(delivery);
    if (claim === "done") return ACKNOWLEDGED;
    if (claim === "stale")
      return rejection(
        new Rejected("stale delivery: a newer attempt was already received", { status: 409 }),
      );
    if (claim === "busy") {
      return rejection(
        new Rejected("an earlier attempt is still being processed", {
          status: 503,
          retryAfter: "1s",
        }),
      );
    }
    let succeeded = false;
    try {
      await this.#handler(delivery);
      succeeded = true;
      return ACKNOWLEDGED;
    } catch (error) {
      if (error instanceof Rejected) return rejection(error);
      this.#onError(error, delivery);
      const name = error instanceof Error ? error.name : typeof error;
      return rejection(new Rejected(`the handler failed: ${name}`, { status: 500 }));
    } finally {
      await this.#store.done(delivery, succeeded);
    }
  }

  /**
   * Handler for frameworks that map a `Request` to a `Response`: Hono, edge workers, Next.js, Deno
   * and Bun.
   */
  readonly fetch = async (request: Request): Promise<Response> => {
    const body = await readLimited(chunksOf(request.body));
    const response = body ? await this.handle(request.headers, body) : rejection(tooLarge());
    return new Response(response.body || null, response);
  };

  /**
   * Handler for `node:http` and Express. Register it before any middleware that reads the body,
   * such as `express.json()`.
   */
  readonly node = async (request: NodeRequest, response: NodeResponse): Promise<void> => {
    let result: ReceiverResponse;
    try {
      result = await this.handle(headersOf(request), await readBody(request));
    } catch (error) {
      // The HTTP server does not await this listener, so a rejection would go unhandled.
      this.#onError(error);
      result = rejection(
        error instanceof Rejected ? error : new Rejected("the receiver failed", { status: 500 }),
      );
    }
    response.writeHead(result.status, result.headers);
    response.end(result.body);
  };
}

const ACKNOWLEDGED: ReceiverResponse = { status: 204, headers: {}, body: "" };

function rejection({ message, status, headers }: Rejected): ReceiverResponse {
  return {
    status,
    headers: { "Content-Type": "text/plain; charset=utf-8", ...headers },
    body: message,
  };
}

function headersOf({ headers }: NodeRequest): Headers {
  const converted = new Headers();
  for (const [name, value] of Object.entries(headers))
    if (value !== undefined) converted.set(name, String(value));
  return converted;
}

async function readBody(request: NodeRequest): Promise<Uint8Array> {
  if (request.body instanceof Uint8Array) return request.body;
  if (request.body !== undefined) {
    throw new Rejected(
      "the request body was already parsed; register the receiver's route before express.json()",
      { status: 500 },
    );
  }
  const body = await readLimited(request);
  if (!body) throw tooLarge();
  return body;
}

function tooLarge(): Rejected {
  return new Rejected("the request body exceeds the 16 MiB limit", { status: 413 });
}

/**
 * Yields a stream's chunks. Needed because a `ReadableStream` is not async iterable in every
 * runtime.
 */
async function* chunksOf(stream: ReadableStream<Uint8Array> | null): AsyncIterable<Uint8Array> {
  if (!stream) return;
  const reader = stream.getReader();
  for (let next = await reader.read(); !next.done; next = await reader.read()) yield next.value;
}

/** Stops reading and returns `undefined` as soon as the body exceeds `BODY_BYTES_MAX`. */
async function readLimited(
  source: AsyncIterable<Uint8Array | string>,
): Promise<Uint8Array | undefined> {
  const chunks: Uint8Array[] = [];
  let size = 0;
  for await (const chunk of source) {
    const bytes = typeof chunk === "string" ? new TextEncoder().encode(chunk) : chunk;
    size += bytes.length;
    if (size > BODY_BYTES_MAX) return undefined;
    chunks.push(bytes);
  }
  const body = new Uint8Array(size);
  let offset = 0;
  for (const chunk of chunks) {
    body.set(chunk, offset);
    offset += chunk.length;
  }
  return body;
}
