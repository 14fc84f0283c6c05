import { fromBase64 } from "./bytes.js";
import type { components } from "./openapi.js";
import { type Duration, type Instant, toMillis } from "./times.js";

type Wire = components["schemas"];

export type State = Wire["State"];
export type Missed = Wire["Missed"];
export type Outcome = Wire["Outcome"];
export type EventKind = Wire["EventKind"];

/** Where and how a task is delivered. */
export interface Callback {
  /**
   * Must start with `http://`, `https://`, `grpc://`, `tcp://`, `udp://`, `queue://` or
   * `workflow://`.
   */
  url: string;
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
 * Rules for a task's due times. The task is due at every time that matches `cron`, `every` or `at`
 * and is not excluded.
 */
export interface Timetable {
  /** Cron expressions with five fields, or six if the first is seconds. */
  cron?: string | readonly string[];
  /**
   * Intervals counted from `start`. An interval with a `phase` is instead aligned to the Unix epoch
   * plus that offset.
   */
  every?: readonly { interval: Duration; phase?: Duration }[];
  /** Explicit due times. */
  at?: readonly Instant[];
  /** Excludes the times that match these cron expressions. */
  exceptCron?: readonly string[];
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
  end?: Instant;
  /** The task finishes after this many due times. */
  count?: number;
  /** How to handle occurrences that could not start on time. See `ScheduleOptions.missed`. */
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
  overlap?: "buffer_one" | "skip" | "buffer_all" | "allow" | "cancel_previous";
  /** With `overlap: "buffer_all"`: how many occurrences can wait. Default: 100. */
  bufferMax?: number;
}

/** Timing, delivery and metadata options shared by tasks and schedules. */
export interface ScheduleOptions {
  /** Delay until the task is due. Without any timing option, the task is due immediately. */
  delay?: Duration;
  /** Absolute due time, instead of `delay`. A time in the past is due immediately. */
  due?: Instant;
  /**
   * Repeats the task at this interval. The first occurrence is one interval from now, unless
   * `delay` or `due` is set.
   */
  every?: Duration;
  /** Cron expression, instead of `every`. Options marked "With `every`" also apply to `cron`. */
  cron?: string;
  /** Time zone for `cron`. Default: UTC. */
  zone?: string;
  /**
   * Advanced timing, such as several cron expressions, exclusions or a spread. Replaces all other
   * timing options.
   */
  timetable?: Timetable;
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
  /**
   * With `every`: starts an occurrence even if the previous one is still in flight or being
   * retried.
   */
  overlap?: boolean;
  /** Where to deliver the task. Required unless the client has a default callback. */
  callback?: Callback;
  /**
   * Retry policy. Default: the client's policy. If the client has none, a callback is retried for
   * 24 hours, or less for a recurring task.
   */
  retry?: Retry;
  /** URL that receives a copy of each dead letter. */
  deadLetters?: string;
  /** Up to 16 labels that you can filter by. */
  labels?: Record<string, string>;
  /**
   * Content type of the payload, sent to the receiver. With a JSON content type, a string payload
   * is encoded as a JSON string, while bytes are sent unchanged.
   */
  contentType?: string;
  /** Your own ID for relating the task to other work. It is sent to the receiver. */
  correlationId?: string;
}

/** `ScheduleOptions` plus the options that do not apply to named schedules. */
export interface TaskOptions extends ScheduleOptions {
  /** Human-readable name that you can filter by. Up to 128 bytes; it need not be unique. */
  name?: string;
  /**
   * Requests with the same key return the same task. Default: a new random key for each call. Set
   * your own to deduplicate across calls and processes.
   */
  idempotencyKey?: string;
  /** How long the server retains your `idempotencyKey`. Default: one day. */
  idempotencyTtl?: Duration;
}

/** One task in a `scheduleMany` call. */
export interface NewTask extends TaskOptions {
  /** A string, bytes (`Uint8Array`, `Buffer`, `ArrayBuffer`), or any JSON value. */
  payload: unknown;
}

/** Fields to update with `changeTask`. Omitted fields keep their values. */
export interface TaskChange {
  payload?: unknown;
  contentType?: string;
  /** Delay from now until the next occurrence. Later ones follow at the task's interval. */
  delay?: Duration;
  /** Absolute due time of the next occurrence, instead of `delay`. */
  due?: Instant;
  /** Replaces the task's entire callback, including its secret. */
  callback?: Callback;
  retry?: Retry;
  /** URL that receives a copy of each dead letter. An empty string turns the copies off. */
  deadLetters?: string;
}

/** A task must match all fields that are set. */
export interface TaskFilter {
  /** Name of the client that owns the task. */
  client?: string;
  state?: State;
  recurring?: boolean;
  dueAfter?: Instant;
  dueBefore?: Instant;
  /** Starts the list at this due time. Does not apply to lists ordered by name. */
  at?: Instant;
  /** Name prefix. Orders the results by name. */
  name?: string;
  /** Substring of the name. Orders the results by name. */
  namePart?: string;
  /** One or more of `key=value` or `key=prefix*`. A task must match all of them. */
  label?: string | readonly string[];
  /** Prefix of the callback URL. A password in the URL is ignored. */
  callback?: string;
}

export interface DeadLetterFilter {
  client?: string;
  /** Task ID. */
  task?: string;
  /** `diedAfter` and `diedBefore` filter by when the occurrence became a dead letter. */
  diedAfter?: Instant;
  diedBefore?: Instant;
  /** Failure class of the last attempt, such as `refused` or `timeout`. */
  class?: string;
  /** Exact callback URL. */
  callback?: string;
  /** Name prefix. */
  name?: string;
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

/** Result of `schedule`. A quorum of nodes has the task on disk. */
export interface Scheduled {
  id: string;
  due: Date;
  /** True if a task with this idempotency key already existed, so this call stored nothing. */
  duplicate: boolean;
}

/** Result of `putSchedule`. A quorum of nodes has the schedule on disk. */
export interface SchedulePut {
  /** ID of the task that now implements the schedule. */
  id: string;
  /** Next due time, or `undefined` while paused. */
  due: Date | undefined;
  /** `none` means that an identical schedule already existed. */
  change: Wire["Change"];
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
  text: string;
  at: Date | undefined;
}

/** The payload, metadata and delivery settings that tasks and dead letters have in common. */
interface TaskContent {
  /** A string, a `Uint8Array`, or a parsed JSON value. */
  payload: any;
  contentType: string | undefined;
  correlationId: string | undefined;
  /** W3C Trace Context header of the request that scheduled the task. */
  traceparent: string | undefined;
  name: string | undefined;
  labels: Record<string, string>;
  /**
   * Where the task is delivered. You can pass this value as the `callback` option, but it lacks
   * `secret`, which the API never returns.
   */
  callback: Callback | undefined;
  retry: Retry | undefined;
}

/** Snapshot of a task. */
export interface Task extends TaskContent {
  id: string;
  client: string;
  state: State;
  /** True if the task is a named schedule. */
  schedule: boolean;
  /** Increases with each change. Pass it to `changeTask` as `expectedVersion`. */
  version: number;
  /** Next due time, or `undefined` while paused. */
  due: Date | undefined;
  firstDue: Date;
  /** Interval in milliseconds. */
  every: number | undefined;
  /**
   * Timing rules, also set for a task created with `cron`. You can pass this value as the
   * `timetable` option.
   */
  timetable: Timetable | undefined;
  pauseNote: string | undefined;
  missed: Missed | undefined;
  overlap: boolean;
  count: number | undefined;
  until: Date | undefined;
  /** The next occurrence, numbered from 0. */
  occurrence: number;
  /** The next or in-flight attempt, numbered from 1. */
  attempt: number;
  deadLetters: string | undefined;
  /** Why the previous attempt failed. Set while the occurrence is being retried. */
  lastFailure: Failure | undefined;
}

/** Result of `changeTask`. */
export interface Changed {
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
  /** Milliseconds by which the timetable's `spread` delayed this occurrence. */
  spread: number | undefined;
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
  died: Date;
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
   * second. A summary has no `task`, `group`, `worker` or `aboutNode`.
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
  /**
   * The Raft group that the node started or stopped leading: the shard number plus 1, or 0 for the
   * system shard.
   */
  group: number | undefined;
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

function parseFailure(wire: Wire["AttemptFailure"]): Failure {
  return { class: wire.class, text: wire.text, at: mapOptional(wire.at, parseTime) };
}

function parseCallback({ follow_redirects, ...wire }: Wire["Callback"]): Callback {
  return { ...wire, ...(follow_redirects && { followRedirects: true }) } as Callback;
}

export function parseRetry({ interval_max, jitter_percent, ...wire }: Wire["Retry"]): Retry {
  return { ...wire, ...(interval_max && { intervalMax: interval_max }), jitterPercent: jitter_percent ?? 0 };
}

function parseTimetable(wire: object): Timetable {
  const camel = (name: string) => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(wire).map(([name, value]) => [camel(name), value]));
}

function parseTaskContent(wire: Wire["Task"] | Wire["DeadLetter"]): TaskContent {
  return {
    payload: mapOptional(wire.payload_base64, fromBase64) ?? wire.payload,
    contentType: wire.content_type ?? undefined,
    correlationId: wire.correlation_id ?? undefined,
    traceparent: wire.traceparent ?? undefined,
    name: wire.name,
    labels: wire.labels,
    callback: mapOptional(wire.callback, parseCallback),
    retry: mapOptional(wire.retry, parseRetry),
  };
}

export function parseScheduled(wire: Wire["Registered"]): Scheduled {
  return { id: wire.id, due: parseTime(wire.due), duplicate: wire.duplicate };
}

export function parseSchedulePut(wire: Wire["Put"]): SchedulePut {
  return { id: wire.id, due: mapOptional(wire.due, parseTime), change: wire.change };
}

export function parseTriggered(wire: Wire["Triggered"]): Triggered {
  return { id: wire.id, due: parseTime(wire.due) };
}

export function parseTask(wire: Wire["Task"]): Task {
  return {
    id: wire.id,
    client: wire.client,
    state: wire.state,
    schedule: wire.schedule ?? false,
    version: wire.version,
    due: mapOptional(wire.due, parseTime),
    firstDue: parseTime(wire.first_due),
    every: mapOptional(wire.every, toMillis),
    timetable: mapOptional(wire.timetable, parseTimetable),
    pauseNote: wire.pause_note ?? undefined,
    missed: wire.missed ?? undefined,
    overlap: wire.overlap ?? false,
    count: wire.count ?? undefined,
    until: mapOptional(wire.until, parseTime),
    occurrence: wire.occurrence,
    attempt: wire.attempt,
    deadLetters: wire.dead_letters ?? undefined,
    lastFailure: mapOptional(wire.last_failure, parseFailure),
    ...parseTaskContent(wire),
  };
}

export function parseChanged(wire: Wire["Changed"]): Changed {
  return { version: wire.version, due: mapOptional(wire.due, parseTime) };
}

export function parsePaused(wire: Wire["Paused"]): Paused {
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
    spread: mapOptional(wire.spread, toMillis),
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
    died: parseTime(wire.died),
    attempts: wire.attempts,
    failure: mapOptional(wire.failure, parseFailure),
    destination: wire.destination,
    copy: wire.copy,
    ...parseTaskContent(wire),
  };
}

export function parseReplayed(wire: Wire["ReplayedLetter"]): Replayed {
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
    group: wire.group ?? undefined,
    aboutNode: wire.about_node ?? undefined,
    worker: wire.worker,
  };
}
