/**
 * Creates a signal that aborts after `milliseconds`, or when the caller's `signal` aborts. Call
 * `dispose` to remove the timer and the listener.
 */
export function abortAfter(milliseconds: number, signal: AbortSignal | undefined) {
  const controller = new AbortController();
  let timer: ReturnType<typeof setTimeout> | undefined;
  const suspend = () => clearTimeout(timer);
  const restart = (milliseconds: number) => {
    suspend();
    timer = setTimeout(() => controller.abort(new Error("request timed out")), milliseconds);
  };
  const onAbort = () => controller.abort(signal?.reason);
  if (signal?.aborted) onAbort();
  signal?.addEventListener("abort", onAbort);
  restart(milliseconds);
  const dispose = () => {
    suspend();
    signal?.removeEventListener("abort", onAbort);
  };
  return { signal: controller.signal, restart, suspend, dispose, abort: () => controller.abort() };
}

export function sleep(milliseconds: number, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve, reject) => {
    if (signal?.aborted) return reject(signal.reason);
    const onAbort = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", onAbort);
      resolve();
    }, milliseconds);
    signal?.addEventListener("abort", onAbort, { once: true });
  });
}

/** `setTimeout` fires immediately if the delay exceeds this value. */
export const TIMER_MAX_MS = 2 ** 31 - 1;

/**
 * A timer for deadlines that are set far more often than they are reached. It fires at the earliest
 * time that was set since it last fired, so the callback must check what is due, and set it again.
 */
export class Alarm {
  #timer: ReturnType<typeof setTimeout> | undefined;
  #ringsAt = Infinity;

  /** @param options `keepsAlive`: whether the alarm stops a Node.js process from exiting. */
  constructor(
    private readonly ring: () => void,
    private readonly options = { keepsAlive: true },
  ) {}

  /** Makes the alarm ring at `time`, a `performance.now()` value, unless it rings earlier. */
  setBy(time: number): void {
    if (time >= this.#ringsAt) return;
    this.clear();
    this.#ringsAt = time;
    const ring = () => {
      this.#ringsAt = Infinity;
      this.ring();
    };
    this.#timer = setTimeout(
      ring,
      Math.min(Math.max(0, Math.ceil(time - performance.now())), TIMER_MAX_MS),
    );
    if (!this.options.keepsAlive) (this.#timer as { unref?: () => void }).unref?.();
  }

  clear(): void {
    clearTimeout(this.#timer);
    this.#ringsAt = Infinity;
  }
}

/** An async condition variable. Code that changes the shared state must call `notifyAll`. */
export class Monitor {
  readonly #waiters = new Set<() => void>();

  notifyAll(): void {
    for (const wake of this.#waiters) wake();
  }

  /**
   * Waits until `condition` is truthy. Returns false if `deadline`, a `performance.now()` value,
   * passes first.
   */
  async until(condition: () => unknown, deadline = Infinity): Promise<boolean> {
    while (!condition()) {
      const remaining = deadline - performance.now();
      if (remaining <= 0) return false;
      await new Promise<void>((resolve) => {
        const wake = () => {
          clearTimeout(timer);
          this.#waiters.delete(wake);
          resolve();
        };
        const timer = setTimeout(wake, Math.min(remaining, TIMER_MAX_MS));
        this.#waiters.add(wake);
      });
    }
    return true;
  }
}
