import type { StepId } from "./lease.js";

/** The uses of one kind and name of step in this attempt. */
interface Uses {
  count: number;
  /** How many of them have a promise that has not settled. */
  unsettled: number;
  lastTick: object;
}

/**
 * Assigns each step its `occurrence` among the steps with the same kind and name.
 *
 * Steps that start in one tick, as from `items.map`, or after the previous one has settled, have
 * the same order in every attempt. Any others belong to concurrent branches, and get no number. A
 * tick is a run of synchronous code.
 */
export class StepNumbering {
  readonly #uses = new Map<string, Uses>();
  #usesOfNewestOperation: Uses[] = [];
  /** Identifies the current tick, once it has numbered a step. */
  #tick: object | undefined;

  /** Assigns the next steps to a new operation. Returns a function that marks them as settled. */
  beginOperation(): () => void {
    const usesOfOperation: Uses[] = (this.#usesOfNewestOperation = []);
    return () => {
      for (const uses of usesOfOperation) uses.unsettled -= 1;
    };
  }

  /** Returns the step's occurrence, or `undefined` if a concurrent branch uses its name. */
  next(kind: StepId["kind"], name: string): number | undefined {
    if (!this.#tick) {
      this.#tick = {};
      void Promise.resolve().then(() => (this.#tick = undefined));
    }
    const key = `${kind} ${name}`;
    const uses = this.#uses.get(key) ?? { count: 0, unsettled: 0, lastTick: this.#tick };
    if (uses.unsettled && uses.lastTick !== this.#tick) return undefined;
    uses.count += 1;
    uses.unsettled += 1;
    uses.lastTick = this.#tick;
    this.#uses.set(key, uses);
    this.#usesOfNewestOperation.push(uses);
    return uses.count;
  }

  hasReached({ kind, name, occurrence }: StepId): boolean {
    return occurrence <= this.countOf(kind, name);
  }

  countOf(kind: StepId["kind"], name: string): number {
    return this.#uses.get(`${kind} ${name}`)?.count ?? 0;
  }
}
