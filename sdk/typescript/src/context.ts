// The context of a typed job's handler: durable steps, sleeps, waits and child jobs.
//
// A "call" is one use of `step`, `sleep`, `wait` or `call*`. A "branch" is one of the handler's
// concurrent chains of calls. `Attempt` follows two rules of docs/reference/job-steps.md:
//
// - Retrying a failed job reopens a failed step, so that it runs again, unless the handler survived
//   the failure: it recorded another step after seeing it. So a branch sees a failure only once the
//   other branches are idle, and the failure that ends the job is recorded again, which reopens it.
// - The SDK cannot see a branch that awaits something other than a call. If one reaches a step
//   after the job was suspended, it wakes the job and raises its `linger`: how long later attempts
//   stay idle before they suspend.
//
// Concurrent calls settle in the order in which their outcomes were first seen, so that a replay
// takes the path of the first attempt.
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
import { type Duration, durationToWire, toMillis } from "./times.js";

/** Keeps a request with many calls below the server's limit for a request body. */
const CALLS_BYTES_MAX = 500_000;
/** Without `platform.scope`, a step that delays a suspension this long is reported as nested. */
const NESTING_WARNING_MS = 60_000;
/** On a test node, how long a slow branch has to reach its stored steps. */
const REPLAY_LINGER_MS = 3_000;
const LINGER_MARGIN_MS = 100;
/** Returned by a call's operation if its step has not ended. */
const PENDING = Symbol("pending");
/** Thrown by a call's operation if the attempt ended before the call. */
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

/** For each `StepFailed`, the steps that a retry of the job reopens if that error ends it. */
const failedSteps = new WeakMap<Error, StepId[]>();

/** Searches an error, its causes, and the members of each `AggregateError`. */
function failedStepsIn(error: unknown): StepId[] {
  // Iterating over a set also visits what is added meanwhile, and a cycle adds nothing.
  const parts = new Set([error]);
  for (const part of parts) {
    if (part instanceof Error) parts.add(part.cause);
    if (part instanceof AggregateError) for (const member of part.errors) parts.add(member);
  }
  return [...parts].flatMap((part) => failedSteps.get(part as Error) ?? []);
}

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

/**
 * A signal's payload does not fit its schema. Unless it is caught, the job fails permanently. The
 * signal has ended its wait, so another wait gets the next one.
 */
export class InvalidSignal extends JobFailure {
  override readonly name = "InvalidSignal";

  constructor(
    /** The signal's name. */
    readonly signal: string,
    problem: string,
  ) {
    super(`signal "${signal}" does not fit its type: ${problem}`, { permanent: true });
  }
}

/** Applies the enqueue middleware and the codec to jobs, and passes them on to `send`. */
export type Submit = <T>(jobs: NewJob[], send: (jobs: NewJob[]) => Promise<T>) => Promise<T>;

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

/** The uses of one kind and name of step in this attempt. */
interface Uses {
  count: number;
  /** How many of them have a promise that has not settled. */
  unsettled: number;
  lastTurn: object;
}

/**
 * Numbers the steps that share a kind and name. A "turn" is one run of synchronous code. Steps that
 * start in one turn, as from `items.map`, or after the previous one has settled, have the same
 * order in every attempt. Any others belong to concurrent branches, and get no number.
 */
class StepNumbering {
  readonly #uses = new Map<string, Uses>();
  #usesOfNewestCall: Uses[] = [];
  /** Identifies the current turn, once it has numbered a step. */
  #turn: object | undefined;

  /** Assigns the next steps to a new call. Returns a function that marks them as settled. */
  beginCall(): () => void {
    const usesOfCall: Uses[] = (this.#usesOfNewestCall = []);
    return () => {
      for (const uses of usesOfCall) uses.unsettled -= 1;
    };
  }

  /** Returns the step's occurrence, or `undefined` if a concurrent branch uses its name. */
  next(kind: StepId["kind"], name: string): number | undefined {
    if (!this.#turn) {
      this.#turn = {};
      void Promise.resolve().then(() => (this.#turn = undefined));
    }
    const key = `${kind} ${name}`;
    const uses = this.#uses.get(key) ?? { count: 0, unsettled: 0, lastTurn: this.#turn };
    if (uses.unsettled && uses.lastTurn !== this.#turn) return undefined;
    uses.count += 1;
    uses.unsettled += 1;
    uses.lastTurn = this.#turn;
    this.#uses.set(key, uses);
    this.#usesOfNewestCall.push(uses);
    return uses.count;
  }

  hasReached({ kind, name, occurrence }: StepId): boolean {
    return occurrence <= this.countOf(kind, name);
  }

  countOf(kind: StepId["kind"], name: string): number {
    return this.#uses.get(`${kind} ${name}`)?.count ?? 0;
  }
}

/**
 * The promise of a call. It reports when it is awaited, and each pair of callbacks that `then`
 * receives. Its rejection never counts as unhandled.
 */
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
    // This `catch` reads `constructor` too, but must not count as awaiting.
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

/** When a call has ended: the sequence of its last step, and that step's position. */
type EndOrder = readonly [sequence: number, position: number];

/**
 * A call's place in the order of outcomes. `settle` is absent while the outcome is being decoded,
 * or while it is being recorded. In that case, `order` is the earliest that the outcome can have.
 */
interface EndedCall {
  readonly order: EndOrder;
  settle?: () => void;
}

/** A call whose outcome has a failure, or comes after one that the handler has not seen. */
interface DeferredCall extends Required<EndedCall> {
  readonly promise: StepPromise<any>;
}

/** Keeps `calls` sorted. */
function insertInOrder<Call extends EndedCall>(calls: Call[], call: Call): void {
  const [sequence, position] = call.order;
  let index = calls.length;
  for (; index > 0; index -= 1) {
    const [otherSequence, otherPosition] = calls[index - 1]!.order;
    if ((otherSequence - sequence || otherPosition - position) <= 0) break;
  }
  calls.splice(index, 0, call);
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
  readonly #codec: Codec | undefined;
  readonly #stored = new Map<string, JobStep>();
  readonly #positions = new Map<string, number>();
  readonly #numbering = new StepNumbering();
  /** The steps of the call that is starting. */
  #idsOfNewestCall: StepId[] = [];
  /** The steps that a retry of the job has reopened, and that the handler has seen succeed. */
  readonly #recovered: JobStep[] = [];

  // The calls, by state.
  /** How many are running or being recorded. */
  #activeCalls = 0;
  readonly #pendingCalls: StepPromise<any>[] = [];
  readonly #failedCalls: { promise: StepPromise<any>; error: unknown }[] = [];
  /** Active calls, in the order of their outcomes. One of them settles per turn. */
  readonly #endedCalls: EndedCall[] = [];
  /** The entry in `#endedCalls` of each call that is being recorded, by one of its steps. */
  readonly #placeholders = new Map<StepId, EndedCall>();
  #latestSequence = 0;
  #isTurnScheduled = false;
  /** In order. They settle when no call is active, and no step waits for its retry. */
  readonly #deferredFailures: DeferredCall[] = [];
  /** Whether the handler has reached a step whose function a later attempt must run. */
  #hasPendingRun = false;
  /**
   * The failures that no fallback has followed. A step that comes after the handler has seen one
   * may be the fallback for all of them, as after `Promise.all`.
   */
  #unhandledFailures: StepId[] = [];
  #hasSeenFailure = false;

  // Suspension.
  #suspensionTimer: ReturnType<typeof setTimeout> | undefined;
  /** Makes `run` stop waiting for the handler, as if it had thrown `reason`. */
  #abandonHandler!: (reason: unknown) => void;
  #suspendedAt = 0;

  // Detection of misuse.
  /** The step whose function is on the call stack. */
  #executing: StepId | undefined;
  #lastThenCallback: Function | undefined;

  // Outcomes that apply even if the handler returns normally, highest priority first.
  /** A misuse, or why a step could not run or be recorded. */
  #fatalError: unknown;
  #snooze: JobRelease | undefined;
  /** The error of the first step that will be retried. */
  #stepError: { error: unknown } | undefined;

  // The end of the attempt.
  /** What the functions of steps have thrown. */
  readonly #thrownBySteps = new Set<unknown>();
  #ending: "returned" | "threw" | "suspended" | undefined;
  #onNoActiveCalls: (() => void) | undefined;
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
    for (const step of steps) this.#remember(step);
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
    this.#startCall(async (failures) => {
      checkOptions(options, "result", { retry: known.Retry });
      const id = this.#nextId("run", name);
      const isDue = !this.#outcome(id) && !this.#stored.get(keyOf(id))?.inBackoff;
      const executed = isDue ? await this.#execute(id, run, options) : undefined;
      const step = this.#outcome(id);
      this.#hasPendingRun ||= !step;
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
    this.#startCall(async () => {
      const { name = "sleep" } = checkOptions(options, "name");
      return (await this.#sleepOrWait(this.#nextId("sleep", name), until, "sleep"))
        ? undefined
        : PENDING;
    });

  readonly wait = (signal: SignalDefinition | string, options: WaitOptions = {}): Promise<any> =>
    this.#startCall(async () => {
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
    throw (this.#snooze ??= new JobRelease("snoozed", { delay, scope }));
  };

  /** Calls the handler, lets its remaining steps finish, and checks how it ended. */
  async run(handler: () => unknown): Promise<unknown> {
    let result: unknown;
    let thrown: { error: unknown } | undefined;
    try {
      result = await new Promise((resolve, reject) => {
        this.#abandonHandler = reject;
        const wakeIfLate = () => this.#ending === "suspended" && this.#wake();
        Promise.resolve(handler()).then(resolve, reject).then(wakeIfLate);
      });
    } catch (error) {
      thrown = { error };
    }
    this.#ending ??= thrown ? "threw" : "returned";
    clearTimeout(this.#suspensionTimer);
    if (this.#activeCalls && !this.stopped) {
      await new Promise<void>((resolve) => {
        this.#onNoActiveCalls = resolve;
        this.signal.addEventListener("abort", () => resolve());
      });
    }
    this.#hasStartedCleanUp = true;
    if (this.#cleanUps.length) await this.#cleanUp();
    const stepsToReopen = thrown && !this.#fatalError ? this.#stepsToReopen(thrown.error) : [];
    if (stepsToReopen.length)
      await this.#record(
        stepsToReopen[0]!,
        stepsToReopen.map((id) => JSON.stringify(id)),
      );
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

  /** The failures that the handler, which has thrown `error`, has not survived. */
  #stepsToReopen(error: unknown): StepId[] {
    // A stored step that this attempt has not reached may be the fallback for any failure.
    const hasReplayedAll = () =>
      [...this.#stored.values()].every(
        (step) => step.kind === "wait" || this.#numbering.hasReached(step),
      );
    const hasFailed = this.#ending === "threw" && !this.stopped && !(error instanceof JobRelease);
    const others = hasFailed && hasReplayedAll() ? this.#unhandledFailures : [];
    const ids = [...failedStepsIn(error), ...others];
    return [...new Map(ids.map((id) => [keyOf(id), id])).values()];
  }

  /** Throws the attempt's outcome, unless the job is complete. `thrown` is the handler's error. */
  #throwUnlessComplete(thrown: { error: unknown } | undefined): void {
    if (this.#fatalError) throw this.#fatalError;
    const mustReachAllSteps = (!thrown || thrown.error instanceof Suspended) && !this.#snooze;
    const unreached = mustReachAllSteps && this.#unreachedStep();
    if (unreached)
      throw permanentFailure(
        `a replay did not reach ${describe(unreached)}: step names and control flow must not vary`,
      );
    if (thrown) throw thrown.error;
    if (this.#snooze) throw this.#snooze;
    if (this.#stepError) throw this.#stepError.error;
    // A call is still active only if the handler was told to stop, so this throws `Stopped`.
    if (this.#activeCalls) this.check();
    for (const { promise, error } of this.#failedCalls) if (!promise.isAwaited) throw error;
    if (this.#pendingCalls.some(({ isAwaited }) => !isAwaited))
      throw permanentFailure("the handler returned without awaiting a sleep, wait or call");
  }

  /** On a test node, a stored step that this attempt has not reached. */
  #unreachedStep(): JobStep | undefined {
    if (!this.#lease.replays || (this.#hasPendingRun && this.#deferredFailures.length))
      return undefined;
    return [...this.#stored.values()].find(
      (step) => step.kind === "run" && !this.#numbering.hasReached(step),
    );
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
    const neededMs = this.#lease.lingerMs + performance.now() - this.#suspendedAt;
    this.#lease.wake(2 * neededMs + LINGER_MARGIN_MS);
  }

  /**
   * Runs a call. `operation` starts synchronously, so steps are numbered in call order. It adds the
   * stored failures that its outcome contains to `failures`.
   */
  #startCall<T>(operation: (failures: StepId[]) => Promise<T | typeof PENDING>): Promise<T> {
    const promise = new StepPromise<T>(this.#scheduleSuspension, this.#rejectRace);
    const markSettled = this.#numbering.beginCall();
    const ids: StepId[] = (this.#idsOfNewestCall = []);
    const failures: StepId[] = [];
    this.#activeCalls += 1;
    this.#scheduleSuspension();
    const outcome = operation(failures);
    // A replayed call takes its place at once, because decoding its outcome may take longer than
    // that of a later call.
    const isReplayed = ids.length > 0 && ids.every((id) => this.#outcome(id));
    const replayed = isReplayed ? { order: this.#endOrder(ids) } : undefined;
    if (replayed) insertInOrder(this.#endedCalls, replayed);
    const end = (settlePromise?: () => void) => {
      const call: EndedCall = replayed ?? { order: this.#endOrder(ids) };
      if (!replayed) insertInOrder(this.#endedCalls, call);
      for (const id of ids) this.#removePlaceholder(id);
      const settle = () => {
        markSettled();
        this.#noteRecovered(ids);
        this.#hasSeenFailure ||= failures.length > 0;
        settlePromise!();
      };
      // Without `settlePromise`, the branch never continues.
      call.settle = () => {
        if (!settlePromise) return;
        this.#unhandledFailures.push(...failures);
        if (failures.length || this.#endsAfterDeferredFailure(ids, call.order))
          insertInOrder(this.#deferredFailures, { order: call.order, settle, promise });
        else settle();
      };
      if (this.#activeCalls === 1) this.#settleNextCall();
      else this.#scheduleTurn();
    };
    outcome.then(
      (value) => {
        if (value !== PENDING) return end(() => promise.resolve(value));
        this.#pendingCalls.push(promise);
        end();
      },
      (error: unknown) => {
        if (error === TOO_LATE) return end();
        // An interrupted step can fail with any error. The stop is then the attempt's outcome.
        if (this.stopped && !(error instanceof JobFailure || error instanceof JobRelease))
          this.#fatalError ??= error ?? this.signal.reason;
        // A handler that fell back after an outage would take another path in its next attempt.
        if (error instanceof CodecError) this.#fatalError ??= error;
        this.#failedCalls.push({ promise, error });
        end(() => promise.reject(error));
      },
    );
    return promise;
  }

  #removePlaceholder(id: StepId): void {
    const placeholder = this.#placeholders.get(id);
    if (placeholder) this.#endedCalls.splice(this.#endedCalls.indexOf(placeholder), 1);
    this.#placeholders.delete(id);
  }

  /** Branches continue in separate turns, so that `StepNumbering` can tell them apart. */
  #scheduleTurn(): void {
    if (this.#isTurnScheduled || !this.#endedCalls[0]?.settle) return;
    this.#isTurnScheduled = true;
    (platform.setImmediate ?? setTimeout)(() => {
      this.#isTurnScheduled = false;
      this.#settleNextCall();
    });
  }

  #settleNextCall(): void {
    if (!this.#endedCalls[0]?.settle) return;
    this.#endedCalls.shift()!.settle!();
    this.#activeCalls -= 1;
    if (!this.#activeCalls) this.#onNoActiveCalls?.();
    this.#scheduleSuspension();
    this.#scheduleTurn();
  }

  /**
   * Whether a sleep, wait or child was pending when another branch's step failed. The handler saw
   * that failure first, and may have told this branch to stop.
   */
  #endsAfterDeferredFailure(ids: StepId[], [sequence]: EndOrder): boolean {
    const first = this.#deferredFailures[0];
    return first !== undefined && ids[0]?.kind !== "run" && first.order[0] < sequence;
  }

  #endOrder(ids: StepId[]): EndOrder {
    let sequence = 0;
    let position = 0;
    for (const key of ids.map(keyOf)) {
      sequence = Math.max(sequence, this.#stored.get(key)?.sequence ?? 0);
      position = Math.max(position, this.#positions.get(key) ?? 0);
    }
    return [sequence, position];
  }

  #remember(step: JobStep): void {
    const key = keyOf(step);
    this.#stored.set(key, step);
    this.#latestSequence = Math.max(this.#latestSequence, step.sequence ?? 0);
    if (!this.#positions.has(key)) this.#positions.set(key, this.#positions.size);
  }

  #noteRecovered(ids: StepId[]): void {
    for (const step of ids.map((id) => this.#stored.get(keyOf(id))))
      if (step?.previouslyFailed && step.state === "succeeded") this.#recovered.push(step);
  }

  /**
   * Fails the job if the stored call `id` was the handler's reaction to a failure that is gone. The
   * handler has not chosen its name, and now probably wants another child.
   */
  #rejectStaleCall(id: StepId): void {
    const started = this.#stored.get(keyOf(id))?.started;
    const cause = this.#recovered.find(
      ({ name, previouslyFailed, ended }) =>
        started && name !== id.name && previouslyFailed! <= started && started < ended!,
    );
    if (cause)
      throw (this.#fatalError ??= permanentFailure(
        `${describe(id)} was stored after ${describe(cause)} had failed, but that step has now ` +
          "succeeded; give this call a new name to start another child, or its current name to " +
          "keep the stored one",
      ));
  }

  /** Only `race` and `any` pass the same anonymous callback to each of their promises. */
  readonly #rejectRace = (callback: Function): void => {
    if (callback === this.#lastThenCallback && !callback.name) {
      const advice = "use the timeout of a wait, or race inside one step";
      throw (this.#fatalError ??= permanentFailure(
        "Promise.race or Promise.any over steps could pick another winner in the next " +
          `attempt; ${advice}`,
      ));
    }
    this.#lastThenCallback = callback;
  };

  /**
   * Restarts the idle timer. When it fires, it delivers a deferred failure, or else suspends the
   * job. While a call is active, the timer only warns of a nested step, and only without
   * `platform.scope`, with which `#nextId` detects those.
   */
  readonly #scheduleSuspension = (): void => {
    clearTimeout(this.#suspensionTimer);
    if (this.#ending || (this.#activeCalls && platform.scope)) return;
    const hasFailureToShow = this.#deferredFailures.length > 0 && !this.#hasPendingRun;
    const isBlocked =
      this.#pendingCalls.some(({ isAwaited }) => isAwaited) ||
      this.#deferredFailures.some(({ promise }) => promise.isAwaited);
    if (!hasFailureToShow && !isBlocked) return;
    const onIdle = () => {
      if (this.#activeCalls)
        return this.#lease.warn(
          "a step is still running; " +
            "if it contains a sleep, wait or call, it never ends, so move that out",
        );
      if (hasFailureToShow) {
        this.#deferredFailures.shift()!.settle();
        return this.#scheduleSuspension();
      }
      this.#ending = "suspended";
      this.#suspendedAt = performance.now();
      this.#abandonHandler(
        this.#snooze ?? (this.#stepError ? this.#stepError.error : new Suspended()),
      );
    };
    const lingerMs = Math.max(this.#lease.lingerMs, this.#unreachedStep() ? REPLAY_LINGER_MS : 0);
    // The timer lets the branches whose steps have just ended start their next ones.
    this.#suspensionTimer = setTimeout(
      onIdle,
      this.#activeCalls ? NESTING_WARNING_MS : hasFailureToShow ? 0 : lingerMs,
    );
  };

  /** Numbers a step, or throws if no step may start. */
  #nextId(kind: StepId["kind"], name: string): StepId {
    // `platform.scope` is an `AsyncLocalStorage`, which follows a step's function across `await`.
    // Only Node.js has it. Elsewhere, `#executing` covers the function up to its first `await`.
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
      throw (this.#fatalError ??= permanentFailure(
        `${describe({ kind, name, occurrence: 1 })} ${problem}`,
      ));
    }
    const id = { kind, name, occurrence };
    this.#idsOfNewestCall.push(id);
    if (this.#hasSeenFailure) this.#unhandledFailures = [];
    this.#hasSeenFailure = false;
    return id;
  }

  /** The stored step, if it has ended. */
  #outcome(id: StepId): JobStep | undefined {
    const step = this.#stored.get(keyOf(id));
    return step?.state === "pending" ? undefined : step;
  }

  /** Whether the server has a pending step's arguments. One with an error must start again. */
  #isStarted(id: StepId): boolean {
    const step = this.#stored.get(keyOf(id));
    return step !== undefined && !step.error;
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
      if (error instanceof JobRelease) throw (this.#snooze ??= error);
      if (this.#fatalError) throw this.#fatalError;
      if (this.stopped) throw (this.#fatalError = this.signal.reason);
      thrown = { error };
      this.log(`${describe(id)} failed: ${stackOf(error) ?? String(error)}`, { stderr: true });
    }
    const elapsed = `${Math.round(performance.now() - startedAt)}ms`;
    if (!thrown) return { json: await this.#storeResult(id, value, options.result, elapsed) };
    const { error } = thrown;
    this.#thrownBySteps.add(error);
    await this.#recordRun(id, elapsed, () => stepFailure(error, options.retry));
    if (!this.#outcome(id)) this.#stepError ??= thrown;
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
      invalid = this.#fatalError ??= error;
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
      throw (this.#fatalError ??= permanentFailure(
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
    if (!this.#outcome(id))
      await this.#record(id, [
        JSON.stringify({
          ...id,
          stays_pending: true,
          ...(!this.#isStarted(id) && timeFields(time, option)),
        }),
      ]);
    return this.#outcome(id);
  }

  /** `isList` is false for `call`, whose only payload needs no matching. */
  #callAll<T>(
    definition: JobDefinition,
    items: Iterable<unknown>,
    options: CallStepOptions,
    isList: boolean,
    read: (results: PromiseSettledResult<any>[]) => T,
  ): Promise<T> {
    return this.#startCall(async (failures) => {
      const { name = definition.name, ...settings } = checkOptions(options, CHILD_OPTIONS, "name");
      const payloads = [...items];
      const first = this.#numbering.countOf("call", name) + 1;
      const ids = payloads.map(() => this.#nextId("call", name));
      if (options.name === undefined) for (const id of ids) this.#rejectStaleCall(id);
      const summaryId = isList && this.#nextId("run", summaryName(name));
      // The summary is not an outcome that the handler sees.
      if (summaryId) this.#idsOfNewestCall.pop();
      const open = ids.filter((id) => !this.#outcome(id));
      const unstarted = open.filter((id) => !this.#isStarted(id));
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
          ...open.map((id) => JSON.stringify({ ...id, stays_pending: true, job: jobs.get(id) })),
        ])) {
          this.check();
          await this.#record(open[0]!, request);
        }
      };
      if (unstarted.length) {
        const isNewList =
          summaryId && ![summaryId, ...ids].some((id) => this.#stored.has(keyOf(id)));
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
      } else if (open.length) await record([]);
      if (ids.some((id) => !this.#outcome(id))) return PENDING;
      matched ??= await match();
      const steps = matched.map((id) => this.#outcome(id)!);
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
    const stored = await applyCodec(this.#codec, "decode", this.#outcome(summaryId)?.result);
    const calls = ids.map((id) => this.#stored.get(keyOf(id)));
    const reject = (change: string) =>
      (this.#fatalError ??= permanentFailure(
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
    if (!this.#placeholders.has(id)) {
      const placeholder = { order: [this.#latestSequence, Number.MAX_SAFE_INTEGER] as const };
      this.#placeholders.set(id, placeholder);
      insertInOrder(this.#endedCalls, placeholder);
    }
    try {
      for (const step of await this.#lease.recordSteps(steps)) this.#remember(step);
    } catch (error) {
      const isPermanent = error instanceof InvalidRequest;
      throw (this.#fatalError ??= isPermanent
        ? permanentFailure(`${describe(id)} cannot be stored: ${error.message}`)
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
