import type { StepId } from "./lease.js";
import type { JobStep } from "./models.js";

/** Sorts outcomes: by the server's `sequence`, and then by the order in which steps were stored. */
export type OutcomeOrder = readonly [sequence: number, position: number];

export const keyOf = ({ kind, name, occurrence }: StepId) => `${kind} ${occurrence} ${name}`;

/** An attempt's copy of the job's stored steps, updated with each response. */
export class StepStore {
  latestSequence = 0;
  readonly #steps = new Map<string, JobStep>();
  readonly #positions = new Map<string, number>();

  put(step: JobStep): void {
    const key = keyOf(step);
    this.#steps.set(key, step);
    this.latestSequence = Math.max(this.latestSequence, step.sequence ?? 0);
    if (!this.#positions.has(key)) this.#positions.set(key, this.#positions.size);
  }

  get(id: StepId): JobStep | undefined {
    return this.#steps.get(keyOf(id));
  }

  all(): JobStep[] {
    return [...this.#steps.values()];
  }

  /** The stored step, if it has ended. */
  outcome(id: StepId): JobStep | undefined {
    const step = this.get(id);
    return step?.state === "pending" ? undefined : step;
  }

  /** Whether the server has a pending step's arguments. One with an error must start again. */
  isStarted(id: StepId): boolean {
    const step = this.get(id);
    return step !== undefined && !step.error;
  }

  /** The order of an outcome that needs all of these steps. */
  orderOf(ids: StepId[]): OutcomeOrder {
    let sequence = 0;
    let position = 0;
    for (const key of ids.map(keyOf)) {
      sequence = Math.max(sequence, this.#steps.get(key)?.sequence ?? 0);
      position = Math.max(position, this.#positions.get(key) ?? 0);
    }
    return [sequence, position];
  }
}
