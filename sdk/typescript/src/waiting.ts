/** A signal that comes after so many milliseconds, or with the caller's own. */
export function within(milliseconds: number, signal: AbortSignal | undefined) {
  const controller = new AbortController();
  let timer: ReturnType<typeof setTimeout> | undefined;
  const hold = () => clearTimeout(timer);
  const restart = (milliseconds: number) => {
    hold();
    timer = setTimeout(() => controller.abort(new Error("no answer came in time")), milliseconds);
  };
  const stop = () => controller.abort(signal?.reason);
  if (signal?.aborted) stop();
  signal?.addEventListener("abort", stop);
  restart(milliseconds);
  const end = () => {
    hold();
    signal?.removeEventListener("abort", stop);
  };
  return { signal: controller.signal, restart, hold, end, abort: () => controller.abort() };
}

export function pause(milliseconds: number, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve, reject) => {
    if (signal?.aborted) return reject(signal.reason);
    const stop = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", stop);
      resolve();
    }, milliseconds);
    signal?.addEventListener("abort", stop, { once: true });
  });
}

/** A timer that is set for more milliseconds fires at once. */
const TIMER_MAX = 2 ** 31 - 1;

/** A place to wait for shared state. Whoever changes that calls `changed`. */
export class Monitor {
  readonly #waiting = new Set<() => void>();

  changed(): void {
    for (const wake of this.#waiting) wake();
  }

  /** Whether it came true by the deadline, an instant of `performance.now`. */
  async until(holds: () => unknown, deadline = Infinity): Promise<boolean> {
    while (!holds()) {
      const left = deadline - performance.now();
      if (left <= 0) return false;
      await new Promise<void>((resolve) => {
        const wake = () => {
          clearTimeout(timer);
          this.#waiting.delete(wake);
          resolve();
        };
        const timer = setTimeout(wake, Math.min(left, TIMER_MAX));
        this.#waiting.add(wake);
      });
    }
    return true;
  }
}
