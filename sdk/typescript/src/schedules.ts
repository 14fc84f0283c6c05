// Client types for schedules, which repeatedly call back, submit a job or start a run.
import type { JobTemplate } from "./jobs.js";
import type { components } from "./openapi.js";
import {
  type Failure,
  type NewTask,
  type TaskContent,
  type TaskState,
  type Timetable,
  camelCaseKeys,
  mapOptional,
  parseFailure,
  parseTaskContent,
  parseTime,
} from "./types.js";

type Wire = components["schemas"];

/** The workflow that a schedule runs. Each run uses the latest version. */
export interface WorkflowTarget {
  name: string;
  input?: unknown;
}

/**
 * A schedule for `putSchedule`. Set exactly one of `callback` (with `payload`), `job` and
 * `workflow`, and at least one of `cron`, `every` and `at`.
 */
export interface NewSchedule
  extends Timetable,
    Pick<NewTask, "callback" | "payload" | "contentType" | "correlationId" | "labels" | "retry" | "deadLetters"> {
  /** The job to submit. It gets the schedule's labels and retry policy, and by default its name. */
  job?: JobTemplate;
  workflow?: WorkflowTarget;
}

/** Result of `putSchedule`. A quorum of nodes has the schedule on disk. */
export interface ScheduleStored {
  /** ID of the task that stores the schedule. */
  id: string;
  /** Next due time, or `undefined` while paused. */
  due: Date | undefined;
  change: Wire["ScheduleChange"];
}

export function parseScheduleStored(wire: Wire["ScheduleStored"]): ScheduleStored {
  return { id: wire.id, due: mapOptional(wire.due, parseTime), change: wire.change };
}

/** Snapshot of a schedule. It has exactly one of `callback`, `job` and `workflow`. */
export interface Schedule extends TaskContent {
  name: string;
  /** ID of the task that stores the schedule. It changes when the schedule is replaced. */
  id: string;
  client: string;
  /** State of the current occurrence. */
  state: TaskState;
  version: number;
  created: Date;
  /** Next due time, or `undefined` while paused. */
  due: Date | undefined;
  ended: Date | undefined;
  pauseNote: string | undefined;
  /** The next occurrence, numbered from 0. */
  occurrence: number;
  /** The next or in-flight attempt, numbered from 1. */
  attempt: number;
  /** The timing fields. You can pass them to `putSchedule` or `previewSchedule`. */
  timetable: Timetable;
  workflow: WorkflowTarget | undefined;
  deadLetters: string | undefined;
  /** Why the previous attempt failed. Set while the occurrence is being retried. */
  lastFailure: Failure | undefined;
}

export const TIMING_FIELDS = [
  "cron", "every", "phase", "at", "zone", "start", "until", "count", "spread", "grace", "missed", "missed_max", "overlap", "buffer_max",
  "dst_gap", "dst_overlap", "except_cron", "except_schedules", "except_dates",
] as const;

export function parseSchedule(wire: Wire["Schedule"]): Schedule {
  return {
    ...parseTaskContent(wire),
    name: wire.name,
    id: wire.id,
    client: wire.client,
    state: wire.state,
    version: wire.version,
    created: parseTime(wire.created),
    due: mapOptional(wire.due, parseTime),
    ended: mapOptional(wire.ended, parseTime),
    pauseNote: wire.pause_note,
    occurrence: wire.occurrence,
    attempt: wire.attempt,
    timetable: camelCaseKeys(Object.fromEntries(TIMING_FIELDS.map((name) => [name, wire[name] ?? null]))),
    workflow: wire.workflow ?? undefined,
    deadLetters: wire.dead_letters ?? undefined,
    lastFailure: mapOptional(wire.last_failure, parseFailure),
  };
}
