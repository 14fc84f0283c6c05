import { fromBase64 } from "./bytes.js";
import type { components } from "./openapi.js";
import type { Duration } from "./times.js";
import { type CommonFilter, type CreateOptions, type Retry, camelCaseKeys, mapOptional, parseRetry, parseTime } from "./types.js";

type Wire = components["schemas"];

export type JobState = Wire["JobState"];
export type JobAttemptState = Wire["JobAttemptState"];
export type Container = Wire["Container"];

/**
 * Resources that a job requires or a worker offers. A worker can run a job if it has enough free
 * CPU and memory, and all of the job's labels.
 */
export interface Resources {
  /** Thousandths of a CPU core. */
  cpuMillis?: number;
  memoryBytes?: number;
  labels?: Record<string, string>;
}

/** The content of a job. A schedule submits such a job at each due time. */
export interface JobTemplate extends Pick<CreateOptions, "name" | "labels"> {
  /** A string, bytes, or any JSON value. */
  payload?: unknown;
  /** Queue name. The queue is created on first use. Default: `default`. */
  queue?: string;
  /** Name of the worker's handler. Cannot be combined with `command` or `container`. */
  handler?: string;
  /** For `boomerang-worker`: a command line for `sh -c`, or a program and its arguments. */
  command?: string | readonly string[];
  /** The command's complete environment. Nothing is inherited from the worker. */
  env?: Record<string, string>;
  workingDir?: string;
  /** Name or ID of the user to run the command as. Default: the worker's user. */
  user?: string;
  container?: Container;
  /** From 0 to the queue's `priorities` minus 1. Higher priorities run first. */
  priority?: number;
  resources?: Resources;
  /** Lease duration granted by each claim or heartbeat. Default: the queue's `lease`. */
  lease?: Duration;
  /** Time limit for one attempt. */
  timeout?: Duration;
  /**
   * Jobs with different keys are served round-robin. The queue's `concurrencyPerKey` limits the
   * running jobs per key.
   */
  concurrencyKey?: string;
  contentType?: string;
  /**
   * Your own ID for relating the job to other work. It is passed to the worker and attached to the
   * job's log and result. Default: the job ID.
   */
  correlationId?: string;
}

/** A job for `createJob`. */
export interface NewJob extends CreateOptions, JobTemplate {
  /** Retry policy. Default: the queue's `retry`. */
  retry?: Retry;
  /** W3C Trace Context header of the trace that the job's attempts belong to. */
  traceparent?: string;
}

/** A job must match all fields that are set. */
export interface JobFilter extends CommonFilter {
  queue?: string;
  state?: JobState;
  /** ID of the worker of the last attempt. */
  workerId?: string;
  idempotencyKey?: string;
  correlationId?: string;
  /** ID of the task that submitted the job. */
  task?: string;
}

/** Queue configuration. A limit of 0 means unlimited. */
export interface QueueSettings {
  /** Number of partitions; cannot be changed later. Default: 1, which preserves strict order. */
  partitions?: number;
  /** Number of priority levels. Default: 10. */
  priorities?: number;
  /** Lease duration. A change affects only jobs submitted afterwards. Default: 30 s. */
  lease?: Duration;
  /** Retry policy. A change affects only jobs submitted afterwards. Default: three attempts. */
  retry?: Retry;
  /** Maximum number of claims per `ratePeriod`, which defaults to 1 s. */
  rateLimit?: number;
  ratePeriod?: Duration;
  /** Maximum number of running jobs per `concurrencyKey`. */
  concurrencyPerKey?: number;
  /** Maximum number of pending jobs. */
  maxLength?: number;
  /** A paused queue accepts jobs but does not lease them to workers. */
  paused?: boolean;
  /** Retention of finished jobs, including their results and logs. Default: one day. */
  keep?: Duration;
  /** Maximum total size of finished jobs. Above it, the oldest are deleted early. */
  keepBytes?: number;
  /**
   * Maximum total size of the queue's job logs per node. Above it, the oldest are deleted early.
   */
  logBytes?: number;
}

export interface Queue {
  name: string;
  settings: Required<QueueSettings>;
  /** `pending` jobs are scheduled, queued or retrying. Finished jobs count while retained. */
  counts: Wire["QueueCounts"];
}

/** One worker's try to execute a job. */
export interface JobAttempt {
  /** Starts at 1. If the worker releases the job, the next claim has the same attempt number. */
  attempt: number;
  /** Counts the job's claims, starting at 1. Pass it to `readJobLog`. */
  claim: number;
  state: JobAttemptState;
  workerId: string;
  started: Date;
  ended: Date | undefined;
  exitCode: number | undefined;
  error: string | undefined;
  /** Stack trace of the failure. Omitted in job lists, like `result` and `logTail`. */
  stack: string | undefined;
  result: any;
  /** The last 4 KiB of the log. */
  logTail: string | undefined;
}

/** Snapshot of a job. `NewJob` documents the fields that are set at creation. */
export interface Job {
  id: string;
  queue: string;
  client: string;
  state: JobState;
  /** True if the job was cancelled while running and its worker has not stopped yet. */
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
  created: Date;
  due: Date | undefined;
  ended: Date | undefined;
  /** The upcoming, current or final attempt, numbered from 1. */
  attempt: number;
  attemptsMax: number;
  lease: string;
  timeout: string | undefined;
  key: string | undefined;
  concurrencyKey: string | undefined;
  /** ID of the task that submitted the job. */
  task: string | undefined;
  /** ID of the workflow run whose step submitted the job. */
  run: string | undefined;
  /** The most recent progress value reported by any attempt. */
  progress: any;
  lastAttempt: JobAttempt | undefined;
  /**
   * Result of the last attempt. Omitted in lists. Results have no content type, so the type is
   * inferred: valid JSON is returned as a parsed value, other UTF-8 as a string, and anything else
   * as bytes.
   */
  result: any;
}

/** Part of a job log. It can end in the middle of a line. */
export interface LogChunk {
  /** Invalid UTF-8 is replaced with U+FFFD. */
  text: string;
  stderr: boolean;
}

export function parseQueue({ name, settings, counts }: Wire["Queue"]): Queue {
  return { name, settings: camelCaseKeys({ ...settings, retry: mapOptional(settings.retry, parseRetry) }), counts };
}

export function parseJobAttempt(wire: Wire["JobAttempt"]): JobAttempt {
  return {
    attempt: wire.attempt,
    claim: wire.claim,
    state: wire.state,
    workerId: wire.worker_id,
    started: parseTime(wire.started),
    ended: mapOptional(wire.ended, parseTime),
    exitCode: wire.exit_code ?? undefined,
    error: wire.error,
    stack: wire.stack,
    result: mapOptional(wire.result_base64, fromBase64) ?? wire.result,
    logTail: wire.log_tail,
  };
}

/** Like `camelCaseKeys`, which is too slow for a worker to call for each job. */
function parseResources({ cpu_millis, memory_bytes, labels }: Wire["Resources"]): Resources {
  const resources: Resources = {};
  if (typeof cpu_millis === "number") resources.cpuMillis = cpu_millis;
  if (typeof memory_bytes === "number") resources.memoryBytes = memory_bytes;
  if (labels) resources.labels = labels;
  return resources;
}

export function parseJob(wire: Wire["Job"]): Job {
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
    payload: mapOptional(wire.payload_base64, fromBase64) ?? wire.payload,
    contentType: wire.content_type ?? undefined,
    correlationId: wire.correlation_id ?? wire.id,
    traceparent: wire.traceparent ?? undefined,
    priority: wire.priority,
    resources: parseResources(wire.resources ?? {}),
    created: parseTime(wire.created),
    due: mapOptional(wire.due, parseTime),
    ended: mapOptional(wire.ended, parseTime),
    attempt: wire.attempt,
    attemptsMax: wire.attempts_max,
    lease: wire.lease,
    timeout: wire.timeout ?? undefined,
    key: wire.key,
    concurrencyKey: wire.concurrency_key,
    task: wire.task,
    run: wire.run,
    progress: mapOptional(wire.progress_base64, fromBase64) ?? wire.progress,
    lastAttempt: mapOptional(wire.last_attempt, parseJobAttempt),
    result: mapOptional(wire.last_attempt?.result_base64, fromBase64) ?? wire.last_attempt?.result,
  };
}
