import type { Workflow } from "./builder.js";
import { fromBase64, randomKey } from "./bytes.js";
import { Creator, encodeJob, encodeTask } from "./creation.js";
import { type KeyProvider, RenewableKey, authorization } from "./credentials.js";
import { BoomerangError } from "./errors.js";
import { EventReader, IDLE_TIMEOUT_MS, RECONNECT_DELAY_MS } from "./events.js";
import * as known from "./fields.js";
import { HedgeBudget, HedgedCall, type Hedging, type NodeAttempt } from "./hedging.js";
import { Leaders } from "./leaders.js";
import type {
  BulkChange,
  Cancelled,
  Created,
  DeadLetter,
  DeadLetterFilter,
  Destination,
  DestinationSettings,
  Event,
  EventFilter,
  EventPage,
  EventRun,
  Job,
  JobAttempt,
  JobChange,
  JobFilter,
  JobStep,
  KeyOverrides,
  NewJob,
  NewJobStep,
  NewRun,
  NewSchedule,
  NewTask,
  Occurrence,
  Paused,
  Preview,
  Queue,
  QueueKey,
  QueueSettings,
  Replayed,
  Rescheduled,
  Retried,
  Run,
  RunCancelled,
  RunCreated,
  RunFilter,
  RunHistoryEntry,
  RunStep,
  Schedule,
  ScheduleStored,
  StepFilter,
  StepsRecorded,
  StoredWorkflow,
  Task,
  TaskAttempt,
  TaskFilter,
  TaskUpdate,
  Timetable,
  Triggered,
  Updated,
} from "./models.js";
import { NodeList } from "./nodes.js";
import type { components } from "./openapi.js";
import { checkOptions } from "./options.js";
import { platform } from "./platform.js";
import {
  type RequestOptions,
  changesState,
  errorFromResponse,
  filterToWire,
  isKey,
  parseResponse,
  pathSegment,
  pathTo,
  pathToQueueKey,
  queryString,
  toWire,
  withIdempotencyKey,
} from "./requests.js";
import { RetryState } from "./retries.js";
import { type Duration, type Instant, toMillis } from "./times.js";
import { type OpenTelemetry, activeTraceparent } from "./tracing.js";
import { FetchTransport, type TlsOptions, type Transport, errorFromFetch } from "./transport.js";
import { abortAfter, sleep } from "./waiting.js";
import {
  parseBulkChange,
  parseCancelled,
  parseDeadLetter,
  parseDestination,
  parseEventPage,
  parseEventRun,
  parseJob,
  parseJobAttempt,
  parseJobStep,
  parseOccurrence,
  parsePaused,
  parsePreview,
  parseQueue,
  parseQueueKey,
  parseReplayed,
  parseRescheduled,
  parseRetried,
  parseRun,
  parseRunCancelled,
  parseRunCreated,
  parseRunHistoryEntry,
  parseRunStep,
  parseSchedule,
  parseScheduleStored,
  parseStepsRecorded,
  parseStoredWorkflow,
  parseTask,
  parseTaskAttempt,
  parseTriggered,
  parseUpdated,
} from "./wire.js";

type Wire = components["schemas"];

/** A hung node is noticed only when a long poll is overdue, so long polls are short. */
const LONG_POLL_MIN_MS = 1_000;
/** Limits a client with many waits to about 100 long polls a second. */
const LONG_POLL_MS_PER_WAIT = 10;
/** Short enough to stay below typical proxy timeouts. */
const LONG_POLL_MAX_MS = 20_000;
/** Less than the 5 minutes for which the server remembers a request ID. */
const STATE_CHANGE_TIMEOUT_MAX_MS = 240_000;
const BULK_POLL_MS = 500;

/** Key of the internal method that workers use to send requests. Not exported by the package. */
export const SEND = Symbol("send");
/** Key of the node list. Not exported by the package. */
export const NODES = Symbol("nodes");
/** Key of the `opentelemetry` option, for workers. Not exported by the package. */
export const OPENTELEMETRY = Symbol("opentelemetry");

export interface BoomerangOptions {
  /**
   * HTTP address of one or more nodes. Any node accepts any request.
   * Default: `http://127.0.0.1:9974`.
   */
  url?: string | readonly string[];
  /** Client name, used with `password`. `boomerang dev` requires no credentials. */
  client?: string;
  password?: string;
  /**
   * An API key or a JWT, instead of `client` and `password`. A function is called for the first
   * request, and again shortly before its key expires or after the server has rejected the key.
   */
  key?: string | KeyProvider;
  /**
   * Namespace for all requests. If omitted: the namespace `default` if the client has a role in it,
   * otherwise the oldest namespace in which the client has a role.
   */
  namespace?: string;
  /** Timeout for a whole call, including retries. Default: 30 s. */
  timeout?: Duration;
  /**
   * Timeout for one HTTP request. For a worker's reports, it restarts after a long wait for a
   * connection. Default: 10 s.
   */
  attemptTimeout?: Duration;
  /**
   * How long a call that is safe to repeat waits for a response before it is also sent to the next
   * node, or on another connection if there is only one address. A long poll's wait is added.
   * Other calls move on only if they are still connecting. `false` turns this off. Default: 400 ms.
   */
  hedgeDelay?: Duration | false;
  /**
   * Asks nodes to redirect to the leader instead of forwarding the request. A redirect is followed
   * only if the leader is listed in `url`. Redirects cannot be followed in a browser.
   */
  redirects?: boolean;
  /**
   * Called before each retry with the error and the backoff in milliseconds. Default: logs with
   * `console.warn`.
   */
  onRetry?: (error: BoomerangError, delay: number) => void;
  /** Custom CAs and a client certificate. Node.js only, and not together with `fetch`. */
  tls?: TlsOptions;
  /**
   * Sends all requests with this function, for example to use a proxy. Default: a faster built-in
   * HTTP client in Node.js, and the global `fetch` elsewhere.
   */
  fetch?: typeof fetch;
  /**
   * The `@opentelemetry/api` module. With it, requests carry the active span's trace context, and
   * the job handlers of this client's workers continue each job's trace.
   */
  opentelemetry?: OpenTelemetry;
}

/** All options except `url`. */
export const CLIENT_OPTIONS = {
  client: true,
  password: true,
  key: true,
  namespace: true,
  timeout: true,
  attemptTimeout: true,
  hedgeDelay: true,
  redirects: true,
  onRetry: true,
  tls: { ca: true, cert: true, key: true },
  fetch: true,
  opentelemetry: true,
} as const;

export interface CallOptions {
  /**
   * Aborts the call, which then rejects with the signal's reason. The request may still have been
   * executed.
   */
  signal?: AbortSignal;
}

/** Like `checkOptions`, for the options of a method, which always include `signal`. */
export function checkCall<T extends CallOptions>(options: T, ...names: (keyof T & string)[]): T {
  return checkOptions(options, "signal", ...names);
}

export interface ListOptions extends CallOptions {
  /** Items per request, 1 to 1,000. Default: 100. */
  pageSize?: number;
}

export interface EventOptions extends CallOptions {
  /** Resumes after the event with this ID. */
  after?: string;
  /** Starts with the past events that the node retains (its last 10,000). */
  includePast?: boolean;
}

export interface PreviewOptions extends CallOptions {
  /** Returns only times strictly after this one. Default: now. */
  from?: Instant;
  /** An additional time zone in which to show the times. */
  viewerZone?: string;
}

export interface JobCallOptions extends CallOptions {
  /** If the ID is a key: the job's queue. Default: `default`. */
  queue?: string;
}

export interface RunCallOptions extends CallOptions {
  /** Required if the ID is a key: the run's workflow. */
  workflow?: string;
}

export interface BulkOptions extends CallOptions {
  /** Allows an empty filter, which selects everything that this client may change. */
  all?: boolean;
  /** Only counts the matches, in `found`. */
  dryRun?: boolean;
  /** If false, resolves while the change may still be running. See `getBulkChange`. */
  wait?: boolean;
}

export interface RetryJobOptions {
  /** Retries a job even if it has `mayBeUndone`. */
  force?: boolean;
}

/** A new due time for a run. */
export type Reschedule = { delay: Duration } | { due: Instant };

/** Part of a job log. It can end in the middle of a line. */
export interface LogChunk {
  /** Invalid UTF-8 is replaced with U+FFFD. */
  text: string;
  stderr: boolean;
}

/**
 * A Boomerang client. One instance is enough for a whole program.
 *
 * Transient failures are retried, on the next node if several are configured, unless a retry could
 * execute the request twice. A failed request rejects with the `BoomerangError` subclass for its
 * error code.
 *
 * The `id` of a task, job or run may be `key:` followed by its key, which selects the latest item
 * with that key.
 */
export class Boomerang {
  readonly #nodes: NodeList;
  readonly #headers: Record<string, string>;
  readonly #renewableKey: RenewableKey | undefined;
  readonly #namespace: string | undefined;
  /** The query string of a request that has no other parameters. */
  readonly #namespaceQuery: string;
  readonly #timeouts: { timeout: number; attemptTimeout: number };
  readonly #redirects: boolean;
  readonly #hedging: Hedging;
  readonly #transport: Transport;
  readonly #creator: Creator;
  readonly [OPENTELEMETRY]: OpenTelemetry | undefined;

  constructor(options: BoomerangOptions = {}) {
    checkOptions(options, "url", CLIENT_OPTIONS);
    const {
      url = "http://127.0.0.1:9974",
      namespace,
      timeout = "30s",
      attemptTimeout = "10s",
      hedgeDelay = "400ms",
    } = options;
    this.#nodes = new NodeList(typeof url === "string" ? [url] : url, (url) =>
      this.#transport.closeIdleConnections?.(url),
    );
    this.#headers = { "Content-Type": "application/json", ...authorization(options) };
    this.#namespace = namespace;
    this.#namespaceQuery = queryString({ namespace });
    this.#timeouts = {
      timeout: toMillis(timeout, "timeout"),
      attemptTimeout: toMillis(attemptTimeout, "attemptTimeout"),
    };
    this.#renewableKey =
      typeof options.key === "function"
        ? new RenewableKey(options.key, this.#headers, this.#timeouts.attemptTimeout)
        : undefined;
    this.#redirects = options.redirects ?? false;
    this.#hedging = {
      nodes: this.#nodes,
      budget: new HedgeBudget(),
      delay: hedgeDelay === false ? Infinity : toMillis(hedgeDelay, "hedgeDelay"),
      onRetry:
        options.onRetry ??
        (({ detail }, delay) => console.warn(`${detail}; retrying in ${Math.round(delay)} ms`)),
      longPolls: new Set(),
    };
    if (!(this.#hedging.delay > 0))
      throw new RangeError(
        "hedgeDelay must be greater than 0; to turn hedging off, set it to false",
      );
    const builtIn = options.fetch ? undefined : platform.transport?.(options.tls);
    if (options.tls && !builtIn)
      throw new TypeError(
        "tls requires Node.js and no fetch option; configure certificates in fetch instead",
      );
    this.#transport = builtIn ?? new FetchTransport(options.fetch);
    this.#creator = new Creator({
      leaders: new Leaders(this.#nodes),
      post: (path, request) => this.#send("POST", path, request),
      retries: (startedAt) => this.#newRetries(this.#redirects, startedAt),
      backOff: (error, retries, signal) => this.#backOff(error, retries, signal),
    });
    this[OPENTELEMETRY] = options.opentelemetry;
  }

  /**
   * Creates a task. Resolves once a quorum of nodes has it on disk. Concurrent calls share
   * requests, but succeed or fail independently.
   */
  async createTask(task: NewTask, call: CallOptions = {}): Promise<Created> {
    checkOptions(task, known.NewTask);
    return await this.#creator.createOne(
      encodeTask(task, activeTraceparent(this[OPENTELEMETRY])),
      checkCall(call).signal,
    );
  }

  /**
   * Creates many tasks, in batches of up to 1,000 tasks or 1 MB. Resolves to one result per task,
   * in input order.
   *
   * The result for a rejected task is a `BoomerangError`. Transient rejections, such as overload,
   * are retried first. A malformed task fails its whole batch, and the call rejects with
   * `InvalidRequest`; earlier batches remain stored. To be able to repeat the call without storing
   * those tasks twice, give each task your own `idempotencyKey`.
   */
  async createTasks(
    tasks: Iterable<NewTask>,
    call: CallOptions = {},
  ): Promise<(Created | BoomerangError)[]> {
    checkCall(call);
    const traceparent = activeTraceparent(this[OPENTELEMETRY]);
    return this.#creator.createMany(
      tasks,
      (task) => encodeTask(checkOptions(task, known.NewTask), traceparent),
      call.signal,
    );
  }

  /** Returns a task's current state. A finished task is retained for one day by default. */
  async getTask(id: string, call: CallOptions = {}): Promise<Task> {
    return parseTask(await this.#send("GET", pathTo("tasks", id), checkCall(call)));
  }

  /** Returns the last ten attempts of the latest occurrence that has any, newest first. */
  async listTaskAttempts(id: string, call: CallOptions = {}): Promise<TaskAttempt[]> {
    checkCall(call);
    return (
      await this.#send<Wire["TaskAttempts"]>("GET", `${pathTo("tasks", id)}/attempts`, call)
    ).attempts.map(parseTaskAttempt);
  }

  /**
   * Returns the outcomes of a task's finished occurrences (due times), newest first.
   *
   * The history remains available after the task finishes, for one day by default.
   */
  async getTaskHistory(id: string, call: CallOptions = {}): Promise<Occurrence[]> {
    checkCall(call);
    return (
      await this.#send<Wire["TaskHistory"]>("GET", `${pathTo("tasks", id)}/history`, call)
    ).occurrences.map(parseOccurrence);
  }

  /**
   * Returns the upcoming due times that are currently known, or none if the task is paused.
   *
   * `limit` is 1 to 1,000. Default: 10.
   */
  async getTaskNextTimes(
    id: string,
    options: CallOptions & { limit?: number } = {},
  ): Promise<Date[]> {
    const { limit = 10, ...call } = checkCall(options, "limit");
    const { times } = await this.#send<Wire["NextTimes"]>(
      "GET",
      `${pathTo("tasks", id)}/next-times`,
      { ...call, query: { limit } },
    );
    return times.map((time) => new Date(time));
  }

  /** Lists tasks, including finished ones unless the filter excludes them. Pages load lazily. */
  async *listTasks(
    filter: TaskFilter = {},
    options: ListOptions = {},
  ): AsyncGenerator<Task, void, undefined> {
    checkOptions(filter, known.TaskFilter);
    checkCall(options, "pageSize");
    for await (const page of this.#pages<Wire["Tasks"]>("/v1/tasks", filter, options))
      yield* page.tasks.map(parseTask);
  }

  /**
   * Updates the given fields of a task. Rejects with `TooLate` if it is running or has finished.
   *
   * With `expectedVersion`, rejects with `Conflict` unless the task still has that version.
   */
  async updateTask(
    id: string,
    fields: TaskUpdate,
    options: CallOptions & { expectedVersion?: number } = {},
  ): Promise<Updated> {
    checkOptions(fields, known.TaskUpdate);
    const { expectedVersion, ...call } = checkCall(options, "expectedVersion");
    const headers: Record<string, string> =
      expectedVersion === undefined ? {} : { "If-Match": `"v${expectedVersion}"` };
    return parseUpdated(
      await this.#send("PATCH", pathTo("tasks", id), { ...call, headers, body: toWire(fields) }),
    );
  }

  /**
   * Cancels a task, so that no further attempt starts. Check `inFlight` in the result. Rejects with
   * `TooLate` if the task has already succeeded or failed.
   */
  async cancelTask(id: string, call: CallOptions = {}): Promise<Cancelled> {
    return parseCancelled(
      await this.#send("POST", `${pathTo("tasks", id)}/cancel`, checkCall(call)),
    );
  }

  /** Makes a failed task due now, with its attempts reset. Rejects with `Conflict` otherwise. */
  async retryTask(id: string, call: CallOptions = {}): Promise<Retried> {
    return parseRetried(await this.#send("POST", `${pathTo("tasks", id)}/retry`, checkCall(call)));
  }

  /** Cancels the matching tasks. Check the result's `state` and counts. */
  async cancelTasks(filter: TaskFilter, options: BulkOptions = {}): Promise<BulkChange> {
    return this.#bulk("/v1/tasks/cancel", checkOptions(filter, known.TaskFilter), options);
  }

  /** Retries the matching tasks. Check the result's `state` and counts. */
  async retryTasks(filter: TaskFilter, options: BulkOptions = {}): Promise<BulkChange> {
    return this.#bulk("/v1/tasks/retry", checkOptions(filter, known.TaskFilter), options);
  }

  /**
   * Pauses a task. A recurring task skips the occurrences that fall due while it is paused. A
   * one-time task that falls due while paused is delivered as soon as it is resumed.
   */
  async pauseTask(id: string, call: CallOptions = {}): Promise<Paused> {
    return parsePaused(await this.#send("POST", `${pathTo("tasks", id)}/pause`, checkCall(call)));
  }

  async resumeTask(id: string, call: CallOptions = {}): Promise<Paused> {
    return parsePaused(await this.#send("POST", `${pathTo("tasks", id)}/resume`, checkCall(call)));
  }

  /** Delivers a task now. The regular occurrences of a recurring task are not affected. */
  async triggerTask(id: string, call: CallOptions = {}): Promise<Triggered> {
    return parseTriggered(
      await this.#send("POST", `${pathTo("tasks", id)}/trigger`, checkCall(call)),
    );
  }

  /**
   * Redelivers the occurrences that were due between `from` and `until`, inclusive. Resolves to
   * their number.
   *
   * Each delivery has the original task ID and occurrence number. A `Receiver` that already
   * processed the occurrence therefore acknowledges the delivery without calling the handler. If
   * the range has more than 100 occurrences, none is delivered and the call rejects with
   * `InvalidRequest`.
   */
  async backfillTask(
    id: string,
    from: Instant,
    until: Instant,
    call: CallOptions = {},
  ): Promise<number> {
    const request = { ...checkCall(call), body: { from, until } };
    return (
      await this.#send<Wire["BackfillResult"]>("POST", `${pathTo("tasks", id)}/backfill`, request)
    ).occurrences;
  }

  /**
   * Creates or replaces a schedule, which calls back, submits a job or starts a run. Safe to call
   * on every program start.
   *
   * @param name Up to 128 bytes. Names are scoped to the client.
   */
  async putSchedule(
    name: string,
    schedule: NewSchedule,
    call: CallOptions = {},
  ): Promise<ScheduleStored> {
    checkOptions(schedule, known.NewSchedule);
    checkCall(call);
    return parseScheduleStored(
      await this.#send("PUT", pathTo("schedules", name), { ...call, body: toWire(schedule) }),
    );
  }

  async getSchedule(name: string, call: CallOptions = {}): Promise<Schedule> {
    return parseSchedule(await this.#send("GET", pathTo("schedules", name), checkCall(call)));
  }

  /** Lists schedules, ordered by name unless the filter implies another order. */
  async *listSchedules(
    filter: TaskFilter = {},
    options: ListOptions = {},
  ): AsyncGenerator<Schedule, void, undefined> {
    checkOptions(filter, known.TaskFilter);
    checkCall(options, "pageSize");
    for await (const page of this.#pages<Wire["Schedules"]>("/v1/schedules", filter, options))
      yield* page.schedules.map(parseSchedule);
  }

  /** Deletes a schedule. An attempt that is in flight may still be delivered. */
  async deleteSchedule(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("schedules", name), checkCall(call));
  }

  /**
   * Computes a timetable's due times without storing anything. The offsets of `spread`, and the
   * values of `H` and `~` in cron expressions, are derived from the schedule's name. Pass `name` to
   * preview the times that a schedule with that name would get.
   */
  async previewSchedule(
    timetable: Timetable,
    options: PreviewOptions & { name?: string; limit?: number } = {},
  ): Promise<Preview> {
    checkOptions(timetable, known.Timetable);
    const { signal, ...params } = checkCall(options, "from", "viewerZone", "name", "limit");
    const body = toWire({ ...timetable, ...params });
    return parsePreview(
      await this.#send("POST", "/v1/schedules/preview", { signal, body, idempotent: true }),
    );
  }

  /** Like `previewSchedule`, but for a stored schedule. */
  async getScheduleNextTimes(
    name: string,
    options: PreviewOptions & { limit?: number } = {},
  ): Promise<Preview> {
    const { signal, limit = 10, ...params } = checkCall(options, "from", "viewerZone", "limit");
    return parsePreview(
      await this.#send("GET", `${pathTo("schedules", name)}/next-times`, {
        signal,
        query: { ...params, limit },
      }),
    );
  }

  /** Lists the outcome of each past due time, newest first, with the reason for any skip. */
  async *getScheduleHistory(
    name: string,
    options: ListOptions = {},
  ): AsyncGenerator<Occurrence, void, undefined> {
    const pages = this.#pages<Wire["TaskHistory"]>(
      `${pathTo("schedules", name)}/history`,
      {},
      checkCall(options, "pageSize"),
    );
    for await (const page of pages) yield* page.occurrences.map(parseOccurrence);
  }

  /**
   * Like `backfillTask`, but by schedule name. A schedule can backfill up to 100,000 occurrences,
   * which are delivered one at a time.
   */
  async backfillSchedule(
    name: string,
    from: Instant,
    until: Instant,
    call: CallOptions = {},
  ): Promise<number> {
    const request = { ...checkCall(call), body: { from, until } };
    return (
      await this.#send<Wire["BackfillResult"]>(
        "POST",
        `${pathTo("schedules", name)}/backfill`,
        request,
      )
    ).occurrences;
  }

  /**
   * Pauses a schedule, skipping the occurrences that fall due until it is resumed. `note` is
   * returned as `pauseNote` in the meantime.
   */
  async pauseSchedule(
    name: string,
    options: CallOptions & { note?: string } = {},
  ): Promise<Paused> {
    const { note, ...call } = checkCall(options, "note");
    return parsePaused(
      await this.#send("POST", `${pathTo("schedules", name)}/pause`, { ...call, query: { note } }),
    );
  }

  async resumeSchedule(name: string, call: CallOptions = {}): Promise<Paused> {
    return parsePaused(
      await this.#send("POST", `${pathTo("schedules", name)}/resume`, checkCall(call)),
    );
  }

  /** Runs the schedule's target once, now. Its regular occurrences are not affected. */
  async triggerSchedule(name: string, call: CallOptions = {}): Promise<Triggered> {
    return parseTriggered(
      await this.#send("POST", `${pathTo("schedules", name)}/trigger`, checkCall(call)),
    );
  }

  /**
   * Creates or replaces a destination. The change also applies to existing tasks.
   *
   * Omitted `secrets` and `headers` are kept, unless the origin of `url` changes, which requires
   * passing them again. Other omitted settings are reset to their defaults.
   */
  async putDestination(
    name: string,
    settings: DestinationSettings,
    call: CallOptions = {},
  ): Promise<Destination> {
    checkOptions(settings, known.DestinationSettings);
    checkCall(call);
    return parseDestination(
      await this.#send("PUT", pathTo("destinations", name), { ...call, body: toWire(settings) }),
    );
  }

  async getDestination(name: string, call: CallOptions = {}): Promise<Destination> {
    return parseDestination(await this.#send("GET", pathTo("destinations", name), checkCall(call)));
  }

  async listDestinations(call: CallOptions = {}): Promise<Destination[]> {
    return (
      await this.#send<Wire["Destinations"]>("GET", "/v1/destinations", checkCall(call))
    ).destinations.map(parseDestination);
  }

  /** Deletes a destination. Attempts of the tasks that still refer to it fail. */
  async deleteDestination(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("destinations", name), checkCall(call));
  }

  /** Makes due tasks wait, without using an attempt, until the destination is resumed. */
  async pauseDestination(name: string, call: CallOptions = {}): Promise<Destination> {
    return parseDestination(
      await this.#send("POST", `${pathTo("destinations", name)}/pause`, checkCall(call)),
    );
  }

  async resumeDestination(name: string, call: CallOptions = {}): Promise<Destination> {
    return parseDestination(
      await this.#send("POST", `${pathTo("destinations", name)}/resume`, checkCall(call)),
    );
  }

  /**
   * Streams new events until the loop exits, `signal` is aborted, or an error is thrown.
   *
   * If the connection closes or fails, the client reconnects and resumes after the last event. It
   * throws if no node responds within the client's `timeout`.
   */
  async *events(
    filter: EventFilter = {},
    options: EventOptions = {},
  ): AsyncGenerator<Event, void, undefined> {
    checkOptions(filter, known.EventFilter);
    const { includePast, signal } = checkCall(options, "after", "includePast");
    let { after } = options;
    if (after === undefined) {
      // Fetch a cursor first. Otherwise there would be nothing to resume from if the stream closed
      // before its first event. Unless past events are wanted, filter by the kind `unknown`: no
      // event has that kind, so the page contains only the cursor.
      const page = await this.listEvents(includePast ? filter : { event: "unknown" }, { signal });
      yield* page.events;
      after = page.next;
    }
    const query = queryString({ ...filterToWire(filter), namespace: this.#namespace });
    const target = `/v1/events${query}`;
    let hasRenewedKey = false;
    let retries = this.#newRetries();
    for (;;) {
      let error: BoomerangError | undefined;
      let connected = false;
      const { url } = (retries.node = this.#nodes.current);
      const timer = abortAfter(retries.timeout, signal);
      try {
        const common = (await this.#renewableKey?.headers()) ?? this.#headers;
        const headers: Record<string, string> = {
          ...common,
          Accept: "text/event-stream",
          "Last-Event-ID": after,
        };
        const response: Response = await this.#transport.stream(
          url + target,
          headers,
          timer.signal,
        );
        if (response.status === 401 && this.#renewableKey && !hasRenewedKey) {
          this.#renewableKey.discard(headers);
          hasRenewedKey = true;
          continue;
        }
        if (!response.ok)
          throw errorFromResponse({
            status: response.status,
            headers: response.headers,
            text: await response.text(),
          });
        connected = true;
        hasRenewedKey = false;
        const body = response.body!.getReader();
        const reader = new EventReader();
        for (;;) {
          timer.restart(IDLE_TIMEOUT_MS);
          const { done, value } = await body.read();
          // The consumer may be slow, so do not run the idle timeout while yielding.
          timer.suspend();
          if (done) break;
          for (const event of reader.read(value)) {
            signal?.throwIfAborted();
            after = event.id;
            yield event;
          }
        }
      } catch (cause) {
        signal?.throwIfAborted();
        error = cause instanceof BoomerangError ? cause : errorFromFetch(cause, url);
      } finally {
        timer.dispose();
        timer.abort();
      }
      // The connection succeeded, so reset the retry deadline and the backoff.
      if (connected) retries = this.#newRetries();
      await (error ? this.#backOff(error, retries, signal) : sleep(RECONNECT_DELAY_MS, signal));
    }
  }

  /**
   * Returns one page of the recent events that the node retains, oldest first.
   *
   * `after` is the previous page's `next`, or an event ID. `limit` is 1 to 1,000. Default: 100.
   */
  async listEvents(
    filter: EventFilter = {},
    options: CallOptions & { after?: string; limit?: number } = {},
  ): Promise<EventPage> {
    checkOptions(filter, known.EventFilter);
    const { after: cursor, limit = 100, ...call } = checkCall(options, "after", "limit");
    return parseEventPage(
      await this.#send("GET", "/v1/events", {
        ...call,
        query: { ...filterToWire(filter), cursor, limit },
      }),
    );
  }

  /** Lists dead letters (occurrences that exhausted their attempts), oldest first. */
  async *listDeadLetters(
    filter: DeadLetterFilter = {},
    options: ListOptions = {},
  ): AsyncGenerator<DeadLetter, void, undefined> {
    checkCall(options, "pageSize");
    const pages = this.#pages<Wire["DeadLetters"]>(
      "/v1/dead-letters",
      checkOptions(filter, known.DeadLetterFilter),
      options,
    );
    for await (const page of pages) yield* page.dead_letters.map(parseDeadLetter);
  }

  async getDeadLetter(id: string, call: CallOptions = {}): Promise<DeadLetter> {
    return parseDeadLetter(await this.#send("GET", pathTo("dead-letters", id), checkCall(call)));
  }

  async deleteDeadLetter(id: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("dead-letters", id), checkCall(call));
  }

  /** Turns a dead letter back into a task or job that is due now, with its attempts reset. */
  async replayDeadLetter(id: string, call: CallOptions = {}): Promise<Replayed> {
    return parseReplayed(
      await this.#send("POST", `${pathTo("dead-letters", id)}/replay`, checkCall(call)),
    );
  }

  /** Replays the matching dead letters. Check the result's `state` and counts. */
  async replayDeadLetters(
    filter: DeadLetterFilter,
    options: BulkOptions = {},
  ): Promise<BulkChange> {
    return this.#bulk(
      "/v1/dead-letters/replay",
      checkOptions(filter, known.DeadLetterFilter),
      options,
    );
  }

  /** Deletes the matching dead letters. Check the result's `state` and counts. */
  async purgeDeadLetters(filter: DeadLetterFilter, options: BulkOptions = {}): Promise<BulkChange> {
    return this.#bulk(
      "/v1/dead-letters/purge",
      checkOptions(filter, known.DeadLetterFilter),
      options,
    );
  }

  /**
   * Adds a job to a queue. Resolves once a quorum of nodes has it on disk. Concurrent calls share
   * requests, but succeed or fail independently.
   */
  async createJob(job: NewJob, call: CallOptions = {}): Promise<Created> {
    checkCall(call);
    return await this.#creator.createOne(
      encodeJob(checkOptions(job, known.NewJob), activeTraceparent(this[OPENTELEMETRY])),
      call.signal,
    );
  }

  /**
   * Creates many jobs, with the same results and errors as `createTasks`. The jobs can belong to
   * different queues. Each batch holds the jobs of one queue and `traceparent`, in input order.
   */
  async createJobs(
    jobs: Iterable<NewJob>,
    call: CallOptions = {},
  ): Promise<(Created | BoomerangError)[]> {
    checkCall(call);
    const traceparent = activeTraceparent(this[OPENTELEMETRY]);
    return this.#creator.createMany(
      jobs,
      (job) => encodeJob(checkOptions(job, known.NewJob), traceparent),
      call.signal,
    );
  }

  /**
   * Returns a job's current state. A finished job is available for as long as its queue retains it.
   */
  async getJob(id: string, options: JobCallOptions = {}): Promise<Job> {
    const { queue, signal } = checkCall(options, "queue");
    return parseJob(await this.#send("GET", pathTo("jobs", id), { signal, query: { queue } }));
  }

  /**
   * Waits until the job finishes and returns it with its `result`. If `timeout` elapses first,
   * returns the unfinished job, so check `state`.
   */
  async waitForJob(
    id: string,
    options: JobCallOptions & { timeout?: Duration } = {},
  ): Promise<Job> {
    const { timeout, queue, signal } = checkCall(options, "queue", "timeout");
    return parseJob(
      await this.#waitFor<Wire["Job"]>("jobs", id, timeout, { signal, query: { queue } }),
    );
  }

  /** Lists jobs, newest first, without their results. */
  async *listJobs(
    filter: JobFilter = {},
    options: ListOptions = {},
  ): AsyncGenerator<Job, void, undefined> {
    checkOptions(filter, known.JobFilter);
    for await (const page of this.#pages<Wire["Jobs"]>(
      "/v1/jobs",
      filter,
      checkCall(options, "pageSize"),
    ))
      yield* page.jobs.map(parseJob);
  }

  /** Returns a job's attempts, newest first. */
  async listJobAttempts(id: string, options: JobCallOptions = {}): Promise<JobAttempt[]> {
    const { queue, signal } = checkCall(options, "queue");
    const { attempts } = await this.#send<Wire["JobAttempts"]>(
      "GET",
      `${pathTo("jobs", id)}/attempts`,
      { signal, query: { queue } },
    );
    return attempts.map(parseJobAttempt);
  }

  /** Lists a job's durable steps, in the order in which they were recorded. */
  async *listJobSteps(
    id: string,
    options: ListOptions & JobCallOptions & { withoutResults?: boolean } = {},
  ): AsyncGenerator<JobStep, void, undefined> {
    const {
      queue,
      signal,
      withoutResults = false,
    } = checkCall(options, "pageSize", "queue", "withoutResults");
    if (isKey(id)) id = (await this.getJob(id, { queue, signal })).id;
    for await (const page of this.#pages<Wire["JobSteps"]>(
      `${pathTo("jobs", id)}/steps`,
      { withoutResults },
      options,
    ))
      yield* page.steps.map(parseJobStep);
  }

  /**
   * Stores the steps that do not exist yet, under the lease `token`, and returns the stored state
   * of all of them. The handlers of an `App` use their context instead.
   */
  async recordJobSteps(
    id: string,
    token: string,
    steps: Iterable<NewJobStep>,
    call: CallOptions = {},
  ): Promise<StepsRecorded> {
    const body = {
      token,
      steps: Array.from(steps, (step) => toWire(checkOptions(step, known.NewJobStep))),
    };
    return parseStepsRecorded(
      await this.#send("POST", `${pathTo("jobs", id)}/steps`, {
        ...checkCall(call),
        body,
        idempotent: true,
      }),
    );
  }

  /**
   * Ends a lease without using an attempt. The job waits until a pending step has ended. A `Worker`
   * does this if its handler throws `Suspended`.
   */
  async suspendJob(id: string, token: string, call: CallOptions = {}): Promise<void> {
    await this.#send("POST", `${pathTo("jobs", id)}/suspend`, {
      ...checkCall(call),
      body: { token },
    });
  }

  /**
   * Sends a signal, with a JSON `payload` of up to 64 KiB. The job's next wait for this name gets
   * it, even if that wait starts later. Rejects with `TooLate` if the job has finished.
   *
   * Signals with the same `idempotencyKey` count as one. Default: a new random key for each call.
   */
  async signalJob(
    id: string,
    name: string,
    payload?: unknown,
    options: JobCallOptions & { idempotencyKey?: string } = {},
  ): Promise<void> {
    const {
      queue,
      signal,
      idempotencyKey = randomKey(),
    } = checkCall(options, "queue", "idempotencyKey");
    const request = {
      signal,
      query: { queue },
      body: { payload, idempotency_key: idempotencyKey },
    };
    await this.#send("POST", `${pathTo("jobs", id)}/signals/${pathSegment(name)}`, request);
  }

  /** Updates the given fields. Rejects with `TooLate` if the job is running or has finished. */
  async updateJob(
    id: string,
    fields: JobChange,
    options: JobCallOptions = {},
  ): Promise<Rescheduled> {
    checkOptions(fields, known.JobChange);
    const { queue, signal } = checkCall(options, "queue");
    return parseRescheduled(
      await this.#send("PATCH", pathTo("jobs", id), {
        signal,
        query: { queue },
        body: toWire(fields),
      }),
    );
  }

  /**
   * Cancels a job, so that no worker starts it again. Check `inFlight` in the result. Rejects with
   * `TooLate` if the job has already succeeded or failed.
   */
  async cancelJob(id: string, options: JobCallOptions = {}): Promise<Cancelled> {
    const { queue, signal } = checkCall(options, "queue");
    return parseCancelled(
      await this.#send("POST", `${pathTo("jobs", id)}/cancel`, { signal, query: { queue } }),
    );
  }

  /**
   * Makes a job due now. A failed or cancelled job gets all its attempts again, and a `retrying`
   * job skips its backoff. Rejects with `Conflict` if the job is in any other state.
   */
  async retryJob(id: string, options: JobCallOptions & RetryJobOptions = {}): Promise<Retried> {
    const { queue, force, signal } = checkCall(options, "queue", "force");
    const request = { signal, body: { force }, query: { queue } };
    return parseRetried(await this.#send("POST", `${pathTo("jobs", id)}/retry`, request));
  }

  /** Cancels the matching jobs. Check the result's `state` and counts. */
  async cancelJobs(filter: JobFilter, options: BulkOptions = {}): Promise<BulkChange> {
    return this.#bulk("/v1/jobs/cancel", checkOptions(filter, known.JobFilter), options);
  }

  /** Retries the matching jobs. Check the result's `state` and counts. */
  async retryJobs(
    filter: JobFilter,
    options: BulkOptions & RetryJobOptions = {},
  ): Promise<BulkChange> {
    const { force, ...bulk } = checkCall(options, "all", "dryRun", "wait", "force");
    return this.#bulk("/v1/jobs/retry", checkOptions(filter, known.JobFilter), bulk, force);
  }

  /**
   * Reads the retained log of the attempt with this `claim`, by default the latest. With `follow`,
   * waits for more output until the attempt ends.
   */
  async *readJobLog(
    id: string,
    options: JobCallOptions & { claim?: number; follow?: boolean } = {},
  ): AsyncGenerator<LogChunk, void, undefined> {
    const { claim, follow, queue, ...call } = checkCall(options, "queue", "claim", "follow");
    if (isKey(id)) id = (await this.getJob(id, { ...call, queue })).id;
    const query = { claim, offset: 0 };
    // Each stream needs its own decoder, because a chunk can end in the middle of a character.
    const stdoutDecoder = new TextDecoder();
    const stderrDecoder = new TextDecoder();
    for (;;) {
      const wait = follow ? this.#longPollWait() : 0;
      const page = await this.#send<Wire["JobLog"]>("GET", `${pathTo("jobs", id)}/logs`, {
        ...call,
        query: { ...query, wait: `${wait}ms` },
        wait,
      });
      for (const { text, text_base64: base64, stderr = false } of page.chunks) {
        const data = base64 ? fromBase64(base64) : new TextEncoder().encode(text ?? "");
        const decoder = stderr ? stderrDecoder : stdoutDecoder;
        yield { text: decoder.decode(data, { stream: true }), stderr };
      }
      if (page.ended || !(follow || page.chunks.length)) return;
      if (page.claim) [query.claim, query.offset] = [page.claim, page.next_offset];
    }
  }

  /** Creates a queue, or updates the given settings of an existing one. */
  async putQueue(
    name: string,
    settings: QueueSettings = {},
    call: CallOptions = {},
  ): Promise<Queue> {
    checkOptions(settings, known.QueueSettings);
    return parseQueue(
      await this.#send("PUT", pathTo("queues", name), {
        ...checkCall(call),
        body: toWire(settings),
      }),
    );
  }

  async getQueue(name: string, call: CallOptions = {}): Promise<Queue> {
    return parseQueue(await this.#send("GET", pathTo("queues", name), checkCall(call)));
  }

  /** Deletes an empty queue. Rejects with `Conflict` if it has jobs, including finished ones. */
  async deleteQueue(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("queues", name), checkCall(call));
  }

  /**
   * Returns a queue's concurrency keys, with the longest backlog first. `key` selects one key, and
   * `overridden` those that have overrides. `limit` is 1 to 1,000. Default: 100.
   */
  async listQueueKeys(
    name: string,
    options: CallOptions & { key?: string; overridden?: boolean; limit?: number } = {},
  ): Promise<QueueKey[]> {
    const { signal, ...query } = checkCall(options, "key", "overridden", "limit");
    return (
      await this.#send<Wire["QueueKeys"]>("GET", `${pathTo("queues", name)}/keys`, {
        signal,
        query,
      })
    ).keys.map(parseQueueKey);
  }

  /** Overrides the queue's limits for one concurrency key. Replaces its earlier overrides. */
  async putQueueKey(
    name: string,
    key: string,
    overrides: KeyOverrides,
    call: CallOptions = {},
  ): Promise<QueueKey> {
    checkOptions(overrides, known.KeyOverrides);
    checkCall(call);
    return parseQueueKey(
      await this.#send("PUT", pathToQueueKey(name, key), { ...call, body: toWire(overrides) }),
    );
  }

  /** Removes a concurrency key's overrides, and ends a block that a worker has put on it. */
  async deleteQueueKey(name: string, key: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathToQueueKey(name, key), checkCall(call));
  }

  /**
   * Drains a worker: it finishes its running jobs and receives no new ones. With `terminate`, it
   * then exits.
   */
  async drainWorker(
    id: string,
    options: CallOptions & { terminate?: boolean } = {},
  ): Promise<void> {
    const { terminate, ...call } = checkCall(options, "terminate");
    await this.#send("POST", `${pathTo("workers", id)}/drain`, { ...call, query: { terminate } });
  }

  /** Lets a drained worker receive jobs again. */
  async resumeWorker(id: string, call: CallOptions = {}): Promise<void> {
    await this.#send("POST", `${pathTo("workers", id)}/resume`, checkCall(call));
  }

  /**
   * Validates a workflow definition and stores it as a new version if it differs from the latest.
   * `secret` is used to sign the callbacks that are marked `signed`.
   */
  async putWorkflow(
    workflow: Workflow,
    options: CallOptions & { secret?: string; validateOnly?: boolean } = {},
  ): Promise<StoredWorkflow> {
    const { secret, validateOnly, ...call } = checkCall(options, "secret", "validateOnly");
    const headers: Record<string, string> = secret ? { "Boomerang-Secret": secret } : {};
    const request = { ...call, body: workflow.definition, headers, query: { validateOnly } };
    return parseStoredWorkflow(
      await this.#send("PUT", pathTo("workflows", workflow.name), request),
    );
  }

  async getWorkflow(
    name: string,
    options: CallOptions & { version?: number } = {},
  ): Promise<StoredWorkflow> {
    const { version, ...call } = checkCall(options, "version");
    return parseStoredWorkflow(
      await this.#send("GET", pathTo("workflows", name), { ...call, query: { version } }),
    );
  }

  /** Lists the latest version of each workflow, ordered by name. */
  async *listWorkflows(options: ListOptions = {}): AsyncGenerator<StoredWorkflow, void, undefined> {
    checkCall(options, "pageSize");
    for await (const page of this.#pages<Wire["Workflows"]>("/v1/workflows", {}, options))
      yield* page.workflows.map(parseStoredWorkflow);
  }

  /** Deletes all versions of a workflow. Runs that already started continue. */
  async deleteWorkflow(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("workflows", name), checkCall(call));
  }

  /** Creates a run of a stored workflow. Resolves once a quorum of nodes has it on disk. */
  async createRun(run: NewRun, call: CallOptions = {}): Promise<RunCreated> {
    checkOptions(run, known.NewRun);
    return parseRunCreated(
      await this.#send("POST", "/v1/runs", {
        ...checkCall(call),
        body: withIdempotencyKey(run),
        idempotent: true,
      }),
    );
  }

  /** Starts a run of every workflow whose `events` include this event. */
  async publishWorkflowEvent(
    event: string,
    input?: unknown,
    options: CallOptions & { idempotencyKey?: string } = {},
  ): Promise<EventRun[]> {
    const { idempotencyKey, signal } = checkCall(options, "idempotencyKey");
    const request = {
      signal,
      body: withIdempotencyKey({ input, idempotencyKey }),
      idempotent: true,
    };
    return (
      await this.#send<Wire["WorkflowEventRuns"]>("POST", pathTo("workflow-events", event), request)
    ).runs.map(parseEventRun);
  }

  async getRun(id: string, options: RunCallOptions = {}): Promise<Run> {
    const { workflow, signal } = checkCall(options, "workflow");
    return parseRun(await this.#send("GET", pathTo("runs", id), { signal, query: { workflow } }));
  }

  /**
   * Waits until the run finishes and returns it with its `output`. If `timeout` elapses first,
   * returns the unfinished run, so check `state`.
   */
  async waitForRun(
    id: string,
    options: RunCallOptions & { timeout?: Duration } = {},
  ): Promise<Run> {
    const { timeout, workflow, signal } = checkCall(options, "workflow", "timeout");
    return parseRun(
      await this.#waitFor<Wire["Run"]>("runs", id, timeout, { signal, query: { workflow } }),
    );
  }

  /** Lists workflow runs, newest first. */
  async *listRuns(
    filter: RunFilter = {},
    options: ListOptions = {},
  ): AsyncGenerator<Run, void, undefined> {
    checkOptions(filter, known.RunFilter);
    for await (const page of this.#pages<Wire["Runs"]>(
      "/v1/runs",
      filter,
      checkCall(options, "pageSize"),
    ))
      yield* page.runs.map(parseRun);
  }

  async *listRunSteps(
    id: string,
    filter: StepFilter = {},
    options: ListOptions & RunCallOptions = {},
  ): AsyncGenerator<RunStep, void, undefined> {
    checkCall(options, "pageSize", "workflow");
    const pages = this.#pages<Wire["Steps"]>(
      `${await this.#runPath(id, options)}/steps`,
      checkOptions(filter, known.StepFilter),
      options,
    );
    for await (const page of pages) yield* page.steps.map(parseRunStep);
  }

  /** Lists the history entries of a run, oldest first. */
  async *getRunHistory(
    id: string,
    options: ListOptions & RunCallOptions = {},
  ): AsyncGenerator<RunHistoryEntry, void, undefined> {
    checkCall(options, "pageSize", "workflow");
    const pages = this.#pages<Wire["RunHistory"]>(
      `${await this.#runPath(id, options)}/history`,
      {},
      options,
    );
    for await (const page of pages) yield* page.entries.map(parseRunHistoryEntry);
  }

  /** Changes a run's due time. Rejects with `TooLate` once the run has started. */
  async updateRun(
    id: string,
    fields: Reschedule,
    options: RunCallOptions = {},
  ): Promise<Rescheduled> {
    checkOptions(fields, { delay: true, due: true });
    const { workflow, signal } = checkCall(options, "workflow");
    return parseRescheduled(
      await this.#send("PATCH", pathTo("runs", id), {
        signal,
        query: { workflow },
        body: toWire(fields),
      }),
    );
  }

  /**
   * Cancels a run, or only the given `step`. Compensations and the `finally` step still run.
   * Rejects with `TooLate` if the run already finished with another outcome.
   */
  async cancelRun(
    id: string,
    options: RunCallOptions & { step?: string; reason?: string } = {},
  ): Promise<RunCancelled> {
    const { step, reason, ...call } = checkCall(options, "workflow", "step", "reason");
    return parseRunCancelled(
      await this.#controlRun(id, "cancel", { ...call, body: { step, reason } }),
    );
  }

  /**
   * Restarts a finished run. It reruns the failed, cancelled and compensated steps, `step` if
   * given, and all steps that depend on them.
   */
  async retryRun(id: string, options: RunCallOptions & { step?: string } = {}): Promise<Retried> {
    const { step, ...call } = checkCall(options, "workflow", "step");
    return parseRetried(await this.#controlRun(id, "retry", { ...call, body: { step } }));
  }

  /** Cancels the matching runs. Check the result's `state` and counts. */
  async cancelRuns(filter: RunFilter, options: BulkOptions = {}): Promise<BulkChange> {
    return this.#bulk("/v1/runs/cancel", checkOptions(filter, known.RunFilter), options);
  }

  /** Retries the matching runs. Check the result's `state` and counts. */
  async retryRuns(filter: RunFilter, options: BulkOptions = {}): Promise<BulkChange> {
    return this.#bulk("/v1/runs/retry", checkOptions(filter, known.RunFilter), options);
  }

  /** Pauses a run. No new steps start, but running steps continue. */
  async pauseRun(id: string, call: RunCallOptions = {}): Promise<Run> {
    return parseRun(await this.#controlRun(id, "pause", checkCall(call, "workflow")));
  }

  async resumeRun(id: string, call: RunCallOptions = {}): Promise<Run> {
    return parseRun(await this.#controlRun(id, "resume", checkCall(call, "workflow")));
  }

  /**
   * Sends a signal to a run. `payload` becomes the output of the step that waits for the signal,
   * even if that step starts later. Only the first signal with a given name takes effect.
   */
  async signalRun(
    id: string,
    name: string,
    payload?: unknown,
    call: RunCallOptions = {},
  ): Promise<void> {
    checkCall(call, "workflow");
    await this.#controlRun(id, `signals/${encodeURIComponent(name)}`, {
      ...call,
      body: { payload },
    });
  }

  /** Approves a step. Rejects with `Conflict` if the step is not waiting for approval yet. */
  async approveStep(
    id: string,
    step: string,
    options: RunCallOptions & { comment?: string } = {},
  ): Promise<void> {
    const { comment, ...call } = checkCall(options, "workflow", "comment");
    await this.#controlRun(id, `steps/${encodeURIComponent(step)}/approve`, {
      ...call,
      body: { comment },
    });
  }

  /** Fails a step that is waiting for approval. */
  async rejectStep(
    id: string,
    step: string,
    options: RunCallOptions & { comment?: string } = {},
  ): Promise<void> {
    const { comment, ...call } = checkCall(options, "workflow", "comment");
    await this.#controlRun(id, `steps/${encodeURIComponent(step)}/reject`, {
      ...call,
      body: { comment },
    });
  }

  /** Completes the step that is waiting for this token. If `error` is set, the step fails. */
  async completeStep(
    token: string,
    options: CallOptions & { output?: unknown; error?: string } = {},
  ): Promise<void> {
    const { signal, ...result } = checkCall(options, "output", "error");
    await this.#send("POST", "/v1/runs/complete", { signal, body: { token, ...result } });
  }

  async getBulkChange(id: string, call: CallOptions = {}): Promise<BulkChange> {
    return parseBulkChange(await this.#send("GET", pathTo("bulk", id), checkCall(call)));
  }

  /** Stops a bulk change. Changes that it has already made are not undone. */
  async stopBulkChange(id: string, call: CallOptions = {}): Promise<BulkChange> {
    return parseBulkChange(
      await this.#send("POST", `${pathTo("bulk", id)}/stop`, {
        ...checkCall(call),
        idempotent: true,
      }),
    );
  }

  [SEND]<T>(method: string, path: string, request: RequestOptions): Promise<T> {
    return this.#send(method, path, request);
  }

  get [NODES](): NodeList {
    return this.#nodes;
  }

  async #bulk(
    path: string,
    filter: object,
    options: BulkOptions,
    force?: boolean,
  ): Promise<BulkChange> {
    const { all, dryRun, wait = true, signal } = checkCall(options, "all", "dryRun", "wait");
    const wire = filterToWire(filter);
    if (typeof wire["label"] === "string") wire["label"] = [wire["label"]];
    const body = { filter: wire, all, dry_run: dryRun, force };
    const headers = { "Idempotency-Key": randomKey() };
    let change = parseBulkChange(
      await this.#send("POST", path, { signal, body, headers, idempotent: true }),
    );
    while (wait && change.state === "running") {
      await sleep(BULK_POLL_MS, signal);
      change = await this.getBulkChange(change.id, { signal });
    }
    return change;
  }

  /** Resolves a key once, so that all pages of a list belong to the same run. */
  async #runPath(id: string, { workflow, signal }: RunCallOptions): Promise<string> {
    return pathTo("runs", isKey(id) ? (await this.getRun(id, { workflow, signal })).id : id);
  }

  #controlRun<T>(
    id: string,
    action: string,
    { workflow, ...request }: RunCallOptions & RequestOptions,
  ): Promise<T> {
    return this.#send("POST", `${pathTo("runs", id)}/${action}`, {
      ...request,
      query: { workflow },
    });
  }

  async #waitFor<T extends Wire["Job" | "Run"]>(
    kind: "jobs" | "runs",
    id: string,
    timeout: Duration | undefined,
    request: RequestOptions,
  ) {
    const deadline =
      timeout === undefined ? Infinity : performance.now() + toMillis(timeout, "timeout");
    for (;;) {
      const wait = Math.ceil(
        Math.max(0, Math.min(this.#longPollWait(), deadline - performance.now())),
      );
      const item = await this.#send<T>("GET", pathTo(kind, id), {
        ...request,
        query: { ...request.query, wait: `${wait}ms` },
        wait,
      });
      if (
        ["succeeded", "failed", "cancelled"].includes(item.state) ||
        performance.now() >= deadline
      )
        return item;
      // Keep waiting for this item, even if another one takes its key.
      id = item.id;
    }
  }

  async *#pages<Page extends { next?: string | null }>(
    path: string,
    filter: object,
    options: ListOptions,
  ): AsyncGenerator<Page> {
    const { pageSize = 100, signal } = options;
    const query = {
      ...filterToWire(filter),
      limit: pageSize,
      cursor: undefined as string | undefined,
    };
    do {
      const page: Page = await this.#send("GET", path, { signal, query });
      yield page;
      query.cursor = page.next ?? undefined;
    } while (query.cursor !== undefined);
  }

  /** Sends a request, handling retries and redirects, and returns the parsed response body. */
  async #send<T>(method: string, path: string, request: RequestOptions): Promise<T> {
    const { query, claim, wait = 0, singleAttemptTimeout } = request;
    const isStateChange = changesState(method, path);
    // The server executes all requests with one ID at most once, so they are safe to repeat.
    const requestId = isStateChange ? randomKey() : claim?.id;
    const idempotent = request.idempotent || method === "GET" || requestId !== undefined;
    const retries =
      request.retries ??
      new RetryState(this.#nodes, {
        idempotent,
        redirects: this.#redirects,
        timeout: Math.min(
          this.#timeouts.timeout + wait,
          isStateChange ? STATE_CHANGE_TIMEOUT_MAX_MS : Infinity,
        ),
        attemptTimeout: this.#timeouts.attemptTimeout + wait,
      });
    if (request.redirects === false) retries.stopRedirects();
    if (singleAttemptTimeout !== undefined) retries.limitToOneAttempt(singleAttemptTimeout);
    const target =
      path + (query ? queryString({ ...query, namespace: this.#namespace }) : this.#namespaceQuery);
    const body =
      typeof request.body === "string" || request.body === undefined
        ? request.body
        : JSON.stringify(request.body);
    const { traceparent = activeTraceparent(this[OPENTELEMETRY]) } = request;
    // Makes one attempt. It sends again after a redirect, and once after a rejected key.
    const send = async (attempt: NodeAttempt): Promise<T> => {
      for (let hasRenewedKey = false; ; attempt.timeout = retries.timeout) {
        let headers = this.#renewableKey ? await this.#renewableKey.headers() : this.#headers;
        if (attempt.isCancelled) throw new Error("the attempt was cancelled");
        const { prefersRedirect } = retries;
        if (traceparent || request.headers || prefersRedirect) {
          headers = {
            ...headers,
            ...(traceparent && { traceparent }),
            ...request.headers,
            ...(prefersRedirect && { Prefer: "redirect" }),
          };
        }
        if (requestId) headers = { ...headers, "Boomerang-Request-Id": requestId };
        if (claim?.isRepeat) headers["Boomerang-Repeat"] = "true";
        const { url } = attempt.node;
        attempt.isResponding = false;
        // A hedge, or the repeat of a claim, asks the node not to wait.
        const sentTarget =
          attempt.wait < wait
            ? target.replace(/([?&]wait=)\w+/, (_, name) => `${name}0ms`)
            : target;
        const response = await this.#transport.send({
          method,
          url,
          target: sentTarget,
          headers,
          body,
          // The transport would resend a claim without marking it as a repeat.
          idempotent: idempotent && !claim,
          attempt,
        });
        // A node sends neither header.
        attempt.node.isProxy = !!(response.headers.get("Server") ?? response.headers.get("Via"));
        if (prefersRedirect && response.status === 307) {
          // Browsers hide the location of a redirect. The node then has to forward the request.
          attempt.node = retries.follow(response.headers.get("Location") ?? "") ?? attempt.node;
        } else if (response.status === 401 && this.#renewableKey && !hasRenewedKey) {
          this.#renewableKey.discard(headers);
          hasRenewedKey = true;
        } else {
          const result = parseResponse(response, url);
          if (request.failOverIf?.(result)) this.#nodes.failOver(attempt.node, true);
          return result as T;
        }
      }
    };
    return await new Promise((resolve, reject) =>
      new HedgedCall(
        this.#hedging,
        retries,
        request,
        body?.length ?? 0,
        send,
        resolve,
        reject,
      ).run(),
    );
  }

  /** Starts the retry state of an idempotent call. */
  #newRetries(redirects = false, startedAt?: number): RetryState {
    return new RetryState(
      this.#nodes,
      { idempotent: true, redirects, ...this.#timeouts },
      startedAt,
    );
  }

  #longPollWait(): number {
    return Math.min(
      LONG_POLL_MAX_MS,
      Math.max(LONG_POLL_MIN_MS, this.#hedging.longPolls.size * LONG_POLL_MS_PER_WAIT),
    );
  }

  async #backOff(
    error: BoomerangError,
    retries: RetryState,
    signal: AbortSignal | undefined,
  ): Promise<void> {
    const milliseconds = retries.delayAfter(error);
    if (milliseconds === undefined) throw retries.final(error);
    this.#hedging.onRetry(error, milliseconds);
    await sleep(milliseconds, signal);
  }
}
