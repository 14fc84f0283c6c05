import type { ActiveLease } from "./lease.js";
import { platform } from "./platform.js";
import { Alarm } from "./waiting.js";

/** A job that has waited this long for a slot is released, so that another worker can run it. */
const WAIT_MAX_MS = 1_000;
/** Handlers that never wait for I/O would otherwise keep their reports from being sent. */
const YIELD_AFTER_MS = 5;

/** Holds a worker's claimed jobs until it has a slot for them. */
export class PrefetchQueue {
  /** How many jobs the worker may claim beyond its slots. 0 unless its jobs are quick. */
  extraSlots = 0;
  /** Oldest first, each with the time at which it is released. */
  readonly #waiting = new Map<ActiveLease, number>();
  readonly #alarm = new Alarm(() => this.releaseDue(performance.now()));
  #yieldedAt = 0;

  /** @param run Resolves when the job's handler has ended. Must not reject. */
  constructor(
    private freeSlots: number,
    private readonly limit: number,
    private readonly run: (lease: ActiveLease) => Promise<void>,
  ) {}

  add(lease: ActiveLease, now: number): void {
    if (this.freeSlots) return this.#start(lease, now);
    const releaseAt = now + Math.min(WAIT_MAX_MS, lease.remainingMs / 2);
    this.#waiting.set(lease, releaseAt);
    this.#alarm.setBy(releaseAt);
  }

  releaseDue(now: number): void {
    this.#alarm.clear();
    for (const [lease, releaseAt] of this.#waiting) {
      if (releaseAt > now) {
        this.#alarm.setBy(releaseAt);
        continue;
      }
      this.#waiting.delete(lease);
      this.extraSlots = 0;
      lease.releaseUnstarted();
    }
  }

  #start(lease: ActiveLease, startedAt: number): void {
    this.freeSlots -= 1;
    void this.run(lease).then(() => {
      const now = performance.now();
      this.extraSlots = now - startedAt < WAIT_MAX_MS ? this.limit : 0;
      if (!this.#waiting.size || now < this.#yieldedAt + YIELD_AFTER_MS)
        return this.#passSlotOn(now);
      (platform.setImmediate ?? setTimeout)(() =>
        this.#passSlotOn((this.#yieldedAt = performance.now())),
      );
    });
  }

  #passSlotOn(now: number): void {
    this.freeSlots += 1;
    for (const [next, releaseAt] of this.#waiting) {
      // A handler that blocks the event loop has also delayed the alarm.
      if (releaseAt <= now) {
        this.releaseDue(now);
        continue;
      }
      this.#waiting.delete(next);
      return this.#start(next, now);
    }
  }
}
