import { type Boomerang, OPENTELEMETRY, SEND } from "./client.js";
import { InvalidRequest, LimitReached, StaleLease, isRetryable } from "./errors.js";
import type { LogEntry, Logger } from "./log.js";
import type { Job, JobState, JobStep } from "./models.js";
import type { components } from "./openapi.js";
import { checkOptions } from "./options.js";
import {
  JobRelease,
  LogBuffer,
  PROGRESS_BYTES_MAX,
  type Report,
  type StopReason,
  Stopped,
  encodeField,
  failureReport,
  rejectedReport,
  successReport,
} from "./output.js";
import { pathTo } from "./requests.js";
import { backoff } from "./retries.js";
import { type Duration, toMillis } from "./times.js";
import { continueTrace } from "./tracing.js";
import { Monitor } from "./waiting.js";
import { parseJob, parseJobStep } from "./wire.js";

type Wire = components["schemas"];

/**
 * Maximum wait for pending log lines and progress to be sent before reporting the job's outcome.
 */
const FLUSH_TIMEOUT_MS = 5_000;
/** Minimum time between heartbeats that are sent early to report progress. */
const PROGRESS_INTERVAL_MS = 500;
/** Without a delay, this worker would claim the job again immediately. */
const UNKNOWN_HANDLER_DELAY = "5s";
/** A prefetched job that runs this long sends the heartbeat that announces its start. */
const ANNOUNCE_START_MS = 100;
/** The expiry time of a lease that the server has rejected as stale. */
const STALE = -Infinity;

/** Executes a job. The return value becomes the job's result; throwing fails the attempt. */
export type Handler = (job: Job, lease: Lease) => unknown;

/** A worker's lease on a job, passed to the handler. Heartbeats extend it automatically. */
export interface Lease {
  /**
   * Lease token in the form `<term>.<index>`. It works as a fencing token: compared as a pair of
   * numbers, it is greater than the token of every earlier claim of the job.
   */
  readonly token: string;
  /** Aborted with a `Stopped` error when the handler should stop. */
  readonly signal: AbortSignal;
  /** Why the handler should stop, or `undefined` if it can continue. */
  readonly stopped: StopReason | undefined;
  /**
   * Remaining lease time in milliseconds. No other worker gets the job within this time, even if
   * all further heartbeats fail.
   */
  readonly remainingMs: number;
  /**
   * Throws `Stopped` if the handler should stop. It reads the clock directly, so it detects a
   * timeout or an expiring lease even in code that blocks the event loop.
   */
  check(): void;
  /** Sleeps, but rejects with `Stopped` as soon as the handler should stop. */
  sleep(duration: Duration): Promise<void>;
  /**
   * Reports progress, as JSON or bytes of up to 4 KiB. The latest value is sent within a second,
   * and before the attempt's outcome. Later attempts can read it from `job.progress`.
   */
  progress(value: unknown): void;
  /**
   * Appends a line to the job log without blocking. When the 4 MiB send buffer is full, lines are
   * dropped and a marker is logged instead.
   */
  log(line: string, options?: { stderr?: boolean }): void;
}

/** Dependencies and settings shared by all leases of a worker. */
export interface WorkerContext {
  client: Boomerang;
  handlers: Map<string, Handler>;
  heartbeatInterval: number;
  log: Logger;
  /** Queues a lease's outcome for the worker's next report request. */
  report: (report: PendingReport) => void;
  /** Queues a request to record steps. */
  record: (request: PendingSteps) => void;
}

export type StepId = Pick<JobStep, "kind" | "name" | "occurrence">;

export interface PendingSteps {
  /** The encoded request. */
  json: string;
  resolve: (response: Wire["StepsRecorded"]) => void;
  reject: (error: unknown) => void;
}

export interface PendingReport {
  lease: ActiveLease;
  /** The encoded `JobReport`. */
  json: string;
  /** Number of failed attempts to send it. */
  failures: number;
}

/** The most recently parsed lease duration. The jobs of a queue usually have the same one. */
let parsedLease = { text: "0s", ms: 0 };

/**
 * Runs one leased job: calls the handler, sends heartbeats and logs, and passes the outcome to the
 * worker. Timestamps are `performance.now()` values.
 *
 * Most jobs finish before they need a heartbeat, so a lease has no timer or background loop until
 * `supervise` is called.
 */
export class ActiveLease implements Lease {
  readonly job: Job;
  readonly token: string;
  /** The stored steps that came with the lease. There may be more. */
  readonly steps: readonly JobStep[];
  /** How long the handler must be idle before the job is suspended. See context.ts. */
  readonly lingerMs: number;
  /** Whether a test node replays the handler after each step. */
  readonly replays: boolean;
  readonly #context: WorkerContext;
  readonly #durationMs: number;
  readonly #mustConfirmStart: boolean;
  /** Whether the job was prefetched and has not started. A heartbeat would announce its start. */
  #isUnstarted: boolean;
  #timeoutAt = Infinity;
  /** Set once the lease is supervised. */
  #monitor: Monitor | undefined;
  #log: LogBuffer | undefined;
  #abortController: AbortController | undefined;
  #stopped: Stopped | undefined;
  #expiresAt: number;
  /** When the next regular heartbeat is due. */
  #heartbeatAt: number;
  /** Progress that the server has not acknowledged yet, encoded as request fields. */
  #progress: object | undefined;
  /** Set by `wake`: the fields of a report that make the job due again at once. */
  #wakeup: object | undefined;
  /** The handler's outcome, once it has been queued. */
  #report: Report | undefined;
  #isReportReplaced = false;
  /** Why the attempt failed. `close` logs it, because only the server knows whether it is final. */
  #failure: { error: unknown } | undefined;
  /** Whether the handler has returned or thrown. */
  #finished = false;
  #closed = false;

  /** @param sentAt When the request that claimed the job was sent. */
  constructor(
    context: WorkerContext,
    claim: Wire["Lease"],
    sentAt: number,
    now: number,
    private readonly isPrefetched = false,
  ) {
    this.job = parseJob(claim.job);
    this.token = claim.token;
    this.steps = claim.steps?.map(parseJobStep) ?? [];
    this.lingerMs = claim.linger ? toMillis(claim.linger) : 0;
    this.replays = claim.replays ?? false;
    this.#context = context;
    this.#expiresAt = sentAt + claim.valid_for_ms;
    if (parsedLease.text !== this.job.lease)
      parsedLease = { text: this.job.lease, ms: toMillis(this.job.lease) };
    this.#durationMs = parsedLease.ms;
    this.#mustConfirmStart = claim.confirm_start ?? false;
    this.#isUnstarted = isPrefetched;
    if (!isPrefetched) this.#startTimeout(now);
    this.#heartbeatAt = this.#nextHeartbeatAt(now);
  }

  get signal(): AbortSignal {
    this.#abortController ??= new AbortController();
    if (this.#stopped) this.#abortController.abort(this.#stopped);
    return this.#abortController.signal;
  }

  get stopped(): StopReason | undefined {
    return this.#stopped?.reason;
  }

  get remainingMs(): number {
    return Math.max(0, this.#expiresAt - performance.now());
  }

  /** The time by which the worker must call `supervise`. Infinite once it has been called. */
  get superviseAt(): number {
    if (this.#monitor || this.#isUnstarted) return Infinity;
    return Math.min(this.#heartbeatAt, this.#timeoutAt, this.#lostAt);
  }

  // These are arrow functions so that a handler can destructure its lease.
  readonly check = (): void => {
    this.#stopIfDue(performance.now());
    if (this.#stopped) throw this.#stopped;
  };

  readonly sleep = async (duration: Duration): Promise<void> => {
    await this.supervise().until(() => this.stopped, performance.now() + toMillis(duration));
    this.check();
  };

  readonly progress = (value: unknown): void => {
    this.#progress = encodeField("progress", value, PROGRESS_BYTES_MAX);
    this.supervise().notifyAll();
  };

  readonly log = (line: string, options: { stderr?: boolean } = {}): void => {
    const { stderr = false } = checkOptions(options, "stderr");
    if (this.#closed) return;
    if (!this.#log) void this.#uploadLog((this.#log = new LogBuffer()));
    this.#log.write(line, stderr);
    this.supervise().notifyAll();
  };

  /** Records encoded steps, and resolves to their stored states. */
  async recordSteps(steps: string[]): Promise<JobStep[]> {
    const json =
      `{"job_id":${JSON.stringify(this.job.id)},"token":${JSON.stringify(this.token)},` +
      `"steps":[${steps.join(",")}]}`;
    const response = await this.retry(
      "request failed",
      () =>
        new Promise<Wire["StepsRecorded"]>((resolve, reject) =>
          this.#context.record({ json, resolve, reject }),
        ),
      (error) => isRetryable(error) && !(error instanceof LimitReached),
    );
    if (response.cancel) this.#cancel(response.timed_out);
    return response.steps.map(parseJobStep);
  }

  /** Retries transient failures for one lease duration, unless the handler should stop. */
  async retry<T>(
    warning: string,
    operation: () => Promise<T>,
    isTransient: (error: unknown) => boolean,
  ): Promise<T> {
    const deadline = performance.now() + this.#durationMs;
    for (let failures = 1; ; failures++) {
      try {
        return await operation();
      } catch (error) {
        if (error instanceof StaleLease) this.#markStale();
        this.check();
        if (!isTransient(error) || this.#closed || performance.now() > deadline) throw error;
        this.warn(warning, error);
        await this.#backOff(failures);
      }
    }
  }

  /** Ends the job's suspension, and makes later attempts wait this long for their branches. */
  wake(lingerMs: number): void {
    this.#wakeup = { linger: `${Math.ceil(lingerMs)}ms` };
    if (this.#report)
      this.#send("suspend", this.#wakeup).catch(
        (error) => error instanceof StaleLease || this.warn("request failed", error),
      );
  }

  warn(message: string, error?: unknown): void {
    this.#logEntry("warning", message, error);
  }

  stop(reason: StopReason): void {
    this.#stopped ??= new Stopped(reason);
    this.#abortController?.abort(this.#stopped);
    this.#monitor?.notifyAll();
  }

  /**
   * Stops all further requests for this lease: heartbeats, logs and the outcome report. `state` is
   * the job's state after that report, if the server has accepted it.
   */
  close(state?: JobState): void {
    if (this.#failure && !this.#closed) {
      const { error } = this.#failure;
      if (state === "failed")
        this.#logEntry("error", "attempt failed; the failure is final", error);
      else if (state === "cancelled") this.#logEntry("info", "job cancelled", error);
      else if (state) this.warn("attempt failed; the job will be retried", error);
      else this.warn("attempt failed; the server has not confirmed the report", error);
    }
    this.#closed = true;
    this.#monitor?.notifyAll();
  }

  /**
   * Runs the handler and then queues its outcome. Even after telling the handler to stop, it waits
   * for the handler to return. Otherwise the job could be released to another worker while the
   * handler is still running.
   */
  async run(): Promise<void> {
    // The worker does not know when during the poll the lease was granted, so it counts the lease
    // from when the poll was sent. After a long poll, little of the lease may be left. In that
    // case, extend it before starting the handler.
    const isShort = this.remainingMs < this.#durationMs / 2;
    if (this.#isUnstarted) {
      const isConfirmed = (isShort || this.#mustConfirmStart) && (await this.#confirmStart());
      if (this.stopped || this.#closed) return this.releaseUnstarted();
      const now = performance.now();
      this.#isUnstarted = false;
      this.#startTimeout(now);
      this.#heartbeatAt = this.#nextHeartbeatAt(now);
      if (!isConfirmed) this.#heartbeatAt = Math.min(this.#heartbeatAt, now + ANNOUNCE_START_MS);
      if (this.#monitor) this.#startLoops(this.#monitor);
    } else if (isShort) {
      this.#monitor = new Monitor();
      await this.#heartbeat();
      this.#stopIfDue(performance.now());
      if (this.stopped === "lease_lost") return this.releaseUnstarted();
      this.#heartbeatAt = this.#nextHeartbeatAt(performance.now());
      this.#startLoops(this.#monitor);
    }
    let report: Report;
    try {
      report = successReport(await this.#callHandler());
    } catch (error) {
      report = failureReport(error, this.stopped);
      if (report.outcome === "fail") this.#failure = { error };
    }
    this.#finished = true;
    // The report makes the announcement of the start unnecessary.
    if (this.isPrefetched) this.#heartbeatAt = this.#nextHeartbeatAt(performance.now());
    if (this.#monitor) {
      this.#monitor.notifyAll();
      const flushDeadline = performance.now() + Math.min(FLUSH_TIMEOUT_MS, this.remainingMs / 2);
      await this.#monitor.until(
        () => this.#closed || !this.remainingMs || !(this.#log?.unsentBytes || this.#progress),
        flushDeadline,
      );
    }
    if (!this.#closed) this.#queueReport(report);
  }

  /** Returns the job to its queue, without using an attempt. */
  releaseUnstarted(): void {
    const fields = { error: "the job was claimed, but not started" };
    if (!this.#closed) this.#queueReport({ outcome: "release", fields });
  }

  /** Sends heartbeats until one succeeds, or the job must not start. */
  async #confirmStart(): Promise<boolean> {
    for (let failures = 1; !this.stopped && !this.#closed; failures++) {
      const hasResponse = await this.#heartbeat();
      this.#stopIfDue(performance.now());
      if (hasResponse) return true;
      await this.#backOff(failures);
    }
    return false;
  }

  #startTimeout(now: number): void {
    if (this.job.timeout) this.#timeoutAt = now + toMillis(this.job.timeout);
  }

  /** If the server finds the report invalid, reports a failure instead, once, and returns true. */
  replaceReport(rejection: unknown): boolean {
    if (!(rejection instanceof InvalidRequest) || this.#isReportReplaced || this.#closed)
      return false;
    this.#isReportReplaced = true;
    const report = rejectedReport(this.#report!, rejection.detail);
    const options = this.#failure && { cause: this.#failure.error };
    this.#failure = { error: new Error(String(report.fields!["error"]), options) };
    this.#queueReport(report);
    return true;
  }

  #queueReport(report: Report): void {
    const fields = {
      token: this.token,
      log_tail: this.#log?.tail,
      ...report.fields,
      ...((report.outcome === "suspend" || report.outcome === "fail") && this.#wakeup),
    };
    this.#report = report;
    this.#context.report({
      lease: this,
      json: JSON.stringify({ job_id: this.job.id, outcome: report.outcome, report: fields }),
      failures: 0,
    });
  }

  /** Starts sending heartbeats and enforcing deadlines, unless that has already begun. */
  supervise(): Monitor {
    if (!this.#monitor) this.#startLoops((this.#monitor = new Monitor()));
    return this.#monitor;
  }

  /**
   * Waits before a failed request is sent again. Resolves to false if it must not be: transient
   * failures are retried for as long as the lease lasts, and others are logged.
   */
  async awaitRetry(error: unknown, failures: number): Promise<boolean> {
    if (error instanceof StaleLease) this.#markStale();
    if (!this.remainingMs || !isRetryable(error)) {
      this.warn("request failed", error);
      return false;
    }
    await this.#backOff(failures);
    return !this.#closed;
  }

  /**
   * When to treat the lease as lost: a tenth of the lease duration before it expires, so that the
   * handler has time to stop.
   */
  get #lostAt(): number {
    return this.#expiresAt - this.#durationMs / 10;
  }

  /** Tells the handler to stop if the job has timed out or the lease is about to expire. */
  #stopIfDue(now: number): void {
    if (now >= Math.min(this.#timeoutAt, this.#lostAt))
      this.stop(this.#timeoutAt <= this.#lostAt ? "timeout" : "lease_lost");
  }

  /** Handles the server's request to stop. Its timeout starts before ours. */
  #cancel(timedOut: boolean): void {
    this.stop(timedOut || performance.now() >= this.#timeoutAt ? "timeout" : "cancelled");
  }

  #markStale(): void {
    this.#expiresAt = STALE;
    this.stop("lease_lost");
  }

  #logEntry(level: LogEntry["level"], message: string, error: unknown): void {
    const { job, stopped } = this;
    const { id, queue, handler, attempt } = job;
    const correlationId = job.correlationId === id ? undefined : job.correlationId;
    const fields = { job: id, queue, handler, attempt, correlationId, stopped };
    this.#context.log({ level, message, fields, job, error });
  }

  #callHandler(): unknown {
    this.check();
    const name = this.job.handler ?? "";
    const handler = this.#context.handlers.get(name);
    if (!handler)
      throw new JobRelease(`this worker has no handler '${name}'`, {
        delay: UNKNOWN_HANDLER_DELAY,
      });
    return continueTrace(this.#context.client[OPENTELEMETRY], this.job.traceparent, () =>
      handler(this.job, this),
    );
  }

  #startLoops(monitor: Monitor): void {
    if (this.#isUnstarted) return;
    void this.#heartbeatLoop(monitor);
    void this.#deadlineLoop(monitor);
  }

  /** Stops the handler at its deadline, and then warns if it does not return. */
  async #deadlineLoop(monitor: Monitor): Promise<void> {
    const isDone = () => this.#finished || this.#closed || this.stopped;
    while (!(await monitor.until(isDone, Math.min(this.#timeoutAt, this.#lostAt))))
      this.#stopIfDue(performance.now());
    const hasEnded = await monitor.until(
      () => this.#finished || this.#closed,
      performance.now() + this.#context.heartbeatInterval,
    );
    if (hasEnded) return;
    this.warn(
      "the handler is stuck: it ignores the request to stop, and occupies its slot until it " +
        "returns; make it honor the abort signal, or restart the worker",
    );
  }

  /** After a third of the remaining lease, with a minimum so that heartbeats cannot spin. */
  #nextHeartbeatAt(now: number): number {
    const interval = Math.max((this.#expiresAt - now) / 3, this.#durationMs / 20);
    return now + Math.min(this.#context.heartbeatInterval, interval);
  }

  async #heartbeatLoop(monitor: Monitor): Promise<void> {
    while (!this.#closed && this.#expiresAt > STALE) {
      const now = performance.now();
      await monitor.until(() => this.#closed || this.#progress, this.#heartbeatAt);
      // New progress is sent early, at a limited rate until the handler has finished.
      await monitor.until(
        () => this.#closed || this.#finished,
        Math.min(this.#heartbeatAt, now + PROGRESS_INTERVAL_MS),
      );
      if (!this.#progress && performance.now() < this.#heartbeatAt) continue;
      for (let failures = 1; !this.#closed && !(await this.#heartbeat()); failures++)
        await this.#backOff(failures);
      this.#heartbeatAt = this.#nextHeartbeatAt(performance.now());
    }
  }

  /** Sends one heartbeat. Returns true if the server extended the lease or reported it as stale. */
  async #heartbeat(): Promise<boolean> {
    const progress = this.#progress;
    const sentAt = performance.now();
    try {
      const response = await this.#send<Wire["LeaseExtended"]>("heartbeat", progress);
      if (this.#expiresAt > STALE)
        this.#expiresAt = Math.max(this.#expiresAt, sentAt + response.valid_for_ms);
      if (this.#progress === progress) this.#progress = undefined;
      if (response.cancel) this.#cancel(response.timed_out);
      this.supervise().notifyAll();
      return true;
    } catch (error) {
      if (error instanceof StaleLease) return true;
      this.warn("request failed", error);
      return false;
    }
  }

  async #uploadLog(log: LogBuffer): Promise<void> {
    const monitor = this.supervise();
    while ((await monitor.until(() => this.#closed || log.unsentBytes)) && !this.#closed) {
      const { fields, count } = log.take();
      for (let failures = 1; this.remainingMs; failures++) {
        try {
          await this.#send("logs", fields);
          break;
        } catch (error) {
          if (!(await this.awaitRetry(error, failures))) break;
        }
      }
      log.markSent(count);
      monitor.notifyAll();
    }
  }

  async #backOff(failures: number): Promise<void> {
    await this.supervise().until(
      () => this.#closed,
      performance.now() + Math.min(backoff(failures), this.#durationMs / 10),
    );
  }

  async #send<T>(verb: string, fields: object | undefined): Promise<T> {
    // The timeout is short, so that a hung node leaves time to try another.
    const request = {
      body: { token: this.token, ...fields },
      traceparent: null,
      idempotent: true,
      singleAttemptTimeout: Math.max(this.#durationMs / 4, 500),
    };
    try {
      return await this.#context.client[SEND](
        "POST",
        `${pathTo("jobs", this.job.id)}/${verb}`,
        request,
      );
    } catch (error) {
      if (error instanceof StaleLease) this.#markStale();
      throw error;
    }
  }
}
