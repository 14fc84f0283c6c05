import { fromBase64 } from "./bytes.js";
import type { components } from "./openapi.js";
import { type Duration, type Instant, millisecondsOf } from "./times.js";
import { type Retry, type ScheduleOptions, instant, maybe, retry } from "./types.js";

type Wire = components["schemas"];

export type JobState = Wire["JobState"];
export type RunStatus = Wire["RunStatus"];
export type Container = Wire["Container"];

/** What a job needs, or a worker has. A job fits if the worker has at least as much free, and each of the job's labels. */
export interface Resources {
  /** Thousandths of a core. */
  cpuMillis?: number;
  memoryBytes?: number;
  labels?: Record<string, string>;
}

/** The recurrence of a job. */
export type JobSchedule = Pick<
  ScheduleOptions,
  "every" | "cron" | "zone" | "timetable" | "count" | "until" | "missed" | "missedMax" | "overlap"
>;

/** What a job does, when, and where. */
export interface JobOptions {
  /** Made on first use; `default` unless given. */
  queue?: string;
  /** Name of a function that the worker has; not together with a command or a container. */
  handler?: string;
  /** For `boomerang-worker`: a line for `sh -c`, or a program and its arguments. */
  command?: string | readonly string[];
  /** The whole environment of the command. */
  env?: Record<string, string>;
  workingDir?: string;
  user?: string;
  container?: Container;
  /** For people, and to find it again; need not be unique. */
  name?: string;
  labels?: Record<string, string>;
  /** Due so long from now; at once, if nothing says when. */
  delay?: Duration;
  due?: Instant;
  /** Makes a recurring task instead, which submits the job at each occurrence. */
  schedule?: JobSchedule;
  /** From 0 to one less than the queue's `priorities`; higher goes first. */
  priority?: number;
  resources?: Resources;
  /** The queue's unless given. */
  retry?: Retry;
  /** Time for which a claim or a heartbeat holds the job; the queue's unless given. */
  lease?: Duration;
  /** Longest time of one run. */
  timeout?: Duration;
  /** The same key gives the same job for as long as the queue keeps it. The client makes up one for each call. */
  idempotencyKey?: string;
  /** The same key gives the same job until that has ended. */
  uniqueKey?: string;
  /** Jobs with different keys take turns, and the queue's `concurrencyPerKey` limits those that run with one key. */
  concurrencyKey?: string;
  contentType?: string;
  /** Goes with the job to its worker, log and result; the job's id unless given. */
  correlationId?: string;
  /** The trace that its runs are to be part of, as W3C Trace Context says. */
  traceparent?: string;
}

/** All that is given must be true of a job. */
export interface JobFilter {
  queue?: string;
  state?: JobState;
  client?: string;
  name?: string;
  /** `key=value`. Of several, a job has all. */
  label?: string | readonly string[];
  /** The worker of the last run. */
  workerId?: string;
  idempotencyKey?: string;
  correlationId?: string;
  /** The id of the task that submitted it. */
  task?: string;
}

/** How a queue treats its jobs. A limit of 0 is no limit. */
export interface QueueSettings {
  /** 1 by default, which keeps strict order; fixed once the queue exists. */
  partitions?: number;
  /** 10 by default. */
  priorities?: number;
  /** 30 s by default. This and `retry` apply to jobs that are submitted from now on. */
  lease?: Duration;
  /** Three attempts by default. */
  retry?: Retry;
  /** Most claims within `ratePeriod`, which is a second by default. */
  rateLimit?: number;
  ratePeriod?: Duration;
  concurrencyPerKey?: number;
  /** Most waiting jobs. */
  maxLength?: number;
  /** Jobs are taken in, and none is handed out. */
  paused?: boolean;
  /** Time for which ended jobs are kept with their results and logs; a day by default. */
  keep?: Duration;
  /** Size of all ended jobs above which the oldest go sooner. */
  keepBytes?: number;
  /** The same for the queue's logs on one node. */
  logBytes?: number;
}

export interface Queue {
  name: string;
  settings: Required<QueueSettings>;
  /** Of ended jobs, those that are still kept. */
  counts: Record<JobState, number>;
}

/** A job that a majority of the nodes has on disk. */
export interface Submitted {
  /** Of the job; with a `schedule`, of the recurring task. */
  id: string;
  due: Date | undefined;
  /** It was there already, under the same idempotency key or unique key. */
  duplicate: boolean;
}

/** The time in which one worker had a job. */
export interface Run {
  /** Counted from 1. */
  number: number;
  /** Counted from 1; a run that is released uses up none. */
  attempt: number;
  status: RunStatus;
  workerId: string;
  started: Date;
  ended: Date | undefined;
  exitCode: number | undefined;
  error: string | undefined;
  /** The last 4 KiB of the log; not in lists. */
  logTail: string | undefined;
}

/** A job as it stood when it was read; `JobOptions` explains what it was given. Durations are in milliseconds. */
export interface Job {
  id: string;
  queue: string;
  client: string;
  state: JobState;
  /** It was cancelled while it ran, and its worker has not stopped yet. */
  cancelling: boolean;
  name: string | undefined;
  labels: Record<string, string>;
  handler: string | undefined;
  command: string | string[] | undefined;
  container: Container | undefined;
  payload: any;
  contentType: string | undefined;
  correlationId: string;
  traceparent: string | undefined;
  priority: number;
  resources: Resources;
  submitted: Date;
  due: Date | undefined;
  ended: Date | undefined;
  /** The attempt that it waits for, is in, or ended with, counted from 1. */
  attempt: number;
  attemptsMax: number;
  lease: number;
  timeout: number | undefined;
  uniqueKey: string | undefined;
  concurrencyKey: string | undefined;
  /** The task whose occurrence it is. */
  task: string | undefined;
  /** What was reported last, in whichever run. */
  progress: any;
  lastRun: Run | undefined;
  /** Of the last run; not in lists. It has no content type: bytes that are JSON or UTF-8 come back as that. */
  result: any;
}

/** A stretch of a log, which need not end with a line. */
export interface LogChunk {
  /** With U+FFFD for bytes that are not UTF-8. */
  text: string;
  stderr: boolean;
}

/** The same members by the names that they have here. */
function renamed<Ours>(wire: object): Ours {
  const camel = (name: string) => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(wire).map(([name, value]) => [camel(name), value])) as Ours;
}

export function queue({ name, settings, counts }: Wire["Queue"]): Queue {
  return { name, settings: renamed({ ...settings, retry: maybe(settings.retry, retry) }), counts };
}

export function submitted(wire: Wire["Submitted"]): Submitted {
  return { id: wire.id ?? wire.task!, due: maybe(wire.due, instant), duplicate: wire.duplicate };
}

function run(wire: Wire["Run"]): Run {
  return {
    number: wire.number,
    attempt: wire.attempt,
    status: wire.status,
    workerId: wire.worker_id,
    started: instant(wire.started),
    ended: maybe(wire.ended, instant),
    exitCode: wire.exit_code ?? undefined,
    error: wire.error,
    logTail: wire.log_tail,
  };
}

export function job(wire: Wire["Job"]): Job {
  return {
    id: wire.id,
    queue: wire.queue,
    client: wire.client,
    state: wire.state,
    cancelling: wire.cancelling,
    name: wire.name,
    labels: wire.labels,
    handler: wire.handler,
    command: wire.command ?? undefined,
    container: wire.container ?? undefined,
    payload: maybe(wire.payload_base64, fromBase64) ?? wire.payload,
    contentType: wire.content_type ?? undefined,
    correlationId: wire.correlation_id ?? wire.id,
    traceparent: wire.traceparent ?? undefined,
    priority: wire.priority,
    resources: renamed(wire.resources ?? {}),
    submitted: instant(wire.submitted),
    due: maybe(wire.due, instant),
    ended: maybe(wire.ended, instant),
    attempt: wire.attempt,
    attemptsMax: wire.attempts_max,
    lease: millisecondsOf(wire.lease),
    timeout: maybe(wire.timeout, millisecondsOf),
    uniqueKey: wire.unique_key,
    concurrencyKey: wire.concurrency_key,
    task: wire.task,
    progress: maybe(wire.progress_base64, fromBase64) ?? wire.progress,
    lastRun: maybe(wire.last_run, run),
    result: maybe(wire.last_run?.result_base64, fromBase64) ?? wire.last_run?.result,
  };
}
