// Decides when a handler sees the outcome of an operation. Each outcome passes through the
// `OutcomeQueue`, and then through the `FailureGate`. context.ts explains the model.
import type { StepId } from "./lease.js";
import { platform } from "./platform.js";
import type { StepPromise } from "./step-promise.js";
import type { OutcomeOrder } from "./step-store.js";

export interface Outcome {
  /** While the steps are being recorded, the earliest order that the outcome can have. */
  readonly order: OutcomeOrder;
  /** Passes the outcome on. Absent while it is being recorded or decoded. */
  deliver?: () => void;
}

/**
 * Delivers the outcomes of concurrent operations in their stored order, one per tick, so that
 * `StepNumbering` can tell the branches apart. An entry that is not ready blocks all later ones.
 */
export class OutcomeQueue {
  /** How many operations have started, and have not left the queue. */
  activeOperations = 0;
  readonly #outcomes: Outcome[] = [];
  /** The entry of each operation that is being recorded, by one of its steps. */
  readonly #placeholders = new Map<StepId, Outcome>();
  #isTickScheduled = false;

  constructor(private readonly onDelivered: () => void) {}

  /** Adds an entry, which the caller must pass to `markReady`. */
  reserve(order: OutcomeOrder): Outcome {
    const outcome = { order };
    insertInOrder(this.#outcomes, outcome);
    return outcome;
  }

  /** Blocks the outcomes after `sequence`, until the operation of the step `id` is ready. */
  addPlaceholder(id: StepId, sequence: number): void {
    if (!this.#placeholders.has(id))
      this.#placeholders.set(id, this.reserve([sequence, Number.MAX_SAFE_INTEGER]));
  }

  /** `ids` are the steps of the operation. */
  markReady(outcome: Outcome, ids: StepId[], deliver: () => void): void {
    for (const id of ids) {
      const placeholder = this.#placeholders.get(id);
      if (placeholder) this.#outcomes.splice(this.#outcomes.indexOf(placeholder), 1);
      this.#placeholders.delete(id);
    }
    outcome.deliver = deliver;
    if (this.activeOperations === 1) this.#deliverNext();
    else this.#scheduleTick();
  }

  #scheduleTick(): void {
    if (this.#isTickScheduled || !this.#outcomes[0]?.deliver) return;
    this.#isTickScheduled = true;
    (platform.setImmediate ?? setTimeout)(() => {
      this.#isTickScheduled = false;
      this.#deliverNext();
    });
  }

  #deliverNext(): void {
    if (!this.#outcomes[0]?.deliver) return;
    this.#outcomes.shift()!.deliver!();
    this.activeOperations -= 1;
    this.onDelivered();
    this.#scheduleTick();
  }
}

interface GatedOutcome extends Required<Outcome> {
  readonly promise: StepPromise<any>;
}

/**
 * Holds back each stored failure until the attempt is idle, and tracks which failures the handler
 * has handled. While a step waits for its retry, the gate stays closed for the whole attempt.
 */
export class FailureGate {
  /** Whether the handler has reached a step whose function a later attempt must run. */
  hasPendingRun = false;
  /**
   * The failures that no step has followed. A step that comes after the handler has seen one may be
   * the fallback for all of them, as after `Promise.all`.
   */
  unhandled: StepId[] = [];
  /** Whether the handler has seen a failure since its latest step. */
  #hasSeenFailure = false;
  readonly #held: GatedOutcome[] = [];

  /** Whether `releaseNext` must be called once the attempt is idle. */
  get canRelease(): boolean {
    return this.#held.length > 0 && !this.hasPendingRun;
  }

  /** Whether it holds an outcome that only a later attempt can deliver. */
  get holdsForLaterAttempt(): boolean {
    return this.#held.length > 0 && this.hasPendingRun;
  }

  get blocksBranch(): boolean {
    return this.#held.some(({ promise }) => promise.isAwaited);
  }

  /** Delivers or holds the outcome of the steps `ids`, of which `failures` have failed. */
  admit(outcome: GatedOutcome, ids: StepId[], failures: StepId[]): void {
    this.unhandled.push(...failures);
    const deliver = () => {
      this.#hasSeenFailure ||= failures.length > 0;
      outcome.deliver();
    };
    // A sleep, wait or child may have been pending when another branch's step failed. The handler
    // saw that failure first, and may have told this branch to stop.
    const first = this.#held[0];
    const followsFailure = first && ids[0]?.kind !== "run" && first.order[0] < outcome.order[0];
    if (failures.length || followsFailure) insertInOrder(this.#held, { ...outcome, deliver });
    else deliver();
  }

  releaseNext(): void {
    this.#held.shift()!.deliver();
  }

  /** Call this whenever the handler reaches a step. */
  onStep(): void {
    if (this.#hasSeenFailure) this.unhandled = [];
    this.#hasSeenFailure = false;
  }
}

/** Keeps `outcomes` sorted. */
function insertInOrder<T extends Outcome>(outcomes: T[], outcome: T): void {
  const [sequence, position] = outcome.order;
  let index = outcomes.length;
  for (; index > 0; index -= 1) {
    const [otherSequence, otherPosition] = outcomes[index - 1]!.order;
    if ((otherSequence - sequence || otherPosition - position) <= 0) break;
  }
  outcomes.splice(index, 0, outcome);
}
