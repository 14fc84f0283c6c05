// Hedged requests: a call that is safe to repeat, and has no response after a delay, is also sent
// to another node. The first final response wins. Times are in milliseconds.
//
// A hedge costs a token from the client's `HedgeBudget`, except for a call's first one that leaves
// a silent node. A node is silent if a hedge has overtaken it, and it has answered nothing else.
import { BoomerangError, MaybeDone, isNodeDown, isRetryable } from "./errors.js";
import { type Node, type NodeList } from "./nodes.js";
import { platform } from "./platform.js";
import type { Claim, RequestOptions } from "./requests.js";
import type { RetryState } from "./retries.js";
import type { Attempt } from "./transport.js";
import { TIMER_MAX_MS } from "./waiting.js";

const IN_FLIGHT_MAX = 3;
const TOKENS_MAX = 20;
const TOKENS_PER_CALL = 0.1;
const TOKENS_PER_SECOND = 1;
const BYTES_PER_TOKEN = 32 << 10;
/** How often an overdue call checks whether it may hedge. */
const RECHECK_MS = 25;

/** A token bucket that limits a client's hedges, so that they cannot worsen an overload. */
export class HedgeBudget {
  #tokens = TOKENS_MAX;
  #refilledAt = performance.now();

  add(tokens: number): void {
    this.#tokens = Math.min(TOKENS_MAX, this.#tokens + tokens);
  }

  take(tokens: number): boolean {
    const now = performance.now();
    this.add(((now - this.#refilledAt) / 1_000) * TOKENS_PER_SECOND);
    this.#refilledAt = now;
    if (this.#tokens < tokens) return false;
    this.#tokens -= tokens;
    return true;
  }
}

/** What the calls of one client share. */
export interface Hedging {
  nodes: NodeList;
  budget: HedgeBudget;
  /** Infinite if hedging is off. */
  delay: number;
  onRetry: (error: BoomerangError, delay: number) => void;
  /** The calls that wait on a node, such as for a job's result. */
  longPolls: Set<{ leaveSilentNode(): void }>;
}

export interface NodeAttempt extends Attempt {
  /** Changes when the attempt follows a redirect. */
  node: Node;
  startedAt: number;
  /** How long the node may hold the request. A hedge asks it to respond at once. */
  wait: number;
  isCancelled: boolean;
  /** For a claim, when the first byte of the response arrived. */
  respondedAt?: number;
}

/** Starts the attempts of one call, both retries and hedges, and picks the call's result. */
export class HedgedCall<T> {
  /** Oldest first. */
  readonly #inFlight: NodeAttempt[] = [];
  /** Starts the next retry or hedge. */
  #timer: ReturnType<typeof setTimeout> | undefined;
  #tokensSpent = 0;
  /** Whether the call has used its free hedge. */
  #hasLeftSilentNode = false;

  constructor(
    private readonly hedging: Hedging,
    private readonly retries: RetryState,
    private readonly request: RequestOptions,
    private readonly bodyLength: number,
    private readonly send: (attempt: NodeAttempt) => Promise<T>,
    private readonly resolve: (result: T) => void,
    private readonly reject: (error: unknown) => void,
  ) {}

  run(): void {
    this.request.signal?.throwIfAborted();
    this.request.signal?.addEventListener("abort", this);
    if (this.request.wait) this.hedging.longPolls.add(this);
    this.#start(this.request.firstNode ?? this.hedging.nodes.current);
  }

  /** Hedges at once if the call is waiting for a node that was found silent. */
  leaveSilentNode(): void {
    if (this.retries.idempotent && this.#mayLeaveSilentNode) this.#hedge();
  }

  get #mayLeaveSilentNode(): boolean {
    const newest = this.#inFlight.at(-1);
    return (
      !this.#hasLeftSilentNode && newest !== undefined && newest.node.silentAt > newest.startedAt
    );
  }

  /** Called when the caller's signal aborts. */
  handleEvent(): void {
    this.#fail(this.request.signal!.reason);
  }

  #start(node: Node): void {
    const { retries, request, hedging } = this;
    const { claim } = request;
    const isHedge = this.#inFlight.length > 0;
    if (claim) claim.isRepeat ||= isHedge;
    const attempt: NodeAttempt = {
      node,
      startedAt: performance.now(),
      wait: isHedge || claim?.isRepeat ? 0 : (request.wait ?? 0),
      timeout: retries.timeout,
      // A call that is unsafe to repeat can leave a node only while it is connecting. The limit
      // grows, so that a slow network still connects.
      connectTimeout: retries.idempotent ? Infinity : hedging.delay * 2 ** retries.failures,
      timeoutAfterWait: Number.isFinite(request.singleAttemptTimeout)
        ? retries.attemptTimeout
        : undefined,
      newConnection: isHedge && this.#mustAvoidPool(node),
      isCancelled: false,
      isResponding: false,
      abort: undefined,
      onProgress: claim && (() => this.#onClaimProgress(claim, attempt)),
    };
    this.#inFlight.push(attempt);
    if (retries.idempotent) this.#schedule(hedging.delay + attempt.wait, () => this.#hedge());
    this.send(attempt).then(
      (result) => {
        if (attempt.isCancelled) return;
        this.#win(attempt);
        this.#end();
        this.resolve(result);
      },
      (error: unknown) => attempt.isCancelled || this.#onError(attempt, error),
    );
  }

  /** Whether the idle connections to `node` may be as silent as one in flight. */
  #mustAvoidPool(node: Node): boolean {
    const inFlight = this.#inFlight;
    const { startedAt, wait } = inFlight[0]!;
    // A proxy that works picks a node for each request, and may be slow to accept connections.
    if (inFlight.length === 1 && node.isProxy && node.respondedAt > startedAt + wait) return false;
    // `markSilent` has already emptied the pool of a silent node.
    return inFlight.some((other) => other.node === node && other.startedAt > node.silentAt);
  }

  /**
   * Restarts the timeout of a claim whose response is arriving. On a slow link, a repeat would only
   * download the same jobs again, until their leases expire.
   */
  #onClaimProgress(claim: Claim, attempt: NodeAttempt): number | undefined {
    const now = performance.now();
    attempt.respondedAt ??= now;
    // Only one copy continues, because all copies share the link.
    if (this.#inFlight.find((other) => other.isResponding) !== attempt) return undefined;
    claim.transferMs = now - attempt.respondedAt;
    if (claim.isAbandoned()) {
      const problem = "a claim was still arriving at shutdown; its leases will expire";
      // The transport is still reading this part.
      this.#schedule(0, () => this.#fail(new MaybeDone(problem)));
    }
    return this.retries.attemptTimeout;
  }

  #schedule(delay: number, action: () => void): void {
    this.#clearTimer();
    if (delay > TIMER_MAX_MS) return;
    // After the event loop was blocked, first let it read the responses that have arrived.
    const run = () => this.#timer === timer && action();
    const timer = setTimeout(() => (platform.setImmediate ?? queueMicrotask)(run), delay);
    // An attempt in flight keeps the process alive, and Node.js clears such a timer faster.
    if (this.#inFlight.length) (timer as { unref?: () => void }).unref?.();
    this.#timer = timer;
  }

  #clearTimer(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }

  #hedge(): void {
    if (this.retries.isExpired) return;
    const newest = this.#inFlight.at(-1)!;
    if (this.#mayLeaveSilentNode) this.#hasLeftSilentNode = true;
    else if (!this.#payForHedge()) return this.#schedule(RECHECK_MS, () => this.#hedge());
    // The first attempt stays, or a request that is merely slow would never finish.
    if (this.#inFlight.length === IN_FLIGHT_MAX) this.#cancel(this.#inFlight.splice(1, 1)[0]!);
    this.#startAfter(newest.node);
  }

  #payForHedge(): boolean {
    // The call may only be waiting for a slow link, which further copies would have to share.
    const cost = Math.min(TOKENS_MAX, 1 + Math.floor(this.bodyLength / BYTES_PER_TOKEN));
    if (this.#inFlight.some((attempt) => attempt.isResponding)) return false;
    if ((cost > 1 && this.#tokensSpent) || !this.hedging.budget.take(cost)) return false;
    this.#tokensSpent += cost;
    return true;
  }

  #startAfter(previous: Node): void {
    const { nodes } = this.hedging;
    this.retries.stopRedirects();
    this.#start(
      this.#inFlight.length
        ? nodes.next(
            previous,
            this.#inFlight.map(({ node }) => node),
          )
        : nodes.current,
    );
  }

  #onError(attempt: NodeAttempt, error: unknown): void {
    if (!(error instanceof BoomerangError)) return this.#fail(error);
    if (!isRetryable(error)) {
      this.hedging.nodes.recordRejection(error, attempt.node);
      this.#win(attempt);
      return this.#fail(error);
    }
    this.#remove(attempt, error.status !== undefined);
    const mayNotBackOff = this.request.singleAttemptTimeout !== undefined;
    const hasOtherAttempts = this.#inFlight.length > 0;
    const delay = this.retries.delayAfter(error, hasOtherAttempts);
    if (this.request.claim) this.request.claim.isRepeat ||= this.retries.maybeDone;
    if (!hasOtherAttempts && (delay === undefined || (mayNotBackOff && delay > 0)))
      return this.#fail(this.retries.final(error));
    if (delay === undefined) return this.#clearTimer();
    // During an overload, a request in addition to one in flight must fit in the budget.
    this.#schedule(delay, () =>
      hasOtherAttempts && !isNodeDown(error) ? this.#hedge() : this.#startAfter(attempt.node),
    );
    try {
      if (!mayNotBackOff) this.hedging.onRetry(error, delay);
    } catch (error) {
      this.#fail(error);
    }
  }

  /** Settles the budget, and makes later calls avoid the nodes that the winner has overtaken. */
  #win(winner: NodeAttempt): void {
    const { nodes, budget, delay, longPolls } = this.hedging;
    if (!this.#tokensSpent && !this.#hasLeftSilentNode) budget.add(TOKENS_PER_CALL);
    // A fast hedge is refunded: in an overload, it would be as slow as the request before it.
    else if (winner !== this.#inFlight[0] && performance.now() < winner.startedAt + delay)
      budget.add(this.#tokensSpent);
    longPolls.delete(this);
    for (const loser of this.#inFlight) {
      if (loser === winner) break;
      nodes.current = winner.node;
      const isMarkedSilent = loser.node.silentAt > loser.startedAt;
      // Responses to other calls count only once this one was clearly overdue.
      const isResponding = loser.node.respondedAt >= loser.startedAt + loser.wait + delay / 2;
      if (isMarkedSilent || isResponding) continue;
      nodes.markSilent(loser.node);
      for (const call of longPolls) call.leaveSilentNode();
    }
    this.#remove(winner, true);
  }

  #remove(attempt: NodeAttempt, hasResponse: boolean): void {
    if (hasResponse) attempt.node.respondedAt = performance.now();
    this.retries.node = attempt.node;
    this.#inFlight.splice(this.#inFlight.indexOf(attempt), 1);
  }

  #cancel(attempt: NodeAttempt): void {
    attempt.isCancelled = true;
    this.retries.maybeDone = true;
    attempt.abort?.();
  }

  #fail(error: unknown): void {
    this.#end();
    this.reject(error);
  }

  #end(): void {
    this.#clearTimer();
    this.hedging.longPolls.delete(this);
    this.request.signal?.removeEventListener("abort", this);
    for (const attempt of this.#inFlight) this.#cancel(attempt);
  }
}
