import { type BoomerangError, MaybeDone, Unreachable, isNothingDone } from "./errors.js";

const PAUSE_FIRST = 100;
const PAUSE_MAX = 5_000;
const REDIRECTS_MAX = 3;

/** Milliseconds to pause after so many failures in a row. */
export function backoff(failures: number): number {
  return Math.min(PAUSE_MAX, PAUSE_FIRST * 2 ** failures) * (0.5 + Math.random() / 2);
}

/** Addresses of nodes. All calls of a client begin with the one that answered last. */
export class Nodes {
  readonly #urls: string[];
  #current = 0;

  constructor(urls: readonly string[]) {
    if (!urls.length) throw new TypeError("there is no address of a node");
    for (const url of urls) {
      if (!/^https?:\/\//.test(url)) {
        throw new TypeError(`"${url}" is no address of a node: it must begin with http:// or https://`);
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

  /** The address of the node that a redirect points to, if it is one of these. */
  find(location: string): string | undefined {
    return this.#urls.find((url) => location.startsWith(`${url}/v1/`));
  }

  /** Goes on to the next one, unless another call has done so already. */
  leave(url: string): void {
    if (url === this.url) this.#current = (this.#current + 1) % this.length;
  }
}

/** The attempts of one call: which node is asked, and whether and when again. Times are in milliseconds. */
export class Attempts {
  readonly #end: number;
  #failed = 0;
  #maybeDone = false;
  #redirectsLeft: number;
  url: string;

  /** `repeatable`: to do it twice is the same as to do it once. */
  constructor(
    private readonly nodes: Nodes,
    private readonly options: { repeatable: boolean; timeout: number; attemptTimeout: number; redirects?: boolean },
  ) {
    this.#end = performance.now() + options.timeout;
    this.#redirectsLeft = options.redirects ? REDIRECTS_MAX : 0;
    this.url = nodes.url;
  }

  /** How long the attempt may take. */
  get timeout(): number {
    return Math.max(1, Math.min(this.options.attemptTimeout, this.#end - performance.now()));
  }

  /** Whether the attempt asks for a redirect; otherwise the node forwards the request. */
  get prefersRedirect(): boolean {
    return this.#redirectsLeft > 0;
  }

  /** Goes to the leader if it is a configured node: no other gets the credentials. Otherwise the same node is to forward. */
  follow(location: string): void {
    const leader = this.nodes.find(location);
    if (leader === undefined) {
      this.#redirectsLeft = 0;
    } else {
      this.#redirectsLeft -= 1;
      this.url = leader;
    }
  }

  /** Time until the next attempt; throws the error if there is none. */
  pauseAfter(error: BoomerangError): number {
    const isMaybeDone = error instanceof MaybeDone;
    this.#maybeDone ||= isMaybeDone;
    if (!isNothingDone(error) && !isMaybeDone) throw error;
    // Also if this call ends here: the node may be frozen, and the next call goes to another.
    this.nodes.leave(this.url);
    if (isMaybeDone && !this.options.repeatable) throw error;
    this.#failed += 1;
    // Another node may reach a leader that this client cannot.
    this.#redirectsLeft = 0;
    let pause = 0;
    // Of a node that is not there, another one may take the place at once.
    if (!(error instanceof Unreachable) || this.#failed >= this.nodes.length) {
      pause = Math.max(backoff(this.#failed), error.retryAfter ?? 0);
    }
    if (performance.now() + pause >= this.#end) {
      if (!this.#maybeDone || isMaybeDone) throw error;
      throw new MaybeDone(`an answer was lost, and then: ${error.detail}`, { advice: error.advice, cause: error });
    }
    this.url = this.nodes.url;
    return pause;
  }
}
