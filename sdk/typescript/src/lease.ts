import { type Boomerang, OPENTELEMETRY, SEND } from "./client.js";
import { StaleLease, isRetryable } from "./errors.js";
import { type Job, parseJob } from "./jobs.js";
import type { components } from "./openapi.js";
import {
  JobFailure,
  LogBuffer,
  PROGRESS_BYTES_MAX,
  type Report,
  type StopReason,
  Stopped,
  encodeField,
  failureReport,
  successReport,
} from "./output.js";
import { pathTo } from "./requests.js";
import { backoff } from "./retries.js";
import { type Duration, toMillis } from "./times.js";
import { continueTrace } from "./tracing.js";
import { Monitor } from "./waiting.js";

type Wire = components["schemas"];

/**
 * Maximum wait for pending log lines and progress to be sent before reporting the job's outcome.
 */
const FLUSH_TIMEOUT_MS = 5_000;
/** Minimum time between heartbeats that are sent early to report progress. */
const PROGRESS_INTERVAL_MS = 500;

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
  onError: (error: unknown, job?: Job) => void;
}

/**
 * Runs one leased job: calls the handler, sends heartbeats and logs, and reports the outcome.
 * Timestamps are `performance.now()` values.
 */
export class ActiveLease implements Lease {
  readonly job: Job;
  readonly token: string;
  readonly #context: WorkerContext;
  readonly #durationMs: number;
  readonly #timeoutAt: number;
  readonly #monitor = new Monitor();
  readonly #log = new LogBuffer();
  readonly #abortController = new AbortController();
  readonly signal = this.#abortController.signal;
  /** When the lease expires. Set to `-Infinity` once the server reports that the lease is stale. */
  #expiresAt: number;
  /** Progress that the server has not acknowledged yet, encoded as request fields. */
  #progress: object | undefined;
  /** The outcome to report. Set once the handler has returned or thrown. */
  #report: Report | undefined;
  #closed = false;

  constructor(context: WorkerContext, claim: Wire["Lease"], pollSentAt: number) {
    this.job = parseJob(claim.job);
    this.token = claim.token;
    this.#context = context;
    this.#expiresAt = pollSentAt + claim.valid_for_ms;
    this.#durationMs = toMillis(this.job.lease);
    this.#timeoutAt = performance.now() + (this.job.timeout ? toMillis(this.job.timeout) : Infinity);
  }

  get stopped(): StopReason | undefined {
    return (this.signal.reason as Stopped | undefined)?.reason;
  }

  get remainingMs(): number {
    return Math.max(0, this.#expiresAt - performance.now());
  }

  // These are arrow functions so that a handler can destructure its lease.
  readonly check = (): void => {
    this.#stopIfDue();
    this.signal.throwIfAborted();
  };

  readonly sleep = async (duration: Duration): Promise<void> => {
    await this.#monitor.until(() => this.stopped, performance.now() + toMillis(duration));
    this.check();
  };

  readonly progress = (value: unknown): void => {
    this.#progress = encodeField("progress", value, PROGRESS_BYTES_MAX);
    this.#monitor.notifyAll();
  };

  readonly log = (line: string, { stderr = false } = {}): void => {
    this.#log.write(line, stderr);
    this.#monitor.notifyAll();
  };

  stop(reason: StopReason): void {
    this.#abortController.abort(new Stopped(reason));
    this.#monitor.notifyAll();
  }

  /** Stops all further requests for this lease: heartbeats, logs and the outcome report. */
  close(): void {
    this.#closed = true;
    this.#monitor.notifyAll();
  }

  async run(): Promise<void> {
    // The worker does not know when during the poll the lease was granted, so it counts the lease
    // from when the poll was sent. After a long poll, little of the lease may be left. In that
    // case, extend it before starting the handler.
    if (this.remainingMs < this.#durationMs / 2) await this.#heartbeat();
    void this.#heartbeatLoop();
    void this.#uploadLog();
    void this.#runHandler();
    while (!(await this.#monitor.until(() => this.#report || this.stopped, Math.min(this.#timeoutAt, this.#lostAt)))) this.#stopIfDue();
    // Even after telling the handler to stop, wait for it to return. Otherwise the job could be
    // released to another worker while the handler is still running.
    await this.#monitor.until(() => this.#report || this.#closed);
    const flushDeadline = performance.now() + Math.min(FLUSH_TIMEOUT_MS, this.remainingMs / 2);
    await this.#monitor.until(() => this.#closed || !this.remainingMs || !(this.#log.unsentBytes || this.#progress), flushDeadline);
    if (this.#report) await this.#sendWithRetry(this.#report.verb, { ...this.#report.fields, log_tail: this.#log.tail });
  }

  /**
   * When to treat the lease as lost: a tenth of the lease duration before it expires, so that the
   * handler has time to stop.
   */
  get #lostAt(): number {
    return this.#expiresAt - this.#durationMs / 10;
  }

  /** Tells the handler to stop if the job has timed out or the lease is about to expire. */
  #stopIfDue(): void {
    if (performance.now() >= Math.min(this.#timeoutAt, this.#lostAt)) this.stop(this.#timeoutAt <= this.#lostAt ? "timeout" : "lease_lost");
  }

  async #runHandler(): Promise<void> {
    const name = this.job.handler ?? "";
    try {
      this.check();
      const handler = this.#context.handlers.get(name);
      if (!handler) throw new JobFailure(`this worker has no handler '${name}'`);
      const result = continueTrace(this.#context.client[OPENTELEMETRY], this.job.traceparent, () => handler(this.job, this));
      this.#report = successReport(await result);
    } catch (error) {
      this.#report = failureReport(error, this.stopped);
      if (!this.stopped && !(error instanceof JobFailure)) this.#context.onError(error, this.job);
    } finally {
      this.#monitor.notifyAll();
    }
  }

  async #heartbeatLoop(): Promise<void> {
    while (!this.#closed && this.#expiresAt > -Infinity) {
      const now = performance.now();
      const due = now + Math.min(this.#context.heartbeatInterval, Math.max(this.remainingMs / 3, this.#durationMs / 20));
      await this.#monitor.until(() => this.#closed || this.#progress, due);
      // New progress is sent early, at a limited rate until the handler has finished.
      await this.#monitor.until(() => this.#closed || this.#report, Math.min(due, now + PROGRESS_INTERVAL_MS));
      for (let failures = 1; !this.#closed && !(await this.#heartbeat()); failures++) await this.#backOff(failures);
    }
  }

  /** Sends one heartbeat. Returns true if the server extended the lease or reported it as stale. */
  async #heartbeat(): Promise<boolean> {
    const [progress, sentAt] = [this.#progress, performance.now()];
    try {
      const response = await this.#send<Wire["LeaseExtended"]>("heartbeat", progress);
      if (this.#expiresAt > -Infinity) this.#expiresAt = Math.max(this.#expiresAt, sentAt + response.valid_for_ms);
      if (this.#progress === progress) this.#progress = undefined;
      if (response.cancel) this.stop(performance.now() >= this.#timeoutAt ? "timeout" : "cancelled");
      this.#monitor.notifyAll();
      return true;
    } catch (error) {
      if (error instanceof StaleLease) return true;
      this.#context.onError(error, this.job);
      return false;
    }
  }

  async #uploadLog(): Promise<void> {
    while ((await this.#monitor.until(() => this.#closed || this.#log.unsentBytes)) && !this.#closed) {
      const { fields, count } = this.#log.take();
      if (this.remainingMs) await this.#sendWithRetry("logs", fields);
      this.#log.markSent(count);
      this.#monitor.notifyAll();
    }
  }

  /** Sends a request, retrying transient failures for as long as the lease lasts. */
  async #sendWithRetry(verb: string, fields: object): Promise<void> {
    for (let failures = 1; !this.#closed; failures++) {
      try {
        return await this.#send(verb, fields);
      } catch (error) {
        if (!this.remainingMs || !isRetryable(error)) return this.#context.onError(error, this.job);
      }
      await this.#backOff(failures);
    }
  }

  async #backOff(failures: number): Promise<void> {
    await this.#monitor.until(() => this.#closed, performance.now() + Math.min(backoff(failures), this.#durationMs / 10));
  }

  async #send<T>(verb: string, fields: object | undefined): Promise<T> {
    // Use a short timeout, so that an unresponsive node leaves time to try another.
    const request = { body: { token: this.token, ...fields }, singleAttemptTimeout: Math.max(this.#durationMs / 4, 500) };
    try {
      return await this.#context.client[SEND]("POST", `${pathTo("jobs", this.job.id)}/${verb}`, request);
    } catch (error) {
      if (error instanceof StaleLease) {
        this.#expiresAt = -Infinity;
        this.stop("lease_lost");
      }
      throw error;
    }
  }
}
