import { ASK, type Boomerang } from "./client.js";
import { BoomerangError, Conflict, InvalidRequest, NotFound, Unauthorized } from "./errors.js";
import type { Job, Resources } from "./jobs.js";
import { type Handler, HeldLease, type Shared } from "./lease.js";
import type { components } from "./openapi.js";
import { pathTo, toWire } from "./requests.js";
import { backoff } from "./retries.js";
import { type Duration, millisecondsOf } from "./times.js";
import { Monitor } from "./waiting.js";

type Wire = components["schemas"];

const SLOTS_PER_POLL = 256;
/** Milliseconds that handlers have to stop and be reported, after the grace. */
const HAND_BACK_WITHIN = 10_000;

export interface WorkerOptions {
  /** 1 to 32, in the order of preference; `default` unless given. */
  queues?: string | readonly string[];
  /** Most jobs at a time; 1 unless given. */
  concurrency?: number;
  /** One that no other worker has; made up unless given. */
  id?: string;
  /** What its jobs may need together, and its labels. */
  capacity?: Resources;
  /** Of your program. Like `host`, it is for the list of workers. */
  version?: string;
  host?: string;
  /** Of the worker and of each job, so also how late a cancellation is noticed; 10 s unless given. A short lease shortens it. */
  heartbeatInterval?: Duration;
  /** Of one poll; 2 s unless given, 50 s at most. A stop waits for it, because cutting a poll off could cost a job an attempt. */
  pollWait?: Duration;
  /** Is told what handlers throw and which requests fail; by itself `console.warn` is. It must not throw. */
  onError?: (error: unknown, job?: Job) => void;
}

/** Claims jobs and has functions do them. */
export class Worker {
  readonly id: string;
  readonly #shared: Shared;
  readonly #queues: string[];
  readonly #concurrency: number;
  readonly #capacity: Resources;
  readonly #pollWait: number;
  readonly #profile: object;
  readonly #state = new Monitor();
  readonly #leases = new Set<HeldLease>();
  #started = false;
  #registered = false;
  #stopping = false;
  #ended = false;
  #graceEnd = Infinity;
  #error: unknown;

  /** @param handlers By the names that jobs call them. That with the empty name gets the jobs that name none. */
  constructor(client: Boomerang, handlers: Record<string, Handler>, options: WorkerOptions = {}) {
    const { queues = "default", concurrency: slots = 1, capacity = {}, version, host } = options;
    const heartbeatInterval = millisecondsOf(options.heartbeatInterval ?? 10_000);
    const warn = (error: unknown, job?: Job) => {
      const subject = job ? `job ${job.id} (${job.correlationId})` : `worker ${this.id}`;
      console.warn("%s:", subject, error instanceof BoomerangError ? error.detail : error);
    };
    this.id = options.id ?? `js-${Math.random().toString(36).slice(2)}`;
    this.#shared = { client, handlers: new Map(Object.entries(handlers)), heartbeatInterval, onError: options.onError ?? warn };
    this.#queues = [queues].flat();
    this.#concurrency = slots;
    this.#capacity = capacity;
    this.#pollWait = millisecondsOf(options.pollWait ?? 2_000);
    this.#profile = { capacity: toWire(capacity), slots, version, host, queues: this.#queues, beatInterval: heartbeatInterval };
    if (!(slots >= 1 && this.#pollWait > 0)) throw new RangeError("concurrency and pollWait must be more than 0");
  }

  /**
   * Works until it is stopped, or drained with `terminate`.
   *
   * It outlasts any absence of the cluster. If its credentials, id or settings are refused, it stops and rejects with that.
   */
  async run(): Promise<void> {
    if (this.#started) throw new Error("a worker runs only once");
    this.#started = true;
    const beating = this.#repeat(() => this.#beat(), () => this.#ended);
    const polling = this.#repeat(() => this.#poll(), () => this.#stopping);
    await this.#state.until(() => this.#stopping);
    while (this.#leases.size && performance.now() < this.#graceEnd) {
      const graceEnd = this.#graceEnd;
      await this.#state.until(() => !this.#leases.size || this.#graceEnd < graceEnd, graceEnd);
    }
    for (const lease of this.#leases) lease.stop("shutdown");
    await polling;
    await this.#state.until(() => !this.#leases.size, performance.now() + HAND_BACK_WITHIN);
    for (const lease of this.#leases) {
      this.#shared.onError(new Error("the job could not be handed back; its lease is left to run out"), lease.job);
      lease.close();
    }
    this.#ended = true;
    this.#state.changed();
    await beating;
    if (this.#registered) await this.#send("POST", "/leave").catch(this.#shared.onError);
    if (this.#error) throw this.#error;
  }

  /** Takes no more jobs. Those that have not ended after `grace` are stopped and handed back. Returns at once; `run` waits. */
  stop(grace: Duration = 20_000): void {
    this.#graceEnd = Math.min(this.#graceEnd, performance.now() + millisecondsOf(grace));
    this.#stopping = true;
    this.#state.changed();
  }

  async #repeat(step: () => Promise<void>, isOver: () => boolean): Promise<void> {
    let failures = 0;
    while (!isOver()) {
      try {
        await step();
        failures = 0;
      } catch (error) {
        let pause = backoff(++failures);
        if (error instanceof BoomerangError && ![Unauthorized, InvalidRequest, Conflict].some((kind) => error instanceof kind)) {
          pause = Math.max(pause, error.retryAfter ?? 0);
          this.#shared.onError(error);
        } else {
          this.#error ??= error;
          this.stop();
        }
        await this.#state.until(isOver, performance.now() + pause);
      }
    }
  }

  async #beat(): Promise<void> {
    const sent = performance.now();
    const jobs = [...this.#leases].map(({ job }) => job.id);
    const load = { cpuMillis: this.#used("cpuMillis"), memoryBytes: this.#used("memoryBytes"), jobs };
    let orders: Wire["WorkerOrders"];
    try {
      orders = this.#registered ? await this.#send("POST", "/heartbeat", load) : await this.#send("PUT", "", this.#profile);
    } catch (error) {
      if (error instanceof NotFound) this.#registered = false;
      throw error;
    }
    this.#registered = true;
    this.#state.changed();
    // A mere drain needs nothing here: polls come back empty while it lasts.
    if (orders.terminate) this.stop(Infinity);
    await this.#state.until(() => this.#ended, sent + this.#shared.heartbeatInterval);
  }

  async #poll(): Promise<void> {
    await this.#state.until(() => this.#stopping || (this.#registered && this.#leases.size < this.#concurrency));
    if (this.#stopping) return;
    const free = (name: "cpuMillis" | "memoryBytes") => Math.max(0, (this.#capacity[name] ?? 0) - this.#used(name));
    const poll = {
      queues: this.#queues,
      slots: Math.min(this.#concurrency - this.#leases.size, SLOTS_PER_POLL),
      wait: this.#pollWait,
      free: toWire({ ...this.#capacity, cpuMillis: free("cpuMillis"), memoryBytes: free("memoryBytes") }),
    };
    const sent = performance.now();
    for (const claim of (await this.#send<Wire["Leases"]>("POST", "/poll", poll, this.#pollWait)).leases) {
      const lease = new HeldLease(this.#shared, claim, sent);
      this.#leases.add(lease);
      if (this.#stopping) lease.stop("shutdown");
      void lease.seeThrough().finally(() => {
        lease.close();
        this.#leases.delete(lease);
        this.#state.changed();
      });
    }
  }

  #used(name: "cpuMillis" | "memoryBytes"): number {
    return [...this.#leases].reduce((sum, { job }) => sum + (job.resources[name] ?? 0), 0);
  }

  #send<Answer>(method: string, then: string, body?: object, wait = 0): Promise<Answer> {
    return this.#shared.client[ASK](method, pathTo("workers", this.id) + then, { body: body && toWire(body), wait, onceWithin: Infinity });
  }
}
