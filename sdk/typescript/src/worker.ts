import { type Boomerang, SEND } from "./client.js";
import { BoomerangError, Conflict, InvalidRequest, NotFound, Unauthorized } from "./errors.js";
import type { Job, Resources } from "./jobs.js";
import { ActiveLease, type Handler, type WorkerContext } from "./lease.js";
import type { components } from "./openapi.js";
import { pathTo, toWire } from "./requests.js";
import { backoff } from "./retries.js";
import { type Duration, toMillis } from "./times.js";
import { Monitor } from "./waiting.js";

type Wire = components["schemas"];

/** Maximum number of jobs requested in one poll. */
const SLOTS_PER_POLL = 256;
/**
 * How long to wait, once the shutdown grace period is over, for handlers to stop and for their
 * outcomes to be reported.
 */
const RELEASE_TIMEOUT_MS = 10_000;

export interface WorkerOptions {
  /** 1 to 32 queue names, in order of preference. Default: `default`. */
  queues?: string | readonly string[];
  /** Maximum number of jobs that run concurrently. Default: 1. */
  concurrency?: number;
  /** Worker ID, which must be unique. Default: a random ID. */
  id?: string;
  /** Total resources available to the worker's jobs, and the worker's labels. */
  capacity?: Resources;
  /** Your program's version. Like `host`, it is only shown in the list of workers. */
  version?: string;
  host?: string;
  /**
   * Interval of worker and job heartbeats, which also bounds how long a cancellation goes
   * unnoticed. Jobs with short leases send heartbeats more often. Default: 10 s.
   */
  heartbeatInterval?: Duration;
  /**
   * Long-poll duration, at most 50 s. Default: 2 s. Shutdown waits for the current poll to return.
   * If it were aborted, a job that the server had just leased would never reach the worker, and
   * would lose one attempt when its lease expired.
   */
  pollWait?: Duration;
  /**
   * Called with handler errors and failed requests. Must not throw. Default: logs with
   * `console.warn`.
   */
  onError?: (error: unknown, job?: Job) => void;
}

/** Leases jobs from queues and runs a handler for each. */
export class Worker {
  readonly id: string;
  readonly #context: WorkerContext;
  readonly #queues: string[];
  readonly #concurrency: number;
  readonly #capacity: Resources;
  readonly #pollWait: number;
  readonly #registration: object;
  readonly #monitor = new Monitor();
  readonly #leases = new Set<ActiveLease>();
  #started = false;
  #registered = false;
  #stopping = false;
  #ended = false;
  /** When the shutdown grace period ends, as a `performance.now()` value. */
  #graceDeadline = Infinity;
  /** The first fatal error, which `run` rejects with. */
  #error: unknown;

  /**
   * @param handlers Handler functions by name. The one under `""` runs jobs without a `handler`.
   */
  constructor(client: Boomerang, handlers: Record<string, Handler>, options: WorkerOptions = {}) {
    const { queues = "default", concurrency: slots = 1, capacity = {}, version, host } = options;
    const heartbeatInterval = toMillis(options.heartbeatInterval ?? "10s", "heartbeatInterval");
    const warn = (error: unknown, job?: Job) => {
      const subject = job ? `job ${job.id} (${job.correlationId})` : `worker ${this.id}`;
      console.warn("%s:", subject, error instanceof BoomerangError ? error.detail : error);
    };
    this.id = options.id ?? `js-${Math.random().toString(36).slice(2)}`;
    this.#context = { client, handlers: new Map(Object.entries(handlers)), heartbeatInterval, onError: options.onError ?? warn };
    this.#queues = [queues].flat();
    this.#concurrency = slots;
    this.#capacity = capacity;
    this.#pollWait = toMillis(options.pollWait ?? "2s", "pollWait");
    const profile = { capacity: toWire(capacity), slots, version, host, queues: this.#queues };
    this.#registration = { ...profile, heartbeatInterval: `${Math.ceil(heartbeatInterval)}ms` };
    if (!(slots >= 1 && this.#pollWait > 0)) throw new RangeError("concurrency must be at least 1, and pollWait must be greater than 0");
  }

  /**
   * Processes jobs until `stop` is called or the worker is drained with `terminate`.
   *
   * The worker keeps retrying while the cluster is unavailable. If the server rejects its
   * credentials, ID or settings, the worker stops and this call rejects with that error.
   */
  async run(): Promise<void> {
    if (this.#started) throw new Error("run() was already called on this worker; create a new Worker");
    this.#started = true;
    const heartbeats = this.#repeat(() => this.#heartbeat(), () => this.#ended);
    const polling = this.#repeat(() => this.#poll(), () => this.#stopping);
    await this.#monitor.until(() => this.#stopping);
    while (this.#leases.size && performance.now() < this.#graceDeadline) {
      const deadline = this.#graceDeadline;
      await this.#monitor.until(() => !this.#leases.size || this.#graceDeadline < deadline, deadline);
    }
    for (const lease of this.#leases) lease.stop("shutdown");
    await polling;
    await this.#monitor.until(() => !this.#leases.size, performance.now() + RELEASE_TIMEOUT_MS);
    for (const lease of this.#leases) {
      this.#context.onError(new Error("could not release the job before shutdown; its lease will expire"), lease.job);
      lease.close();
    }
    this.#ended = true;
    this.#monitor.notifyAll();
    await heartbeats;
    if (this.#registered) await this.#send("POST", "/leave").catch(this.#context.onError);
    if (this.#error) throw this.#error;
  }

  /**
   * Starts a graceful shutdown: the worker takes no new jobs, and after `grace` it stops and
   * releases the jobs that are still running. Returns immediately; await `run` for completion.
   */
  stop(grace: Duration = "20s"): void {
    this.#stopAt(performance.now() + toMillis(grace, "grace"));
  }

  #stopAt(graceDeadline: number): void {
    this.#graceDeadline = Math.min(this.#graceDeadline, graceDeadline);
    this.#stopping = true;
    this.#monitor.notifyAll();
  }

  /**
   * Calls `step` until `isDone`, backing off after failures. An error that retrying cannot fix
   * stops the worker.
   */
  async #repeat(step: () => Promise<void>, isDone: () => boolean): Promise<void> {
    let failures = 0;
    while (!isDone()) {
      try {
        await step();
        failures = 0;
      } catch (error) {
        let delay = backoff(++failures);
        if (error instanceof BoomerangError && ![Unauthorized, InvalidRequest, Conflict].some((kind) => error instanceof kind)) {
          delay = Math.max(delay, error.retryAfterMs ?? 0);
          this.#context.onError(error);
        } else {
          this.#error ??= error;
          this.stop();
        }
        await this.#monitor.until(isDone, performance.now() + delay);
      }
    }
  }

  async #heartbeat(): Promise<void> {
    const sentAt = performance.now();
    const jobs = [...this.#leases].map(({ job }) => job.id);
    const load = { cpuMillis: this.#used("cpuMillis"), memoryBytes: this.#used("memoryBytes"), jobs };
    let response: Wire["WorkerInstructions"];
    try {
      response = this.#registered ? await this.#send("POST", "/heartbeat", load) : await this.#send("PUT", "", this.#registration);
    } catch (error) {
      if (error instanceof NotFound) this.#registered = false;
      throw error;
    }
    this.#registered = true;
    this.#monitor.notifyAll();
    // A drain without `terminate` needs no action: polls return no jobs while it lasts.
    if (response.terminate) this.#stopAt(Infinity);
    await this.#monitor.until(() => this.#ended, sentAt + this.#context.heartbeatInterval);
  }

  async #poll(): Promise<void> {
    await this.#monitor.until(() => this.#stopping || (this.#registered && this.#leases.size < this.#concurrency));
    if (this.#stopping) return;
    const free = (name: "cpuMillis" | "memoryBytes") => Math.max(0, (this.#capacity[name] ?? 0) - this.#used(name));
    const poll = {
      queues: this.#queues,
      slots: Math.min(this.#concurrency - this.#leases.size, SLOTS_PER_POLL),
      wait: `${Math.ceil(this.#pollWait)}ms`,
      free: toWire({ ...this.#capacity, cpuMillis: free("cpuMillis"), memoryBytes: free("memoryBytes") }),
    };
    const sentAt = performance.now();
    for (const claim of (await this.#send<Wire["Leases"]>("POST", "/poll", poll, this.#pollWait)).leases) {
      const lease = new ActiveLease(this.#context, claim, sentAt);
      this.#leases.add(lease);
      if (this.#stopping) lease.stop("shutdown");
      void lease.run().finally(() => {
        lease.close();
        this.#leases.delete(lease);
        this.#monitor.notifyAll();
      });
    }
  }

  #used(name: "cpuMillis" | "memoryBytes"): number {
    return [...this.#leases].reduce((sum, { job }) => sum + (job.resources[name] ?? 0), 0);
  }

  #send<T>(method: string, pathSuffix: string, body?: object, wait = 0): Promise<T> {
    const path = pathTo("workers", this.id) + pathSuffix;
    return this.#context.client[SEND](method, path, { body: body && toWire(body), wait, singleAttemptTimeout: Infinity });
  }
}
