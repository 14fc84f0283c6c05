import { type BoomerangError, MaybeDone, Unreachable, isTransientRejection } from "./errors.js";

const BACKOFF_BASE_MS = 100;
const BACKOFF_MAX_MS = 5_000;
const REDIRECTS_MAX = 3;

/** Returns the jittered exponential backoff, in milliseconds, after consecutive failures. */
export function backoff(failures: number): number {
  return Math.min(BACKOFF_MAX_MS, BACKOFF_BASE_MS * 2 ** failures) * (0.5 + Math.random() / 2);
}

/** The configured node addresses. All calls start at the current node, until that node fails. */
export class NodeList {
  readonly #urls: string[];
  #current = 0;

  constructor(urls: readonly string[]) {
    if (!urls.length) throw new TypeError("url must contain at least one node address");
    for (const url of urls) {
      // The credentials would not be sent, and error messages would show them.
      if (/^\w+:\/\/[^/]*@/.test(url)) throw new TypeError("url must not contain credentials; set client and password, or key");
      if (!/^https?:\/\//.test(url)) {
        throw new TypeError(`invalid url "${url}": it must start with http:// or https://`);
      }
    }
    this.#urls = urls.map((url) => url.replace(/\/+$/, ""));
  }

  get length(): number {
    return this.#urls.length;
  }

  get url(): string {
    return this.#urls[this.#current]!;
  }

  /** Returns the configured address that a redirect's `location` points to, if any. */
  find(location: string): string | undefined {
    return this.#urls.find((url) => location.startsWith(`${url}/v1/`));
  }

  /** Switches from the failed `url` to the next node, unless a concurrent call already did. */
  failOver(url: string): void {
    if (url === this.url) this.#current = (this.#current + 1) % this.length;
  }
}

/**
 * Retry state of one call: which node to try next, and whether and when to retry. Times are in
 * milliseconds.
 */
export class RetryState {
  readonly #deadline: number;
  #failures = 0;
  /** Whether any attempt so far had an unknown outcome. */
  #maybeDone = false;
  #redirectsLeft: number;
  url: string;

  constructor(
    private readonly nodes: NodeList,
    private readonly options: { idempotent: boolean; timeout: number; attemptTimeout: number; redirects?: boolean },
    startedAt = performance.now(),
  ) {
    this.#deadline = startedAt + options.timeout;
    this.#redirectsLeft = options.redirects ? REDIRECTS_MAX : 0;
    this.url = nodes.url;
  }

  /** Timeout for the next attempt, capped by the call's deadline. */
  get timeout(): number {
    return Math.max(1, Math.min(this.options.attemptTimeout, this.#deadline - performance.now()));
  }

  /** Whether the call's deadline comes before the next attempt's own timeout. */
  get isLastAttempt(): boolean {
    return this.timeout < this.options.attemptTimeout;
  }

  /**
   * Whether the next attempt asks to be redirected to the leader. If not, the node forwards the
   * request to the leader itself.
   */
  get prefersRedirect(): boolean {
    return this.#redirectsLeft > 0;
  }

  /**
   * Follows a redirect only to a configured node, so that credentials are never sent elsewhere. For
   * any other location, the next attempt lets the same node forward the request.
   */
  follow(location: string): void {
    const leader = this.nodes.find(location);
    if (leader === undefined) {
      this.#redirectsLeft = 0;
    } else {
      this.#redirectsLeft -= 1;
      this.url = leader;
    }
  }

  /**
   * Records a failed attempt and returns the delay before the next one. Throws if the call must not
   * be retried.
   */
  delayAfter(error: BoomerangError): number {
    const isMaybeDone = error instanceof MaybeDone;
    this.#maybeDone ||= isMaybeDone;
    if (!isTransientRejection(error) && !isMaybeDone) throw error;
    // Fail over even if this call gives up: the node may be hung, so the next call should avoid it.
    this.nodes.failOver(this.url);
    if (isMaybeDone && !this.options.idempotent) throw error;
    this.#failures += 1;
    // Stop asking for redirects: a node may be able to forward the request to a leader that this
    // client cannot reach.
    this.#redirectsLeft = 0;
    let delay = 0;
    // After a connection failure, try the next node immediately, until every node has been tried.
    if (!(error instanceof Unreachable) || this.#failures >= this.nodes.length) {
      delay = Math.max(backoff(this.#failures), error.retryAfterMs ?? 0);
    }
    if (performance.now() + delay >= this.#deadline) {
      if (!this.#maybeDone || isMaybeDone) throw error;
      const detail = `an earlier attempt may have been executed; the last attempt failed: ${error.detail}`;
      throw new MaybeDone(detail, { advice: error.advice, cause: error });
    }
    this.url = this.nodes.url;
    return delay;
  }
}
