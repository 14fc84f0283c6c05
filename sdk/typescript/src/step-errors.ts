// The errors that a handler gets from its steps.
import type { StepId } from "./lease.js";
import type { JobStep } from "./models.js";
import { JobFailure } from "./output.js";

export const permanentFailure = (message: string) => new JobFailure(message, { permanent: true });

export const describe = ({ kind, name, occurrence }: StepId) =>
  `${kind === "run" ? "step" : kind} "${name}"${occurrence > 1 ? ` #${occurrence}` : ""}`;

/** For each `StepFailed`, the steps that a retry of the job reopens if that error ends it. */
const failedSteps = new WeakMap<Error, StepId[]>();

/** Searches an error, its causes, and the members of each `AggregateError`. */
export function failedStepsIn(error: unknown): StepId[] {
  // Iterating over a set also visits what is added meanwhile, and a cycle adds nothing.
  const parts = new Set([error]);
  for (const part of parts) {
    if (part instanceof Error) parts.add(part.cause);
    if (part instanceof AggregateError) for (const member of part.errors) parts.add(member);
  }
  return [...parts].flatMap((part) => failedSteps.get(part as Error) ?? []);
}

/** A step has failed for the last time. Unless it is caught, the job fails permanently. */
export class StepFailed extends JobFailure {
  override readonly name: string = "StepFailed";
  /** The step's name. */
  readonly step: string;
  /** The `name` of the function's error. */
  readonly errorType: string | undefined;
  readonly errorMessage: string;

  constructor(step: JobStep) {
    super([`${describe(step)} failed`, step.errorType, step.error].filter(Boolean).join(": "), {
      permanent: true,
    });
    failedSteps.set(this, [{ kind: step.kind, name: step.name, occurrence: step.occurrence }]);
    this.step = step.name;
    this.errorType = step.errorType;
    this.errorMessage = step.error ?? "";
  }
}

/** A child job failed or was cancelled. */
export class ChildFailed extends StepFailed {
  override readonly name = "ChildFailed";
  /** The child's job ID. Absent if the child could not be created. */
  readonly child: string | undefined;

  constructor(step: JobStep) {
    super(step);
    this.child = step.child;
  }
}

/**
 * A signal's payload does not fit its schema. Unless it is caught, the job fails permanently. The
 * signal has ended its wait, so another wait gets the next one.
 */
export class InvalidSignal extends JobFailure {
  override readonly name = "InvalidSignal";

  constructor(
    /** The signal's name. */
    readonly signal: string,
    problem: string,
  ) {
    super(`signal "${signal}" does not fit its type: ${problem}`, { permanent: true });
  }
}

/** Throws the first failure, which then stands for all of them. */
export function valuesOf<T>(results: PromiseSettledResult<T>[]): T[] {
  const failures: ChildFailed[] = results.flatMap((result) =>
    result.status === "rejected" ? [result.reason] : [],
  );
  if (!failures[0]) return results.map((result) => (result as PromiseFulfilledResult<T>).value);
  failedSteps.set(
    failures[0],
    failures.flatMap((failure) => failedSteps.get(failure)!),
  );
  throw failures[0];
}
