// The context of a typed job's handler: durable steps, sleeps, waits and child jobs.
import { utf8Length } from "./bytes.js";
import { CHILD_OPTIONS, type ChildOptions, type JobDefinition, newJob } from "./definition.js";
import { InvalidRequest } from "./errors.js";
import * as known from "./fields.js";
import type { ActiveLease, Lease, StepId } from "./lease.js";
import type { Job, JobStep, NewJob, Retry } from "./models.js";
import { checkOptions } from "./options.js";
import {
  JobFailure,
  JobRelease,
  RESULT_BYTES_MAX,
  Suspended,
  encodeField,
  stackOf,
  stepFailure,
} from "./output.js";
import { platform } from "./platform.js";
import { toWire } from "./requests.js";
import { type Jsonified, type Schema, decode, encode } from "./schema.js";
import { type Duration, durationToWire, toMillis } from "./times.js";

/** Keeps a request with many calls below the server's limit for a request body. */
const CALLS_BYTES_MAX = 500_000;
/** Where nested steps cannot be detected, a step that delays a suspension this long is reported. */
const NESTING_WARNING_MS = 60_000;
/** On a test node, how long a slow branch has to reach its stored steps. */
const REPLAY_LINGER_MS = 3_000;
/** The result of an operation whose step has not ended. */
const PENDING = Symbol("pending");

export interface WaitOptions<Payload, Parsed> {
  /** A duration, or the time at which to give up. Default: none. */
  timeout?: Duration | Date;
  /** Validates the signal's payload. */
  payload?: Schema<Payload, Parsed>;
}

/** `name` is the name of the step. Default: the name of the child's definition. */
export type CallStepOptions = ChildOptions & { name?: string };

/**
 * A handler's access to its job. Each attempt runs the handler from the top, and a step that has
 * already ended returns its stored outcome. A repeated name is numbered in the order of the calls,
 * so concurrent branches need distinct names.
 *
 * If a step has to wait or will be retried, its promise never settles in this attempt, so no
 * `catch` or `finally` block runs: use `defer` to clean up. `Promise.race` and `Promise.any` are
 * not supported.
 */
export interface JobContext extends Omit<Lease, "sleep"> {
  readonly job: Job;
  /**
   * Calls `run` and stores its result, as JSON of up to 64 KiB. If `run` throws, or the worker dies
   * before the result is stored, a later attempt calls it again. Rejects with `StepFailed` once it
   * has no attempts left. `retry` defaults to the job's policy.
   */
  step<Result, Parsed = Jsonified<Result>>(
    name: string,
    run: () => Result | PromiseLike<Result>,
    options?: { result?: Schema<Result, Parsed>; retry?: Retry },
  ): Promise<NoInfer<Parsed>>;
  /** Sleeps for a duration or until a time. The default `name` is `sleep`. */
  sleep(until: Duration | Date, options?: { name?: string }): Promise<void>;
  /** Waits for the next signal with this name, which may have been sent earlier. */
  wait<Payload = unknown, Parsed = Jsonified<Payload>>(
    name: string,
    options?: WaitOptions<Payload, Parsed> & { timeout?: undefined },
  ): Promise<{ payload: NoInfer<Parsed> }>;
  /** Resolves to `undefined` if the `timeout` comes first. */
  wait<Payload = unknown, Parsed = Jsonified<Payload>>(
    name: string,
    options: WaitOptions<Payload, Parsed>,
  ): Promise<{ payload: NoInfer<Parsed> } | undefined>;
  /** Starts a child job once, and resolves to its result or rejects with `ChildFailed`. */
  call<Payload, Result>(
    job: JobDefinition<Payload, any, any, Result>,
    payload: NoInfer<Payload>,
    options?: CallStepOptions,
  ): Promise<Result>;
  /** Starts a child for each payload, and waits for all of them, even if one fails. */
  callAll<Payload, Result>(
    job: JobDefinition<Payload, any, any, Result>,
    payloads: Iterable<NoInfer<Payload>>,
    options?: CallStepOptions,
  ): Promise<Result[]>;
  /**
   * Like `callAll`, but resolves to each child's result or `ChildFailed`, as `Promise.allSettled`
   * does.
   */
  callAllSettled<Payload, Result>(
    job: JobDefinition<Payload, any, any, Result>,
    payloads: Iterable<NoInfer<Payload>>,
    options?: CallStepOptions,
  ): Promise<PromiseSettledResult<Result>[]>;
  /** Calls `cleanUp` when this attempt ends, also by a suspension. The last one runs first. */
  defer(cleanUp: () => unknown): void;
  /**
   * Returns the job to its queue without using an attempt. With the scope `key`, all jobs with this
   * job's concurrency key wait.
   */
  snooze(delay: Duration, options?: { scope?: "job" | "key" }): never;
}

/** For each `StepFailed`, the steps that a retry of the job reopens if that error ends it. */
const failedSteps = new WeakMap<Error, StepId[]>();

/** A step has failed for the last time. Unless it is caught, the job fails permanently. */
export class StepFailed extends JobFailure {
  override readonly name: string = "StepFailed";
  /** The step's name. */
  readonly step: string;
  /** The `name` of the function's error. */
  readonly errorType: string | undefined;
  readonly errorMessage: string;

  constructor(step: JobStep) {
    super([`${describe(step)} failed`, step.errorType, step.error].filter(Boolean).join(": "), {
      permanent: true,
    });
    failedSteps.set(this, [{ kind: step.kind, name: step.name, occurrence: step.occurrence }]);
    this.step = step.name;
    this.errorType = step.errorType;
    this.errorMessage = step.error ?? "";
  }
}

/** A child job failed or was cancelled. */
export class ChildFailed extends StepFailed {
  override readonly name = "ChildFailed";
  /** The child's job ID. Absent if the child could not be created. */
  readonly child: string | undefined;

  constructor(step: JobStep) {
    super(step);
    this.child = step.child;
  }
}

/** Applies the enqueue middleware to jobs, and passes them on to `send`. */
export type Submit = <T>(jobs: NewJob[], send: (jobs: NewJob[]) => Promise<T>) => Promise<T>;

interface Uses {
  count: number;
  unsettled: number;
  turn: object;
}

export const permanentFailure = (message: string) => new JobFailure(message, { permanent: true });

const keyOf = ({ kind, name, occurrence }: StepId) => `${kind} ${occurrence} ${name}`;
const describe = ({ kind, name, occurrence }: StepId) =>
  `${kind === "run" ? "step" : kind} "${name}"${occurrence > 1 ? ` #${occurrence}` : ""}`;

function timeFields(time: Duration | Date | undefined, option: string): object {
  if (time === undefined) return {};
  if (time instanceof Date) return { due: time.toISOString() };
  return {
    delay:
      typeof time !== "string" && toMillis(time, option) < 0 ? "0s" : durationToWire(time, option),
  };
}

function decodeStep<T>(schema: Schema<unknown, T> | undefined, step: JobStep): T | Promise<T> {
  return decode(schema, step.result, (problem) =>
    permanentFailure(`the stored result of ${describe(step)} does not fit its schema: ${problem}`),
  );
}

/** The promise of a context call. It reports how it is used, and is never unhandled. */
class StepPromise<T> extends Promise<T> {
  isAwaited = false;
  readonly resolve: (value: T) => void;
  readonly #reject: (error: unknown) => void;
  #isObserving = true;

  static {
    // `await` and the combinators read `constructor`. If it is `Promise`, they do not wrap the
    // promise, so `then` receives the combinator's own callbacks.
    Object.defineProperty(this.prototype, "constructor", {
      get(this: StepPromise<unknown>) {
        if (#isObserving in this && this.#isObserving) {
          this.isAwaited = true;
          this.onAwaited();
        }
        return Promise;
      },
    });
  }

  constructor(
    private readonly onAwaited: () => void,
    private readonly onThen: (callback: Function) => void,
  ) {
    let settlers!: [(value: T) => void, (error: unknown) => void];
    super((...both) => (settlers = both));
    [this.resolve, this.#reject] = settlers;
  }

  reject(error: unknown): void {
    this.#isObserving = false;
    this.catch(() => {});
    this.#isObserving = true;
    this.#reject(error);
  }

  override then<A, B>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((error: any) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    if (onValue && onError) this.onThen(onValue);
    return super.then(onValue, onError);
  }
}

/**
 * The context of one attempt.
 *
 * The promise of a step that is pending or will be retried never settles. Once no other step is
 * running or being recorded, `run` abandons the handler. Rejecting the promise instead would end
 * the process whenever a handler awaits its branches in turn, because the later rejections would be
 * unhandled.
 */
export class Attempt implements JobContext {
  readonly job: Job;
  readonly token: string;
  readonly check: Lease["check"];
  readonly progress: Lease["progress"];
  readonly log: Lease["log"];
  readonly #lease: ActiveLease;
  readonly #submit: Submit;
  readonly #stored = new Map<string, JobStep>();
  readonly #cleanUps: (() => unknown)[] = [];
  /** For each kind and name: its uses, how many have not settled, and the turn of the last one. */
  readonly #uses = new Map<string, Uses>();
  /** The uses of the call that is starting. */
  #starting: Uses[] = [];
  /** Identifies the current run of synchronous code, once it has used a step. */
  #turn: object | undefined;
  #lastCallback: Function | undefined;
  /** The calls that are pending or have failed. */
  readonly #pending: StepPromise<any>[] = [];
  readonly #failed: { promise: StepPromise<any>; error: unknown }[] = [];
  /** Each passes stored failures on to a branch. */
  readonly #held: (() => void)[] = [];
  /** The number of calls that are running or being recorded. */
  #active = 0;
  #onIdle: (() => void) | undefined;
  #suspensionTimer: ReturnType<typeof setTimeout> | undefined;
  /** The step whose function is on the call stack. */
  #executing: StepId | undefined;
  #suspend!: (reason: unknown) => void;
  #suspendedAt = 0;
  /** The error of the first step that will be retried. */
  #stepError: { error: unknown } | undefined;
  #snooze: JobRelease | undefined;
  /** A mistake, or why a step could not run or be recorded. Catching it has no effect. */
  #fatalError: unknown;
  #isCleanedUp = false;
  #ending: "returned" | "threw" | "suspended" | undefined;

  constructor(lease: ActiveLease, steps: readonly JobStep[], submit: Submit) {
    this.job = lease.job;
    this.token = lease.token;
    this.check = lease.check;
    this.progress = lease.progress;
    this.log = lease.log;
    this.#lease = lease;
    this.#submit = submit;
    for (const step of steps) this.#stored.set(keyOf(step), step);
  }

  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  get stopped(): Lease["stopped"] {
    return this.#lease.stopped;
  }

  get remainingMs(): number {
    return this.#lease.remainingMs;
  }

  // These are arrow functions so that a handler can destructure its context.
  readonly step: JobContext["step"] = (name, run, options = {}) =>
    this.#start(async (failures) => {
      checkOptions(options, "result", { retry: known.Retry });
      const id = this.#nextId("run", name);
      const thrown = this.#outcome(id) ? undefined : await this.#execute(id, run, options.retry);
      const step = this.#outcome(id);
      if (!step) return PENDING;
      if (step.state !== "failed") return decodeStep(options.result, step);
      failures.push(id);
      throw Object.assign(new StepFailed(step), thrown && { cause: thrown.error });
    });

  readonly sleep: JobContext["sleep"] = (until, options = {}) =>
    this.#start(async () => {
      const { name = "sleep" } = checkOptions(options, "name");
      return (await this.#timed(this.#nextId("sleep", name), until, "sleep")) ? undefined : PENDING;
    });

  readonly wait = (name: string, options: WaitOptions<unknown, unknown> = {}): Promise<any> =>
    this.#start(async () => {
      const { timeout, payload } = checkOptions(options, "timeout", "payload");
      const step = await this.#timed(this.#nextId("wait", name), timeout, "timeout");
      if (!step) return PENDING;
      return step.state === "timed_out" ? undefined : { payload: await decodeStep(payload, step) };
    });

  readonly call: JobContext["call"] = (job, payload, options = {}) =>
    this.#callAll(job, [payload], options, (results) => valuesOf(results)[0]!);

  readonly callAll: JobContext["callAll"] = (job, payloads, options = {}) =>
    this.#callAll(job, payloads, options, valuesOf);

  readonly callAllSettled: JobContext["callAllSettled"] = (job, payloads, options = {}) =>
    this.#callAll(job, payloads, options, (results) => results);

  readonly defer: JobContext["defer"] = (cleanUp) => {
    // A branch that is late may have acquired something after the attempt ended.
    if (this.#cleanUps.push(cleanUp) === 1 && this.#isCleanedUp) void this.#cleanUp();
  };

  readonly snooze: JobContext["snooze"] = (delay, options = {}) => {
    const { scope } = checkOptions(options, "scope");
    throw (this.#snooze ??= new JobRelease("snoozed", { delay, scope }));
  };

  /** Calls the handler, lets its remaining steps finish, and checks how it ended. */
  async run(handler: () => unknown): Promise<unknown> {
    let result: unknown;
    let thrown: { error: unknown } | undefined;
    try {
      result = await new Promise((resolve, reject) => {
        this.#suspend = reject;
        const wakeIfLate = () => this.#ending === "suspended" && this.#wake();
        Promise.resolve(handler()).then(resolve, reject).then(wakeIfLate);
      });
    } catch (error) {
      thrown = { error };
    }
    this.#ending ??= thrown ? "threw" : "returned";
    clearTimeout(this.#suspensionTimer);
    if (this.#active && !this.stopped) {
      await new Promise<void>((resolve) => {
        this.#onIdle = resolve;
        this.signal.addEventListener("abort", () => resolve());
      });
    }
    this.#isCleanedUp = true;
    if (this.#cleanUps.length) await this.#cleanUp();
    const escaped =
      thrown?.error instanceof Error &&
      (failedSteps.get(thrown.error) ?? failedSteps.get(thrown.error.cause as Error));
    // Other steps may have followed this failure, but a retry of the job must reopen it.
    if (escaped && !this.#fatalError)
      await this.#record(
        escaped[0]!,
        escaped.map((id) => JSON.stringify(id)),
      );
    if (this.#fatalError) throw this.#fatalError;
    const unreached =
      (!thrown || thrown.error instanceof Suspended) && !this.#snooze && this.#unreachedStep();
    if (unreached)
      throw permanentFailure(
        `a replay did not reach ${describe(unreached)}: step names and control flow must not vary`,
      );
    if (thrown) throw thrown.error;
    if (this.#snooze) throw this.#snooze;
    if (this.#stepError) throw this.#stepError.error;
    if (this.#active) this.check();
    for (const { promise, error } of this.#failed) if (!promise.isAwaited) throw error;
    if (this.#pending.some(({ isAwaited }) => !isAwaited))
      throw permanentFailure("the handler returned without awaiting a sleep, wait or call");
    return result;
  }

  /** On a test node, a stored step that this attempt has not reached. */
  #unreachedStep(): JobStep | undefined {
    if (!this.#lease.replays) return undefined;
    return [...this.#stored.values()].find(
      (step) =>
        step.kind === "run" && step.occurrence > (this.#uses.get(`run ${step.name}`)?.count ?? 0),
    );
  }

  async #cleanUp(): Promise<void> {
    for (let cleanUp; (cleanUp = this.#cleanUps.pop());) {
      try {
        await cleanUp();
      } catch (error) {
        this.#lease.warn(error);
      }
    }
  }

  /** Makes the next attempt start at once, and wait for the branch that was too late. */
  #wake(): void {
    this.#lease.wake(2 * (this.#lease.lingerMs + performance.now() - this.#suspendedAt) + 100);
  }

  /**
   * Runs a context call. `operation` starts synchronously, so steps are numbered in call order. It
   * lists the stored failures that its outcome contains.
   */
  #start<T>(operation: (failures: StepId[]) => Promise<T | typeof PENDING>): Promise<T> {
    const promise = new StepPromise<T>(this.#scheduleSuspension, this.#rejectRace);
    const uses: Uses[] = (this.#starting = []);
    const failures: StepId[] = [];
    const finish = (settle?: () => void) => {
      const pass = () => {
        if (settle) for (const use of uses) use.unsettled -= 1;
        settle?.();
      };
      const deliver = () => {
        // The other branches go first, or their steps would count as having survived a failure.
        if (failures.length) this.#held.push(pass);
        else pass();
        this.#active -= 1;
        if (!this.#active) this.#onIdle?.();
        this.#scheduleSuspension();
      };
      // Concurrent branches continue in separate turns, so that `#nextId` can tell them apart.
      if (this.#active > 1) (platform.setImmediate ?? setTimeout)(deliver);
      else deliver();
    };
    this.#active += 1;
    this.#scheduleSuspension();
    operation(failures).then(
      (value) => {
        if (value !== PENDING) return finish(() => promise.resolve(value));
        this.#pending.push(promise);
        finish();
      },
      (error: unknown) => {
        if (error === PENDING) return finish();
        // An interrupted step can fail with any error. The stop is then the attempt's outcome.
        if (this.stopped && !(error instanceof JobFailure || error instanceof JobRelease))
          this.#fatalError ??= error ?? this.signal.reason;
        this.#failed.push({ promise, error });
        finish(() => promise.reject(error));
      },
    );
    return promise;
  }

  /** Only `race` and `any` pass the same anonymous callback to each of their promises. */
  readonly #rejectRace = (callback: Function): void => {
    if (callback === this.#lastCallback && !callback.name) {
      const advice = "use the timeout of a wait, or race inside one step";
      throw (this.#fatalError ??= permanentFailure(
        "Promise.race or Promise.any over steps could pick another winner in the next " +
          `attempt; ${advice}`,
      ));
    }
    this.#lastCallback = callback;
  };

  readonly #scheduleSuspension = (): void => {
    clearTimeout(this.#suspensionTimer);
    if (this.#ending || (this.#active && platform.scope)) return;
    if (!this.#held.length && !this.#pending.some(({ isAwaited }) => isAwaited)) return;
    const onIdle = () => {
      if (this.#active)
        return this.#lease.warn(
          new Error(
            "a step is still running; " +
              "if it contains a sleep, wait or call, it never ends, so move that out",
          ),
        );
      if (this.#held.length) {
        this.#held.shift()!();
        return this.#scheduleSuspension();
      }
      this.#ending = "suspended";
      this.#suspendedAt = performance.now();
      this.#suspend(this.#snooze ?? (this.#stepError ? this.#stepError.error : new Suspended()));
    };
    const lingerMs = Math.max(this.#lease.lingerMs, this.#unreachedStep() ? REPLAY_LINGER_MS : 0);
    // The timer lets the branches whose steps have just ended start their next ones.
    this.#suspensionTimer = setTimeout(
      onIdle,
      this.#active ? NESTING_WARNING_MS : this.#held.length ? 0 : lingerMs,
    );
  };

  /** Numbers a step, or throws if no step may start. */
  #nextId(kind: StepId["kind"], name: string): StepId {
    const step = platform.scope?.getStore()?.step;
    const outer = step?.attempt === this ? step.id : this.#executing;
    if (outer)
      throw (this.#fatalError ??= permanentFailure(
        `${describe(outer)} uses another step, sleep, wait or call; move that out of its function`,
      ));
    if (typeof name !== "string")
      throw new TypeError(
        `the name of a step or signal must be a string, but is of type ${typeof name}`,
      );
    if (this.#fatalError || this.#snooze) throw this.#fatalError ?? this.#snooze;
    if (this.#ending) {
      if (this.#ending === "suspended") this.#wake();
      else if (this.#ending === "returned") {
        this.#lease.warn(
          new Error(
            `${describe({ kind, name, occurrence: 1 })} was reached after the handler had ` +
              "returned, and does not run; add the missing await",
          ),
        );
      }
      throw PENDING;
    }
    this.check();
    if (!this.#turn) void Promise.resolve((this.#turn = {})).then(() => (this.#turn = undefined));
    const uses = this.#uses.get(`${kind} ${name}`) ?? { count: 0, unsettled: 0, turn: this.#turn };
    // Calls in one turn, as from `items.map`, have the same order in every attempt.
    if (uses.unsettled && uses.turn !== this.#turn) {
      const problem =
        "is used by concurrent branches, whose results could be swapped in the next attempt; " +
        "give each its own name";
      throw (this.#fatalError ??= permanentFailure(
        `${describe({ kind, name, occurrence: 1 })} ${problem}`,
      ));
    }
    uses.count += 1;
    uses.unsettled += 1;
    uses.turn = this.#turn;
    this.#uses.set(`${kind} ${name}`, uses);
    this.#starting.push(uses);
    return { kind, name, occurrence: uses.count };
  }

  /** The stored step, if it has ended. */
  #outcome(id: StepId): JobStep | undefined {
    const step = this.#stored.get(keyOf(id));
    return step?.state === "pending" ? undefined : step;
  }

  /** Whether the server needs no arguments for a pending step. */
  #isStarted(id: StepId): boolean {
    const step = this.#stored.get(keyOf(id));
    return step !== undefined && !step.error;
  }

  /** Calls a step's function and records its outcome. Resolves to its error, if any. */
  async #execute(
    id: StepId,
    run: () => unknown,
    retry: Retry | undefined,
  ): Promise<{ error: unknown } | undefined> {
    const startedAt = performance.now();
    let value: unknown;
    let thrown: { error: unknown } | undefined;
    try {
      value = await this.#callStepFunction(id, run);
    } catch (error) {
      if (error instanceof JobRelease) throw (this.#snooze ??= error);
      if (this.#fatalError) throw this.#fatalError;
      if (this.stopped) throw (this.#fatalError = this.signal.reason);
      thrown = { error };
      this.log(`${describe(id)} failed: ${stackOf(error) ?? String(error)}`, { stderr: true });
    }
    let outcome: object;
    try {
      outcome = thrown
        ? stepFailure(thrown.error, retry)
        : encodeField("result", encode(undefined, value, permanentFailure), RESULT_BYTES_MAX);
    } catch (error) {
      throw (this.#fatalError ??= permanentFailure(
        `${describe(id)} cannot be stored: ${(error as Error).message}`,
      ));
    }
    await this.#record(id, [
      JSON.stringify({
        ...id,
        ...outcome,
        elapsed: `${Math.round(performance.now() - startedAt)}ms`,
      }),
    ]);
    if (!this.#outcome(id)) this.#stepError ??= thrown;
    else if (thrown) this.#lease.warn(thrown.error);
    return thrown;
  }

  #callStepFunction(id: StepId, run: () => unknown): unknown {
    const { scope } = platform;
    this.#executing = id;
    try {
      return scope
        ? scope.run({ log: scope.getStore()?.log, step: { attempt: this, id } }, run)
        : run();
    } finally {
      this.#executing = undefined;
    }
  }

  /** Resolves to the outcome of a sleep or wait, if it has ended. */
  async #timed(
    id: StepId,
    time: Duration | Date | undefined,
    option: string,
  ): Promise<JobStep | undefined> {
    if (!this.#outcome(id))
      await this.#record(id, [
        JSON.stringify({ ...id, ...(!this.#isStarted(id) && timeFields(time, option)) }),
      ]);
    return this.#outcome(id);
  }

  #callAll<T>(
    definition: JobDefinition,
    payloads: Iterable<unknown>,
    options: CallStepOptions,
    read: (results: PromiseSettledResult<any>[]) => T,
  ): Promise<T> {
    return this.#start(async (failures) => {
      const { name = definition.name, ...settings } = checkOptions(options, CHILD_OPTIONS, "name");
      const calls = [...payloads].map((payload) => ({ id: this.#nextId("call", name), payload }));
      const open = calls.filter(({ id }) => !this.#outcome(id));
      const unstarted = open.filter(({ id }) => !this.#isStarted(id));
      const record = async (children: NewJob[]) => {
        const jobs = new Map(
          unstarted.map(({ id }, index) => [id, toWire({ queue: "default", ...children[index] })]),
        );
        for (const request of splitBySize(
          open.map(({ id }) => JSON.stringify({ ...id, job: jobs.get(id) })),
        )) {
          this.check();
          await this.#record(open[0]!.id, request);
        }
      };
      if (unstarted.length) {
        const jobs = await Promise.all(
          unstarted.map(({ payload }) => newJob(definition, payload, settings, permanentFailure)),
        );
        await this.#submit(
          jobs.map(
            ({ key: _key, onConflict: _onConflict, deadLetters: _deadLetters, ...child }) => child,
          ),
          record,
        );
      } else if (open.length) await record([]);
      if (calls.some(({ id }) => !this.#outcome(id))) return PENDING;
      const settle = async ({ id }: { id: StepId }): Promise<PromiseSettledResult<unknown>> => {
        const step = this.#outcome(id)!;
        if (step.state !== "failed")
          return { status: "fulfilled", value: await decodeStep(definition.options.result, step) };
        failures.push(id);
        return { status: "rejected", reason: new ChildFailed(step) };
      };
      return read(await Promise.all(calls.map(settle)));
    });
  }

  /** Records encoded steps in one request. Errors name the step `id`. */
  async #record(id: StepId, steps: string[]): Promise<void> {
    try {
      for (const step of await this.#lease.recordSteps(steps)) this.#stored.set(keyOf(step), step);
    } catch (error) {
      const isPermanent = error instanceof InvalidRequest;
      throw (this.#fatalError ??= isPermanent
        ? permanentFailure(`${describe(id)} cannot be stored: ${error.detail}`)
        : error);
    }
  }
}

/** Throws the first failure, which then stands for all of them. */
function valuesOf<T>(results: PromiseSettledResult<T>[]): T[] {
  const failures: ChildFailed[] = results.flatMap((result) =>
    result.status === "rejected" ? [result.reason] : [],
  );
  if (!failures[0]) return results.map((result) => (result as PromiseFulfilledResult<T>).value);
  failedSteps.set(
    failures[0],
    failures.flatMap((failure) => failedSteps.get(failure)!),
  );
  throw failures[0];
}

function* splitBySize(steps: string[]): Generator<string[]> {
  let request: string[] = [];
  let bytes = 0;
  for (const step of steps) {
    const size = utf8Length(step);
    if (request.length && bytes + size > CALLS_BYTES_MAX) {
      yield request;
      request = [];
      bytes = 0;
    }
    request.push(step);
    bytes += size;
  }
  yield request;
}
