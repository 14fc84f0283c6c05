// Definitions of workflows. The builder only collects data: the node checks it, and runs it.
import type { JobOptions } from "./jobs.js";
import type { Handler } from "./lease.js";
import { toWire } from "./requests.js";
import type { Duration, Instant } from "./times.js";
import type { Callback, Retry } from "./types.js";

/** What a step does: a callback, a job (`handler`, `command`, `container`), a workflow, or a wait. */
export interface Work
  extends Pick<JobOptions, "queue" | "command" | "container" | "env" | "workingDir" | "user" | "priority" | "resources"> {
  /** The body of the answer is the output. */
  callback?: string | (Omit<Callback, "secret" | "timeout"> & { signed?: boolean });
  /** Name of a worker's function, or the function itself, which is then in `Workflow.handlers`. Its result is the output. */
  handler?: string | Handler;
  /** JSON for the callback or job, in which references are filled in. */
  payload?: unknown;
  workflow?: string | { name: string; version?: number };
  /** The input of that workflow. */
  input?: unknown;
  sleep?: Duration;
  sleepUntil?: Instant;
  signal?: string;
  /** `{}`: waits for `completeStep` with the token that another step hands out as `{{steps.ID.token}}`. */
  token?: Record<string, never>;
  approval?: { prompt?: string; approvers?: readonly string[] };
  /** Default: the server's policy (24 hours) for a callback, otherwise a single attempt. */
  retry?: Retry;
  /** Of one attempt, or of the wait. */
  timeout?: Duration;
  /** A JSON Schema that the output must fit. */
  output?: object;
}

export interface FinallyOptions extends Work {
  /** A condition like `{ value: price.output("total"), greater_than: 1000 }`; if it is false, the step is skipped. */
  if?: unknown;
  onFailure?: "fail_run" | "continue" | "fail_branch";
}

export interface StepOptions extends FinallyOptions {
  after?: readonly (Step | string)[];
  /** How the steps in `after` must have ended; otherwise this one is omitted. */
  when?: "all_succeeded" | "all_done" | "any_succeeded" | "any_failed" | "none_failed";
  /** A list or a count: one child for each, which can refer to `{{item}}` and `{{index}}`. */
  forEach?: string | number | readonly unknown[];
  /** A reference to a list of `{ template, item }`, each of which picks one of `templates`. */
  children?: string;
  templates?: Record<string, Work>;
  /** Most children that run at once. */
  limit?: number;
}

export interface WorkflowOptions {
  description?: string;
  /** Each of these events starts a run. */
  events?: readonly string[];
  /** What a client other than the author may do to a run that it started, besides reading it. */
  allowStarter?: readonly ("cancel" | "signal")[];
  /** A JSON Schema that the input must fit. */
  input?: object;
  /** Further runs with the same key wait. */
  concurrency?: { key?: string; limit?: number };
  /** Of a whole run. */
  timeout?: Duration;
}

/** A step that later ones can wait for and refer to. */
export interface Step {
  id: string;
  /** A reference to its output, or to a part like `lines.0.total`. */
  output(path?: string): string;
}

function reference(source: string, path?: string): string {
  return `{{${path ? `${source}.${path}` : source}}}`;
}

/** A definition for `putWorkflow`. */
export class Workflow {
  readonly name: string;
  /** The JSON that the node is sent. */
  readonly definition: { steps: object[]; finally?: object; output?: unknown };
  /** The functions of its steps, for a `Worker`, by names like `WORKFLOW.STEP`. */
  readonly handlers: Record<string, Handler> = {};

  constructor(name: string, options: WorkflowOptions = {}) {
    this.name = name;
    this.definition = { ...toWire(options), steps: [] };
  }

  /** A reference to the input of the run, or to a part of it. */
  input(path?: string): string {
    return reference("input", path);
  }

  /** Adds a step. Without `after` it begins when the run does. */
  step(id: string, options: StepOptions): Step {
    this.definition.steps.push({ id, ...this.#written(id, options) });
    return { id, output: (path) => reference(`steps.${id}.output`, path) };
  }

  /** Sets the step that runs last, however the run ends. */
  finally(options: FinallyOptions): void {
    this.definition.finally = this.#written("finally", options);
  }

  /** Sets the output of the run: JSON with references. */
  output(value: unknown): void {
    this.definition.output = value;
  }

  #written(id: string, { after, templates, handler, ...options }: StepOptions): object {
    const name = `${this.name}.${id}`;
    if (typeof handler === "function") this.handlers[name] = handler;
    const written = Object.entries(templates ?? {}).map(([key, work]) => [key, this.#written(`${id}.${key}`, work)]);
    return toWire({
      ...options,
      after: after?.map((step) => (typeof step === "string" ? step : step.id)),
      templates: templates && Object.fromEntries(written),
      handler: typeof handler === "function" ? name : handler,
    });
  }
}
