import { fromBase64 } from "./bytes.js";
import type { JobTemplate } from "./jobs.js";
import type { components } from "./openapi.js";
import type { Duration, Instant } from "./times.js";

type Wire = components["schemas"];

/** The state of a task, job or run. */
export type State = Wire["TaskState"] | Wire["JobState"] | Wire["RunState"];
export type TaskState = Wire["TaskState"];
export type OnConflict = Wire["OnConflict"];
export type Overlap = Wire["OverlapPolicy"];
export type Missed = Wire["MissedPolicy"];
export type Outcome = Wire["OccurrenceOutcome"];
export type EventKind = Wire["EventKind"];

/**
 * Where and how a task is delivered. Set either `url` or `destination`. A URL string is accepted
 * wherever this type is.
 */
export interface Callback {
  /**
   * Must start with `http://`, `https://`, `grpc://`, `tcp://`, `udp://`, `queue://`,
   * `workflow://` or `destination://`.
   */
  url?: string;
  /** Name of a destination, which is looked up for each attempt. */
  destination?: string;
  /** Appended to the destination's URL, such as `/orders/17`. */
  path?: string;
  /** HTTP only: `POST` (the default), `PUT`, `PATCH`, `DELETE` or `GET`. */
  method?: string;
  /** HTTP only: additional request headers. The API never returns their values. */
  headers?: Record<string, string>;
  /**
   * HTTP only: secret for signing deliveries. Either `whsec_` followed by base64, or any other
   * string of up to 256 bytes. The API never returns it.
   */
  secret?: string;
  /** How long to wait for the receiver's response. Default: the server's setting (10 s). */
  timeout?: Duration;
  /**
   * UDP only: requires a reply datagram as acknowledgement. Without it, a lost datagram goes
   * undetected.
   */
  acknowledge?: boolean;
  /** HTTP without TLS only: uses HTTP/2 with prior knowledge (h2c). */
  http2?: boolean;
  /** HTTP only: follows redirects. By default, a redirect fails the attempt. */
  followRedirects?: boolean;
}

/** A stored callback, without its secret and header values. */
export interface CallbackDetails extends Omit<Callback, "secret" | "headers"> {
  headerNames?: string[];
}

/** Retry policy for failed attempts. */
export interface Retry {
  /**
   * Total number of attempts, 1 to 1,000. An occurrence that exhausts them becomes a dead letter.
   */
  attempts: number;
  /** How the delay between attempts grows. Default: `exponential`, which doubles it each time. */
  backoff?: Wire["Backoff"];
  /** Delay after the first attempt. Default: 1 s. */
  interval?: Duration;
  /** Maximum delay between attempts. Default: 1 hour. */
  intervalMax?: Duration;
  /**
   * Maximum random increase of a delay, in percent. Default: 20 for a callback with exponential
   * backoff, otherwise 0.
   */
  jitterPercent?: number;
}

/**
 * Rules for a schedule's due times. It is due at every time that matches `cron`, `every` or `at`
 * and is not excluded.
 */
export interface Timetable {
  /** A cron expression with five fields, or six if the first is seconds. `;` separates several. */
  cron?: string;
  /** An interval, counted from `start` or else from the creation of the schedule. */
  every?: Duration;
  /** Counts `every` from the Unix epoch plus this offset instead. */
  phase?: Duration;
  /** Explicit due times. */
  at?: readonly Instant[];
  /** Excludes the times that match this cron expression. `;` separates several. */
  exceptCron?: string;
  /** Excludes the due times of these other schedules of the same client. */
  exceptSchedules?: readonly string[];
  /** Excludes the dates in these named date lists, which an administrator maintains. */
  exceptDates?: readonly string[];
  /** IANA time zone, such as `Europe/Berlin`. Default: UTC. */
  zone?: string;
  /**
   * How to handle a fixed local time that a daylight saving transition skips. Default: `shift`,
   * which moves it to the end of the gap.
   */
  dstGap?: "shift" | "skip";
  /**
   * How to handle a fixed local time that occurs twice because of a daylight saving transition.
   * Default: `first`.
   */
  dstOverlap?: "first" | "both";
  /** Delays each occurrence by a deterministic offset of up to this duration. */
  spread?: Duration;
  /** Earliest due time. */
  start?: Instant;
  /** Latest due time. */
  until?: Instant;
  /** The schedule ends after this many due times. */
  count?: number;
  /** How to handle occurrences that could not start on time. See `NewTask.missed`. */
  missed?: Missed;
  /**
   * With `missed: "all"`: how many of the most recent missed occurrences to deliver. Default: 100.
   */
  missedMax?: number;
  /** How late an occurrence can start without counting as missed. */
  grace?: Duration;
  /**
   * What to do if an occurrence is due before the previous one has finished. Default: `buffer_one`,
   * which lets one occurrence wait.
   */
  overlap?: Overlap;
  /** With `overlap: "buffer_all"`: how many occurrences can wait. Default: 100. */
  bufferMax?: number;
}

/** Options for creating a task, job or run. */
export interface CreateOptions {
  /** Human-readable name that you can filter by. Up to 128 bytes; it need not be unique. */
  name?: string;
  /** Up to 16 labels that you can filter by. */
  labels?: Record<string, string>;
  /** Delay until the item is due. By default, it is due immediately. */
  delay?: Duration;
  /** Absolute due time, instead of `delay`. A time in the past is due immediately. */
  due?: Instant;
  /**
   * Repeating a request with the same idempotency key returns the original item. Default: a new
   * random one for each call. Set your own to deduplicate across calls and processes.
   */
  idempotencyKey?: string;
  /**
   * Your own name for the item, such as `order-17`. Methods accept `key:order-17` as its ID. At
   * most one unfinished item has the key, per client and per queue or workflow.
   */
  key?: string;
  /**
   * What to do if an unfinished item has the `key`. `keep` (the default) returns that item, and
   * `reject` fails with `Conflict`. `replace` replaces its content and due time. If it has already
   * started, it finishes, and a new item follows it.
   */
  onConflict?: OnConflict;
}

/** A task for `createTask` or `createTasks`. */
export interface NewTask extends CreateOptions {
  /** A string, bytes (`Uint8Array`, `Buffer`, `ArrayBuffer`), or any JSON value. */
  payload?: unknown;
  /**
   * Repeats the task at this interval. The first occurrence is one interval from now, unless
   * `delay` or `due` is set. For cron expressions, use `putSchedule`.
   */
  every?: Duration;
  /** With `every`: the task finishes after this many due times. */
  count?: number;
  /** With `every`: the latest time at which an occurrence can be due. */
  until?: Instant;
  /**
   * With `every`: how to handle occurrences that could not start on time. `once` (the default)
   * merges them into one delivery, `skip` drops them, and `all` delivers each.
   */
  missed?: Missed;
  /**
   * With `missed: "all"`: how many of the most recent missed occurrences to deliver. Default: 100.
   */
  missedMax?: number;
  /** With `every`: `allow` starts an occurrence even if the previous one is unfinished. */
  overlap?: "buffer_one" | "allow";
  /** Where to deliver the task. Required unless the client has a default callback. */
  callback?: string | Callback;
  /**
   * Retry policy. Default: the client's policy. If the client has none, a callback is retried for
   * 24 hours, or less for a recurring task.
   */
  retry?: Retry;
  /** URL that receives a copy of each dead letter. */
  deadLetters?: string;
  /**
   * Content type of the payload, sent to the receiver. With a JSON content type, a string payload
   * is encoded as a JSON string, while bytes are sent unchanged.
   */
  contentType?: string;
  /** Your own ID for relating the task to other work. It is sent to the receiver. */
  correlationId?: string;
  /** How long the server retains your `idempotencyKey`. Default: one day. */
  idempotencyTtl?: Duration;
}

/** Fields to update with `updateTask`. Omitted fields keep their values. */
export interface TaskUpdate {
  payload?: unknown;
  contentType?: string;
  /** Delay from now until the next occurrence. Later ones follow at the task's interval. */
  delay?: Duration;
  /** Absolute due time of the next occurrence, instead of `delay`. */
  due?: Instant;
  /** Replaces the task's entire callback, including its secret and headers. */
  callback?: string | Callback;
  retry?: Retry;
  /** URL that receives a copy of each dead letter. An empty string turns the copies off. */
  deadLetters?: string;
}

/** The filter fields that tasks, jobs and runs share. */
export interface CommonFilter {
  /** Selects items that have succeeded, failed or been cancelled, or the others. Default: both. */
  finished?: boolean;
  /** The exact name. */
  name?: string;
  namePrefix?: string;
  /** One or more of `key=value` or `key=prefix*`. An item must match all of them. */
  label?: string | readonly string[];
  key?: string;
  /** Name of the client that owns the item. */
  client?: string;
}

/** A task must match all fields that are set. */
export interface TaskFilter extends CommonFilter {
  state?: TaskState;
  recurring?: boolean;
  dueAfter?: Instant;
  dueBefore?: Instant;
  /** Starts a list at this due time. Not available for bulk changes or lists ordered by name. */
  at?: Instant;
  /** Substring of the name. */
  namePart?: string;
  /** Prefix of the callback URL. A password in the URL is ignored. */
  callback?: string;
}

export interface DeadLetterFilter {
  client?: string;
  /** Task ID. */
  task?: string;
  /** `failedAfter` and `failedBefore` filter by when the occurrence became a dead letter. */
  failedAfter?: Instant;
  failedBefore?: Instant;
  /** Failure class of the last attempt, such as `refused` or `timeout`. */
  class?: string;
  /** Error message of the last attempt. Numbers and IDs in it match any others. */
  error?: string;
  /** Exact callback URL. */
  callback?: string;
  /** Exact task name. */
  name?: string;
  namePrefix?: string;
}

/** An event must match all fields that are set. */
export interface EventFilter {
  /** One or more event kinds. An event must have one of them. */
  event?: EventKind | readonly EventKind[];
  /** Name of the client that owns the task. */
  client?: string;
  /** A task ID, or `@` followed by a schedule name. */
  task?: string;
  /** Task labels, in the same format as `TaskFilter.label`. */
  label?: string | readonly string[];
}

/** Result of creating a task, job or run. A quorum of nodes has it on disk. */
export interface Created {
  id: string;
  /** `undefined` if the request repeats one whose task is no longer retained. */
  state: State | undefined;
  due: Date | undefined;
  /**
   * True if this item already had the `key` or `idempotencyKey`, so nothing was stored. That
   * includes an item that this call created before the client retried a lost response.
   */
  duplicate: boolean;
  /** True if the item replaced or follows another one with the same `key`. */
  replaced: boolean;
}

/** A new due time for a job or run. */
export type Reschedule = { delay: Duration } | { due: Instant };

/** Result of `updateJob` or `updateRun`. */
export interface Rescheduled {
  due: Date;
}

/** Result of cancelling a task, job or run. */
export interface Cancelled {
  /** `cancelled`, or `running` until a job's worker has stopped or a run has cleaned up. */
  state: State;
  /** True if an attempt or step may still be executing, or may have been delivered. */
  inFlight: boolean;
}

/** Result of retrying a task, job or run. */
export interface Retried {
  state: State;
  due: Date;
}

/** The progress of cancelling or retrying all items that match a filter. */
export interface BulkChange {
  id: string;
  client: string;
  /** `tasks`, `jobs` or `runs`. */
  resource: string;
  action: string;
  dryRun: boolean;
  /** `running`, then `done`, `stopped` or `failed`. */
  state: string;
  /** Matching items that needed the action. This is the result of a dry run. */
  found: number;
  done: number;
  /** Items that finished between being found and being changed. */
  notFound: number;
  /** Items that were not changed because an attempt may be in flight. */
  tooLate: number;
  /** Items that were not changed because of a quota or a conflict. */
  rejected: number;
  started: Date;
  updated: Date;
  /** Why the bulk change failed or is stalled. */
  error: string | undefined;
}

/** Result of `triggerTask` or `triggerSchedule`. */
export interface Triggered {
  /** ID of the triggered task or, if it is recurring, of a new task with the same payload. */
  id: string;
  due: Date;
}

/** Why an attempt failed. */
export interface Failure {
  /** Failure class, such as `refused`, `timeout` or `bad_status`. */
  class: string;
  error: string;
  at: Date | undefined;
  httpStatus: number | undefined;
  /** The first 1,024 bytes of an HTTP receiver's response. */
  responseBody: string | undefined;
}

/** One try to deliver an occurrence. See `Failure` for the fields of a failed attempt. */
export interface TaskAttempt {
  /** Occurrence number, starting at 0. */
  occurrence: number;
  /** Attempt number, starting at 1. */
  attempt: number;
  /** `running`, `succeeded`, `failed` or `cancelled`. */
  state: TaskState;
  started: Date | undefined;
  ended: Date | undefined;
  class: string | undefined;
  error: string | undefined;
  httpStatus: number | undefined;
  responseBody: string | undefined;
}

/** The payload, metadata and delivery settings of a task, schedule or dead letter. */
export interface TaskContent {
  /** A string, a `Uint8Array`, or a parsed JSON value. */
  payload: any;
  contentType: string | undefined;
  correlationId: string | undefined;
  /** W3C Trace Context header of the request that created the task. */
  traceparent: string | undefined;
  name: string | undefined;
  labels: Record<string, string>;
  callback: CallbackDetails | undefined;
  /** The job that a schedule submits. */
  job: JobTemplate | undefined;
  retry: Retry | undefined;
}

/** Snapshot of a task. A finished task has no payload. */
export interface Task extends TaskContent {
  id: string;
  client: string;
  state: TaskState;
  key: string | undefined;
  created: Date;
  ended: Date | undefined;
  /** True if the task is a named schedule. */
  schedule: boolean;
  /** Increases with each change. Pass it to `updateTask` as `expectedVersion`. */
  version: number;
  /** Next due time, or `undefined` while paused. */
  due: Date | undefined;
  firstDue: Date;
  every: string | undefined;
  /** Set if the task is a schedule. */
  timetable: Timetable | undefined;
  pauseNote: string | undefined;
  missed: Missed | undefined;
  overlap: Overlap | undefined;
  count: number | undefined;
  until: Date | undefined;
  /** The next occurrence, numbered from 0. */
  occurrence: number;
  /** The next or in-flight attempt, numbered from 1. */
  attempt: number;
  deadLetters: string | undefined;
  /** Why the last attempt failed. */
  lastFailure: Failure | undefined;
}

/** Result of `updateTask`. */
export interface Updated {
  version: number;
  /** Due time after the change, or `undefined` while paused. */
  due: Date | undefined;
}

/** Result of pausing or resuming a task. */
export interface Paused {
  paused: boolean;
  /** Next due time, or `undefined` while paused. */
  due: Date | undefined;
  /** An attempt that may still be in flight although the task is paused, numbered from 1. */
  attemptInFlight: number | undefined;
}

/** A task history entry: the outcome of one occurrence, or of several consecutive ones. */
export interface Occurrence {
  /** Occurrence number, starting at 0. */
  occurrence: number;
  /** Number of consecutive occurrences that this entry covers, starting at `occurrence`. */
  count: number;
  outcome: Outcome;
  /**
   * Why the occurrence was skipped, merged or cancelled, such as `missed`, `overlap` or `paused`.
   */
  reason: string | undefined;
  due: Date;
  /** Due time of the last occurrence, if the entry covers several. */
  lastDue: Date | undefined;
  /** How long the timetable's `spread` delayed this occurrence. */
  spread: string | undefined;
  /** When the first attempt was dispatched. */
  fired: Date | undefined;
  ended: Date;
  attempts: number;
  failure: Failure | undefined;
}

/**
 * An occurrence that exhausted its attempts. It is retained until it is replayed or deleted, or its
 * retention expires.
 */
export interface DeadLetter extends TaskContent {
  id: string;
  /** ID of the task that the occurrence belonged to. */
  task: string;
  client: string;
  occurrence: number;
  due: Date;
  /** When the occurrence became a dead letter. */
  failed: Date;
  attempts: number;
  /** Why the last attempt failed. */
  failure: Failure | undefined;
  /** URL that receives a copy of the dead letter. */
  destination: string | undefined;
  /** Delivery status of that copy. */
  copy: string | undefined;
}

export interface Replayed {
  /** ID of the dead letter, which no longer exists. */
  id: string;
  /**
   * ID of the new task, which delivers the occurrence under the original task's ID. `undefined` if
   * the dead letter was not found.
   */
  task: string | undefined;
}

/**
 * An event about a task, a job, a workflow run, a worker, a node, or a node's leadership of a
 * shard.
 */
export interface Event {
  /** Pass it as `after` to `events` or `listEvents` to resume after this event. */
  id: string;
  kind: EventKind;
  at: Date;
  /** The node that reported the event. */
  node: number;
  /**
   * Number of events that this one stands for, normally 1. When a client causes too many events to
   * report individually, the excess events of each kind are merged into one summary event per
   * second. A summary has no `task`, `shard`, `worker` or `aboutNode`.
   */
  count: number;
  task: string | undefined;
  client: string | undefined;
  name: string | undefined;
  labels: Record<string, string>;
  /** Occurrence number, starting at 0. */
  occurrence: number | undefined;
  /** Attempt number, starting at 1. */
  attempt: number | undefined;
  due: Date | undefined;
  /** Why the attempt failed. */
  failure: string | undefined;
  /** The correlation ID of the affected job. */
  correlationId: string | undefined;
  /** The shard that the node started or stopped leading, or `undefined` for the system shard. */
  shard: number | undefined;
  /** The node that went up or down. */
  aboutNode: number | undefined;
  /** The worker that came up or was declared dead. */
  worker: string | undefined;
}

/** One page of the events that a node retains. */
export interface EventPage {
  /** Oldest first. */
  events: Event[];
  /** Pass it as `after` to get the next page. */
  next: string;
}

type Maybe<T> = T | null | undefined;

export function parseTime(wire: string | number): Date {
  return new Date(wire);
}

export function mapOptional<T, U>(wire: Maybe<T>, convert: (wire: T) => U): U | undefined {
  return wire === null || wire === undefined ? undefined : convert(wire);
}

/** Converts the top-level keys from snake_case to camelCase, and drops `null` values. */
export function camelCaseKeys<T>(wire: object): T {
  const camel = (name: string) => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(wire).flatMap(([name, value]) => (value === null ? [] : [[camel(name), value]]))) as T;
}

export function parseFailure(wire: Wire["AttemptFailure"]): Failure {
  return {
    class: wire.class,
    error: wire.error,
    at: mapOptional(wire.at, parseTime),
    httpStatus: wire.http_status ?? undefined,
    responseBody: wire.response_body,
  };
}

export function parseTaskAttempt(wire: Wire["TaskAttempt"]): TaskAttempt {
  return {
    occurrence: wire.occurrence,
    attempt: wire.attempt,
    state: wire.state,
    started: mapOptional(wire.started, parseTime),
    ended: mapOptional(wire.ended, parseTime),
    class: wire.class,
    error: wire.error,
    httpStatus: wire.http_status ?? undefined,
    responseBody: wire.response_body,
  };
}

export function parseRetry({ interval_max, jitter_percent, ...wire }: Wire["RetryPolicy"]): Retry {
  return { ...wire, ...(interval_max && { intervalMax: interval_max }), jitterPercent: jitter_percent ?? 0 };
}

function parseJobTemplate({ payload_base64, resources, ...wire }: Wire["JobTemplate"]): JobTemplate {
  const payload = mapOptional(payload_base64, fromBase64) ?? wire.payload;
  return { ...camelCaseKeys<JobTemplate>(wire), payload, resources: mapOptional(resources, camelCaseKeys<object>) };
}

export function parseTaskContent(wire: Wire["Task"] | Wire["Schedule"] | Wire["DeadLetter"]): TaskContent {
  return {
    payload: mapOptional(wire.payload_base64, fromBase64) ?? wire.payload,
    contentType: wire.content_type ?? undefined,
    correlationId: wire.correlation_id ?? undefined,
    traceparent: wire.traceparent ?? undefined,
    name: wire.name,
    labels: wire.labels,
    callback: mapOptional(wire.callback, camelCaseKeys<CallbackDetails>),
    job: mapOptional(wire.job, parseJobTemplate),
    retry: mapOptional(wire.retry, parseRetry),
  };
}

export function parseCreated(wire: Wire["TaskCreated"] | Wire["JobCreated"] | Wire["RunCreated"]): Created {
  const { id, state, due, duplicate, replaced } = wire;
  return { id, state: state ?? undefined, due: mapOptional(due, parseTime), duplicate, replaced };
}

export function parseRescheduled(wire: Wire["Rescheduled"]): Rescheduled {
  return { due: parseTime(wire.due) };
}

export function parseCancelled(wire: Wire["TaskCancelled"] | Wire["JobCancelled"] | Wire["RunCancelled"]): Cancelled {
  return { state: wire.state, inFlight: wire.in_flight };
}

export function parseRetried(wire: Wire["TaskRetried"] | Wire["JobRetried"] | Wire["RunRetried"]): Retried {
  return { state: wire.state, due: parseTime(wire.due) };
}

export function parseBulkChange({ dry_run, not_found, too_late, started, updated, error, ...wire }: Wire["BulkChange"]): BulkChange {
  const times = { started: parseTime(started), updated: parseTime(updated) };
  return { ...wire, ...times, dryRun: dry_run, notFound: not_found, tooLate: too_late, error: error ?? undefined };
}

export function parseTriggered(wire: Wire["TriggerResult"]): Triggered {
  return { id: wire.id, due: parseTime(wire.due) };
}

export function parseTask(wire: Wire["Task"]): Task {
  return {
    id: wire.id,
    client: wire.client,
    state: wire.state,
    key: wire.key,
    created: parseTime(wire.created),
    ended: mapOptional(wire.ended, parseTime),
    schedule: wire.schedule ?? false,
    version: wire.version,
    due: mapOptional(wire.due, parseTime),
    firstDue: parseTime(wire.first_due),
    every: wire.every ?? undefined,
    timetable: mapOptional(wire.timetable, camelCaseKeys<Timetable>),
    pauseNote: wire.pause_note ?? undefined,
    missed: wire.missed ?? undefined,
    overlap: wire.overlap ?? undefined,
    count: wire.count ?? undefined,
    until: mapOptional(wire.until, parseTime),
    occurrence: wire.occurrence,
    attempt: wire.attempt,
    deadLetters: wire.dead_letters ?? undefined,
    lastFailure: mapOptional(wire.last_failure, parseFailure),
    ...parseTaskContent(wire),
  };
}

export function parseUpdated(wire: Wire["TaskUpdated"]): Updated {
  return { version: wire.version, due: mapOptional(wire.due, parseTime) };
}

export function parsePaused(wire: Wire["PauseResult"]): Paused {
  return { paused: wire.paused, due: mapOptional(wire.due, parseTime), attemptInFlight: wire.attempt_in_flight ?? undefined };
}

export function parseOccurrence(wire: Wire["Occurrence"]): Occurrence {
  return {
    occurrence: wire.occurrence,
    count: wire.count,
    outcome: wire.outcome,
    due: parseTime(wire.due),
    reason: wire.reason ?? undefined,
    lastDue: mapOptional(wire.last_due, parseTime),
    spread: wire.spread ?? undefined,
    fired: mapOptional(wire.fired, parseTime),
    ended: parseTime(wire.ended),
    attempts: wire.attempts,
    failure: mapOptional(wire.failure, parseFailure),
  };
}

export function parseDeadLetter(wire: Wire["DeadLetter"]): DeadLetter {
  return {
    id: wire.id,
    task: wire.task,
    client: wire.client,
    occurrence: wire.occurrence,
    due: parseTime(wire.due),
    failed: parseTime(wire.failed),
    attempts: wire.attempts,
    failure: mapOptional(wire.failure, parseFailure),
    destination: wire.destination,
    copy: wire.copy,
    ...parseTaskContent(wire),
  };
}

export function parseReplayed(wire: Wire["ReplayedDeadLetter"]): Replayed {
  return { id: wire.id, task: wire.task ?? undefined };
}

export function parseEvent(wire: Wire["Event"]): Event {
  return {
    id: wire.id,
    kind: wire.event,
    at: parseTime(wire.at),
    node: wire.node,
    count: wire.count,
    task: wire.task,
    client: wire.client,
    name: wire.name,
    labels: wire.labels ?? {},
    occurrence: wire.occurrence ?? undefined,
    attempt: wire.attempt ?? undefined,
    due: mapOptional(wire.due, parseTime),
    failure: wire.failure,
    correlationId: wire.correlation_id,
    shard: wire.shard ?? undefined,
    aboutNode: wire.about_node ?? undefined,
    worker: wire.worker,
  };
}
