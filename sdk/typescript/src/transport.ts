import { type BoomerangError, MaybeDone, Unreachable } from "./errors.js";
import { abortAfter } from "./waiting.js";

/** Certificates for `https://` addresses. Each value is PEM text, not a file name. */
export interface TlsOptions {
  /** The CAs to trust, instead of the default ones. */
  ca?: string | Uint8Array | readonly (string | Uint8Array)[];
  /** Client certificate, for nodes started with `--tls-client-ca`. Requires `key`. */
  cert?: string | Uint8Array;
  key?: string | Uint8Array;
}

/** How to send a request. Times are in milliseconds. */
export interface Attempt {
  /** Time until the whole response must have arrived. */
  timeout: number;
  /** Time until a connection must be established. `fetch` does not support this. */
  connectTimeout: number;
  /** Replaces `timeout`, and counts from then, if it has taken long to get a connection. */
  timeoutAfterWait?: number | undefined;
  /** Whether to bypass idle connections. `fetch` does not support this. */
  newConnection: boolean;
  /** Set by the transport. It is much cheaper than an `AbortSignal` for each request. */
  abort: (() => void) | undefined;
  /** Set by the transport once a part of the response has arrived. */
  isResponding?: boolean;
  /** Called for each part of the response. May return a new `timeout`, which counts from now. */
  onProgress?: (() => number | undefined) | undefined;
}

export interface HttpRequest {
  method: string;
  /** The node's address, without a trailing slash. */
  url: string;
  /** Percent-encoded path and query. */
  target: string;
  /** Must not be modified later, because a transport may cache its encoding. */
  headers: Record<string, string>;
  body: string | undefined;
  /** Whether the transport may send the request twice. */
  idempotent: boolean;
  attempt: Attempt;
}

export interface HttpResponse {
  /** 307 for a redirect whose status a browser hides. */
  status: number;
  headers: { get(name: string): string | null };
  text: string;
}

/** Sends HTTP requests. It never follows redirects. */
export interface Transport {
  /**
   * Rejects with `Unreachable` if the request was certainly not sent, and with `MaybeDone` after
   * any other network failure or an abort.
   */
  send(request: HttpRequest): Promise<HttpResponse>;
  /** Sends a GET request whose response can be read incrementally. Fails as `fetch` does. */
  stream(url: string, headers: Record<string, string>, signal: AbortSignal): Promise<Response>;
  closeIdleConnections?(url: string): void;
}

export class FetchTransport implements Transport {
  readonly #fetch: typeof fetch;

  constructor(custom: typeof fetch | undefined) {
    // Browsers throw if `fetch` is called as a method of any object other than `window`.
    this.#fetch = (...request) => (custom ?? fetch)(...request);
  }

  async send({ method, url, target, headers, body, attempt }: HttpRequest): Promise<HttpResponse> {
    const timer = abortAfter(attempt.timeout, undefined);
    let timerStartedAt = performance.now();
    attempt.abort = timer.abort;
    try {
      const response = await this.#fetch(url + target, {
        method,
        headers: { ...headers },
        body,
        redirect: "manual",
        signal: timer.signal,
        ...UNCACHED,
      });
      attempt.isResponding = true;
      const onProgress = () => {
        const timeout = attempt.onProgress?.();
        // A quick response needs no second timer.
        if (!timeout || performance.now() < timerStartedAt + timeout / 10) return;
        timerStartedAt = performance.now();
        timer.restart(timeout);
      };
      return {
        status: response.type === "opaqueredirect" ? 307 : response.status,
        headers: response.headers,
        text: await (attempt.onProgress ? readText(response, onProgress) : response.text()),
      };
    } catch (error) {
      throw errorFromFetch(error, url);
    } finally {
      timer.dispose();
    }
  }

  stream(url: string, headers: Record<string, string>, signal: AbortSignal): Promise<Response> {
    return this.#fetch(url, { headers, redirect: "manual", signal });
  }
}

async function readText(response: Response, onProgress: () => void): Promise<string> {
  // Some implementations of `fetch` have no web streams.
  const reader = response.body?.getReader?.();
  if (!reader) return response.text();
  const decoder = new TextDecoder();
  for (let text = ""; ;) {
    onProgress();
    const { done, value } = await reader.read();
    text += decoder.decode(value, { stream: !done });
    if (done) return text;
  }
}

// Next.js 14 caches responses by default. Some edge runtimes reject the standard `cache` option.
const UNCACHED: object = { next: { revalidate: 0 } };

// Error codes which mean that no connection was established, so the request was not sent.
const NOT_CONNECTED = new RegExp(
  "^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|EHOSTUNREACH|ENETUNREACH|UND_ERR_CONNECT_TIMEOUT" +
    "|ERR_TLS_.*|.*_CERT.*|CERT_.*)$",
);

/**
 * Converts a `fetch` failure. Browsers do not expose the cause, so in a browser the result is
 * always `MaybeDone`.
 */
export function errorFromFetch(error: unknown, url: string): BoomerangError {
  const cause = (error as { cause?: { code?: string; message?: string } } | undefined)?.cause;
  const text = `${url}: ${cause?.message || cause?.code || (error as Error | undefined)?.message}`;
  return networkError(text, !NOT_CONNECTED.test(cause?.code ?? ""), error);
}

export function networkError(text: string, maybeSent: boolean, cause: unknown): BoomerangError {
  if (maybeSent)
    return new MaybeDone(text, {
      advice: "check whether the request was executed before retrying",
      cause,
    });
  return new Unreachable(text, {
    advice: "check that the node is running and that its address is correct",
    cause,
  });
}
