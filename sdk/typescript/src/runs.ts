// Client types for stored workflows and workflow runs.
import type { components } from "./openapi.js";
import {
  type Cancelled,
  type CommonFilter,
  type CreateOptions,
  type Created,
  mapOptional,
  parseCancelled,
  parseCreated,
  parseTime,
} from "./types.js";

type Wire = components["schemas"];

export type RunState = Wire["RunState"];
export type StepState = Wire["StepState"];

/** A run for `createRun`. */
export interface NewRun extends CreateOptions {
  /** Name of a stored workflow. */
  workflow: string;
  /** Any JSON value. Default: `{}`. */
  input?: unknown;
  /** The workflow version. Default: the latest. */
  version?: number;
}

/** A run must match all fields that are set. */
export interface RunFilter extends CommonFilter {
  workflow?: string;
  state?: RunState;
  /** If true, selects only runs with an approval step that is waiting for a decision. */
  awaitingApproval?: boolean;
}

export interface StepFilter {
  step?: string;
  state?: StepState;
  /** Includes each step's `output` in the results. */
  outputs?: boolean;
}

/** One version of a workflow definition. */
export interface StoredWorkflow {
  name: string;
  /** Version number, starting at 1. */
  version: number;
  latestVersion: number;
  description: string;
  /** The client that stored this version. */
  client: string;
  created: Date | undefined;
  stepCount: number;
  /** Names of the events that start a run. */
  events: string[];
  /** Omitted in lists. */
  definition: any;
}

export function parseWorkflow(wire: Wire["Workflow"]): StoredWorkflow {
  return {
    name: wire.name,
    version: wire.version,
    latestVersion: wire.latest_version,
    description: wire.description,
    client: wire.client,
    created: mapOptional(wire.created, parseTime),
    stepCount: wire.step_count,
    events: wire.events,
    definition: wire.definition,
  };
}

/** Result of `createRun`. */
export interface RunCreated extends Created {
  /** The workflow version that the run uses. */
  version: number;
}

export function parseRunCreated(wire: Wire["RunCreated"]): RunCreated {
  return { ...parseCreated(wire), version: wire.version };
}

/** Result of `publishWorkflowEvent` for one workflow. */
export interface EventRun {
  workflow: string;
  /** The run ID, or `undefined` if the workflow rejected the input. */
  id: string | undefined;
  duplicate: boolean;
  /** Why the workflow rejected the input. */
  error: string | undefined;
}

export function parseEventRun(wire: Wire["WorkflowEventRun"]): EventRun {
  return { workflow: wire.workflow, id: wire.id ?? undefined, duplicate: wire.duplicate, error: wire.error ?? undefined };
}

/** A step that is waiting for a client's request. */
export interface WaitingStep {
  step: string;
  /** `signal`, `token` or `approval`. */
  kind: string;
  since: Date;
  /** True if the step is an approval that this client may approve or reject. */
  mayDecide: boolean;
}

/** Snapshot of a workflow run. */
export interface Run {
  id: string;
  workflow: string;
  version: number;
  state: RunState;
  /** Why the run failed or was cancelled. */
  reason: string | undefined;
  /** The client whose quota the run uses. */
  client: string;
  name: string | undefined;
  labels: Record<string, string>;
  key: string | undefined;
  created: Date;
  due: Date;
  started: Date | undefined;
  ended: Date | undefined;
  input: any;
  /** Omitted in lists, as is `input`. */
  output: any;
  concurrencyKey: string | undefined;
  /** `request`, `event:NAME`, `task:ID` (a task or schedule) or `run:ID` (the parent run). */
  startedBy: string;
  /** Number of steps in each state, including child steps. */
  steps: Wire["Run"]["steps"];
  /** The first 16 steps that are waiting for a signal, a step token or an approval. */
  waitingFor: WaitingStep[];
}

export function parseRun(wire: Wire["Run"]): Run {
  return {
    id: wire.id,
    workflow: wire.workflow,
    version: wire.version,
    state: wire.state,
    reason: wire.reason ?? undefined,
    client: wire.client,
    name: wire.name,
    labels: wire.labels,
    key: wire.key,
    created: parseTime(wire.created),
    due: parseTime(wire.due),
    started: mapOptional(wire.started, parseTime),
    ended: mapOptional(wire.ended, parseTime),
    input: wire.input,
    output: wire.output,
    concurrencyKey: wire.concurrency_key ?? undefined,
    startedBy: wire.started_by,
    steps: wire.steps,
    waitingFor: wire.waiting_for.map(({ since, may_decide, ...step }) => ({ ...step, since: parseTime(since), mayDecide: may_decide })),
  };
}

/** Snapshot of one step in a workflow run. */
export interface RunStep {
  /** The step ID. A child step's ID includes its index, as in `pick[3]`. */
  id: string;
  kind: string;
  /** IDs of the steps that this step depends on. */
  after: string[];
  /** For a child step, the ID of the step that fanned out. */
  parent: string | undefined;
  state: StepState;
  /** The reason for the step's outcome, or what the step is waiting for. */
  reason: string | undefined;
  started: Date | undefined;
  ended: Date | undefined;
  attempts: number;
  /** Set only if the filter has `outputs: true`. */
  output: any;
  /** ID of the internal task that executes the step. */
  task: string | undefined;
  /** ID of the job that the step submitted. */
  job: string | undefined;
  /** ID of the child run that the step started. */
  childRun: string | undefined;
  /** Number of child steps. */
  children: number;
  /** If the step is a compensation, the ID of the step that it undoes. */
  compensates: string | undefined;
}

export function parseRunStep(wire: Wire["Step"]): RunStep {
  return {
    id: wire.id,
    kind: wire.kind,
    after: wire.after,
    parent: wire.parent ?? undefined,
    state: wire.state,
    reason: wire.reason ?? undefined,
    started: mapOptional(wire.started, parseTime),
    ended: mapOptional(wire.ended, parseTime),
    attempts: wire.attempts,
    output: wire.output,
    task: wire.task ?? undefined,
    job: wire.job ?? undefined,
    childRun: wire.child_run ?? undefined,
    children: wire.children,
    compensates: wire.compensates,
  };
}

/** An entry in a workflow run's history. */
export interface RunHistoryEntry {
  at: Date;
  /** ID of the affected step, or `undefined` for an event of the run itself. */
  step: string | undefined;
  /** The new state, or an action such as `resumed`, `retried` or `signalled`. */
  what: string;
  reason: string | undefined;
  /** The client that caused the event, if any. */
  client: string | undefined;
}

export function parseRunHistoryEntry(wire: Wire["RunHistoryEntry"]): RunHistoryEntry {
  return {
    at: parseTime(wire.at),
    step: wire.step ?? undefined,
    what: wire.what,
    reason: wire.reason ?? undefined,
    client: wire.client ?? undefined,
  };
}

/** Result of `cancelRun`. The lists may be truncated; the counts are exact. */
export interface RunCancelled extends Cancelled {
  /** Steps that had not started and never will. */
  notStarted: string[];
  /** Steps that may be in flight: an attempt may have reached the receiver or worker. */
  possiblyInFlight: string[];
  notStartedCount: number;
  possiblyInFlightCount: number;
  /**
   * True if the cancellation is durable but has not reached every step yet. The lists are then
   * empty. Call `cancelRun` again to get them.
   */
  inProgress: boolean;
}

export function parseRunCancelled(wire: Wire["RunCancelled"]): RunCancelled {
  return {
    ...parseCancelled(wire),
    notStarted: wire.not_started,
    possiblyInFlight: wire.possibly_in_flight,
    notStartedCount: wire.not_started_count,
    possiblyInFlightCount: wire.possibly_in_flight_count,
    inProgress: wire.in_progress ?? false,
  };
}
