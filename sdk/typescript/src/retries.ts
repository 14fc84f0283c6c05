import {
  type BoomerangError,
  MaybeDone,
  NotLeader,
  Unreachable,
  isNodeDown,
  isRetryable,
  isTransientRejection,
} from "./errors.js";
import { type Node, type NodeList, RECONNECTS_MAX } from "./nodes.js";

const BACKOFF_BASE_MS = 100;
const BACKOFF_MAX_MS = 5_000;
/**
 * The failures of overlapping attempts raise the backoff's exponent only this far. One faulty node
 * fails them all at once, and the call would otherwise sleep long after the failover.
 */
const OVERLAPPING_FAILURES_MAX = 2;
const REDIRECTS_MAX = 3;

/** Returns the jittered exponential backoff, in milliseconds, after consecutive failures. */
export function backoff(failures: number): number {
  return Math.min(BACKOFF_MAX_MS, BACKOFF_BASE_MS * 2 ** failures) * (0.5 + Math.random() / 2);
}

/** Retry state of one call: whether and when to retry. Times are in milliseconds. */
export class RetryState {
  readonly idempotent: boolean;
  attemptTimeout: number;
  failures = 0;
  /** Whether any attempt so far had an unknown outcome. */
  maybeDone = false;
  /** The node of the attempt that ended last. */
  node: Node;
  #overlappingFailures = 0;
  #deadline: number;
  #redirectsLeft: number;

  constructor(
    private readonly nodes: NodeList,
    options: { idempotent: boolean; timeout: number; attemptTimeout: number; redirects?: boolean },
    startedAt = performance.now(),
  ) {
    this.idempotent = options.idempotent;
    this.attemptTimeout = options.attemptTimeout;
    this.node = nodes.current;
    this.#deadline = startedAt + options.timeout;
    this.#redirectsLeft = options.redirects ? REDIRECTS_MAX : 0;
  }

  /** Shortens the whole call to the time of one attempt, which takes at most `timeout`. */
  limitToOneAttempt(timeout: number): void {
    this.attemptTimeout = Math.min(this.timeout, timeout);
    this.#deadline = performance.now() + this.attemptTimeout;
  }

  /** Timeout for the next attempt, capped by the call's deadline. */
  get timeout(): number {
    return Math.max(1, Math.min(this.attemptTimeout, this.#deadline - performance.now()));
  }

  get isExpired(): boolean {
    return performance.now() >= this.#deadline;
  }

  /** Whether the call's deadline comes before the next attempt's own timeout. */
  get isLastAttempt(): boolean {
    return this.timeout < this.attemptTimeout;
  }

  /**
   * Whether the next attempt asks to be redirected to the leader. If not, the node forwards the
   * request to the leader itself.
   */
  get prefersRedirect(): boolean {
    return this.#redirectsLeft > 0;
  }

  /** A node may be able to forward the request to a leader that this client cannot reach. */
  stopRedirects(): void {
    this.#redirectsLeft = 0;
  }

  /**
   * Returns the target of a redirect only if it is a configured node, so that credentials are never
   * sent elsewhere. For any other location, the same node must forward the request.
   */
  follow(location: string): Node | undefined {
    const leader = this.nodes.find(location);
    if (leader) this.#redirectsLeft -= 1;
    else this.stopRedirects();
    return leader;
  }

  /**
   * Records a failed attempt and returns the delay before the next one, or `undefined` if the call
   * must not be retried. The attempt `overlaps` if another one of the call is still in flight.
   */
  delayAfter(error: BoomerangError, overlaps = false): number | undefined {
    if (!isRetryable(error)) return undefined;
    this.maybeDone ||= error instanceof MaybeDone;
    // Fail over even if this call gives up: the node may be hung, so the next call should avoid it.
    this.nodes.failOver(this.node, isNodeDown(error), this.#keepsConnections(error));
    if (this.maybeDone && !this.idempotent) return undefined;
    this.failures += 1;
    if (overlaps && isNodeDown(error)) this.#overlappingFailures += 1;
    this.stopRedirects();
    // If a node is down, try each of the others before backing off.
    const immediateRetriesMax = this.nodes.length === 1 ? RECONNECTS_MAX : this.nodes.length - 1;
    const isImmediate = isNodeDown(error) && this.failures <= immediateRetriesMax;
    const exponent = Math.max(
      this.failures - this.#overlappingFailures,
      Math.min(this.failures, OVERLAPPING_FAILURES_MAX),
    );
    const delay = isImmediate ? 0 : Math.max(backoff(exponent), error.retryAfterMs ?? 0);
    return performance.now() + delay < this.#deadline ? delay : undefined;
  }

  /** Whether the failure says nothing about the open connections. */
  #keepsConnections(error: BoomerangError): boolean {
    if (error.status === undefined) return error instanceof Unreachable;
    // Not for long, because each node may have a proxy of its own, behind a load balancer.
    return error instanceof NotLeader && this.node.isProxy && this.failures < RECONNECTS_MAX;
  }

  /**
   * Returns the error of a call that gives up. After an unknown outcome, a later rejection does not
   * prove that the request was not executed.
   */
  final(error: BoomerangError): BoomerangError {
    if (!this.maybeDone || !isTransientRejection(error)) return error;
    const detail =
      "an earlier attempt may have been executed; " + `the last attempt failed: ${error.detail}`;
    return new MaybeDone(detail, {
      advice: error.advice,
      retryAfterMs: error.retryAfterMs,
      cause: error,
    });
  }
}
