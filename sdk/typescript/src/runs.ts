// Stored workflows and their runs, as the client answers with them.
import type { components } from "./openapi.js";
import { instant, maybe } from "./types.js";

type Wire = components["schemas"];

export type RunState = Wire["WorkflowRun"]["state"];
export type StepState = Wire["WorkflowStep"]["state"];

export interface RunFilter {
  workflow?: string;
  state?: RunState;
}

export interface StepFilter {
  step?: string;
  state?: StepState;
  /** Also reads their outputs. */
  outputs?: boolean;
}

/** One version of a definition. */
export interface StoredWorkflow {
  name: string;
  /** Counted from 1. */
  version: number;
  latestVersion: number;
  description: string;
  client: string;
  created: Date | undefined;
  stepCount: number;
  events: string[];
  /** Only when a single workflow is read. */
  definition: any;
}

export function storedWorkflow(wire: Wire["Workflow"]): StoredWorkflow {
  return {
    name: wire.name,
    version: wire.version,
    latestVersion: wire.latest_version,
    description: wire.description,
    client: wire.client,
    created: maybe(wire.created, instant),
    stepCount: wire.step_count,
    events: wire.events,
    definition: wire.definition,
  };
}

/** A run that a majority of the nodes has on disk. */
export interface StartedRun {
  id: string;
  version: number;
  /** The idempotency key was known, and nothing new was started. */
  duplicate: boolean;
}

export function startedRun(wire: Wire["WorkflowStarted"]): StartedRun {
  return { id: wire.id, version: wire.version, duplicate: wire.duplicate };
}

/** What an event has done for one workflow. */
export interface EventRun {
  workflow: string;
  /** Of the run; missing if the workflow has refused the input. */
  id: string | undefined;
  duplicate: boolean;
  error: string | undefined;
}

export function eventRun(wire: Wire["WorkflowEventRun"]): EventRun {
  return { workflow: wire.workflow, id: wire.id ?? undefined, duplicate: wire.duplicate, error: wire.error ?? undefined };
}

/** A run of a workflow as it stands now. */
export interface WorkflowRun {
  id: string;
  workflow: string;
  version: number;
  state: RunState;
  /** Why it has failed or was cancelled. */
  reason: string | undefined;
  client: string;
  created: Date;
  started: Date | undefined;
  ended: Date | undefined;
  input: any;
  /** Missing in lists, as the input is. */
  output: any;
  concurrencyKey: string | undefined;
  startedBy: string;
  /** Number of steps in each state, children included. */
  steps: Wire["WorkflowRun"]["steps"];
}

export function workflowRun(wire: Wire["WorkflowRun"]): WorkflowRun {
  return {
    id: wire.id,
    workflow: wire.workflow,
    version: wire.version,
    state: wire.state,
    reason: wire.reason ?? undefined,
    client: wire.client,
    created: instant(wire.created),
    started: maybe(wire.started, instant),
    ended: maybe(wire.ended, instant),
    input: wire.input,
    output: wire.output,
    concurrencyKey: wire.concurrency_key ?? undefined,
    startedBy: wire.started_by,
    steps: wire.steps,
  };
}

/** A step of a run. */
export interface RunStep {
  /** Of a child, like `pick[3]`. */
  id: string;
  kind: string;
  after: string[];
  parent: string | undefined;
  state: StepState;
  /** Why it has ended as it has, or what it waits for. */
  reason: string | undefined;
  started: Date | undefined;
  ended: Date | undefined;
  attempts: number;
  /** Only if the filter asks for `outputs`. */
  output: any;
  task: string | undefined;
  job: string | undefined;
  childRun: string | undefined;
  children: number;
}

export function runStep(wire: Wire["WorkflowStep"]): RunStep {
  return {
    id: wire.id,
    kind: wire.kind,
    after: wire.after,
    parent: wire.parent ?? undefined,
    state: wire.state,
    reason: wire.reason ?? undefined,
    started: maybe(wire.started, instant),
    ended: maybe(wire.ended, instant),
    attempts: wire.attempts,
    output: wire.output,
    task: wire.task ?? undefined,
    job: wire.job ?? undefined,
    childRun: wire.child_run ?? undefined,
    children: wire.children,
  };
}

/** Something that has happened in a run. */
export interface RunEntry {
  at: Date;
  step: string | undefined;
  what: string;
  reason: string | undefined;
  client: string | undefined;
}

export function runEntry(wire: Wire["WorkflowHistoryEntry"]): RunEntry {
  return {
    at: instant(wire.at),
    step: wire.step ?? undefined,
    what: wire.what,
    reason: wire.reason ?? undefined,
    client: wire.client ?? undefined,
  };
}

/** The definite answer to a cancellation. The lists may be cut short; the counts are not. */
export interface CancelledRun {
  /** Steps that never will. */
  notBegun: string[];
  /** Steps that may have reached their receiver or worker. */
  mayBeOut: string[];
  notBegunCount: number;
  mayBeOutCount: number;
}

export function cancelledRun(wire: Wire["WorkflowCancelled"]): CancelledRun {
  return {
    notBegun: wire.not_begun,
    mayBeOut: wire.may_be_out,
    notBegunCount: wire.not_begun_count,
    mayBeOutCount: wire.may_be_out_count,
  };
}
