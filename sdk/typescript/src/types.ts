import { fromBase64 } from "./bytes.js";
import type { components } from "./openapi.js";
import { type Duration, type Instant, millisecondsOf } from "./times.js";

type Wire = components["schemas"];

export type State = Wire["State"];
export type Missed = Wire["Missed"];
export type Outcome = Wire["Outcome"];
export type EventKind = Wire["EventKind"];

/** Where a task goes when it is due. */
export interface Callback {
  /** Begins with `http://`, `https://`, `grpc://`, `tcp://`, `udp://` or `queue://`. */
  url: string;
  /** HTTP only: deliveries are signed with it. `whsec_` and base64, or any other text of up to 256 bytes. Never shown again. */
  secret?: string;
  /** How long the receiver may take to answer; what the node is set to (10 s) unless it is said. */
  timeout?: Duration;
  /** UDP only: an answering datagram acknowledges. Without it nobody knows whether a datagram arrived. */
  acknowledge?: boolean;
  /** HTTP without TLS only: speak HTTP/2 from the start. */
  http2?: boolean;
  /** HTTP only. Without it, a redirect is a failed attempt. */
  followRedirects?: boolean;
}

/** How often a delivery is tried. */
export interface Retry {
  /** In all, 1 to 1,000. When the last one fails, it becomes a dead letter. */
  attempts: number;
  /** How pauses grow; `exponential`, which doubles them, unless it is said. */
  backoff?: Wire["Backoff"];
  /** The pause after the first attempt; a second unless it is said. */
  interval?: Duration;
  /** No pause is longer; an hour unless it is said. */
  intervalMax?: Duration;
  /** Maximum random increase of a delay. Default: 20 for exponential callback retries, else 0. */
  jitterPercent?: number;
}

/** Due at every instant that `cron`, `every` or `at` names and no exclusion does. */
export interface Timetable {
  /** Five fields, or six with seconds first. */
  cron?: string | readonly string[];
  /** Intervals from the start; with a `phase`, from 1970. */
  every?: readonly { interval: Duration; phase?: Duration }[];
  at?: readonly Instant[];
  exceptCron?: readonly string[];
  /** Names of other schedules of yours. */
  exceptSchedules?: readonly string[];
  /** Names of date lists, which an administrator keeps. */
  exceptDates?: readonly string[];
  /** Like `Europe/Berlin`; UTC unless given. */
  zone?: string;
  /** For a fixed time that the clocks jump over; `shift`, to the end of the gap, unless given. */
  dstGap?: "shift" | "skip";
  /** For a fixed time that the clocks show twice; `first` unless given. */
  dstOverlap?: "first" | "both";
  /** Each occurrence starts up to so much later. */
  spread?: Duration;
  start?: Instant;
  end?: Instant;
  count?: number;
  missed?: Missed;
  missedMax?: number;
  /** Lateness up to which an occurrence is not missed. */
  grace?: Duration;
  /** For an instant at which the occurrence before has not ended; `buffer_one` unless given. */
  overlap?: "buffer_one" | "skip" | "buffer_all" | "allow" | "cancel_previous";
  bufferMax?: number;
}

/** When something is due, where it goes, and what else there is to say about it. */
export interface ScheduleOptions {
  /** Due so long from now. Without this, `due` and `every`, it is due at once. */
  delay?: Duration;
  /** Due then, instead of `delay`. One that has passed is due at once. */
  due?: Instant;
  /** Comes back again and again, so far apart. The first time is one interval from now, unless `delay` or `due` says when. */
  every?: Duration;
  /** A cron line, instead of `every`, and with the same options. */
  cron?: string;
  /** With `cron`: its time zone; UTC unless given. */
  zone?: string;
  /** Several lines, exclusions, a spread and more, instead of all other options about time. */
  timetable?: Timetable;
  /** With `every`: ends after so many due instants. */
  count?: number;
  /** With `every`: no occurrence is due later. */
  until?: Instant;
  /**
   * With `every`: what becomes of due instants at which it could not start. They are run as one (`once`, unless it is said),
   * left out (`skip`), or each is run (`all`).
   */
  missed?: Missed;
  /** With `missed` of `all`: the latest so many of them; 100 unless it is said. */
  missedMax?: number;
  /** With `every`: an occurrence starts even if the one before is still out or being retried. */
  overlap?: boolean;
  /** Where it goes; needed unless the client is registered with one. */
  callback?: Callback;
  /** Default: the client's policy, else the server's (24 h for a callback, less if it recurs). */
  retry?: Retry;
  /** A URL that gets a copy when every attempt has failed. */
  deadLetters?: string;
  /** To find it again; up to 16. */
  labels?: Record<string, string>;
  /** Of the payload, told to the receiver. With one of JSON, a string becomes a JSON string; bytes are sent as they are. */
  contentType?: string;
  /** By which you know what the task belongs to; told to the receiver. */
  correlationId?: string;
}

/** What a task can have that is not a schedule, besides. */
export interface TaskOptions extends ScheduleOptions {
  /** For people, and to find it again; need not be unique. Up to 128 bytes. */
  name?: string;
  /**
   * The same key gives the same task, however often it is sent. The client makes up one for each call; one of your own holds
   * across calls and processes.
   */
  idempotencyKey?: string;
  /** How long your key is remembered; a day unless it is said. */
  idempotencyTtl?: Duration;
}

/** One of many that are scheduled together. */
export interface NewTask extends TaskOptions {
  /** A string, bytes (a `Uint8Array`, `Buffer`, `ArrayBuffer`), or anything that JSON can say. */
  payload: unknown;
}

/** What is to be different; the rest stays as it is. */
export interface TaskChange {
  payload?: unknown;
  contentType?: string;
  /** The next occurrence is due so long from now; those after it follow at the task's interval. */
  delay?: Duration;
  /** It is due then, instead of `delay`. */
  due?: Instant;
  /** Takes the place of the task's own as a whole, its secret included. */
  callback?: Callback;
  retry?: Retry;
  /** An empty text: no copies any more. */
  deadLetters?: string;
}

/** All that is given must be true of a task. */
export interface TaskFilter {
  /** Those of one client, by its name. */
  client?: string;
  state?: State;
  recurring?: boolean;
  dueAfter?: Instant;
  dueBefore?: Instant;
  /** The list begins with what is due then; not in the order of names. */
  at?: Instant;
  /** How their names begin; then they come in the order of their names. */
  name?: string;
  /** What their names have in them; then they come in the order of their names. */
  namePart?: string;
  /** `key=value`, or `key=begin*` for how the value begins. Of several, a task has all. */
  label?: string | readonly string[];
  /** How the URLs begin that they go to; passwords in them do not count. */
  callback?: string;
}

export interface DeadLetterFilter {
  client?: string;
  /** Those of one task. */
  task?: string;
  diedAfter?: Instant;
  diedBefore?: Instant;
  /** How the last attempt failed, such as `refused` or `timeout`. */
  class?: string;
  /** The exact URL of their callback. */
  callback?: string;
  /** How their names begin. */
  name?: string;
}

/** All that is given must be true of an event. */
export interface EventFilter {
  /** What has happened; of several, one of them. */
  event?: EventKind | readonly EventKind[];
  /** To tasks of one client, by its name. */
  client?: string;
  /** To one task, by its id; or `@` and the name of a schedule. */
  task?: string;
  /** As in a `TaskFilter`. */
  label?: string | readonly string[];
}

/** A task that a majority of the nodes has on disk. */
export interface Scheduled {
  id: string;
  due: Date;
  /** It was there already, under the same idempotency key; nothing of this call was stored. */
  duplicate: boolean;
}

/** A schedule that a majority of the nodes has on disk. */
export interface SchedulePut {
  /** Of the task that has the name now. */
  id: string;
  /** When it is due next; `undefined` while it is paused. */
  due: Date | undefined;
  /** `none`: it was there already, as it is. */
  change: Wire["Change"];
}

/** What is due now. */
export interface Triggered {
  /** The task itself, or, if that comes back again and again, another one that carries the same. */
  id: string;
  due: Date;
}

/** Why an attempt failed. */
export interface Failure {
  /** Such as `refused`, `timeout` or `bad_status`. */
  class: string;
  text: string;
  at: Date | undefined;
}

/** A payload as it was given, and what was said of it. */
interface Given {
  /** A string, a `Uint8Array`, or what JSON says. */
  payload: any;
  contentType: string | undefined;
  correlationId: string | undefined;
  /** The trace and span in which it was scheduled. */
  traceparent: string | undefined;
  name: string | undefined;
  labels: Record<string, string>;
  /** As it can be given again, but for its secret, which is never shown. */
  callback: Callback | undefined;
  retry: Retry | undefined;
}

/** A task as it stands now. */
export interface Task extends Given {
  id: string;
  client: string;
  state: State;
  /** It is its client's schedule of this name. */
  schedule: boolean;
  /** Grows with each change; for `expectedVersion`. */
  version: number;
  /** When it is due next; `undefined` while it is paused. */
  due: Date | undefined;
  firstDue: Date;
  /** Milliseconds. */
  every: number | undefined;
  /** As it can be given again. */
  timetable: Timetable | undefined;
  pauseNote: string | undefined;
  missed: Missed | undefined;
  overlap: boolean;
  count: number | undefined;
  until: Date | undefined;
  /** The occurrence that is due next, counted from 0. */
  occurrence: number;
  /** The attempt that comes next or is out now, counted from 1. */
  attempt: number;
  deadLetters: string | undefined;
  /** Why the attempt before failed, while it is retried. */
  lastFailure: Failure | undefined;
}

export interface Changed {
  version: number;
  /** When it is due now; `undefined` while it is paused. */
  due: Date | undefined;
}

/** A task that was paused or resumed. */
export interface Paused {
  paused: boolean;
  /** When it is due next; `undefined` while it is paused. */
  due: Date | undefined;
  /** An attempt that may be out, counted from 1, though the task is paused. */
  attemptOut: number | undefined;
}

/** What became of a due instant, or of several in a row. */
export interface Occurrence {
  /** Counted from 0. */
  occurrence: number;
  /** So many due instants, from that one on. */
  count: number;
  outcome: Outcome;
  /** Why it was skipped, merged or cancelled, such as `missed`, `overlap` or `paused`. */
  reason: string | undefined;
  due: Date;
  lastDue: Date | undefined;
  /** Milliseconds. */
  spread: number | undefined;
  fired: Date | undefined;
  ended: Date;
  attempts: number;
  failure: Failure | undefined;
}

/** An occurrence whose every attempt has failed. It stays until it is replayed or thrown away. */
export interface DeadLetter extends Given {
  id: string;
  /** The task it was an occurrence of. */
  task: string;
  client: string;
  occurrence: number;
  due: Date;
  died: Date;
  attempts: number;
  /** Of the last attempt. */
  failure: Failure | undefined;
  /** Where its copy goes. */
  destination: string | undefined;
  /** What became of the copy. */
  copy: string | undefined;
}

export interface Replayed {
  /** Of the dead letter, which is gone. */
  id: string;
  /** The task that delivers it, in the name of the one that died; `undefined`: the dead letter was not there any more. */
  task: string | undefined;
}

/** Something that has happened to a task, a job, a worker, a node, or to the part that a node has in a group. */
export interface Event {
  /** By which `events` and `listEvents` go on after it. */
  id: string;
  kind: EventKind;
  at: Date;
  /** The one that tells it. */
  node: number;
  /** Without `task`, `group`, `worker` or `aboutNode`: so many more of this kind within a second, of one client, not told one by one. */
  count: number;
  task: string | undefined;
  client: string | undefined;
  name: string | undefined;
  labels: Record<string, string>;
  /** Counted from 0. */
  occurrence: number | undefined;
  /** Counted from 1. */
  attempt: number | undefined;
  due: Date | undefined;
  /** Why an attempt failed. */
  failure: string | undefined;
  /** Which one the node leads, or led. */
  group: number | undefined;
  /** The node that is up or down. */
  aboutNode: number | undefined;
  /** The worker that is up or dead. */
  worker: string | undefined;
}

/** Events that a node remembers. */
export interface EventPage {
  /** In the order of their time. */
  events: Event[];
  /** `after` for what comes behind them. */
  next: string;
}

type Maybe<T> = T | null | undefined;

export function instant(wire: string | number): Date {
  return new Date(wire);
}

export function maybe<T, U>(wire: Maybe<T>, read: (wire: T) => U): U | undefined {
  return wire === null || wire === undefined ? undefined : read(wire);
}

function failure(wire: Wire["AttemptFailure"]): Failure {
  return { class: wire.class, text: wire.text, at: maybe(wire.at, instant) };
}

function callback({ follow_redirects, ...wire }: Wire["Callback"]): Callback {
  return { ...wire, ...(follow_redirects && { followRedirects: true }) } as Callback;
}

export function retry({ interval_max, jitter_percent, ...wire }: Wire["Retry"]): Retry {
  return { ...wire, ...(interval_max && { intervalMax: interval_max }), jitterPercent: jitter_percent ?? 0 };
}

function timetable(wire: object): Timetable {
  const camel = (name: string) => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(wire).map(([name, value]) => [camel(name), value]));
}

function given(wire: Wire["Task"] | Wire["DeadLetter"]): Given {
  return {
    payload: maybe(wire.payload_base64, fromBase64) ?? wire.payload,
    contentType: wire.content_type ?? undefined,
    correlationId: wire.correlation_id ?? undefined,
    traceparent: wire.traceparent ?? undefined,
    name: wire.name,
    labels: wire.labels,
    callback: maybe(wire.callback, callback),
    retry: maybe(wire.retry, retry),
  };
}

export function scheduled(wire: Wire["Registered"]): Scheduled {
  return { id: wire.id, due: instant(wire.due), duplicate: wire.duplicate };
}

export function schedulePut(wire: Wire["Put"]): SchedulePut {
  return { id: wire.id, due: maybe(wire.due, instant), change: wire.change };
}

export function triggered(wire: Wire["Triggered"]): Triggered {
  return { id: wire.id, due: instant(wire.due) };
}

export function task(wire: Wire["Task"]): Task {
  return {
    id: wire.id,
    client: wire.client,
    state: wire.state,
    schedule: wire.schedule ?? false,
    version: wire.version,
    due: maybe(wire.due, instant),
    firstDue: instant(wire.first_due),
    every: maybe(wire.every, millisecondsOf),
    timetable: maybe(wire.timetable, timetable),
    pauseNote: wire.pause_note ?? undefined,
    missed: wire.missed ?? undefined,
    overlap: wire.overlap ?? false,
    count: wire.count ?? undefined,
    until: maybe(wire.until, instant),
    occurrence: wire.occurrence,
    attempt: wire.attempt,
    deadLetters: wire.dead_letters ?? undefined,
    lastFailure: maybe(wire.last_failure, failure),
    ...given(wire),
  };
}

export function changed(wire: Wire["Changed"]): Changed {
  return { version: wire.version, due: maybe(wire.due, instant) };
}

export function paused(wire: Wire["Paused"]): Paused {
  return { paused: wire.paused, due: maybe(wire.due, instant), attemptOut: wire.attempt_out ?? undefined };
}

export function occurrence(wire: Wire["Occurrence"]): Occurrence {
  return {
    occurrence: wire.occurrence,
    count: wire.count,
    outcome: wire.outcome,
    due: instant(wire.due),
    reason: wire.reason ?? undefined,
    lastDue: maybe(wire.last_due, instant),
    spread: maybe(wire.spread, millisecondsOf),
    fired: maybe(wire.fired, instant),
    ended: instant(wire.ended),
    attempts: wire.attempts,
    failure: maybe(wire.failure, failure),
  };
}

export function deadLetter(wire: Wire["DeadLetter"]): DeadLetter {
  return {
    id: wire.id,
    task: wire.task,
    client: wire.client,
    occurrence: wire.occurrence,
    due: instant(wire.due),
    died: instant(wire.died),
    attempts: wire.attempts,
    failure: maybe(wire.failure, failure),
    destination: wire.destination,
    copy: wire.copy,
    ...given(wire),
  };
}

export function replayed(wire: Wire["ReplayedLetter"]): Replayed {
  return { id: wire.id, task: wire.task ?? undefined };
}

export function event(wire: Wire["Event"]): Event {
  return {
    id: wire.id,
    kind: wire.event,
    at: instant(wire.at),
    node: wire.node,
    count: wire.count,
    task: wire.task,
    client: wire.client,
    name: wire.name,
    labels: wire.labels ?? {},
    occurrence: wire.occurrence ?? undefined,
    attempt: wire.attempt ?? undefined,
    due: maybe(wire.due, instant),
    failure: wire.failure,
    group: wire.group ?? undefined,
    aboutNode: wire.about_node ?? undefined,
    worker: wire.worker,
  };
}
