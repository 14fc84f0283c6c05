import type { Workflow } from "./builder.js";
import { fromBase64, randomKey } from "./bytes.js";
import { BoomerangError, InvalidRequest, errorFromProblem, isRetryable } from "./errors.js";
import { EventReader, IDLE_TIMEOUT_MS, RECONNECT_DELAY_MS } from "./events.js";
import {
  type Job,
  type JobFilter,
  type JobOptions,
  type JobState,
  type LogChunk,
  type Queue,
  type QueueSettings,
  type Submitted,
  parseJob,
  parseQueue,
  parseSubmitted,
} from "./jobs.js";
import type { components } from "./openapi.js";
import { type Preview, parsePreview } from "./preview.js";
import {
  type Credentials,
  authorization,
  batches,
  errorFromFetch,
  errorFromResponse,
  filterToWire,
  offsetTaskIndex,
  pathTo,
  queryString,
  taskToWire,
  toWire,
} from "./requests.js";
import { NodeList, RetryState } from "./retries.js";
import {
  type CancelledRun,
  type EventRun,
  type RunEntry,
  type RunFilter,
  type RunStep,
  type StartedRun,
  type StepFilter,
  type StoredWorkflow,
  type WorkflowRun,
  parseCancelledRun,
  parseEventRun,
  parseRunEntry,
  parseRunStep,
  parseStartedRun,
  parseWorkflow,
  parseWorkflowRun,
} from "./runs.js";
import { type Duration, type Instant, toMillis } from "./times.js";
import { type OpenTelemetry, requestHeaders } from "./tracing.js";
import {
  type Changed,
  type DeadLetter,
  type DeadLetterFilter,
  type Event,
  type EventFilter,
  type EventPage,
  type NewTask,
  type Occurrence,
  type Paused,
  type Replayed,
  type ScheduleOptions,
  type SchedulePut,
  type Scheduled,
  type Task,
  type TaskChange,
  type TaskFilter,
  type TaskOptions,
  type Timetable,
  type Triggered,
  parseChanged,
  parseDeadLetter,
  parseEvent,
  parseOccurrence,
  parsePaused,
  parseReplayed,
  parseSchedulePut,
  parseScheduled,
  parseTask,
  parseTime,
  parseTriggered,
} from "./types.js";
import { abortAfter, sleep } from "./waiting.js";

type Wire = components["schemas"];

/**
 * Requests to this path never ask for a redirect to the leader, because the tasks of a batch can
 * belong to shards with different leaders.
 */
const BATCH_PATH = "/v1/tasks/batch";
/** Maximum duration of one long poll. Chosen to stay below common proxy timeouts. */
const LONG_POLL_MS = 20_000;

/** Key of the internal method that workers use to send requests. Not exported by the package. */
export const SEND = Symbol("send");
/** Key of the `opentelemetry` option, for workers. Not exported by the package. */
export const OPENTELEMETRY = Symbol("opentelemetry");

export interface BoomerangOptions extends Credentials {
  /**
   * HTTP address of one or more nodes. Any node accepts any request.
   * Default: `http://127.0.0.1:9974`.
   */
  url?: string | readonly string[];
  /** Client name, used with `password`. `boomerang dev` requires no credentials. */
  client?: string;
  password?: string;
  /** An API key or a JWT, instead of `client` and `password`. */
  key?: string;
  /**
   * Namespace for all requests. If omitted: the namespace `default` if the client has a role in it,
   * otherwise the oldest namespace in which the client has a role.
   */
  namespace?: string;
  /** Timeout for a whole call, including retries. Default: 30 s. */
  timeout?: Duration;
  /** Timeout for one HTTP request. Default: 10 s. */
  attemptTimeout?: Duration;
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
  /** Replaces the global `fetch`, for example to configure certificates or a proxy. */
  fetch?: typeof fetch;
  /**
   * The `@opentelemetry/api` module. With it, requests carry the active span's trace context, and
   * the job handlers of this client's workers continue each job's trace.
   */
  opentelemetry?: OpenTelemetry;
}

export interface CallOptions {
  /**
   * Aborts the call, which then rejects with the signal's reason. The request may still have been
   * executed.
   */
  signal?: AbortSignal;
}

export interface ListOptions extends CallOptions {
  /** Items per request, 1 to 1,000. Default: 100. */
  pageSize?: number;
}

export interface EventOptions extends CallOptions {
  /** Resumes after the event with this ID. */
  after?: string;
  /** Starts with the past events that the node retains (its last 10,000). */
  remembered?: boolean;
}

export interface PreviewOptions extends CallOptions {
  /** Returns only times strictly after this one. Default: now. */
  from?: Instant;
  /** An additional time zone in which to show the times. */
  viewerZone?: string;
}

export interface StartOptions extends CallOptions {
  /** Calls with the same key return the same run. Default: a new random key for each call. */
  idempotencyKey?: string;
}

/** Selects dead letters by ID or by filter. `{ filter: {} }` selects all of them. */
export type Choice = { ids: readonly string[] } | { filter: DeadLetterFilter };

interface RequestOptions extends CallOptions {
  body?: unknown;
  headers?: Record<string, string>;
  query?: object;
  /** Whether the request can be retried after an unknown outcome. Default: true only for GET. */
  idempotent?: boolean;
  /** Long-poll duration in milliseconds. It is added to `timeout` and `attemptTimeout`. */
  wait?: number;
  /**
   * Disables retries and caps the single attempt at this many milliseconds. For callers that have
   * their own retry loop.
   */
  singleAttemptTimeout?: number;
}

/**
 * A Boomerang client. One instance is enough for a whole program.
 *
 * Transient failures are retried, on the next node if several are configured, unless a retry could
 * execute the request twice. A failed request rejects with the `BoomerangError` subclass for its
 * error code.
 */
export class Boomerang {
  readonly #nodes: NodeList;
  readonly #headers: Record<string, string>;
  readonly #namespace: string | undefined;
  readonly #timeouts: { timeout: number; attemptTimeout: number };
  readonly #redirects: boolean;
  readonly #onRetry: (error: BoomerangError, delay: number) => void;
  readonly #fetch: typeof fetch;
  readonly [OPENTELEMETRY]: OpenTelemetry | undefined;

  constructor(options: BoomerangOptions = {}) {
    const { url = "http://127.0.0.1:9974", namespace, timeout = 30_000, attemptTimeout = 10_000 } = options;
    this.#nodes = new NodeList(typeof url === "string" ? [url] : url);
    this.#headers = { "Content-Type": "application/json", ...authorization(options) };
    this.#namespace = namespace;
    this.#timeouts = { timeout: toMillis(timeout), attemptTimeout: toMillis(attemptTimeout) };
    this.#redirects = options.redirects ?? false;
    this.#onRetry = options.onRetry ?? (({ detail }, delay) => console.warn(`${detail}; retrying in ${Math.round(delay)} ms`));
    // Browsers throw if `fetch` is called as a method of any object other than `window`.
    this.#fetch = options.fetch ?? ((...request) => fetch(...request));
    this[OPENTELEMETRY] = options.opentelemetry;
  }

  /**
   * Schedules a task that delivers `payload` when it is due. Resolves once a quorum of nodes has
   * the task on disk.
   *
   * @param payload A string, bytes (`Uint8Array`, `Buffer`, `ArrayBuffer`), or any JSON value.
   * @param options `delay`, `due` or `every` set the due time; `callback` sets the receiver.
   */
  async schedule(payload: unknown, options: TaskOptions = {}, call: CallOptions = {}): Promise<Scheduled> {
    const body = await taskToWire({ ...options, payload });
    return parseScheduled(await this.#send("POST", "/v1/tasks", { ...call, body, idempotent: true }));
  }

  /**
   * Schedules many tasks, in batches of up to 1,000 tasks or 1 MB. Resolves to one result per task,
   * in input order.
   *
   * The result for a rejected task is a `BoomerangError`. Transient rejections, such as overload,
   * are retried first. A malformed task fails its whole batch, and the call rejects with
   * `InvalidRequest`; earlier batches remain stored. To be able to repeat the call without storing
   * those tasks twice, give each task your own `idempotencyKey`.
   */
  async scheduleMany(tasks: Iterable<NewTask>, call: CallOptions = {}): Promise<(Scheduled | BoomerangError)[]> {
    const results: (Scheduled | BoomerangError)[] = [];
    for await (const { start, batch } of batches(tasks)) {
      const batchResults = this.#scheduleBatch(batch, call).catch((error: unknown) => {
        throw error instanceof InvalidRequest ? offsetTaskIndex(error, start) : error;
      });
      results.push(...(await batchResults));
    }
    return results;
  }

  /**
   * Returns a task's current state. Rejects with `NotFound` if the task has finished, although
   * `getTaskHistory` still works for a while.
   */
  async getTask(id: string, call: CallOptions = {}): Promise<Task> {
    return parseTask(await this.#send("GET", pathTo("tasks", id), call));
  }

  /**
   * Returns the outcomes of a task's finished occurrences (due times), newest first.
   *
   * The history remains available after the task finishes, for one day by default.
   */
  async getTaskHistory(id: string, call: CallOptions = {}): Promise<Occurrence[]> {
    return (await this.#send<Wire["History"]>("GET", `${pathTo("tasks", id)}/history`, call)).occurrences.map(parseOccurrence);
  }

  /**
   * Returns the upcoming due times that are currently known, or none if the task is paused.
   *
   * `limit` is 1 to 1,000. Default: 10.
   */
  async getTaskNextTimes(id: string, { limit = 10, ...call }: CallOptions & { limit?: number } = {}): Promise<Date[]> {
    const { times } = await this.#send<Wire["NextTimes"]>("GET", `${pathTo("tasks", id)}/next-times`, { ...call, query: { limit } });
    return times.map(parseTime);
  }

  /**
   * Lists tasks by due time, or by name if the filter has `name` or `namePart`. Pages are fetched
   * on demand.
   */
  async *listTasks(filter: TaskFilter = {}, options: ListOptions = {}): AsyncGenerator<Task, void, undefined> {
    for await (const page of this.#pages<Wire["Tasks"]>("/v1/tasks", filter, options)) yield* page.tasks.map(parseTask);
  }

  /**
   * Updates the given fields of a task. If an attempt may be in flight, rejects with `TooLate` and
   * changes nothing.
   *
   * With `expectedVersion`, rejects with `Conflict` unless the task still has that version.
   */
  async changeTask(id: string, change: TaskChange, options: CallOptions & { expectedVersion?: number } = {}): Promise<Changed> {
    const { expectedVersion, ...call } = options;
    const headers: Record<string, string> = expectedVersion === undefined ? {} : { "If-Match": `"v${expectedVersion}"` };
    return parseChanged(await this.#send("PATCH", pathTo("tasks", id), { ...call, headers, body: toWire(change) }));
  }

  /**
   * Cancels a task before its next occurrence is dispatched. If this rejects with `TooLate`, the
   * task is still cancelled, but one attempt may be in flight.
   */
  async cancelTask(id: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("tasks", id), call);
  }

  /**
   * Pauses a task. A recurring task skips the occurrences that fall due while it is paused. A
   * one-time task that falls due while paused is delivered as soon as it is resumed.
   */
  async pauseTask(id: string, call: CallOptions = {}): Promise<Paused> {
    return parsePaused(await this.#send("POST", `${pathTo("tasks", id)}/pause`, { ...call, idempotent: true }));
  }

  async resumeTask(id: string, call: CallOptions = {}): Promise<Paused> {
    return parsePaused(await this.#send("POST", `${pathTo("tasks", id)}/resume`, { ...call, idempotent: true }));
  }

  /** Delivers a task now. The regular occurrences of a recurring task are not affected. */
  async triggerTask(id: string, call: CallOptions = {}): Promise<Triggered> {
    return parseTriggered(await this.#send("POST", `${pathTo("tasks", id)}/trigger`, call));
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
  async backfillTask(id: string, from: Instant, until: Instant, call: CallOptions = {}): Promise<number> {
    const request = { ...call, body: { from, until } };
    return (await this.#send<Wire["Backfilled"]>("POST", `${pathTo("tasks", id)}/backfill`, request)).occurrences;
  }

  /**
   * Creates the named schedule, or updates it if the stored one differs from these arguments. Safe
   * to call on every program start.
   *
   * An update keeps the next due time, unless it changes `every` or specifies `delay` or `due`.
   *
   * @param name Up to 128 bytes. Names are scoped to the client.
   */
  async putSchedule(name: string, payload: unknown, options: ScheduleOptions = {}, call: CallOptions = {}): Promise<SchedulePut> {
    const body = toWire({ ...options, payload });
    return parseSchedulePut(await this.#send("PUT", pathTo("schedules", name), { ...call, body, idempotent: true }));
  }

  /** Returns the task that currently implements the named schedule. */
  async getSchedule(name: string, call: CallOptions = {}): Promise<Task> {
    return parseTask(await this.#send("GET", pathTo("schedules", name), call));
  }

  /** Lists schedules, ordered by name unless the filter implies another order. */
  async *listSchedules(filter: TaskFilter = {}, options: ListOptions = {}): AsyncGenerator<Task, void, undefined> {
    for await (const page of this.#pages<Wire["Tasks"]>("/v1/schedules", filter, options)) yield* page.tasks.map(parseTask);
  }

  /** Cancels the schedule's task, like `cancelTask`, and frees the name for reuse. */
  async deleteSchedule(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("schedules", name), call);
  }

  /**
   * Computes a timetable's due times without storing anything. The offsets of `spread`, and the
   * values of `H` and `~` in cron expressions, are derived from the schedule's name. Pass `name` to
   * preview the times that a schedule with that name would get.
   */
  async previewSchedule(timetable: Timetable, options: PreviewOptions & { name?: string; count?: number } = {}): Promise<Preview> {
    const { signal, ...params } = options;
    const body = toWire({ ...params, timetable });
    return parsePreview(await this.#send("POST", "/v1/schedules/preview", { signal, body, idempotent: true }));
  }

  /** Like `previewSchedule`, but for a stored schedule. */
  async getScheduleNextTimes(name: string, { signal, limit = 10, ...params }: PreviewOptions & { limit?: number } = {}): Promise<Preview> {
    return parsePreview(await this.#send("GET", `${pathTo("schedules", name)}/next-times`, { signal, query: { ...params, limit } }));
  }

  /** Lists the outcome of each past due time, newest first, with the reason for any skip. */
  async *getScheduleHistory(name: string, options: ListOptions = {}): AsyncGenerator<Occurrence, void, undefined> {
    const pages = this.#pages<Wire["History"]>(`${pathTo("schedules", name)}/history`, {}, options);
    for await (const page of pages) yield* page.occurrences.map(parseOccurrence);
  }

  /**
   * Like `backfillTask`, but by schedule name. A cron or timetable schedule can backfill up to
   * 100,000 occurrences, which are delivered one at a time.
   */
  async backfillSchedule(name: string, from: Instant, until: Instant, call: CallOptions = {}): Promise<number> {
    return this.backfillTask(`@${name}`, from, until, call);
  }

  /**
   * Pauses a schedule, skipping the occurrences that fall due until it is resumed. `note` is
   * returned as `pauseNote` in the meantime.
   */
  async pauseSchedule(name: string, { note, ...call }: CallOptions & { note?: string } = {}): Promise<Paused> {
    return parsePaused(await this.#send("POST", `${pathTo("schedules", name)}/pause`, { ...call, query: { note }, idempotent: true }));
  }

  async resumeSchedule(name: string, call: CallOptions = {}): Promise<Paused> {
    return parsePaused(await this.#send("POST", `${pathTo("schedules", name)}/resume`, { ...call, idempotent: true }));
  }

  /** Delivers the schedule's payload now. Its regular occurrences are not affected. */
  async triggerSchedule(name: string, call: CallOptions = {}): Promise<Triggered> {
    return parseTriggered(await this.#send("POST", `${pathTo("schedules", name)}/trigger`, call));
  }

  /**
   * Streams new events until the loop exits, `signal` is aborted, or an error is thrown.
   *
   * If the connection closes or fails, the client reconnects and resumes after the last event. It
   * throws if no node responds within the client's `timeout`.
   */
  async *events(filter: EventFilter = {}, { after, remembered, ...call }: EventOptions = {}): AsyncGenerator<Event, void, undefined> {
    if (after === undefined) {
      // Fetch a cursor first. Otherwise there would be nothing to resume from if the stream closed
      // before its first event. Unless past events are wanted, filter by the kind `unknown`: no
      // event has that kind, so the page contains only the cursor.
      const page = await this.listEvents(remembered ? filter : { event: "unknown" }, call);
      yield* page.events;
      after = page.next;
    }
    const target = `/v1/events${queryString({ ...filterToWire(filter), namespace: this.#namespace })}`;
    const { signal } = call;
    let retries = new RetryState(this.#nodes, { idempotent: true, ...this.#timeouts });
    for (;;) {
      let error: BoomerangError | undefined;
      let connected = false;
      const timer = abortAfter(retries.timeout, signal);
      try {
        const headers: Record<string, string> = { ...this.#headers, Accept: "text/event-stream", "Last-Event-ID": after };
        const response: Response = await this.#fetch(retries.url + target, { headers, redirect: "manual", signal: timer.signal });
        if (!response.ok) throw errorFromResponse(response, await response.text());
        connected = true;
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
        error = cause instanceof BoomerangError ? cause : errorFromFetch(cause, retries.url);
      } finally {
        timer.dispose();
        timer.abort();
      }
      // The connection succeeded, so reset the retry deadline and the backoff.
      if (connected) retries = new RetryState(this.#nodes, { idempotent: true, ...this.#timeouts });
      await (error ? this.#backOff(error, retries, signal) : sleep(RECONNECT_DELAY_MS, signal));
    }
  }

  /**
   * Returns one page of the recent events that the node retains, oldest first.
   *
   * `after` is the previous page's `next`, or an event ID. `limit` is 1 to 1,000. Default: 100.
   */
  async listEvents(filter: EventFilter = {}, options: CallOptions & { after?: string; limit?: number } = {}): Promise<EventPage> {
    const { after: cursor, limit = 100, ...call } = options;
    const page = await this.#send<Wire["Page"]>("GET", "/v1/events", { ...call, query: { ...filterToWire(filter), cursor, limit } });
    return { events: page.events.map(parseEvent), next: page.next };
  }

  /** Lists dead letters (occurrences that exhausted their attempts), oldest first. */
  async *listDeadLetters(filter: DeadLetterFilter = {}, options: ListOptions = {}): AsyncGenerator<DeadLetter, void, undefined> {
    const pages = this.#pages<Wire["DeadLetters"]>("/v1/dead-letters", filter, options);
    for await (const page of pages) yield* page.dead_letters.map(parseDeadLetter);
  }

  async getDeadLetter(id: string, call: CallOptions = {}): Promise<DeadLetter> {
    return parseDeadLetter(await this.#send("GET", pathTo("dead-letters", id), call));
  }

  async deleteDeadLetter(id: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("dead-letters", id), call);
  }

  /** Turns dead letters back into tasks that are due immediately, with their attempts reset. */
  async replayDeadLetters(choice: Choice, call: CallOptions = {}): Promise<Replayed[]> {
    const replayed: Replayed[] = [];
    const responses = this.#bulkRequests<Wire["ReplayedLetters"]>("/v1/dead-letters/replay", choice, call);
    for await (const response of responses) replayed.push(...response.replayed.map(parseReplayed));
    return replayed;
  }

  /** Deletes dead letters. Resolves to the number deleted. */
  async purgeDeadLetters(choice: Choice, call: CallOptions = {}): Promise<number> {
    let total = 0;
    for await (const response of this.#bulkRequests<Wire["Purged"]>("/v1/dead-letters/purge", choice, call)) total += response.purged;
    return total;
  }

  /**
   * Submits a job to a queue. Resolves once a quorum of nodes has the job on disk.
   *
   * @param payload A string, bytes, or any JSON value.
   */
  async submitJob(payload: unknown, { traceparent, ...options }: JobOptions = {}, call: CallOptions = {}): Promise<Submitted> {
    const body = { idempotency_key: await randomKey(), ...toWire({ ...options, payload }) };
    const headers: Record<string, string> = traceparent ? { traceparent } : {};
    return parseSubmitted(await this.#send("POST", "/v1/jobs", { ...call, body, headers, idempotent: true }));
  }

  /**
   * Returns a job's current state. A finished job is available for as long as its queue retains it.
   */
  async getJob(id: string, call: CallOptions = {}): Promise<Job> {
    return parseJob(await this.#send("GET", pathTo("jobs", id), call));
  }

  /**
   * Waits until the job finishes and returns it with its `result`. If `timeout` elapses first,
   * returns the unfinished job, so check `state`.
   */
  async waitForJob(id: string, { timeout = Infinity, ...call }: CallOptions & { timeout?: Duration } = {}): Promise<Job> {
    return parseJob(await this.#waitFor<Wire["Job"]>(pathTo("jobs", id), timeout, call));
  }

  /** Lists jobs, newest first, without their results. */
  async *listJobs(filter: JobFilter = {}, options: ListOptions = {}): AsyncGenerator<Job, void, undefined> {
    for await (const page of this.#pages<Wire["Jobs"]>("/v1/jobs", filter, options)) yield* page.jobs.map(parseJob);
  }

  /**
   * Cancels a job, so that no worker starts it again. Resolves to `cancelled`, or to `running` if
   * the worker has not stopped yet. Rejects with `TooLate` if the job already succeeded or failed.
   */
  async cancelJob(id: string, call: CallOptions = {}): Promise<JobState> {
    return (await this.#send<Wire["JobChanged"]>("POST", `${pathTo("jobs", id)}/cancel`, { ...call, idempotent: true })).state;
  }

  /**
   * Requeues a failed or cancelled job immediately, with its attempts reset. Rejects with
   * `Conflict` if the job is in any other state.
   */
  async retryJob(id: string, call: CallOptions = {}): Promise<void> {
    await this.#send("POST", `${pathTo("jobs", id)}/retry`, call);
  }

  /**
   * Reads the retained log of one job run.
   *
   * `run` is 1-based and defaults to the latest run. With `follow`, waits for more output until the
   * run ends.
   */
  async *readLog(id: string, options: CallOptions & { run?: number; follow?: boolean } = {}): AsyncGenerator<LogChunk, void, undefined> {
    const { run, follow, ...call } = options;
    const wait = follow ? LONG_POLL_MS : 0;
    const query = { run, offset: 0, wait: `${wait}ms` };
    // Each stream needs its own decoder, because a chunk can end in the middle of a character.
    const [out, err] = [new TextDecoder(), new TextDecoder()];
    for (;;) {
      const page = await this.#send<Wire["Log"]>("GET", `${pathTo("jobs", id)}/logs`, { ...call, query, wait });
      for (const { text, text_base64: base64, stderr = false } of page.chunks) {
        const data = base64 ? fromBase64(base64) : new TextEncoder().encode(text ?? "");
        yield { text: (stderr ? err : out).decode(data, { stream: true }), stderr };
      }
      if (page.ended || !(follow || page.chunks.length)) return;
      if (page.run) [query.run, query.offset] = [page.run, page.next_offset];
    }
  }

  /** Creates a queue, or updates the given settings of an existing one. */
  async putQueue(name: string, settings: QueueSettings = {}, call: CallOptions = {}): Promise<Queue> {
    return parseQueue(await this.#send("PUT", pathTo("queues", name), { ...call, body: toWire(settings), idempotent: true }));
  }

  async getQueue(name: string, call: CallOptions = {}): Promise<Queue> {
    return parseQueue(await this.#send("GET", pathTo("queues", name), call));
  }

  /** Deletes an empty queue. Rejects with `Conflict` if it has jobs, including finished ones. */
  async deleteQueue(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("queues", name), call);
  }

  /**
   * Drains a worker: it finishes its running jobs and receives no new ones. With `terminate`, it
   * then exits.
   */
  async drainWorker(id: string, { terminate, ...call }: CallOptions & { terminate?: boolean } = {}): Promise<void> {
    await this.#send("POST", `${pathTo("workers", id)}/drain`, { ...call, query: { terminate }, idempotent: true });
  }

  /** Lets a drained worker receive jobs again. */
  async resumeWorker(id: string, call: CallOptions = {}): Promise<void> {
    await this.#send("POST", `${pathTo("workers", id)}/resume`, { ...call, idempotent: true });
  }

  /**
   * Validates a workflow definition and stores it as a new version if it differs from the latest.
   * `secret` is used to sign the callbacks that are marked `signed`.
   */
  async putWorkflow(workflow: Workflow, options: CallOptions & { secret?: string; validateOnly?: boolean } = {}): Promise<StoredWorkflow> {
    const { secret, validateOnly, ...call } = options;
    const headers: Record<string, string> = secret ? { "Boomerang-Secret": secret } : {};
    const request = { ...call, body: workflow.definition, headers, query: { validateOnly }, idempotent: true };
    return parseWorkflow(await this.#send("PUT", pathTo("workflows", workflow.name), request));
  }

  async getWorkflow(name: string, { version, ...call }: CallOptions & { version?: number } = {}): Promise<StoredWorkflow> {
    return parseWorkflow(await this.#send("GET", pathTo("workflows", name), { ...call, query: { version } }));
  }

  /** Lists the latest version of each workflow, ordered by name. */
  async *listWorkflows(options: ListOptions = {}): AsyncGenerator<StoredWorkflow, void, undefined> {
    for await (const page of this.#pages<Wire["Workflows"]>("/v1/workflows", {}, options)) yield* page.workflows.map(parseWorkflow);
  }

  /** Deletes all versions of a workflow. Runs that already started continue. */
  async deleteWorkflow(name: string, call: CallOptions = {}): Promise<void> {
    await this.#send("DELETE", pathTo("workflows", name), call);
  }

  /** Starts a workflow run. Uses the latest version unless `version` is set. */
  async startWorkflow(name: string, input?: unknown, options: StartOptions & { version?: number } = {}): Promise<StartedRun> {
    const { version, idempotencyKey, ...call } = options;
    const body = { input, version, idempotency_key: idempotencyKey ?? (await randomKey()) };
    return parseStartedRun(await this.#send("POST", `${pathTo("workflows", name)}/runs`, { ...call, body, idempotent: true }));
  }

  /** Starts a run of every workflow whose `events` include this event. */
  async publishWorkflowEvent(event: string, input?: unknown, { idempotencyKey, ...call }: StartOptions = {}): Promise<EventRun[]> {
    const request = { ...call, body: { input, idempotency_key: idempotencyKey ?? (await randomKey()) }, idempotent: true };
    return (await this.#send<Wire["WorkflowEventRuns"]>("POST", pathTo("workflow-events", event), request)).runs.map(parseEventRun);
  }

  async getWorkflowRun(id: string, call: CallOptions = {}): Promise<WorkflowRun> {
    return parseWorkflowRun(await this.#send("GET", pathTo("runs", id), call));
  }

  /**
   * Waits until the run finishes and returns it with its `output`. If `timeout` elapses first,
   * returns the unfinished run, so check `state`.
   */
  async waitForWorkflowRun(id: string, { timeout = Infinity, ...call }: CallOptions & { timeout?: Duration } = {}): Promise<WorkflowRun> {
    return parseWorkflowRun(await this.#waitFor<Wire["WorkflowRun"]>(pathTo("runs", id), timeout, call));
  }

  /** Lists workflow runs, newest first. */
  async *listWorkflowRuns(filter: RunFilter = {}, options: ListOptions = {}): AsyncGenerator<WorkflowRun, void, undefined> {
    for await (const page of this.#pages<Wire["WorkflowRuns"]>("/v1/runs", filter, options)) yield* page.runs.map(parseWorkflowRun);
  }

  async *listWorkflowSteps(id: string, filter: StepFilter = {}, options: ListOptions = {}): AsyncGenerator<RunStep, void, undefined> {
    const pages = this.#pages<Wire["WorkflowSteps"]>(`${pathTo("runs", id)}/steps`, filter, options);
    for await (const page of pages) yield* page.steps.map(parseRunStep);
  }

  /** Lists the history entries of a workflow run, oldest first. */
  async *getWorkflowHistory(id: string, options: ListOptions = {}): AsyncGenerator<RunEntry, void, undefined> {
    const pages = this.#pages<Wire["WorkflowHistory"]>(`${pathTo("runs", id)}/history`, {}, options);
    for await (const page of pages) yield* page.entries.map(parseRunEntry);
  }

  /**
   * Cancels a workflow run, or only the given `step`. The `finally` step still runs. Rejects with
   * `TooLate` if the run already finished with another outcome.
   */
  async cancelWorkflowRun(id: string, { signal, ...body }: CallOptions & { step?: string; reason?: string } = {}): Promise<CancelledRun> {
    return parseCancelledRun(await this.#send("POST", `${pathTo("runs", id)}/cancel`, { signal, body, idempotent: true }));
  }

  /** Pauses a workflow run. No new steps start, but running steps continue. */
  async pauseWorkflowRun(id: string, call: CallOptions = {}): Promise<WorkflowRun> {
    return parseWorkflowRun(await this.#send("POST", `${pathTo("runs", id)}/pause`, { ...call, idempotent: true }));
  }

  async resumeWorkflowRun(id: string, call: CallOptions = {}): Promise<WorkflowRun> {
    return parseWorkflowRun(await this.#send("POST", `${pathTo("runs", id)}/resume`, { ...call, idempotent: true }));
  }

  /**
   * Restarts a finished run. It reruns the failed and cancelled steps and all steps that depend on
   * them. If `step` is given, that step and its dependents are rerun too.
   */
  async retryWorkflowRun(id: string, { signal, ...body }: CallOptions & { step?: string } = {}): Promise<WorkflowRun> {
    return parseWorkflowRun(await this.#send("POST", `${pathTo("runs", id)}/retry`, { signal, body }));
  }

  /**
   * Sends a signal to a run. `payload` becomes the output of the step that waits for the signal,
   * even if that step starts later. Only the first signal with a given name takes effect.
   */
  async signalWorkflowRun(id: string, name: string, payload?: unknown, call: CallOptions = {}): Promise<void> {
    await this.#send("POST", `${pathTo("runs", id)}/signals/${encodeURIComponent(name)}`, { ...call, body: { payload }, idempotent: true });
  }

  /** Approves a step. Rejects with `Conflict` if the step is not waiting for approval yet. */
  async approveStep(id: string, step: string, { signal, ...body }: CallOptions & { comment?: string } = {}): Promise<void> {
    await this.#send("POST", `${pathTo("runs", id)}/steps/${encodeURIComponent(step)}/approve`, { signal, body });
  }

  /** Fails a step that is waiting for approval. */
  async rejectStep(id: string, step: string, { signal, ...body }: CallOptions & { comment?: string } = {}): Promise<void> {
    await this.#send("POST", `${pathTo("runs", id)}/steps/${encodeURIComponent(step)}/reject`, { signal, body });
  }

  /** Completes the step that is waiting for this token. If `error` is set, the step fails. */
  async completeStep(token: string, { signal, ...result }: CallOptions & { output?: unknown; error?: string } = {}): Promise<void> {
    await this.#send("POST", "/v1/runs/complete", { signal, body: { token, ...result } });
  }

  [SEND]<T>(method: string, path: string, request: RequestOptions): Promise<T> {
    return this.#send(method, path, request);
  }

  async #waitFor<T extends { state: string }>(path: string, timeout: Duration, call: CallOptions): Promise<T> {
    const deadline = performance.now() + toMillis(timeout);
    for (;;) {
      const wait = Math.ceil(Math.max(0, Math.min(LONG_POLL_MS, deadline - performance.now())));
      const resource = await this.#send<T>("GET", path, { ...call, query: { wait: `${wait}ms` }, wait });
      if (["succeeded", "failed", "cancelled"].includes(resource.state) || performance.now() >= deadline) return resource;
    }
  }

  async #scheduleBatch(batch: string[], call: CallOptions): Promise<(Scheduled | BoomerangError)[]> {
    const send = async (tasks: string[]) => {
      const body = `{"tasks":[${tasks.join(",")}]}`;
      const { results } = await this.#send<Wire["BatchResult"]>("POST", BATCH_PATH, { ...call, body, idempotent: true });
      return results.map((result) => ("problem" in result ? errorFromProblem(result.problem) : parseScheduled(result)));
    };
    const results = await send(batch);
    const retries = new RetryState(this.#nodes, { idempotent: true, ...this.#timeouts });
    for (;;) {
      const retryIndexes = [...results.keys()].filter((index) => isRetryable(results[index]!));
      if (!retryIndexes.length) return results;
      try {
        await this.#backOff(results[retryIndexes[0]!] as BoomerangError, retries, call.signal);
        const retried = await send(retryIndexes.map((index) => batch[index]!));
        retryIndexes.forEach((index, position) => (results[index] = retried[position]!));
      } catch (error) {
        // The retry timed out or failed as a whole. Return the latest result for each task.
        if (error instanceof BoomerangError) return results;
        throw error;
      }
    }
  }

  async *#pages<Page extends { next?: string | null }>(path: string, filter: object, options: ListOptions): AsyncGenerator<Page> {
    const { pageSize = 100, ...call } = options;
    const query = { ...filterToWire(filter), limit: pageSize, cursor: undefined as string | undefined };
    do {
      const page: Page = await this.#send("GET", path, { ...call, query });
      yield page;
      query.cursor = page.next ?? undefined;
    } while (query.cursor !== undefined);
  }

  /** Runs a bulk dead-letter operation in as many requests as needed, yielding each response. */
  async *#bulkRequests<T extends { next?: string | null }>(path: string, choice: Choice, call: CallOptions): AsyncGenerator<T> {
    if ("ids" in choice) {
      for (let start = 0; start < choice.ids.length; start += 1_000) {
        yield await this.#send("POST", path, { ...call, body: { ids: choice.ids.slice(start, start + 1_000) } });
      }
      return;
    }
    const filter = filterToWire(choice.filter);
    do {
      const response: T = await this.#send("POST", path, { ...call, body: { filter } });
      yield response;
      filter["cursor"] = response.next ?? undefined;
    } while (filter["cursor"] !== undefined);
  }

  /** Sends a request, handling retries and redirects, and returns the parsed response body. */
  async #send<T>(method: string, path: string, request: RequestOptions): Promise<T> {
    const { body, signal, idempotent = method === "GET", wait = 0, singleAttemptTimeout } = request;
    const timeouts = { timeout: this.#timeouts.timeout + wait, attemptTimeout: this.#timeouts.attemptTimeout + wait };
    const retries = new RetryState(this.#nodes, { idempotent, redirects: this.#redirects && path !== BATCH_PATH, ...timeouts });
    const target = path + queryString({ ...request.query, namespace: this.#namespace });
    const init: RequestInit = { method, redirect: "manual" };
    if (body !== undefined) init.body = typeof body === "string" ? body : JSON.stringify(body);
    // Single attempts are a worker's polls and heartbeats, which would clutter the trace.
    const trace = singleAttemptTimeout === undefined && requestHeaders(this[OPENTELEMETRY]);
    for (;;) {
      let error: BoomerangError;
      const headers = { ...this.#headers, ...trace, ...request.headers, ...(retries.prefersRedirect && { Prefer: "redirect" }) };
      const timer = abortAfter(Math.min(retries.timeout, singleAttemptTimeout ?? Infinity), signal);
      try {
        const response = await this.#fetch(retries.url + target, { ...init, headers, signal: timer.signal });
        const text = await response.text();
        if (response.ok) return (text ? JSON.parse(text) : undefined) as T;
        // Browsers hide both the status and the location of a redirect, and report only
        // `opaqueredirect`. The next attempt then lets the node forward the request.
        if (retries.prefersRedirect && (response.status === 307 || response.type === "opaqueredirect")) {
          retries.follow(response.headers.get("Location") ?? "");
          continue;
        }
        error = errorFromResponse(response, text);
      } catch (cause) {
        signal?.throwIfAborted();
        error = errorFromFetch(cause, retries.url);
      } finally {
        timer.dispose();
      }
      if (singleAttemptTimeout !== undefined) {
        if (isRetryable(error)) this.#nodes.failOver(retries.url);
        throw error;
      }
      await this.#backOff(error, retries, signal);
    }
  }

  async #backOff(error: BoomerangError, retries: RetryState, signal: AbortSignal | undefined): Promise<void> {
    const milliseconds = retries.delayAfter(error);
    this.#onRetry(error, milliseconds);
    await sleep(milliseconds, signal);
  }
}
