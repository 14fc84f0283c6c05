// The worker. It claims jobs with long polls and, while it is busy, with its reports.
//
// Each of the `concurrency` slots is free, occupied by a lease, or reserved by a claim in flight.
// The request that reports a finished job also claims its replacement, so the worker polls only
// when the queues could not fill every slot. With `prefetch`, it claims more jobs than it has
// slots, and a `PrefetchQueue` starts them.
import { Batcher, jsonArray } from "./batcher.js";
import { queuesOf } from "./builder.js";
import { randomKey, utf8Length } from "./bytes.js";
import { type Boomerang, NODES, SEND } from "./client.js";
import { CodecError } from "./codec.js";
import {
  BoomerangError,
  Conflict,
  InvalidRequest,
  MaybeDone,
  NotFound,
  Unauthorized,
  errorFromProblem,
  isNodeDown,
  isRetryable,
} from "./errors.js";
import * as known from "./fields.js";
import {
  ActiveLease,
  type Handler,
  type PendingReport,
  type PendingSteps,
  type WorkerContext,
} from "./lease.js";
import { LoadMeter } from "./load.js";
import { type Logger, consoleLogger } from "./log.js";
import type { JobState, Resources } from "./models.js";
import type { Node } from "./nodes.js";
import type { components } from "./openapi.js";
import { checkOptions } from "./options.js";
import { platform } from "./platform.js";
import { PrefetchQueue } from "./prefetch.js";
import { type RequestOptions, pathTo, toWire } from "./requests.js";
import { backoff } from "./retries.js";
import { type Duration, toMillis } from "./times.js";
import { Alarm, Monitor, sleep } from "./waiting.js";

type Wire = components["schemas"];

/** More IDs would make a heartbeat too large. */
const REPORTED_JOBS_MAX = 10_000;
/** The server's limit for the jobs that one request claims, and for those that it reports. */
const JOBS_PER_REQUEST = 256;
const ID_CHARS_MAX = 128;
/** The server's limit on the names of a worker's handlers, each with 8 bytes of overhead. */
const HANDLERS_BYTES_MAX = 16 << 10;
/**
 * Longer than the 2 s for which the server lets a slow report delay the jobs that it has claimed.
 * Heartbeats keep the reported leases alive meanwhile.
 */
const REPORT_TIMEOUT_MS = 5_000;
/** How long a claim is repeated at least. This is the default lease duration. */
const REPEAT_CLAIM_MS = 30_000;
const REPEAT_CLAIM_WHILE_STOPPING_MS = 5_000;
const REPEAT_CLAIM_DELAY_MAX_MS = 500;
/** How long the response to a claim should take to arrive, at most. Its leases run meanwhile. */
const CLAIM_TRANSFER_TARGET_MS = 1_000;
/** Leases are supervised up to this much early, so that the worker rarely has to scan them. */
const SUPERVISE_EARLY_MS = 100;
/**
 * How long to wait, once the shutdown grace period is over, for handlers to stop and for their
 * outcomes to be reported.
 */
const RELEASE_TIMEOUT_MS = 10_000;

/** Options for all of a worker's own requests. They would clutter the active trace. */
const REQUEST = { traceparent: null, idempotent: true, singleAttemptTimeout: Infinity };
const BATCH_REQUEST = {
  ...REQUEST,
  singleAttemptTimeout: REPORT_TIMEOUT_MS,
  failOverIf: hasNodeDownResult,
};

/** Key of a function that must succeed before a worker registers. Not exported by the package. */
export const PREPARE = Symbol("prepare");
/** Key of the method that waits until a worker has registered. Not exported by the package. */
export const REGISTERED = Symbol("registered");

export interface WorkerOptions {
  /**
   * 1 to 32 queue names, in order of preference. Default: the queues of a `Workflow`'s handlers,
   * and `default` for any other.
   */
  queues?: string | readonly string[];
  /** Maximum number of jobs that run concurrently. Default: 1. */
  concurrency?: number;
  /**
   * How many more jobs to claim, so that the next can start without waiting for the server. It
   * helps with jobs of a few milliseconds. One that cannot start within a second is released.
   * Default: 0.
   */
  prefetch?: number;
  /** A unique worker ID. Default: `HOST-PID-RANDOM`, or `js-RANDOM` outside Node.js. */
  id?: string;
  /** Total resources available to the worker's jobs, and the worker's labels. */
  capacity?: Resources;
  /**
   * While the machine's CPU or memory use is above this percentage, the worker claims no job that
   * declares CPU or memory. 100 turns this off. Works only in Node.js on Linux. Default: 90.
   */
  loadMax?: number;
  /** Your program's version. Like `host`, it is only shown in the list of workers. */
  version?: string;
  host?: string;
  /**
   * Interval of worker and job heartbeats, which also bounds how long a cancellation goes
   * unnoticed. A lease lasts at most three intervals, unless the queue's `onWorkerDead` is `wait`.
   * Shorter leases are extended more often. Default: 10 s.
   */
  heartbeatInterval?: Duration;
  /**
   * Long-poll duration, at most 50 s. Default: 1 s. A longer one delays shutdown, which waits for
   * the current poll, and the recovery of jobs whose poll response was lost.
   */
  pollWait?: Duration;
  /**
   * Receives the worker's start and stop, each failed attempt, and warnings such as a failed
   * request or a stuck handler. Must not throw. Default: `consoleLogger`.
   */
  logger?: Logger;
}

export const WORKER_OPTIONS = {
  queues: true,
  concurrency: true,
  prefetch: true,
  id: true,
  capacity: known.Resources,
  loadMax: true,
  version: true,
  host: true,
  heartbeatInterval: true,
  pollWait: true,
  logger: true,
} as const;

function defaultQueues(handlers: Record<string, Handler>): string[] {
  const queues = Object.values(handlers).flatMap((handler) => queuesOf(handler) ?? "default");
  return queues.length ? [...new Set(queues)] : ["default"];
}

/** Leases jobs from queues and runs a handler for each. */
export class Worker {
  readonly id: string;
  [PREPARE]: (() => Promise<void>) | undefined;
  readonly #context: WorkerContext;
  readonly #queues: string[];
  readonly #concurrency: number;
  readonly #prefetched: PrefetchQueue | undefined;
  readonly #capacity: Resources;
  readonly #loadMeter: LoadMeter;
  readonly #pollWait: number;
  readonly #registration: object;
  readonly #monitor = new Monitor();
  /** Each lease occupies a slot until its outcome has been reported. */
  readonly #leases = new Set<ActiveLease>();
  readonly #reports: Batcher<PendingReport> = new Batcher(JOBS_PER_REQUEST, (reports) =>
    this.#report(reports),
  );
  readonly #steps: Batcher<PendingSteps> = new Batcher(JOBS_PER_REQUEST, (requests) =>
    this.#recordSteps(requests),
  );
  readonly #supervisionAlarm = new Alarm(() => this.#supervise());
  /** Unoccupied slots that the claims in flight may fill. */
  #reservedSlots = 0;
  /** How many jobs the polls and report requests in flight ask for. */
  #slotsInFlight = 0;
  /** The link's speed is unknown at first, so claims start small. See `#adaptToLink`. */
  #slotsInFlightMax = 1;
  #started = false;
  #registered = false;
  #stopping = false;
  #stopReason: "requested" | "drained" | "error" | undefined;
  #ended = false;
  /** When the shutdown grace period ends, as a `performance.now()` value. */
  #graceDeadline = Infinity;
  /** The first fatal error, which `run` rejects with. */
  #error: unknown;

  /**
   * @param handlers Handler functions by name. The one under `""` runs jobs without a `handler`.
   * The worker gets no other jobs.
   */
  constructor(client: Boomerang, handlers: Record<string, Handler>, options: WorkerOptions = {}) {
    checkOptions(options, WORKER_OPTIONS);
    const {
      queues = defaultQueues(handlers),
      concurrency: slots = 1,
      prefetch = 0,
      capacity = {},
      loadMax = 90,
      version,
      host,
      logger = consoleLogger,
    } = options;
    const heartbeatInterval = toMillis(options.heartbeatInterval ?? "10s", "heartbeatInterval");
    // Outside the scope of any handler, so that the output does not reach another job's log.
    const log: Logger = (entry) =>
      platform.scope ? platform.scope.run(undefined, () => logger(entry)) : logger(entry);
    this.id = options.id ?? defaultId();
    this.#context = {
      client,
      handlers: new Map(Object.entries(handlers)),
      heartbeatInterval,
      log,
      report: (report) => this.#reports.add(report),
      record: (request) => this.#steps.add(request),
    };
    this.#queues = [queues].flat();
    this.#concurrency = slots;
    if (prefetch)
      this.#prefetched = new PrefetchQueue(slots, prefetch, (lease) => this.#run(lease));
    this.#capacity = capacity;
    this.#pollWait = toMillis(options.pollWait ?? "1s", "pollWait");
    this.#loadMeter = new LoadMeter(
      capacity.cpuMillis || capacity.memoryBytes ? loadMax : 100,
      log,
    );
    const names = Object.keys(handlers);
    const namesFit =
      names.reduce((bytes, name) => bytes + utf8Length(name) + 8, 0) <= HANDLERS_BYTES_MAX;
    const profile = {
      capacity: toWire(capacity),
      slots,
      version,
      host,
      queues: this.#queues,
      // An empty list stands for every job.
      handlers: namesFit ? names : [],
    };
    this.#registration = { ...profile, heartbeatInterval: `${Math.ceil(heartbeatInterval)}ms` };
    if (!(slots >= 1 && this.#pollWait > 0))
      throw new RangeError("concurrency must be at least 1, and pollWait must be greater than 0");
    if (!(Number.isInteger(prefetch) && prefetch >= 0))
      throw new RangeError("prefetch must be a whole number, and not negative");
    if (!(loadMax >= 1 && loadMax <= 100))
      throw new RangeError("loadMax must be a percentage from 1 to 100");
  }

  /**
   * Processes jobs until `stop` is called or the worker is drained with `terminate`.
   *
   * The worker keeps retrying while the cluster is unavailable. If the server rejects its
   * credentials, ID or settings, the worker stops and this call rejects with that error.
   */
  async run(): Promise<void> {
    if (this.#started)
      throw new Error("run() was already called on this worker; create a new Worker");
    this.#started = true;
    this.#context.log({
      level: "info",
      message: "worker started",
      fields: {
        id: this.id,
        queues: this.#queues.join(),
        handlers: [...this.#context.handlers.keys()].join(),
        concurrency: this.#concurrency,
      },
    });
    const heartbeats = this.#repeat(
      () => this.#heartbeat(),
      () => this.#ended,
    );
    const polling = this.#repeat(
      () => this.#poll(),
      () => this.#stopping,
    );
    await this.#monitor.until(() => this.#stopping);
    while (this.#leases.size && performance.now() < this.#graceDeadline) {
      const deadline = this.#graceDeadline;
      await this.#monitor.until(
        () => !this.#leases.size || this.#graceDeadline < deadline,
        deadline,
      );
    }
    for (const lease of this.#leases) lease.stop("shutdown");
    await polling;
    await this.#monitor.until(() => !this.#leases.size, performance.now() + RELEASE_TIMEOUT_MS);
    for (const lease of this.#leases) this.#abandon(lease);
    this.#ended = true;
    this.#supervisionAlarm.clear();
    this.#monitor.notifyAll();
    await heartbeats;
    if (this.#registered) await this.#send("POST", "/leave").catch(this.#warn);
    const fields = { id: this.id, reason: this.#stopReason };
    this.#context.log({ level: "info", message: "worker stopped", fields, error: this.#error });
    if (this.#error) throw this.#error;
  }

  /**
   * Starts a graceful shutdown: the worker takes no new jobs, and after `grace` it stops and
   * releases the jobs that are still running. Returns immediately; await `run` for completion.
   */
  stop(grace: Duration = "20s"): void {
    this.#stopAt(performance.now() + toMillis(grace, "grace"));
    this.#stopReason ??= "requested";
  }

  async [REGISTERED](): Promise<void> {
    await this.#monitor.until(() => this.#registered || this.#ended);
    if (this.#error) throw this.#error;
  }

  #stopAt(graceDeadline: number): void {
    this.#graceDeadline = Math.min(this.#graceDeadline, graceDeadline);
    this.#stopping = true;
    this.#prefetched?.releaseDue(Infinity);
    this.#monitor.notifyAll();
  }

  /**
   * Calls `step` until `isDone`, backing off after failures. An error that retrying cannot fix
   * stops the worker, once another node has confirmed it.
   */
  async #repeat(step: () => Promise<void>, isDone: () => boolean): Promise<void> {
    let failures = 0;
    const rejectedBy: Node[] = [];
    while (!isDone()) {
      try {
        await step();
        failures = 0;
        rejectedBy.length = 0;
      } catch (error) {
        let delay = backoff(++failures);
        const mayRetry =
          error instanceof CodecError ||
          (error instanceof BoomerangError &&
            !(isFatal(error) && this.#context.client[NODES].isConfirmed(error, rejectedBy)));
        if (mayRetry) {
          if (error instanceof BoomerangError) delay = Math.max(delay, error.retryAfterMs ?? 0);
          this.#warn(error);
        } else {
          this.#error ??= error;
          this.#stopReason ??= "error";
          this.stop();
        }
        await this.#monitor.until(isDone, performance.now() + delay);
      }
    }
  }

  /** Registers the worker or sends its heartbeat, and then waits until the next is due. */
  async #heartbeat(): Promise<void> {
    await this[PREPARE]?.();
    this[PREPARE] = undefined;
    const sentAt = performance.now();
    const jobs = [...this.#leases].slice(0, REPORTED_JOBS_MAX).map(({ job }) => job.id);
    const declared = {
      cpuMillis: used(this.#leases, "cpuMillis"),
      memoryBytes: used(this.#leases, "memoryBytes"),
    };
    const load = { ...(this.#loadMeter.read()?.usage ?? declared), jobs };
    let response: Wire["WorkerInstructions"];
    try {
      response = this.#registered
        ? await this.#send("POST", "/heartbeat", load)
        : await this.#send("PUT", "", this.#registration);
    } catch (error) {
      if (error instanceof NotFound) this.#registered = false;
      throw error;
    }
    this.#registered = true;
    this.#monitor.notifyAll();
    // A drain without `terminate` needs no action: polls return no jobs while it lasts.
    if (response.terminate) {
      this.#stopReason ??= "drained";
      this.#stopAt(Infinity);
    }
    await this.#monitor.until(() => this.#ended, sentAt + this.#context.heartbeatInterval);
  }

  /** Waits for jobs. A busy worker gets its jobs from `#report` instead, and has no free slots. */
  async #poll(): Promise<void> {
    const isReady = () => this.#stopping || this.#mayPoll;
    // A report request can take the slots before this function resumes.
    while (!isReady()) await this.#monitor.until(isReady);
    if (this.#stopping) return;
    const slots = this.#claimableSlots(0);
    const poll = { ...this.#buildClaim(slots, []), wait: `${Math.ceil(this.#pollWait)}ms` };
    this.#reservedSlots += slots;
    this.#slotsInFlight += slots;
    try {
      const request = { ...REQUEST, body: poll, wait: this.#pollWait };
      const { response, sentAt } = await this.#sendClaim<Wire["Leases"]>("/poll", request);
      this.#startJobs(response.leases, sentAt);
    } finally {
      this.#reservedSlots -= slots;
      this.#slotsInFlight -= slots;
    }
  }

  /** Reports the outcomes of finished jobs, and claims jobs for their slots and any free ones. */
  async #report(reports: PendingReport[]): Promise<void> {
    if (this.#ended) return;
    const leases = reports.map(({ lease }) => lease);
    const slots = this.#claimableSlots(leases.length);
    // The reported leases keep their slots until the response arrives.
    const reserved = Math.max(0, slots - leases.length);
    const claim = slots ? `,"claim":${JSON.stringify(this.#buildClaim(slots, leases))}` : "";
    const request = {
      ...BATCH_REQUEST,
      body: `{"reports":${jsonArray(reports)}${claim}}`,
    };
    this.#reservedSlots += reserved;
    this.#slotsInFlight += slots;
    try {
      const { response, sentAt } = await this.#sendClaim<Wire["ReportResults"]>(
        "/report",
        request,
        slots > 0,
      );
      if (response?.results?.length !== reports.length)
        throw new MaybeDone("the response does not have a result for each report");
      response.results.forEach((result, index) => {
        if ("problem" in result)
          void this.#retryReport(reports[index]!, errorFromProblem(result.problem));
        else this.#remove(leases[index]!, result.state);
      });
      this.#startJobs(response.leases, sentAt);
    } catch (error) {
      // One invalid report must not lose the others.
      if (reports.length > 1 && !isRetryable(error)) this.#reports.split(reports);
      else for (const report of reports) void this.#retryReport(report, error);
    }
    this.#reservedSlots -= reserved;
    this.#slotsInFlight -= slots;
    this.#notifyWaiters();
  }

  /**
   * Sends a request that may claim jobs. While the claim's outcome is unknown, it repeats the
   * request until the leases would have expired, because each lost lease costs its job an attempt.
   */
  async #sendClaim<T extends Pick<Wire["Leases"], "leases">>(
    pathSuffix: string,
    request: RequestOptions,
    hasClaim = true,
  ): Promise<{ response: T; sentAt: number }> {
    const { client, heartbeatInterval } = this.#context;
    // A quick response is worth waiting for, so that its jobs are released.
    const isAbandoned = (): boolean =>
      claim!.transferMs > CLAIM_TRANSFER_TARGET_MS && performance.now() > this.#graceDeadline;
    const claim = hasClaim
      ? { id: randomKey(), isRepeat: false, transferMs: 0, isAbandoned }
      : undefined;
    request.claim = claim;
    const dueAt = performance.now() + (request.wait ?? 0);
    const rejectedBy: Node[] = [];
    for (let failures = 1; ; failures++) {
      const sentAt = performance.now();
      try {
        const path = pathTo("workers", this.id) + pathSuffix;
        const response = await client[SEND]<T>("POST", path, request);
        if (claim && response?.leases?.length)
          this.#adaptToLink(response.leases.length, claim.transferMs);
        return { response, sentAt };
      } catch (error) {
        const limit = this.#stopping
          ? REPEAT_CLAIM_WHILE_STOPPING_MS
          : Math.max(REPEAT_CLAIM_MS, 3 * heartbeatInterval);
        if (!claim?.isRepeat || isAbandoned() || performance.now() > dueAt + limit) throw error;
        if (!isRetryable(error) && client[NODES].isConfirmed(error as Error, rejectedBy))
          throw error;
        if (failures === 1) this.#warn(error);
        await sleep(Math.min(backoff(failures), REPEAT_CLAIM_DELAY_MAX_MS), undefined);
      }
    }
  }

  /** Limits the claims in flight to the jobs that the link can deliver within the target time. */
  #adaptToLink(jobs: number, transferMs: number): void {
    const targets = transferMs / CLAIM_TRANSFER_TARGET_MS;
    if (targets > 1) this.#slotsInFlightMax = Math.max(1, Math.floor(jobs / targets));
    else if (targets < 0.5) this.#slotsInFlightMax += jobs;
  }

  /** Makes one attempt to record steps. Each lease retries on its own. */
  async #recordSteps(requests: PendingSteps[]): Promise<void> {
    const request = {
      ...BATCH_REQUEST,
      body: `{"requests":${jsonArray(requests)}}`,
      redirects: false,
    };
    try {
      const response = await this.#context.client[SEND]<Wire["StepResults"]>(
        "POST",
        "/v1/jobs/steps",
        request,
      );
      if (response?.results?.length !== requests.length)
        throw new MaybeDone("the response does not have a result for each request");
      response.results.forEach((result, index) => {
        if ("problem" in result) requests[index]!.reject(errorFromProblem(result.problem));
        else requests[index]!.resolve(result);
      });
    } catch (error) {
      // One invalid step must not fail the others.
      if (requests.length > 1 && !isRetryable(error)) this.#steps.split(requests);
      else for (const { reject } of requests) reject(error);
    }
  }

  async #retryReport(report: PendingReport, error: unknown): Promise<void> {
    if (report.lease.replaceReport(error)) return;
    if (await report.lease.awaitRetry(error, ++report.failures)) return this.#reports.add(report);
    this.#remove(report.lease);
    this.#notifyWaiters();
  }

  /** A full worker prefetches only with its reports, and leaves new jobs to idle workers. */
  get #mayPoll(): boolean {
    const hasFreeSlot = this.#leases.size + this.#reservedSlots < this.#concurrency;
    return hasFreeSlot && this.#claimableSlots(0) > 0;
  }

  /** Returns how many jobs a request may claim if it also reports `finished` jobs. */
  #claimableSlots(finished: number): number {
    if (this.#stopping || !this.#registered) return 0;
    // Concurrent claims would offer the same free CPU and memory twice.
    if (this.#slotsInFlight && (this.#capacity.cpuMillis || this.#capacity.memoryBytes)) return 0;
    const slots = this.#concurrency + (this.#prefetched?.extraSlots ?? 0);
    const free = slots - this.#leases.size - this.#reservedSlots + finished;
    return Math.max(
      0,
      Math.min(free, JOBS_PER_REQUEST, this.#slotsInFlightMax - this.#slotsInFlight),
    );
  }

  /** Builds a claim. The resources of the `finished` leases count as free. */
  #buildClaim(slots: number, finished: ActiveLease[]): Wire["JobClaim"] {
    const free = (name: Resource) => {
      const capacity = this.#capacity[name];
      if (!capacity || this.#loadMeter.read()?.isOverloaded) return 0;
      return Math.max(0, capacity - used(this.#leases, name) + used(finished, name));
    };
    return {
      queues: this.#queues,
      slots,
      ...(this.#prefetched && { prefetch: true }),
      free: {
        cpu_millis: free("cpuMillis"),
        memory_bytes: free("memoryBytes"),
        labels: this.#capacity.labels,
      },
    };
  }

  #startJobs(claims: Wire["Lease"][], sentAt: number): void {
    const now = performance.now();
    for (const claim of claims) {
      const lease = new ActiveLease(this.#context, claim, sentAt, now, !!this.#prefetched);
      if (this.#ended) {
        this.#abandon(lease);
        continue;
      }
      this.#leases.add(lease);
      if (this.#stopping) lease.stop("shutdown");
      if (this.#prefetched && !this.#stopping) this.#prefetched.add(lease, now);
      else void this.#run(lease);
    }
  }

  #run(lease: ActiveLease): Promise<void> {
    const ended = lease.run().catch((error: unknown) => {
      this.#remove(lease);
      this.#notifyWaiters();
      lease.warn("could not run the job", error);
    });
    this.#supervisionAlarm.setBy(lease.superviseAt);
    return ended;
  }

  /** Starts the heartbeats of the leases that need them now, and sets the alarm for the next. */
  #supervise(): void {
    const horizon = performance.now() + SUPERVISE_EARLY_MS;
    let next = Infinity;
    for (const lease of this.#leases) {
      if (lease.superviseAt <= horizon) lease.supervise();
      next = Math.min(next, lease.superviseAt);
    }
    this.#supervisionAlarm.setBy(next);
  }

  readonly #warn = (error: unknown): void =>
    this.#context.log({
      level: "warning",
      message: "request failed",
      fields: { id: this.id },
      error,
    });

  #remove(lease: ActiveLease, state?: JobState): void {
    lease.close(state);
    this.#leases.delete(lease);
  }

  #abandon(lease: ActiveLease): void {
    lease.warn("could not release the job before shutdown; its lease will expire");
    this.#remove(lease);
  }

  /** Wakes the poll loop and the shutdown sequence, if they can proceed. */
  #notifyWaiters(): void {
    if (this.#stopping || this.#mayPoll) this.#monitor.notifyAll();
  }

  #send<T>(method: string, pathSuffix: string, body?: object): Promise<T> {
    const path = pathTo("workers", this.id) + pathSuffix;
    return this.#context.client[SEND](method, path, { ...REQUEST, body: body && toWire(body) });
  }
}

function defaultId(): string {
  const bytes = crypto.getRandomValues(new Uint8Array(3));
  const random = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
  if (!platform.process) return `js-${random}`;
  const suffix = `-${platform.process.pid}-${random}`;
  // An ID has only these characters, and cannot start with punctuation.
  const host = platform.process.host.replace(/[^\w.:@-]/g, "-").replace(/^\W+/, "") || "js";
  return host.slice(0, ID_CHARS_MAX - suffix.length) + suffix;
}

function isFatal(error: BoomerangError): boolean {
  return (
    error instanceof Unauthorized || error instanceof InvalidRequest || error instanceof Conflict
  );
}

/** A node that is cut off reports that in the results of a batch, whose own status is 200. */
function hasNodeDownResult(response: unknown): boolean {
  const results = (response as Wire["ReportResults"] | undefined)?.results ?? [];
  return results.some((result) => "problem" in result && isNodeDown(result.problem));
}

type Resource = "cpuMillis" | "memoryBytes";

function used(leases: Iterable<ActiveLease>, name: Resource): number {
  let sum = 0;
  for (const { job } of leases) sum += job.resources?.[name] ?? 0;
  return sum;
}
