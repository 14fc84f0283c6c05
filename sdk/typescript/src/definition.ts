import * as known from "./fields.js";
import type { NewJob } from "./models.js";
import { type OptionNames, checkOptions, pick } from "./options.js";
import {
  type Received,
  type Rejection,
  type Schema,
  type SchemaUnlessJson,
  encode,
} from "./schema.js";

const SETTINGS = [
  "queue",
  "labels",
  "priority",
  "resources",
  "retry",
  "lease",
  "timeout",
  "expiresAfter",
] as const;
const CHILD_FIELDS = [...SETTINGS, "concurrencyKey", "correlationId", "delay", "due"] as const;
const ENQUEUE_FIELDS = [
  ...CHILD_FIELDS,
  "name",
  "key",
  "onConflict",
  "idempotencyKey",
  "deadLetters",
  "traceparent",
] as const;
const DEFAULT_FIELDS = [...SETTINGS, "onConflict", "deadLetters"] as const;

export const JOB_SETTINGS: OptionNames = pick(known.NewJob, SETTINGS);
export const CHILD_OPTIONS: OptionNames = pick(known.NewJob, CHILD_FIELDS);
export const ENQUEUE_OPTIONS: OptionNames = pick(known.NewJob, ENQUEUE_FIELDS);

/** The settings that apply however a job is started. */
export type JobSettings = Pick<NewJob, (typeof SETTINGS)[number]>;
export type ChildOptions = Pick<NewJob, (typeof CHILD_FIELDS)[number]>;
/** Overrides the defaults of the job's definition. `labels` are added to its labels. */
export type EnqueueOptions = Pick<NewJob, (typeof ENQUEUE_FIELDS)[number]>;

export interface JobOptions<Payload, Result, ParsedPayload, ParsedResult> extends Pick<
  NewJob,
  (typeof DEFAULT_FIELDS)[number]
> {
  /** Validates the payload when the job is enqueued, and again before its handler runs. */
  payload?: Schema<Payload, ParsedPayload>;
  /** Validates the result when the handler returns, and again when it is read. */
  result?: Schema<Result, ParsedResult>;
  /** Derives the job's unique key. A child job or a scheduled job has none. */
  key?: (payload: Payload) => string;
  concurrencyKey?: (payload: Payload) => string;
  /**
   * A job of the same queue that gets this job's payload if it finally fails or is cancelled. Its
   * handler finds the reason in `ctx.job.failureOf`.
   */
  onFailure?: NoInfer<JobDefinition<Payload, any, any, any>>;
}

/**
 * What the producers and the workers of a job agree on. A producer passes a `Payload`, which the
 * handler receives as a `ParsedPayload`. The handler returns a `Result`, which its caller receives
 * as a `ParsedResult`.
 */
export interface JobDefinition<
  Payload = any,
  Result = any,
  ParsedPayload = Received<Payload>,
  ParsedResult = Received<Result>,
> {
  /** The handler name. Jobs in the queue refer to it, so it must not change. */
  readonly name: string;
  readonly options: Readonly<JobOptions<Payload, Result, ParsedPayload, ParsedResult>>;
}

/**
 * Declares a job without its handler, so that a producer does not have to import the handler. The
 * types come from the type arguments, as in `defineJob<Invoice, string>("collect")`, or from the
 * `payload` and `result` schemas. Only a schema is checked at run time. A type that is not JSON,
 * such as `Date`, needs a schema that restores it.
 */
export function defineJob<Payload = void, Result = void>(
  name: string & SchemaUnlessJson<Payload, "payload"> & SchemaUnlessJson<Result, "result">,
): NoInfer<JobDefinition<Payload, Result>>;
export function defineJob<
  Payload = void,
  Result = void,
  ParsedPayload = Received<Payload>,
  ParsedResult = Received<Result>,
>(
  name: string,
  options: JobOptions<Payload, Result, ParsedPayload, ParsedResult> &
    SchemaUnlessJson<Payload, "payload"> &
    SchemaUnlessJson<Result, "result">,
): NoInfer<JobDefinition<Payload, Result, ParsedPayload, ParsedResult>>;
export function defineJob(
  name: string,
  options: JobOptions<any, any, any, any> = {},
): JobDefinition {
  checkOptions(
    options,
    pick(known.NewJob, DEFAULT_FIELDS),
    "payload",
    "result",
    "key",
    "concurrencyKey",
    "onFailure",
  );
  checkDefinition("job", name, { payload: options.payload, result: options.result });
  const { onFailure, queue = "default" } = options;
  if (onFailure && (!onFailure.options || (onFailure.options.queue ?? "default") !== queue))
    throw new TypeError(`job "${name}": onFailure must be a job of the same queue, "${queue}"`);
  return { name, options };
}

/** What the sender of a signal and the job that waits for it agree on. */
export interface SignalDefinition<Payload = any, Parsed = Received<Payload>> {
  readonly name: string;
  readonly payload: Schema<Payload, Parsed> | undefined;
}

/**
 * Declares a signal for `JobContext.wait` and `JobHandle.signal`. The type of its payload comes
 * from the type argument or from the `payload` schema, as in `defineJob`.
 */
export function defineSignal<Payload = void, Parsed = Received<Payload>>(
  name: string,
  options: { payload?: Schema<Payload, Parsed> } = {},
): NoInfer<SignalDefinition<Payload, Parsed>> {
  checkDefinition("signal", name, checkOptions(options, "payload"));
  return { name, payload: options.payload };
}

/** A bare name stands for a signal with any JSON payload. */
export function toSignal(signal: SignalDefinition | string): SignalDefinition {
  return typeof signal === "object" ? signal : { name: signal, payload: undefined };
}

function checkDefinition(
  kind: "job" | "signal",
  name: string,
  schemas: Record<string, Schema | undefined>,
): void {
  if (typeof name !== "string" || !name)
    throw new TypeError(`the first argument must be the ${kind}'s name`);
  for (const [option, schema] of Object.entries(schemas)) {
    if (schema && !schema["~standard"])
      throw new TypeError(`${kind} "${name}": ${option} must be a Standard Schema validator`);
  }
}

/** Combines a definition with a caller's payload and options, which the caller has checked. */
export async function newJob(
  definition: JobDefinition,
  payload: unknown,
  options: EnqueueOptions,
  reject: Rejection,
): Promise<NewJob> {
  const defaults = definition.options;
  const encoded = await encode(defaults.payload, payload, (problem) =>
    reject(`invalid payload for job "${definition.name}": ${problem}`),
  );
  const job: NewJob = { handler: definition.name, payload: encoded };
  if (defaults.onFailure) job.failureHandler = defaults.onFailure.name;
  copyDefined(job, defaults, DEFAULT_FIELDS);
  copyDefined(job, options, Object.keys(options));
  if (defaults.labels && options.labels) job.labels = { ...defaults.labels, ...options.labels };
  let input: any = payload;
  // The keys may depend on the schema's defaults.
  if (typeof input === "object" && input && encoded && (defaults.key || defaults.concurrencyKey))
    for (const [name, value] of Object.entries(encoded))
      if (input[name] === undefined) input = { ...input, [name]: value };
  if (defaults.key) job.key ??= defaults.key(input);
  if (defaults.concurrencyKey) job.concurrencyKey ??= defaults.concurrencyKey(input);
  return job;
}

function copyDefined(
  target: Record<string, any>,
  source: Record<string, any>,
  names: readonly string[],
): void {
  for (const name of names) if (source[name] !== undefined) target[name] = source[name];
}
