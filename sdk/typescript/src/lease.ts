import { ASK, type Boomerang } from "./client.js";
import { StaleLease, isWorthAgain } from "./errors.js";
import { type Job, job } from "./jobs.js";
import type { components } from "./openapi.js";
import { JobFailure, Log, PROGRESS_BYTES_MAX, type Report, type StopReason, Stopped, completion, failure, field } from "./output.js";
import { pathTo } from "./requests.js";
import { backoff } from "./retries.js";
import { type Duration, millisecondsOf } from "./times.js";
import { Monitor } from "./waiting.js";

type Wire = components["schemas"];

/** Milliseconds for which a report waits for the rest of the log and of the progress. */
const FLUSH_WITHIN = 5_000;

/** What it returns is the job's result; what it throws fails the attempt. */
export type Handler = (job: Job, lease: Lease) => unknown;

/** A worker's hold on a job, which its handler is given. Heartbeats extend it by themselves. */
export interface Lease {
  /** The fence, `<term>.<index>`: as a pair of numbers it is larger than that of every earlier run of the job. */
  readonly token: string;
  /** Aborted with a `Stopped` when the handler is to stop. */
  readonly signal: AbortSignal;
  /** Why the handler is to stop, once it is. */
  readonly stopped: StopReason | undefined;
  /** Milliseconds for which no other worker gets the job, even if no further heartbeat arrives. */
  readonly left: number;
  /** Throws `Stopped` if the handler is to stop. It reads the clock, so it also works where timers get no turn. */
  check(): void;
  /** Waits, and rejects with `Stopped` as soon as the handler is to stop. */
  sleep(duration: Duration): Promise<void>;
  /** Has the next heartbeat carry JSON or bytes of up to 4 KiB. Later runs find the last one in `job.progress`. */
  progress(value: unknown): void;
  /** Adds a line to the run's log without waiting. While 4 MiB are unsent, lines are dropped, and the log says so. */
  log(line: string, options?: { stderr?: boolean }): void;
}

/** What the leases of a worker share. */
export interface Shared {
  client: Boomerang;
  handlers: Map<string, Handler>;
  heartbeatInterval: number;
  onError: (error: unknown, job?: Job) => void;
}

/** A lease as its worker sees it. Instants are those of `performance.now`. */
export class HeldLease implements Lease {
  readonly job: Job;
  readonly token: string;
  readonly #shared: Shared;
  readonly #timeout: number;
  readonly #state = new Monitor();
  readonly #log = new Log();
  readonly #stopper = new AbortController();
  readonly signal = this.#stopper.signal;
  /** `-Infinity` once the cluster has called the lease stale. */
  #end: number;
  #progress: object | undefined;
  #report: Report | undefined;
  #closed = false;

  constructor(shared: Shared, claim: Wire["Lease"], polled: number) {
    this.job = job(claim.job);
    this.token = claim.token;
    this.#shared = shared;
    this.#end = polled + claim.valid_for_ms;
    this.#timeout = performance.now() + (this.job.timeout ?? Infinity);
  }

  get stopped(): StopReason | undefined {
    return (this.signal.reason as Stopped | undefined)?.reason;
  }

  get left(): number {
    return Math.max(0, this.#end - performance.now());
  }

  // Bound, so that a handler can take its lease apart.
  readonly check = (): void => {
    this.#stopIfDue();
    this.signal.throwIfAborted();
  };

  readonly sleep = async (duration: Duration): Promise<void> => {
    await this.#state.until(() => this.stopped, performance.now() + millisecondsOf(duration));
    this.check();
  };

  readonly progress = (value: unknown): void => {
    this.#progress = field("progress", value, PROGRESS_BYTES_MAX);
  };

  readonly log = (line: string, { stderr = false } = {}): void => {
    this.#log.write(line, stderr);
    this.#state.changed();
  };

  stop(reason: StopReason): void {
    this.#stopper.abort(new Stopped(reason));
    this.#state.changed();
  }

  /** Nothing more is sent. */
  close(): void {
    this.#closed = true;
    this.#state.changed();
  }

  async seeThrough(): Promise<void> {
    // A poll that was held up on its way proves little of the lease.
    if (this.left < this.job.lease / 2) await this.#beat();
    void this.#keepBeating();
    void this.#shipLog();
    void this.#work();
    while (!(await this.#state.until(() => this.#report || this.stopped, Math.min(this.#timeout, this.#deadline)))) this.#stopIfDue();
    // A job whose handler still runs is never handed back.
    await this.#state.until(() => this.#report || this.#closed);
    const flushedBy = performance.now() + Math.min(FLUSH_WITHIN, this.left / 2);
    await this.#state.until(() => this.#closed || !this.left || !(this.#log.waiting || this.#progress), flushedBy);
    if (this.#report) await this.#insist(this.#report.verb, { ...this.#report.fields, log_tail: this.#log.tail });
  }

  /** When the lease counts as lost: early enough for the handler to stop before its end. */
  get #deadline(): number {
    return this.#end - this.job.lease / 10;
  }

  #stopIfDue(): void {
    if (performance.now() >= Math.min(this.#timeout, this.#deadline)) this.stop(this.#timeout <= this.#deadline ? "timeout" : "lease_lost");
  }

  async #work(): Promise<void> {
    const name = this.job.handler ?? "";
    try {
      this.check();
      const handler = this.#shared.handlers.get(name);
      if (!handler) throw new JobFailure(`this worker has no handler '${name}'`);
      this.#report = completion(await handler(this.job, this));
    } catch (error) {
      this.#report = failure(error, this.stopped);
      if (!this.stopped && !(error instanceof JobFailure)) this.#shared.onError(error, this.job);
    } finally {
      this.#state.changed();
    }
  }

  async #keepBeating(): Promise<void> {
    while (!this.#closed && this.#end > -Infinity) {
      const pause = Math.min(this.#shared.heartbeatInterval, Math.max(this.left / 3, this.job.lease / 20));
      await this.#state.until(() => this.#closed || (this.#report && this.#progress), performance.now() + pause);
      for (let failures = 1; !this.#closed && !(await this.#beat()); failures++) await this.#pauseAfter(failures);
    }
  }

  /** Whether the cluster has said how the lease stands. */
  async #beat(): Promise<boolean> {
    const [progress, sent] = [this.#progress, performance.now()];
    try {
      const answer = await this.#send<Wire["Extended"]>("heartbeat", progress);
      if (this.#end > -Infinity) this.#end = Math.max(this.#end, sent + answer.valid_for_ms);
      if (this.#progress === progress) this.#progress = undefined;
      if (answer.cancel) this.stop(performance.now() >= this.#timeout ? "timeout" : "cancelled");
      this.#state.changed();
      return true;
    } catch (error) {
      if (error instanceof StaleLease) return true;
      this.#shared.onError(error, this.job);
      return false;
    }
  }

  async #shipLog(): Promise<void> {
    while ((await this.#state.until(() => this.#closed || this.#log.waiting)) && !this.#closed) {
      const { fields, count } = this.#log.take();
      if (this.left) await this.#insist("logs", fields);
      this.#log.sent(count);
      this.#state.changed();
    }
  }

  /** Repeats a request for as long as the lease lasts. */
  async #insist(verb: string, fields: object): Promise<void> {
    for (let failures = 1; !this.#closed; failures++) {
      try {
        return await this.#send(verb, fields);
      } catch (error) {
        if (!this.left || !isWorthAgain(error)) return this.#shared.onError(error, this.job);
      }
      await this.#pauseAfter(failures);
    }
  }

  async #pauseAfter(failures: number): Promise<void> {
    await this.#state.until(() => this.#closed, performance.now() + Math.min(backoff(failures), this.job.lease / 10));
  }

  async #send<Answer>(verb: string, fields: object | undefined): Promise<Answer> {
    // A silent node must leave time to ask another one.
    const asked = { body: { token: this.token, ...fields }, onceWithin: Math.max(this.job.lease / 4, 500) };
    try {
      return await this.#shared.client[ASK]("POST", `${pathTo("jobs", this.job.id)}/${verb}`, asked);
    } catch (error) {
      if (error instanceof StaleLease) {
        this.#end = -Infinity;
        this.stop("lease_lost");
      }
      throw error;
    }
  }
}
