// The job framework: enqueues typed jobs, and runs their handlers on a `Worker`.
import { queuesOf } from "./builder.js";
import { deriveIdempotencyKeys } from "./bytes.js";
import { Boomerang, type CallOptions, checkCall } from "./client.js";
import { type Codec, applyCodec, applyCodecToAll, decodeNested } from "./codec.js";
import { Attempt, type JobContext, type Submit } from "./context.js";
import {
  ENQUEUE_OPTIONS,
  type EnqueueOptions,
  JOB_SETTINGS,
  type JobDefinition,
  type JobSettings,
  type SignalDefinition,
  newJob,
  toSignal,
} from "./definition.js";
import { BoomerangError, TooLate } from "./errors.js";
import * as known from "./fields.js";
import type { ActiveLease, Handler } from "./lease.js";
import type { Cancelled, Created, Job, JobStep, NewJob, Timetable } from "./models.js";
import { checkOptions, pick } from "./options.js";
import { failureReport, successReport } from "./output.js";
import { platform } from "./platform.js";
import { isKey } from "./requests.js";
import { type Rejection, decode, encode, stringify, toJson } from "./schema.js";
import { permanentFailure } from "./step-errors.js";
import type { Duration } from "./times.js";
import { PREPARE, WORKER_OPTIONS, Worker, type WorkerOptions } from "./worker.js";

export type JobHandler<Payload, Result> = (
  context: JobContext,
  payload: Payload,
) => Result | PromiseLike<Result>;

/** How a handler ended, unless it failed. */
export interface Execution {
  /**
   * Whether the handler slept, waited or snoozed, or a stopping worker released the job. It then
   * has no result, and runs again later.
   */
  suspended: boolean;
  result: unknown;
}

/** Wraps the work of an `App`. Each function must call `next`, and return what that resolves to. */
export interface Middleware {
  /**
   * Called with the jobs of one `enqueue`, `enqueueMany`, `call`, `callAll` or schedule, after
   * their payloads were validated. It may change the jobs, but not their number.
   */
  enqueue?<T>(jobs: NewJob[], next: (jobs: NewJob[]) => Promise<T>): Promise<T>;
  /**
   * Called for each attempt, with the JSON payload before it is validated. `next` rejects with
   * whatever fails the attempt. If the codec could not decode the payload, that is `undefined`.
   */
  execute?(
    context: JobContext,
    payload: unknown,
    next: (payload: unknown) => Promise<Execution>,
  ): Promise<Execution>;
}

export interface AppOptions {
  /**
   * Default, in Node.js: a client for `BOOMERANG_URL` and `BOOMERANG_NAMESPACE`, with
   * `BOOMERANG_TOKEN`, or `BOOMERANG_CLIENT` and `BOOMERANG_PASSWORD`.
   */
  client?: Boomerang;
  codec?: Codec;
}

export interface AppWorkerOptions extends WorkerOptions {
  /** Default: the queues of the jobs that have handlers. */
  queues?: string | readonly string[];
  /** Copies a handler's `console` output to its job's log. Works only in Node.js. Default: true. */
  captureConsole?: boolean;
  /** Additional untyped handlers. Unless they are a `Workflow`'s, add their queues to `queues`. */
  handlers?: Record<string, Handler>;
}

export type ScheduleOptions = Timetable & JobSettings;

/** The job failed or was cancelled, so it has no result. */
export class JobFailed extends Error {
  override readonly name = "JobFailed";

  constructor(readonly job: Job) {
    super(
      job.state === "cancelled"
        ? `job ${job.id} was cancelled`
        : `job ${job.id} failed: ${job.lastAttempt?.error ?? "no attempt started"}`,
    );
  }
}

/** The `timeout` of `JobHandle.result` elapsed. The job continues. */
export class ResultTimeout extends Error {
  override readonly name = "ResultTimeout";

  constructor(readonly job: Job) {
    super(`job ${job.id} has no result yet: its state is ${job.state}`);
  }
}

/** `enqueueMany` could not confirm that every job was stored. */
export class EnqueueFailed extends Error {
  override readonly name = "EnqueueFailed";

  /** @param results A handle or an error for each payload. */
  constructor(readonly results: (JobHandle<unknown> | BoomerangError)[]) {
    const errors = results.filter((result) => result instanceof BoomerangError);
    super(`could not enqueue ${errors.length} of ${results.length} jobs: ${errors[0]?.message}`, {
      cause: errors[0],
    });
  }
}

const typeError = (message: string) => new TypeError(message);

/** Refers to one job. */
export class JobHandle<Result> {
  /** The job's ID, or `key:` and its key. */
  readonly id: string;
  /** Whether `enqueue` found this job by its `key` or `idempotencyKey`, and so stored nothing. */
  readonly duplicate: boolean;
  readonly #client: Boomerang;
  readonly #codec: Codec | undefined;
  readonly #definition: JobDefinition<any, any, any, Result>;
  /** Set only for a key. */
  readonly #queue: string | undefined;

  constructor(
    { client, codec }: App,
    definition: JobDefinition<any, any, any, Result>,
    job: Pick<Created, "id" | "duplicate">,
    queue?: string,
  ) {
    this.id = job.id;
    this.duplicate = job.duplicate;
    this.#client = client;
    this.#codec = codec;
    this.#definition = definition;
    this.#queue = queue;
  }

  /** Waits for the result. Rejects with `JobFailed`, or after `timeout` with `ResultTimeout`. */
  async result(options: CallOptions & { timeout?: Duration } = {}): Promise<Result> {
    const job = await this.#client.waitForJob(this.id, {
      ...checkCall(options, "timeout"),
      queue: this.#queue,
    });
    const { name, options: declared } = this.#definition;
    if (job.handler !== name)
      throw new TypeError(
        `job ${job.id} has the handler "${job.handler}", not "${name}"; check the ID or key`,
      );
    if (job.state === "failed" || job.state === "cancelled") throw new JobFailed(job);
    if (job.state !== "succeeded") throw new ResultTimeout(job);
    const json = await applyCodec(this.#codec, "decode", job.result);
    return decode(declared.result, json, (problem) =>
      typeError(`invalid result of job ${job.id}: ${problem}`),
    );
  }

  /** Sends a signal for `JobContext.wait`. See `Boomerang.signalJob`. */
  signal(signal: SignalDefinition<void, any> | string): Promise<void>;
  signal<Payload = unknown>(
    signal: SignalDefinition<Payload, any> | string,
    payload: NoInfer<Payload>,
    options?: CallOptions & { idempotencyKey?: string },
  ): Promise<void>;
  async signal(
    signal: SignalDefinition | string,
    payload?: unknown,
    options: CallOptions & { idempotencyKey?: string } = {},
  ): Promise<void> {
    const call = { ...checkCall(options, "idempotencyKey"), queue: this.#queue };
    const { name, payload: schema } = toSignal(signal);
    const json = await encode(schema, payload, (problem) =>
      typeError(`invalid payload for signal "${name}": ${problem}`),
    );
    await this.#client.signalJob(
      this.id,
      name,
      await applyCodec(this.#codec, "encode", json),
      call,
    );
  }

  /** Cancels the job and its unfinished children. See `Boomerang.cancelJob`. */
  async cancel(call: CallOptions = {}): Promise<Cancelled> {
    return this.#client.cancelJob(this.id, { ...checkCall(call), queue: this.#queue });
  }

  async get(call: CallOptions = {}): Promise<Job> {
    return this.#client.getJob(this.id, { ...checkCall(call), queue: this.#queue });
  }
}

/** Enqueues the jobs that `defineJob` declares, and holds their handlers and schedules. */
export class App {
  client: Boomerang;
  readonly codec: Codec | undefined;
  readonly #handlers = new Map<
    string,
    { definition: JobDefinition; handler: JobHandler<unknown, unknown> }
  >();
  readonly #schedules = new Map<string, (call: CallOptions) => Promise<unknown>>();
  readonly #enqueueMiddleware: NonNullable<Middleware["enqueue"]>[] = [];
  readonly #executeMiddleware: NonNullable<Middleware["execute"]>[] = [];

  /** A client is short for `{ client }`. */
  constructor(options: AppOptions | Boomerang = {}) {
    const { client = clientFromEnvironment(), codec } =
      options instanceof Boomerang ? { client: options } : checkOptions(options, "client", "codec");
    if (!(client instanceof Boomerang))
      throw new TypeError("client must be a Boomerang; pass new Boomerang(options)");
    if (codec && (typeof codec.encode !== "function" || typeof codec.decode !== "function"))
      throw new TypeError("codec must have the functions encode and decode");
    this.client = client;
    this.codec = codec;
  }

  /** Adds middleware. The first one that is added is the outermost. */
  use(middleware: Middleware): void {
    const { enqueue, execute } = checkOptions(middleware, "enqueue", "execute");
    if (enqueue) this.#enqueueMiddleware.push(enqueue.bind(middleware));
    if (execute) this.#executeMiddleware.push(execute.bind(middleware));
  }

  /** Sets a job's handler, for the workers that are created afterwards. */
  job<Result, Payload>(
    definition: JobDefinition<any, Result, Payload, any>,
    handler: NoInfer<JobHandler<Payload, Result>>,
  ): void {
    if (this.#handlers.has(definition.name))
      throw new TypeError(`job "${definition.name}" already has a handler`);
    this.#handlers.set(definition.name, {
      definition,
      handler: handler as JobHandler<unknown, unknown>,
    });
  }

  /** Resolves once a quorum of nodes has the job on disk. Concurrent calls share requests. */
  async enqueue<Payload, Result>(
    definition: JobDefinition<Payload, any, any, Result>,
    payload: NoInfer<Payload>,
    options: EnqueueOptions & CallOptions = {},
  ): Promise<JobHandle<Result>> {
    const { signal, ...settings } = checkOptions(options, ENQUEUE_OPTIONS, "signal");
    const job = await newJob(definition, payload, settings, typeError);
    const created = await this.#submit([job], (jobs) =>
      this.client.createJob(jobs[0]!, { signal }),
    );
    return new JobHandle(this, definition, created);
  }

  /**
   * Enqueues a job for each payload, in order. If a payload is invalid, nothing is sent. Rejects
   * with `EnqueueFailed` if the server rejects some of the jobs. See `Boomerang.createJobs`.
   * A later call with the same `idempotencyKey` skips the payloads that this one has stored.
   */
  async enqueueMany<Payload, Result>(
    definition: JobDefinition<Payload, any, any, Result>,
    payloads: Iterable<NoInfer<Payload>>,
    options: Omit<EnqueueOptions, "key"> & CallOptions = {},
  ): Promise<JobHandle<Result>[]> {
    const { key: _key, ...names } = ENQUEUE_OPTIONS;
    const { signal, ...settings } = checkOptions(options, names, "signal");
    const items = Array.from(payloads);
    const jobs = await Promise.all(
      items.map((payload) => newJob(definition, payload, settings, typeError)),
    );
    if (options.idempotencyKey) {
      // Unlike the jobs' payloads, these lack the schema's defaults, which may be random.
      const texts = items.map((payload) => stringify([definition.name, payload], typeError));
      const keys = await deriveIdempotencyKeys(options.idempotencyKey, texts);
      jobs.forEach((job, index) => (job.idempotencyKey = keys[index]));
    }
    const results = await this.#submit(jobs, (jobs) => this.client.createJobs(jobs, { signal }));
    const handles = results.map((result) =>
      result instanceof BoomerangError ? result : new JobHandle(this, definition, result),
    );
    if (handles.every((handle) => handle instanceof JobHandle)) return handles;
    throw new EnqueueFailed(handles);
  }

  /** Takes a job ID, or `key:` and a key. The default `queue` is that of the definition. */
  handle<Result>(
    definition: JobDefinition<any, any, any, Result>,
    id: string,
    options: { queue?: string } = {},
  ): JobHandle<Result> {
    const { queue = definition.options.queue } = checkOptions(options, "queue");
    return new JobHandle(this, definition, { id, duplicate: false }, isKey(id) ? queue : undefined);
  }

  /** Declares a schedule that enqueues a job. A starting worker or `putSchedules` stores it. */
  schedule<Payload>(
    name: string,
    definition: JobDefinition<Payload, any, any, any>,
    payload: NoInfer<Payload>,
    options: ScheduleOptions,
  ): void {
    checkOptions(options, known.Timetable, JOB_SETTINGS);
    if (options.count !== undefined)
      throw new TypeError(
        `schedule "${name}" has a count, which would start again with a later worker; use until`,
      );
    if (this.#schedules.has(name)) throw new TypeError(`schedule "${name}" is already declared`);
    const timetable = pick(options, Object.keys(known.Timetable) as (keyof Timetable)[]);
    const settings = pick(options, Object.keys(JOB_SETTINGS) as (keyof JobSettings)[]);
    this.#schedules.set(name, async (call) => {
      const {
        key: _key,
        onConflict: _onConflict,
        ...job
      } = await newJob(definition, payload, settings, typeError);
      // A stored default, such as a date or a random token, would be shared by all occurrences.
      job.payload = JSON.parse(stringify(payload, typeError));
      return this.#submit([job], (jobs) => {
        const { retry, expiresAfter, deadLetters, ...template } = jobs[0]!;
        return this.client.putSchedule(
          name,
          { ...timetable, retry, expiresAfter, deadLetters, job: template },
          call,
        );
      });
    });
  }

  /** Creates or replaces the declared schedules that have not ended. It deletes none. */
  async putSchedules(call: CallOptions = {}): Promise<void> {
    checkCall(call);
    for (const [name, put] of this.#schedules) {
      try {
        await put(call);
      } catch (error) {
        if (!(error instanceof TooLate)) throw error;
        console.warn(`schedule "${name}" has no due time left`);
      }
    }
  }

  /** Creates a worker for this app's handlers. Its `run` first stores the schedules. */
  worker(options: AppWorkerOptions = {}): Worker {
    const {
      captureConsole = true,
      handlers: untyped,
      ...workerOptions
    } = checkOptions(options, WORKER_OPTIONS, "captureConsole", "handlers");
    if (!this.#handlers.size)
      throw new TypeError("the app has no handlers; call app.job before app.worker");
    const scope = captureConsole ? platform.scope : undefined;
    if (scope) platform.captureConsole?.();
    const handlers: Record<string, Handler> = { ...untyped };
    const queues = new Set<string>();
    for (const [name, { definition, handler }] of this.#handlers) {
      if (Object.hasOwn(handlers, name))
        throw new TypeError(`job "${name}" also has a handler in the option handlers`);
      queues.add(definition.options.queue ?? "default");
      const run = (lease: ActiveLease) => this.#runAttempt(lease, definition, handler);
      handlers[name] = (_, lease) =>
        scope
          ? scope.run({ log: lease.log }, () => run(lease as ActiveLease))
          : run(lease as ActiveLease);
    }
    for (const handler of Object.values(untyped ?? {}))
      for (const queue of queuesOf(handler) ?? []) queues.add(queue);
    const worker = new Worker(this.client, handlers, {
      ...workerOptions,
      queues: workerOptions.queues ?? [...queues],
    });
    worker[PREPARE] = () => this.putSchedules();
    return worker;
  }

  readonly #submit: Submit = (jobs, send) => {
    const callFrom = (index: number, changed: NewJob[]): ReturnType<typeof send> => {
      if (changed?.length !== jobs.length)
        throw new TypeError("enqueue middleware must pass as many jobs to next as it received");
      const middleware = this.#enqueueMiddleware[index];
      return middleware
        ? middleware(changed, async (next) => callFrom(index + 1, next))
        : this.codec
          ? this.#encodePayloads(changed).then(send)
          : send(changed);
    };
    return callFrom(0, jobs);
  };

  async #encodePayloads(jobs: NewJob[]): Promise<NewJob[]> {
    const payloads = await applyCodecToAll(
      this.codec,
      "encode",
      jobs.map(({ payload }) => payload),
    );
    return jobs.map((job, index) => ({ ...job, payload: payloads[index] }));
  }

  async #runAttempt(
    lease: ActiveLease,
    { name, options }: JobDefinition,
    handler: JobHandler<unknown, unknown>,
  ): Promise<unknown> {
    const { job } = lease;
    let { steps } = lease;
    let json: unknown;
    // The middleware sees this error, but cannot replace it.
    let loadFailure: { error: unknown } | undefined;
    try {
      if (steps.length < job.stepCount) steps = await this.#readSteps(lease);
      // The server returns an absent payload as an empty string without a content type.
      const stored = job.payload === "" && !job.contentType ? null : (job.payload ?? null);
      // A workflow builds a payload from encoded outputs. A failure handler may have a copy of it.
      const isComposed = (job.run && !job.parent) || job.failureOf;
      if (this.codec && isComposed) [json] = await decodeNested(this.codec, [stored]);
      else json = await applyCodec(this.codec, "decode", stored);
    } catch (error) {
      loadFailure = { error };
    }
    const attempt = new Attempt(lease, steps, this.#submit, this.codec);
    const invalid = (part: string) => (problem: string) =>
      permanentFailure(`invalid ${part} for job "${name}": ${problem}`);
    const execute = async (json: unknown) => {
      if (loadFailure) throw loadFailure.error;
      const payload = await decode(options.payload, json, invalid("payload"));
      const result = await attempt.run(() => handler(attempt, payload));
      // The handler has had its effects, and no reader with this schema would get an extra field.
      return encode(options.result, result, invalid("result"), { dropsUnread: true });
    };
    if (!this.#executeMiddleware.length)
      return applyCodec(this.codec, "encode", await execute(json));
    return this.#executeInMiddleware(attempt, json, execute, invalid("result")).finally(() => {
      if (loadFailure) throw loadFailure.error;
    });
  }

  /**
   * Resolves to the encoded result. The middleware sees an error from encoding it, but not a
   * suspension or release, which is thrown again afterwards.
   */
  async #executeInMiddleware(
    context: JobContext,
    json: unknown,
    execute: (payload: unknown) => Promise<unknown>,
    rejectResult: Rejection,
  ): Promise<unknown> {
    let suspension: { error: unknown } | undefined;
    let encoded: { text: string; stored: unknown } | undefined;
    const innermost = async (payload: unknown): Promise<Execution> => {
      try {
        const result = await execute(payload);
        const text = JSON.stringify(result);
        const stored = await applyCodec(this.codec, "encode", result);
        encoded = { text, stored: successReport(stored).fields?.["result"] };
        return { suspended: false, result };
      } catch (error) {
        if (failureReport(error, context.stopped).outcome === "fail") throw error;
        suspension = { error };
        return { suspended: true, result: undefined };
      }
    };
    const execution = await this.#callMiddleware(context, json, innermost);
    if (suspension) throw suspension.error;
    const result = toJson(execution.result, rejectResult);
    if (encoded && encoded.text === JSON.stringify(result)) return encoded.stored;
    return applyCodec(this.codec, "encode", result);
  }

  async #readSteps({ job, signal }: ActiveLease): Promise<JobStep[]> {
    const steps: JobStep[] = [];
    for await (const step of this.client.listJobSteps(job.id, { pageSize: 1_000, signal }))
      steps.push(step);
    return steps;
  }

  async #callMiddleware(
    context: JobContext,
    payload: unknown,
    innermost: (payload: unknown) => Promise<Execution>,
    index = 0,
  ): Promise<Execution> {
    const middleware = this.#executeMiddleware[index];
    if (!middleware) return innermost(payload);
    const execution = await middleware(context, payload, (next) =>
      this.#callMiddleware(context, next, innermost, index + 1),
    );
    if (typeof execution?.suspended !== "boolean")
      throw new TypeError("execute middleware must return the result of next");
    return execution;
  }
}

function clientFromEnvironment(): Boomerang {
  const read = (name: string) => platform.environment?.[`BOOMERANG_${name}`] || undefined;
  const key = read("TOKEN");
  const credentials = key ? { key } : { client: read("CLIENT"), password: read("PASSWORD") };
  return new Boomerang({
    url: read("URL")?.split(","),
    namespace: read("NAMESPACE"),
    ...credentials,
  });
}
