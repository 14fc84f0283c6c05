import type { Delivery, Fence } from "./delivery.js";

/**
 * Result of claiming a delivery:
 *
 * - `acquired`: call the handler now.
 * - `done`: an earlier attempt already succeeded.
 * - `busy`: another attempt is being handled.
 * - `stale`: an attempt with an equal or newer fencing token was already seen.
 */
export type Claim = "acquired" | "done" | "busy" | "stale";

/**
 * Tracks processed deliveries so that duplicates are not processed again. After `claim` returns
 * `acquired`, it must not do so again for the same `key` until `done` is called.
 *
 * A store shared by several processes must handle a crash between `claim` and `done`, for example
 * by expiring claims that are older than the longest handler run.
 */
export interface Store {
  claim(delivery: Delivery): Claim | Promise<Claim>;
  /**
   * Called when the handler finishes. If the handler failed, a later delivery can claim the same
   * key again.
   */
  done(delivery: Delivery, succeeded: boolean): void | Promise<void>;
}

/**
 * In-process `Store` that retains the last `size` finished deliveries.
 *
 * A duplicate of an evicted delivery is processed again, so `size` must exceed the number of
 * deliveries that can arrive while a task is being retried.
 */
export class MemoryStore implements Store {
  /** Highest fencing token seen for each key whose handler is running. */
  readonly #busy = new Map<string, Fence>();
  /** Highest fencing token and outcome per key, in order of completion, oldest first. */
  readonly #finished = new Map<string, { fence: Fence; succeeded: boolean }>();

  constructor(private readonly size = 100_000) {}

  claim({ key, fence }: Delivery): Claim {
    const finished = this.#finished.get(key);
    if (finished?.succeeded) return "done";
    const seen = this.#busy.get(key) ?? finished?.fence;
    if (seen && !isLater(fence, seen)) return "stale";
    const claim = this.#busy.has(key) ? "busy" : "acquired";
    this.#busy.set(key, fence);
    return claim;
  }

  done({ key, fence }: Delivery, succeeded: boolean): void {
    this.#finished.delete(key);
    this.#finished.set(key, { fence: this.#busy.get(key) ?? fence, succeeded });
    this.#busy.delete(key);
    for (const oldest of this.#finished.keys()) {
      if (this.#finished.size <= this.size) break;
      this.#finished.delete(oldest);
    }
  }
}

function isLater(fence: Fence, other: Fence): boolean {
  return fence.term === other.term ? fence.seq > other.seq : fence.term > other.term;
}
