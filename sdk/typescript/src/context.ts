// The context of a typed job's handler: durable steps, sleeps, waits and child jobs. It implements
// docs/reference/step-rules.md.
//
// Attempt. Each attempt runs the handler from the top, with a new `Attempt` as its context. An
// operation is one use of `step`, `sleep`, `wait` or `call*`. It numbers its steps
// (`StepNumbering`), and looks them up (`StepStore`). If they have not ended, it runs and records
// them. Its outcome then passes through the `OutcomeQueue` and the `FailureGate` to the handler.
//
// Branches. A branch is one of the handler's concurrent chains of operations, as in `Promise.all`.
// The SDK cannot see a branch, only its operations, and whether their promises are awaited.
//
// Idle detection. An operation is active until its outcome leaves the queue. The attempt is idle
// once none has been active for the length of a timer, which lets branches start their next ones.
//
// Suspension. If a step is pending or will be retried, its promise never settles. Once the attempt
// is idle and such a promise is awaited, `run` abandons the handler, and the job is suspended. A
// branch that was awaiting something else may reach a step after that. It then wakes the job and
// raises its `linger`, which is how long later attempts must be idle before they suspend.
//
// Failure gating. The server counts a failed step as handled once another step is recorded after
// it, and a manual retry of the job reopens only the other failures. A step of an unrelated branch
// must not look like a fallback, so the handler sees a failure only when the attempt is idle. The
// failures that end the job are recorded again, which marks them as unhandled.
//
// Invariants:
//
// 1. The handler sees only stored outcomes, and in the same order in every attempt.
// 2. It sees no failure while a step's function runs or waits for its retry.
// 3. No step starts after a fatal error, a snooze, a stop, or the end of the handler.
// 4. A fatal error, a snooze or a step that will be retried keeps the job from completing, even if
//    the handler catches everything and returns.
import { utf8Length } from "./bytes.js";
import { type ListSummary, matchItems, summarize, summaryName } from "./call-list.js";
import { type Codec, CodecError, applyCodec, applyCodecToAll } from "./codec.js";
import {
  CHILD_OPTIONS,
  type ChildOptions,
  type JobDefinition,
  type SignalDefinition,
  newJob,
  toSignal,
} from "./definition.js";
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
import {
  type Received,
  type Schema,
  type SchemaUnlessJson,
  decode,
  encode,
  toJson,
} from "./schema.js";
import {
  ChildFailed,
  InvalidSignal,
  StepFailed,
  describe,
  failedStepsIn,
  permanentFailure,
  valuesOf,
} from "./step-errors.js";
import { StepNumbering } from "./step-numbering.js";
import { FailureGate, OutcomeQueue } from "./step-outcomes.js";
import { StepPromise } from "./step-promise.js";
import { StepStore, keyOf } from "./step-store.js";
import { type Duration, durationToWire, toMillis } from "./times.js";

/** Keeps a request with many calls below the server's limit for a request body. */
const CALLS_BYTES_MAX = 500_000;
/** Without `platform.scope`, a step that delays a suspension this long is reported as nested. */
const NESTING_WARNING_MS = 60_000;
/** On a test node, how long a slow branch has to reach its stored steps. */
const REPLAY_LINGER_MS = 3_000;
const LINGER_MARGIN_MS = 100;
/** Returned by an operation if its step has not ended. */
const PENDING = Symbol("pending");
/** Thrown by an operation that starts after the attempt has ended. */
const TOO_LATE = Symbol("too late");

export interface WaitOptions {
  /** A duration, or the time at which to give up. Default: none. */
  timeout?: Duration | Date;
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
   * has no attempts left. `retry` defaults to the job's policy. A result that is not JSON, such as
   * a `Date`, needs a `result` schema that restores it.
   */
  step<Result, Parsed>(
    name: string,
    run: () => Result | PromiseLike<Result>,
    options: { result: Schema<Result, Parsed>; retry?: Retry },
  ): Promise<NoInfer<Parsed>>;
  step<Result>(
    name: string & SchemaUnlessJson<Result, "result">,
    run: () => Result | PromiseLike<Result>,
    options?: { retry?: Retry },
  ): Promise<NoInfer<Received<Result>>>;
  /** Sleeps for a duration or until a time. The default `name` is `sleep`. */
  sleep(until: Duration | Date, options?: { name?: string }): Promise<void>;
  /**
   * Waits for the next such signal, which may have been sent earlier. Rejects with `InvalidSignal`
   * if its payload does not fit the schema.
   */
  wait<Payload = unknown>(
    signal: SignalDefinition<any, Payload> | string,
    options?: { timeout?: undefined },
  ): Promise<{ payload: NoInfer<Payload> }>;
  /** Resolves to `undefined` if the `timeout` comes first. */
  wait<Payload = unknown>(
    signal: SignalDefinition<any, Payload> | string,
    options: WaitOptions,
  ): Promise<{ payload: NoInfer<Payload> } | undefined>;
  /** Starts a child job once, and resolves to its result or rejects with `ChildFailed`. */
  call<Payload, Result>(
    job: JobDefinition<Payload, any, any, Result>,
    payload: NoInfer<Payload>,
    options?: CallStepOptions,
  ): Promise<Result>;
  /**
   * Starts a child for each payload, and waits for all of them, even if one fails. A later attempt
   * may reorder the payloads, but fails the job if it adds or removes one.
   */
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

/** Applies the enqueue middleware and the codec to jobs, and passes them on to `send`. */
export type Submit = <T>(jobs: NewJob[], send: (jobs: NewJob[]) => Promise<T>) => Promise<T>;

function timeFields(time: Duration | Date | undefined, option: string): object {
  if (time === undefined) return {};
  if (time instanceof Date) return { due: time.toISOString() };
  return {
    delay:
      typeof time !== "string" && toMillis(time, option) < 0 ? "0s" : durationToWire(time, option),
  };
}

/** `json` is the step's result, after the codec. */
function decodeStep<T>(
  schema: Schema<unknown, T> | undefined,
  step: StepId,
  json: unknown,
): T | Promise<T> {
  return decode(schema, json, (problem) =>
    permanentFailure(`the stored result of ${describe(step)} does not fit its type: ${problem}`),
  );
}

interface StepOptions {
  result?: Schema;
  retry?: Retry;
}

/** The operations of an attempt that have no result. */
interface Operations {
  /** Their steps have not ended, so their promises never settle. */
  readonly pending: StepPromise<any>[];
  readonly failed: { promise: StepPromise<any>; error: unknown }[];
}

/** Outcomes of the attempt that apply even if the handler returns, highest priority first. */
interface Overrides {
  /** A misuse, or why a step could not run or be recorded. */
  fatalError?: unknown;
  snooze?: JobRelease;
  /** The error of the first step that will be retried. */
  stepError?: { error: unknown };
}

interface HandlerState {
  /** Absent while the handler runs. */
  ending?: "returned" | "threw" | "suspended";
  /** A `performance.now()` value. */
  suspendedAt: number;
  /** Makes `run` stop waiting for the handler, as if it had thrown `reason`. */
  abandon?: (reason: unknown) => void;
}

/**
 * The context of one attempt.
 *
 * A suspension abandons the handler. Rejecting the pending promises instead would end the process
 * whenever a handler awaits its branches one by one, because the later rejections would be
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
  readonly #codec: Codec | undefined;

  // Steps.
  readonly #store = new StepStore();
  readonly #numbering = new StepNumbering();
  /** The steps of the operation that is starting. */
  #idsOfNewestOperation: StepId[] = [];
  /** The steps that a retry of the job has reopened, and that the handler has seen succeed. */
  readonly #recovered: JobStep[] = [];

  // Outcomes and idle detection.
  readonly #operations: Operations = { pending: [], failed: [] };
  readonly #queue: OutcomeQueue = new OutcomeQueue(() => {
    if (!this.#queue.activeOperations) this.#onNoActiveOperations?.();
    this.#restartIdleTimer();
  });
  readonly #gate = new FailureGate();
  #idleTimer: ReturnType<typeof setTimeout> | undefined;

  // Detection of misuse.
  /** The step whose function is on the call stack. */
  #executing: StepId | undefined;
  #lastThenCallback: Function | undefined;

  // The end of the attempt.
  readonly #handler: HandlerState = { suspendedAt: 0 };
  readonly #overrides: Overrides = {};
  /** What the functions of steps have thrown. */
  readonly #thrownBySteps = new Set<unknown>();
  #onNoActiveOperations: (() => void) | undefined;
  readonly #cleanUps: (() => unknown)[] = [];
  #hasStartedCleanUp = false;

  constructor(lease: ActiveLease, steps: readonly JobStep[], submit: Submit, codec?: Codec) {
    this.job = lease.job;
    this.token = lease.token;
    this.check = lease.check;
    this.progress = lease.progress;
    this.log = lease.log;
    this.#lease = lease;
    this.#submit = submit;
    this.#codec = codec;
    for (const step of steps) this.#store.put(step);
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
  readonly step = (name: string, run: () => unknown, options: StepOptions = {}): Promise<any> =>
    this.#start(async (failures) => {
      checkOptions(options, "result", { retry: known.Retry });
      const id = this.#nextId("run", name);
      const isDue = !this.#store.outcome(id) && !this.#store.get(id)?.inBackoff;
      const executed = isDue ? await this.#execute(id, run, options) : undefined;
      const step = this.#store.outcome(id);
      this.#gate.hasPendingRun ||= !step;
      if (!step) return PENDING;
      if (step.state !== "failed") {
        const json = executed
          ? executed.json
          : await applyCodec(this.#codec, "decode", step.result);
        return decodeStep(options.result, step, json);
      }
      failures.push(id);
      throw Object.assign(new StepFailed(step), executed && { cause: executed.error });
    });

  readonly sleep: JobContext["sleep"] = (until, options = {}) =>
    this.#start(async () => {
      const { name = "sleep" } = checkOptions(options, "name");
      return (await this.#sleepOrWait(this.#nextId("sleep", name), until, "sleep"))
        ? undefined
        : PENDING;
    });

  readonly wait = (signal: SignalDefinition | string, options: WaitOptions = {}): Promise<any> =>
    this.#start(async () => {
      const { timeout } = checkOptions(options, "timeout");
      const { name, payload } = toSignal(signal);
      const step = await this.#sleepOrWait(this.#nextId("wait", name), timeout, "timeout");
      if (!step) return PENDING;
      if (step.state === "timed_out") return undefined;
      const json = await applyCodec(this.#codec, "decode", step.result);
      return {
        payload: await decode(payload, json, (problem) => new InvalidSignal(name, problem)),
      };
    });

  readonly call: JobContext["call"] = (job, payload, options = {}) =>
    this.#callAll(job, [payload], options, false, (results) => valuesOf(results)[0]!);

  readonly callAll: JobContext["callAll"] = (job, payloads, options = {}) =>
    this.#callAll(job, payloads, options, true, valuesOf);

  readonly callAllSettled: JobContext["callAllSettled"] = (job, payloads, options = {}) =>
    this.#callAll(job, payloads, options, true, (results) => results);

  readonly defer: JobContext["defer"] = (cleanUp) => {
    // A branch that is late may have acquired something after the attempt ended.
    if (this.#cleanUps.push(cleanUp) === 1 && this.#hasStartedCleanUp) void this.#cleanUp();
  };

  readonly snooze: JobContext["snooze"] = (delay, options = {}) => {
    const { scope } = checkOptions(options, "scope");
    throw (this.#overrides.snooze ??= new JobRelease("snoozed", { delay, scope }));
  };

  /** Calls the handler, lets its remaining steps finish, and checks how it ended. */
  async run(handler: () => unknown): Promise<unknown> {
    let result: unknown;
    let thrown: { error: unknown } | undefined;
    try {
      result = await new Promise((resolve, reject) => {
        this.#handler.abandon = reject;
        const wakeIfLate = () => this.#handler.ending === "suspended" && this.#wake();
        Promise.resolve(handler()).then(resolve, reject).then(wakeIfLate);
      });
    } catch (error) {
      thrown = { error };
    }
    this.#handler.ending ??= thrown ? "threw" : "returned";
    clearTimeout(this.#idleTimer);
    if (this.#queue.activeOperations && !this.stopped) {
      await new Promise<void>((resolve) => {
        this.#onNoActiveOperations = resolve;
        this.signal.addEventListener("abort", () => resolve());
      });
    }
    this.#hasStartedCleanUp = true;
    if (this.#cleanUps.length) await this.#cleanUp();
    const stepsToReopen =
      thrown && !this.#overrides.fatalError ? this.#stepsToReopen(thrown.error) : [];
    if (stepsToReopen.length) {
      const unhandled = new Set(this.#gate.unhandled.map(keyOf));
      const encode = (id: StepId) =>
        JSON.stringify({ ...id, has_reaction: !unhandled.has(keyOf(id)) });
      await this.#record(stepsToReopen[0]!, stepsToReopen.map(encode));
    }
    try {
      this.#throwUnlessComplete(thrown);
      return result;
    } catch (error) {
      // The lease logs the attempt's own error.
      this.#thrownBySteps.delete(error);
      if (error instanceof StepFailed) this.#thrownBySteps.delete(error.cause);
      throw error;
    } finally {
      for (const error of this.#thrownBySteps) this.#lease.warn("step failed", error);
    }
  }

  /** The failures that the handler, which has thrown `error`, has not handled. */
  #stepsToReopen(error: unknown): StepId[] {
    // A stored step that this attempt has not reached may be the fallback for any failure.
    const hasReplayedAll = () =>
      this.#store.all().every((step) => step.kind === "wait" || this.#numbering.hasReached(step));
    const hasFailed =
      this.#handler.ending === "threw" && !this.stopped && !(error instanceof JobRelease);
    const others = hasFailed && hasReplayedAll() ? this.#gate.unhandled : [];
    const ids = [...failedStepsIn(error), ...others];
    return [...new Map(ids.map((id) => [keyOf(id), id])).values()];
  }

  /** Throws the attempt's outcome, unless the job is complete. `thrown` is the handler's error. */
  #throwUnlessComplete(thrown: { error: unknown } | undefined): void {
    if (this.#overrides.fatalError) throw this.#overrides.fatalError;
    const mustReachAllSteps =
      (!thrown || thrown.error instanceof Suspended) && !this.#overrides.snooze;
    const unreached = mustReachAllSteps && this.#unreachedStep();
    if (unreached)
      throw permanentFailure(
        `a replay did not reach ${describe(unreached)}: step names and control flow must not vary`,
      );
    if (thrown) throw thrown.error;
    if (this.#overrides.snooze) throw this.#overrides.snooze;
    if (this.#overrides.stepError) throw this.#overrides.stepError.error;
    // An operation is still active only if the handler was told to stop, so this throws `Stopped`.
    if (this.#queue.activeOperations) this.check();
    for (const { promise, error } of this.#operations.failed) if (!promise.isAwaited) throw error;
    if (this.#operations.pending.some(({ isAwaited }) => !isAwaited))
      throw permanentFailure("the handler returned without awaiting a sleep, wait or call");
  }

  /** On a test node, a stored step that this attempt has not reached. */
  #unreachedStep(): JobStep | undefined {
    if (!this.#lease.replays || this.#gate.holdsForLaterAttempt) return undefined;
    return this.#store
      .all()
      .find((step) => step.kind === "run" && !this.#numbering.hasReached(step));
  }

  async #cleanUp(): Promise<void> {
    for (let cleanUp; (cleanUp = this.#cleanUps.pop());) {
      try {
        await cleanUp();
      } catch (error) {
        this.#lease.warn("deferred function failed", error);
      }
    }
  }

  /** Makes the next attempt start at once, and wait for the branch that was too late. */
  #wake(): void {
    // The branch needed this attempt's linger plus its lateness. Allow it twice that.
    const neededMs = this.#lease.lingerMs + performance.now() - this.#handler.suspendedAt;
    this.#lease.wake(2 * neededMs + LINGER_MARGIN_MS);
  }

  /**
   * Runs an operation, and returns the handler's promise for it. `operation` starts synchronously,
   * so steps are numbered in the handler's order. It adds its failed steps to `failures`.
   */
  #start<T>(operation: (failures: StepId[]) => Promise<T | typeof PENDING>): Promise<T> {
    const promise = new StepPromise<T>(this.#restartIdleTimer, this.#rejectRace);
    const markSettled = this.#numbering.beginOperation();
    const ids: StepId[] = (this.#idsOfNewestOperation = []);
    const failures: StepId[] = [];
    this.#queue.activeOperations += 1;
    this.#restartIdleTimer();
    const result = operation(failures);
    // A replayed outcome takes its place in the queue at once, because decoding it may take longer
    // than decoding a later one.
    const isReplayed = ids.length > 0 && ids.every((id) => this.#store.outcome(id));
    const reserved = isReplayed ? this.#queue.reserve(this.#store.orderOf(ids)) : undefined;
    /** Without `settlePromise`, the branch never continues. */
    const end = (settlePromise?: () => void) => {
      const outcome = reserved ?? this.#queue.reserve(this.#store.orderOf(ids));
      this.#queue.markReady(outcome, ids, () => {
        if (!settlePromise) return;
        const deliver = () => {
          markSettled();
          this.#noteRecovered(ids);
          settlePromise();
        };
        this.#gate.admit({ order: outcome.order, deliver, promise }, ids, failures);
      });
    };
    result.then(
      (value) => {
        if (value !== PENDING) return end(() => promise.resolve(value));
        this.#operations.pending.push(promise);
        end();
      },
      (error: unknown) => {
        if (error === TOO_LATE) return end();
        // An interrupted step can fail with any error. The stop is then the attempt's outcome.
        if (this.stopped && !(error instanceof JobFailure || error instanceof JobRelease))
          this.#overrides.fatalError ??= error ?? this.signal.reason;
        // A handler that fell back after an outage would take another path in its next attempt.
        if (error instanceof CodecError) this.#overrides.fatalError ??= error;
        this.#operations.failed.push({ promise, error });
        end(() => promise.reject(error));
      },
    );
    return promise;
  }

  #noteRecovered(ids: StepId[]): void {
    for (const step of ids.map((id) => this.#store.get(id)))
      if (step?.previouslyFailed && step.state === "succeeded") this.#recovered.push(step);
  }

  /**
   * Fails the job if the stored call `id` was the handler's reaction to a failure that is gone. The
   * handler has not chosen its name, and now probably wants another child.
   */
  #rejectStaleFallback(id: StepId): void {
    const started = this.#store.get(id)?.started;
    const cause = this.#recovered.find(
      ({ name, previouslyFailed, ended }) =>
        started && name !== id.name && previouslyFailed! <= started && started < ended!,
    );
    if (cause)
      throw (this.#overrides.fatalError ??= permanentFailure(
        `${describe(id)} was stored after ${describe(cause)} had failed, but that step has now ` +
          "succeeded; give this call a new name to start another child, or its current name to " +
          "keep the stored one",
      ));
  }

  /** Only `race` and `any` pass the same anonymous callback to each of their promises. */
  readonly #rejectRace = (callback: Function): void => {
    if (callback === this.#lastThenCallback && !callback.name) {
      const advice = "use the timeout of a wait, or race inside one step";
      throw (this.#overrides.fatalError ??= permanentFailure(
        "Promise.race or Promise.any over steps could pick another winner in the next " +
          `attempt; ${advice}`,
      ));
    }
    this.#lastThenCallback = callback;
  };

  /**
   * When the timer fires, it releases a failure from the gate, or else suspends the job. While an
   * operation is active, it only warns of a nested step, and only without `platform.scope`, with
   * which `#nextId` detects those.
   */
  readonly #restartIdleTimer = (): void => {
    clearTimeout(this.#idleTimer);
    if (this.#handler.ending || (this.#queue.activeOperations && platform.scope)) return;
    const hasFailureToRelease = this.#gate.canRelease;
    const isBlocked =
      this.#operations.pending.some(({ isAwaited }) => isAwaited) || this.#gate.blocksBranch;
    if (!hasFailureToRelease && !isBlocked) return;
    const onIdle = () => {
      if (this.#queue.activeOperations)
        return this.#lease.warn(
          "a step is still running; " +
            "if it contains a sleep, wait or call, it never ends, so move that out",
        );
      if (hasFailureToRelease) {
        this.#gate.releaseNext();
        return this.#restartIdleTimer();
      }
      this.#handler.ending = "suspended";
      this.#handler.suspendedAt = performance.now();
      this.#handler.abandon!(
        this.#overrides.snooze ??
          (this.#overrides.stepError ? this.#overrides.stepError.error : new Suspended()),
      );
    };
    const lingerMs = Math.max(this.#lease.lingerMs, this.#unreachedStep() ? REPLAY_LINGER_MS : 0);
    // The timer lets the branches whose steps have just ended start their next ones.
    this.#idleTimer = setTimeout(
      onIdle,
      this.#queue.activeOperations ? NESTING_WARNING_MS : hasFailureToRelease ? 0 : lingerMs,
    );
  };

  /** Numbers a step, or throws if no step may start. */
  #nextId(kind: StepId["kind"], name: string): StepId {
    // `platform.scope` is an `AsyncLocalStorage`, which follows a step's function across `await`.
    // Only Node.js has it. Elsewhere, `#executing` covers the function up to its first `await`.
    const step = platform.scope?.getStore()?.step;
    const outer = step?.attempt === this ? step.id : this.#executing;
    if (outer)
      throw (this.#overrides.fatalError ??= permanentFailure(
        `${describe(outer)} uses another step, sleep, wait or call; move that out of its function`,
      ));
    if (typeof name !== "string")
      throw new TypeError(
        `the name of a step or signal must be a string, but is of type ${typeof name}`,
      );
    if (this.#overrides.fatalError || this.#overrides.snooze)
      throw this.#overrides.fatalError ?? this.#overrides.snooze;
    if (this.#handler.ending) {
      if (this.#handler.ending === "suspended") this.#wake();
      else if (this.#handler.ending === "returned") {
        this.#lease.warn(
          "step skipped",
          new Error(
            `${describe({ kind, name, occurrence: 1 })} was reached after the handler had ` +
              "returned, and does not run; add the missing await",
          ),
        );
      }
      throw TOO_LATE;
    }
    this.check();
    const occurrence = this.#numbering.next(kind, name);
    if (occurrence === undefined) {
      const problem =
        "is used by concurrent branches, whose results could be swapped in the next attempt; " +
        "give each its own name";
      throw (this.#overrides.fatalError ??= permanentFailure(
        `${describe({ kind, name, occurrence: 1 })} ${problem}`,
      ));
    }
    const id = { kind, name, occurrence };
    this.#idsOfNewestOperation.push(id);
    this.#gate.onStep();
    return id;
  }

  /** Calls a step's function and records its outcome. Resolves to its result or error. */
  async #execute(
    id: StepId,
    run: () => unknown,
    options: StepOptions,
  ): Promise<{ json?: unknown; error?: unknown }> {
    const startedAt = performance.now();
    let value: unknown;
    let thrown: { error: unknown } | undefined;
    try {
      value = await this.#callStepFunction(id, run);
    } catch (error) {
      if (error instanceof JobRelease) throw (this.#overrides.snooze ??= error);
      if (this.#overrides.fatalError) throw this.#overrides.fatalError;
      if (this.stopped) throw (this.#overrides.fatalError = this.signal.reason);
      thrown = { error };
      this.log(`${describe(id)} failed: ${stackOf(error) ?? String(error)}`, { stderr: true });
    }
    const elapsed = `${Math.round(performance.now() - startedAt)}ms`;
    if (!thrown) return { json: await this.#storeResult(id, value, options.result, elapsed) };
    const { error } = thrown;
    this.#thrownBySteps.add(error);
    await this.#recordRun(id, elapsed, () => stepFailure(error, options.retry));
    if (!this.#store.outcome(id)) this.#overrides.stepError ??= thrown;
    return thrown;
  }

  /**
   * Resolves to the result as JSON. If only its schema rejects it, it is still stored, so that a
   * retry with a corrected schema does not repeat the effect.
   */
  async #storeResult(
    id: StepId,
    value: unknown,
    schema: Schema | undefined,
    elapsed: string,
  ): Promise<unknown> {
    const reject = (problem: string) =>
      permanentFailure(`invalid result of ${describe(id)}: ${problem}`);
    let invalid: unknown;
    const json = await encode(schema, value, reject).catch((error: unknown) => {
      invalid = this.#overrides.fatalError ??= error;
      return toJson(value, reject);
    });
    const stored = await this.#lease.retry(
      "codec failed",
      () => applyCodec(this.#codec, "encode", json),
      (error) => !(error as CodecError).permanent,
    );
    await this.#recordRun(id, elapsed, () => encodeField("result", stored, RESULT_BYTES_MAX));
    if (invalid) throw invalid;
    return json;
  }

  async #recordRun(id: StepId, elapsed: string, buildOutcome: () => object): Promise<void> {
    let outcome: object;
    try {
      outcome = buildOutcome();
    } catch (error) {
      throw (this.#overrides.fatalError ??= permanentFailure(
        `${describe(id)} cannot be stored: ${(error as Error).message}`,
      ));
    }
    await this.#record(id, [JSON.stringify({ ...id, ...outcome, elapsed })]);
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
  async #sleepOrWait(
    id: StepId,
    time: Duration | Date | undefined,
    option: string,
  ): Promise<JobStep | undefined> {
    if (!this.#store.outcome(id))
      await this.#record(id, [
        JSON.stringify({
          ...id,
          stays_pending: true,
          ...(!this.#store.isStarted(id) && timeFields(time, option)),
        }),
      ]);
    return this.#store.outcome(id);
  }

  /** `isList` is false for `call`, whose only payload needs no matching. */
  #callAll<T>(
    definition: JobDefinition,
    items: Iterable<unknown>,
    options: CallStepOptions,
    isList: boolean,
    read: (results: PromiseSettledResult<any>[]) => T,
  ): Promise<T> {
    return this.#start(async (failures) => {
      const { name = definition.name, ...settings } = checkOptions(options, CHILD_OPTIONS, "name");
      const payloads = [...items];
      const first = this.#numbering.countOf("call", name) + 1;
      const ids = payloads.map(() => this.#nextId("call", name));
      if (options.name === undefined) for (const id of ids) this.#rejectStaleFallback(id);
      const summaryId = isList && this.#nextId("run", summaryName(name));
      // The summary is not an outcome that the handler sees.
      if (summaryId) this.#idsOfNewestOperation.pop();
      const unfinished = ids.filter((id) => !this.#store.outcome(id));
      const unstarted = unfinished.filter((id) => !this.#store.isStarted(id));
      const current = summaryId && summarize(first, payloads);
      const match = () => (current ? this.#matchItems(name, ids, summaryId, current) : ids);
      /** The step of each payload. */
      let matched: StepId[] | undefined;
      const summarySteps: string[] = [];
      const record = async (children: NewJob[]) => {
        const jobs = new Map(
          unstarted.map((id, index) => [id, toWire({ queue: "default", ...children[index] })]),
        );
        for (const request of splitBySize([
          ...summarySteps,
          ...unfinished.map((id) =>
            JSON.stringify({ ...id, stays_pending: true, job: jobs.get(id) }),
          ),
        ])) {
          this.check();
          await this.#record(unfinished[0]!, request);
        }
      };
      if (unstarted.length) {
        const isNewList = summaryId && ![summaryId, ...ids].some((id) => this.#store.get(id));
        // New payloads are encoded without an `await`, after which the handler may change them.
        matched = isList && !isNewList ? await match() : ids;
        const payloadOf = new Map(matched.map((id, index) => [id, payloads[index]]));
        const jobs = await Promise.all(
          unstarted.map((id) => newJob(definition, payloadOf.get(id), settings, permanentFailure)),
        );
        if (isNewList) {
          const result = await applyCodec(this.#codec, "encode", current);
          summarySteps.push(JSON.stringify({ ...summaryId, result }));
        }
        await this.#submit(
          jobs.map(
            ({ key: _key, onConflict: _onConflict, deadLetters: _deadLetters, ...child }) => child,
          ),
          record,
        );
      } else if (unfinished.length) await record([]);
      if (ids.some((id) => !this.#store.outcome(id))) return PENDING;
      matched ??= await match();
      const steps = matched.map((id) => this.#store.outcome(id)!);
      const results = await applyCodecToAll(
        this.#codec,
        "decode",
        steps.map(({ result }) => result),
      );
      const resultOf = async (
        id: StepId,
        index: number,
      ): Promise<PromiseSettledResult<unknown>> => {
        const step = steps[index]!;
        if (step.state !== "failed")
          return {
            status: "fulfilled",
            value: await decodeStep(definition.options.result, step, results[index]),
          };
        failures.push(id);
        return { status: "rejected", reason: new ChildFailed(step) };
      };
      return read(await Promise.all(matched.map(resultOf)));
    });
  }

  /** Returns the step of each item of a list, or fails the job. `ids` are its calls in order. */
  async #matchItems(
    name: string,
    ids: StepId[],
    summaryId: StepId,
    current: ListSummary,
  ): Promise<StepId[]> {
    const stored = await applyCodec(this.#codec, "decode", this.#store.outcome(summaryId)?.result);
    const calls = ids.map((id) => this.#store.get(id));
    const reject = (change: string) =>
      (this.#overrides.fatalError ??= permanentFailure(
        `call "${name}": the list has changed since an earlier attempt: ${change}; ` +
          "restore it and retry the job, and in new code build the list in a step",
      )) as Error;
    return matchItems(stored as ListSummary | undefined, current, calls, reject).map(
      (index) => ids[index]!,
    );
  }

  /** Records encoded steps in one request. Errors name the step `id`. */
  async #record(id: StepId, steps: string[]): Promise<void> {
    // Responses can overtake each other, so outcomes that arrive meanwhile wait for this one.
    this.#queue.addPlaceholder(id, this.#store.latestSequence);
    try {
      for (const step of await this.#lease.recordSteps(steps)) this.#store.put(step);
    } catch (error) {
      const isPermanent = error instanceof InvalidRequest;
      throw (this.#overrides.fatalError ??= isPermanent
        ? permanentFailure(`${describe(id)} cannot be stored: ${error.message}`)
        : error);
    }
  }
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
