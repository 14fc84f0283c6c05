// Builder for workflow definitions. It only collects data; the server validates and runs it.
import * as known from "./fields.js";
import type { Handler } from "./lease.js";
import type { Callback, Retry, StepJob } from "./models.js";
import { type OptionNames, checkOptions } from "./options.js";
import { toWire } from "./requests.js";
import type { Duration, Instant } from "./times.js";

/**
 * The action of a step: a callback, a job (`handler`, `command`, `container`), a child workflow, or
 * a wait.
 */
export interface StepAction extends StepJob {
  /** Callback to invoke. Its response body becomes the step's output. */
  callback?: string | (Omit<Callback, "secret" | "timeout"> & { signed?: boolean });
  /**
   * Name of a worker's handler, or the function itself, which is then added to `Workflow.handlers`.
   * The handler's result becomes the step's output.
   */
  handler?: string | Handler;
  /** JSON payload for the callback or job. The server resolves `{{...}}` references in it. */
  payload?: unknown;
  /** Workflow to start as a child run. The child run's output becomes the step's output. */
  workflow?: string | { name: string; version?: number };
  /** Input for the child `workflow`. */
  input?: unknown;
  /** Waits for this duration. */
  sleep?: Duration;
  /** Waits until this time. */
  sleepUntil?: Instant;
  /**
   * Waits until `signalRun` sends the run a signal with this name. The signal's payload
   * becomes the step's output.
   */
  signal?: string;
  /**
   * Set to `{}` to wait until `completeStep` is called with this step's token. Another step can
   * pass the token to an external system by referencing `{{steps.ID.token}}`.
   */
  token?: Record<string, never>;
  /** Waits until a client calls `approveStep`. `rejectStep` fails the step. */
  approval?: { prompt?: string; approvers?: readonly string[] };
  /** By default, a callback is retried for 24 hours, and a job gets three attempts. */
  retry?: Retry;
  /**
   * For a callback or job, the time limit for each attempt. For a child run, signal, token or
   * approval, the time limit for the whole step.
   */
  timeout?: Duration;
  /** JSON Schema that the output must match. */
  output?: object;
}

/** Options for the `finally` step. Ordinary steps accept them too. */
export interface FinallyOptions extends StepAction {
  /**
   * A condition such as `{ value: price.output("total"), greater_than: 1000 }`. If it is false, the
   * step does not run and ends in the state `skipped`. By default, the steps after a skipped step
   * still run.
   */
  if?: unknown;
  /**
   * What happens if this step fails:
   *
   * - `fail_run` (default): the other steps are cancelled and the run fails.
   * - `fail_branch`: the other steps follow their `when` rules, and then the run fails.
   * - `continue`: the other steps follow their `when` rules, and the run can still succeed.
   */
  onFailure?: "fail_run" | "continue" | "fail_branch";
}

interface FanOutOptions extends FinallyOptions {
  /**
   * Fans out over a list or a count, creating one child step per item. Each child can reference
   * `{{item}}` and `{{index}}`.
   */
  forEach?: string | number | readonly unknown[];
  /**
   * Reference to a list of `{ template, item }` objects. Each creates a child step from the named
   * entry of `templates`.
   */
  children?: string;
  /** Step definitions, by name, that the items of `children` can select. */
  templates?: Record<string, StepAction>;
  /** Maximum number of child steps that run concurrently. */
  limit?: number;
}

/** The action that undoes a step. It must be safe to run for work that did not happen. */
export interface Compensation extends FanOutOptions {
  /** Also runs if the step itself failed, for example because a timeout can hide a success. */
  includeFailed?: boolean;
}

export interface StepOptions extends FanOutOptions {
  /** Steps that must finish before this one starts. */
  after?: readonly (Step | string)[];
  /**
   * Required outcome of the steps in `after`. Default: `all_succeeded`. If it is not met, this step
   * does not run and ends in the state `omitted`. By default, the steps after an omitted step are
   * omitted too, whereas the steps after a `skipped` step (see `if`) still run.
   */
  when?: "all_succeeded" | "all_done" | "any_succeeded" | "any_failed" | "none_failed";
  /** Undoes the step if the run later fails or is cancelled. */
  compensate?: Compensation;
  /** The first ID of a renamed step. Its handlers keep their names, which older runs still call. */
  originalId?: string;
}

export interface WorkflowOptions {
  description?: string;
  /** Names of events that start a run. See `publishWorkflowEvent`. */
  events?: readonly string[];
  /**
   * Lets the client that starts a run also cancel or signal that run. By default, that client can
   * only read the run, unless it is an operator, an administrator or the workflow's author (the
   * client that stored the definition).
   */
  allowStarter?: readonly ("cancel" | "signal")[];
  /** JSON Schema that the input must match. */
  input?: object;
  /**
   * At most `limit` runs (default: 1) with the same `key` execute at once, and the others wait.
   * `key` can contain references to the run's input.
   */
  concurrency?: { key?: string; limit?: number };
  /** Time limit for a whole run. */
  timeout?: Duration;
}

/** Handle to a step. Later steps use it to depend on the step and to reference its output. */
export interface Step {
  id: string;
  /** Returns a reference to the step's output, or to a path in it such as `lines.0.total`. */
  output(path?: string): string;
}

/** Makes the compiler check that a table lists exactly the options of `T`. */
type NamesOf<T> = Record<keyof T, OptionNames | true>;

const { secret: _secret, timeout: _timeout, ...CALLBACK_OPTIONS } = known.Callback;
const ACTION_OPTIONS: NamesOf<StepAction> = {
  ...known.StepJob,
  callback: { ...CALLBACK_OPTIONS, signed: true },
  handler: true,
  payload: true,
  workflow: { name: true, version: true },
  input: true,
  sleep: true,
  sleepUntil: true,
  signal: true,
  token: {},
  approval: { prompt: true, approvers: true },
  retry: known.Retry,
  timeout: true,
  output: true,
};
const FINALLY_OPTIONS: NamesOf<FinallyOptions> = { ...ACTION_OPTIONS, if: true, onFailure: true };
const FAN_OUT_OPTIONS: NamesOf<FanOutOptions> = {
  ...FINALLY_OPTIONS,
  forEach: true,
  children: true,
  templates: true,
  limit: true,
};
const COMPENSATION_OPTIONS: NamesOf<Compensation> = { ...FAN_OUT_OPTIONS, includeFailed: true };

const stepQueues = new WeakMap<Handler, string[]>();

/** The queues of the workflow steps that have this handler function, if there are any. */
export function queuesOf(handler: Handler): string[] | undefined {
  return stepQueues.get(handler);
}

function reference(source: string, path?: string): string {
  return `{{${path ? `${source}.${path}` : source}}}`;
}

/** Builds a workflow definition for `putWorkflow`. */
export class Workflow {
  readonly name: string;
  /** The JSON definition that is sent to the server. */
  readonly definition: { steps: object[]; finally?: object; output?: unknown };
  /** The steps' handler functions, keyed by `WORKFLOW.STEP`. Pass them to a `Worker`. */
  readonly handlers: Record<string, Handler> = {};

  constructor(name: string, options: WorkflowOptions = {}) {
    checkOptions(options, "description", "events", "allowStarter", "input", "timeout", {
      concurrency: { key: true, limit: true },
    });
    this.name = name;
    this.definition = { ...toWire(options), steps: [] };
  }

  /** Returns a reference to the run's input, or to a path in it. */
  input(path?: string): string {
    return reference("input", path);
  }

  /** Adds a step. A step without `after` starts when the run starts. */
  step(id: string, options: StepOptions): Step {
    checkOptions(options, FAN_OUT_OPTIONS, "after", "when", "originalId", {
      compensate: COMPENSATION_OPTIONS,
    });
    this.definition.steps.push({ id, ...this.#serializeStep(id, options) });
    return { id, output: (path) => reference(`steps.${id}.output`, path) };
  }

  /** Sets the step that runs last, regardless of the run's outcome. */
  finally(options: FinallyOptions): void {
    this.definition.finally = this.#serializeStep(
      "finally",
      checkOptions(options, FINALLY_OPTIONS),
    );
  }

  /** Sets the run's output: a JSON value that may contain references. */
  output(value: unknown): void {
    this.definition.output = value;
  }

  #serializeStep(
    stepId: string,
    { originalId, after, templates, handler, compensate, ...options }: StepOptions,
  ): object {
    const id = originalId ?? stepId;
    const name = `${this.name}.${id}`;
    if (typeof handler === "function" && (this.handlers[name] ??= handler) !== handler) {
      throw new TypeError(
        `two steps have the handler name '${name}'; give one another id or originalId`,
      );
    }
    if (typeof handler === "function")
      stepQueues.set(handler, [...new Set(queuesOf(handler)).add(options.queue ?? "default")]);
    const serializedTemplates = Object.entries(templates ?? {}).map(([key, action]) => [
      key,
      this.#serializeStep(`${id}.${key}`, checkOptions(action, ACTION_OPTIONS)),
    ]);
    return toWire({
      ...options,
      after: after?.map((step) => (typeof step === "string" ? step : step.id)),
      templates: templates && Object.fromEntries(serializedTemplates),
      handler: typeof handler === "function" ? name : handler,
      compensate: compensate && this.#serializeStep(`${id}.compensate`, compensate),
    });
  }
}
