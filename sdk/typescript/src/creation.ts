// Creating tasks and jobs: encoding them, and sending them alone or in batches.
import { BATCH_BYTES_MAX, Batcher, RequestLimit, jsonArray } from "./batcher.js";
import { randomKey, utf8Length, waitingCalls } from "./bytes.js";
import {
  BoomerangError,
  InvalidRequest,
  MaybeDone,
  errorFromProblem,
  isRetryable,
} from "./errors.js";
import type { Leaders } from "./leaders.js";
import type { Created, NewJob, NewTask } from "./models.js";
import type { components } from "./openapi.js";
import { type RequestOptions, toWire, withIdempotencyKey } from "./requests.js";
import type { RetryState } from "./retries.js";
import { parseCreated } from "./wire.js";

type Wire = components["schemas"];
type Result = Created | BoomerangError;

/** The server's limit for one batch request. */
const BATCH_ITEMS_MAX = 1_000;

/**
 * An encoded task or job. It always has an idempotency key, so that retries are safe. Items can
 * share a request only if they differ in nothing but `json` and `placement`.
 */
export interface NewItem {
  collection: "tasks" | "jobs";
  queue: string | undefined;
  traceparent: string | undefined;
  json: string;
  /** The idempotency key, unless another key selects the item's shard. */
  placement: unknown;
}

export function encodeTask(task: NewTask, traceparent: string | undefined): NewItem {
  const wire = toWire(task);
  if (task.idempotencyKey === undefined) {
    wire["idempotency_key"] = randomKey();
    // Use a short TTL: the key only has to outlive this call's retries, and it takes up space on
    // every node.
    wire["idempotency_ttl"] = "1h";
  }
  const placement = !task.key && wire["idempotency_key"];
  return {
    collection: "tasks",
    queue: undefined,
    traceparent,
    json: JSON.stringify(wire),
    placement,
  };
}

export function encodeJob(job: NewJob, traceparent: string | undefined): NewItem {
  const wire = withIdempotencyKey(job);
  // The trace context is sent as a header.
  if ("traceparent" in wire) wire["traceparent"] = undefined;
  return {
    collection: "jobs",
    queue: job.queue,
    traceparent: job.traceparent || traceparent,
    json: JSON.stringify(wire),
    placement: !job.key && !job.concurrencyKey && wire["idempotency_key"],
  };
}

/** Returns a key that is equal for items that can share a request. */
function groupOf({ collection, queue = "default", traceparent }: NewItem): string {
  // The common case builds no string. Unlike the other keys, it has no space.
  if (traceparent === undefined && collection === "jobs" && !/ /.test(queue)) return queue;
  return `${collection} ${JSON.stringify([traceparent, queue])}`;
}

/** What `Creator` needs from the client. */
export interface Sender {
  leaders: Leaders;
  post<T>(path: string, request: RequestOptions): Promise<T>;
  /** Starts the retry state of an idempotent call that began at this `performance.now()` value. */
  retries(startedAt: number): RetryState;
  /** Waits before the next attempt. Rejects if the call must not be retried. */
  backOff(
    error: BoomerangError,
    retries: RetryState,
    signal: AbortSignal | undefined,
  ): Promise<void>;
}

/** One call of `createTask` or `createJob`. */
class Call {
  readonly json: string;
  readonly startedAt = performance.now();
  isSettled = false;
  /** Set once the call has been sent alone, or has failed in a batch. */
  retries: RetryState | undefined;
  deadlineTimer: ReturnType<typeof setTimeout> | undefined;
  readonly #onAbort: (() => void) | undefined;

  constructor(
    readonly item: NewItem,
    readonly signal: AbortSignal | undefined,
    private readonly onCreated: (created: Created) => void,
    private readonly onFailed: (error: unknown) => void,
  ) {
    this.json = item.json;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", (this.#onAbort = () => this.reject(signal.reason)));
  }

  resolve(created: Created): void {
    this.#settle();
    this.onCreated(created);
  }

  reject(error: unknown): void {
    this.#settle();
    this.onFailed(error);
  }

  #settle(): void {
    this.isSettled = true;
    if (this.deadlineTimer !== undefined) clearTimeout(this.deadlineTimer);
    this.signal?.removeEventListener("abort", this.#onAbort!);
  }
}

export class Creator {
  /** Has an entry only while the group has calls waiting or in flight. */
  readonly #batchers = new Map<string, Batcher<Call>>();
  readonly #requestLimit = new RequestLimit();

  constructor(private readonly sender: Sender) {}

  /**
   * Creates one item, in the same request as concurrent calls if there are any. The call has its
   * own errors, retries, deadline and cancellation.
   */
  createOne(item: NewItem, signal: AbortSignal | undefined): Promise<Created> {
    return new Promise((resolve, reject) => this.#enqueue(new Call(item, signal, resolve, reject)));
  }

  /** Creates items in sequential batches. See `Boomerang.createTasks`. */
  async createMany<T>(
    inputs: Iterable<T>,
    encode: (input: T) => NewItem,
    signal: AbortSignal | undefined,
  ): Promise<Result[]> {
    const results: Result[] = [];
    // Encode all inputs first, so that an unknown option in a later one stops the whole call.
    for (const { items, indexes } of batches(Array.from(inputs, encode))) {
      const batchResults = await this.#createBatch(items, signal).catch((error: unknown) => {
        throw error instanceof InvalidRequest ? withInputIndex(error, indexes) : error;
      });
      for (const [position, index] of indexes.entries()) results[index] = batchResults[position]!;
    }
    return results;
  }

  #enqueue(call: Call): void {
    const group = groupOf(call.item);
    waitingCalls.add(call);
    (this.#batchers.get(group) ?? this.#addBatcher(group)).add(call);
  }

  #addBatcher(group: string): Batcher<Call> {
    const send = (batch: Call[]) => {
      for (const call of batch) waitingCalls.delete(call);
      const calls = batch.filter((call) => !call.isSettled);
      return calls.length > 1 ? this.#sendTogether(calls, batcher) : this.#sendAlone(calls[0]);
    };
    const onIdle = () => {
      if (this.#batchers.get(group) === batcher) this.#batchers.delete(group);
    };
    const batcher: Batcher<Call> = new Batcher(BATCH_ITEMS_MAX, send, onIdle, this.#requestLimit);
    this.#batchers.set(group, batcher);
    return batcher;
  }

  async #sendAlone(call: Call | undefined): Promise<void> {
    if (!call) return;
    const { item, signal } = call;
    const retries = (call.retries ??= this.sender.retries(call.startedAt));
    try {
      const request = {
        body: item.json,
        traceparent: item.traceparent ?? null,
        idempotent: true,
        retries,
        signal,
      };
      call.resolve(
        parseCreated(
          await this.sender.post(item.collection === "jobs" ? "/v1/jobs" : "/v1/tasks", request),
        ),
      );
    } catch (error) {
      call.reject(error);
    }
  }

  /** Makes one attempt. Each call that fails then backs off on its own, and joins a later batch. */
  async #sendTogether(calls: Call[], batcher: Batcher<Call>): Promise<void> {
    const newestStart = calls.reduce((latest, call) => Math.max(latest, call.startedAt), 0);
    const attempts = this.sender.retries(newestStart);
    let results: Result[];
    try {
      results = await this.#postBatch(calls[calls.length >> 1]!.item, calls, {
        retries: attempts,
        singleAttemptTimeout: Infinity,
      });
    } catch (error) {
      // Any one item can be the cause, such as an invalid one or one that needs a permission.
      if (!isRetryable(error)) return batcher.split(calls);
      results = calls.map(() => error as BoomerangError);
    }
    calls.forEach((call, index) => {
      const result = results[index]!;
      if (!(result instanceof BoomerangError)) call.resolve(result);
      // Sent alone, the item gets an error whose `field` does not refer to the batch.
      else if (result instanceof InvalidRequest) batcher.split([call]);
      else if (!call.isSettled) void this.#retry(call, result, attempts);
    });
  }

  async #retry(call: Call, error: BoomerangError, batchAttempts: RetryState): Promise<void> {
    const retries = (call.retries ??= this.sender.retries(call.startedAt));
    retries.node = batchAttempts.node;
    retries.maybeDone ||= batchAttempts.maybeDone;
    clearTimeout(call.deadlineTimer);
    try {
      await this.sender.backOff(error, retries, call.signal);
    } catch (error) {
      return call.reject(error);
    }
    // The next batch may contain newer calls, and so outlast this call's deadline.
    const timedOut = () =>
      new MaybeDone(`the call timed out; an earlier attempt failed: ${error.detail}`, {
        cause: error,
      });
    if (retries.isLastAttempt)
      call.deadlineTimer = setTimeout(() => call.reject(timedOut()), retries.timeout);
    this.#enqueue(call);
  }

  /** Sends one batch of `createMany`, and then retries the items that failed transiently. */
  async #createBatch(batch: NewItem[], signal: AbortSignal | undefined): Promise<Result[]> {
    let attempts!: RetryState;
    const send = (items: NewItem[]) =>
      this.#postBatch(items[items.length >> 1]!, items, {
        signal,
        retries: (attempts = this.sender.retries(performance.now())),
      });
    const final = (result: Result) =>
      result instanceof BoomerangError ? attempts.final(result) : result;
    // Each item's last response decides whether to retry it. Its result reflects all attempts.
    const latest = await send(batch);
    const results = latest.map(final);
    const retries = this.sender.retries(performance.now());
    for (;;) {
      const retryIndexes = [...results.keys()].filter((index) => isRetryable(latest[index]!));
      if (!retryIndexes.length) return results;
      retries.node = attempts.node;
      try {
        await this.sender.backOff(latest[retryIndexes[0]!] as BoomerangError, retries, signal);
      } catch (error) {
        // The call has timed out.
        if (error instanceof BoomerangError) return results;
        throw error;
      }
      try {
        const retried = await send(retryIndexes.map((index) => batch[index]!));
        for (const [position, index] of retryIndexes.entries()) {
          latest[index] = retried[position]!;
          results[index] = afterRetry(results[index]!, final(retried[position]!));
        }
      } catch (error) {
        if (!(error instanceof BoomerangError)) throw error;
        for (const index of retryIndexes) results[index] = afterRetry(results[index]!, error);
        return results;
      }
    }
  }

  /** Sends `items` in one request. The first argument is one of them, and selects the node. */
  async #postBatch(
    { collection, queue, traceparent, placement }: NewItem,
    items: { json: string }[],
    options: RequestOptions,
  ): Promise<Result[]> {
    const queueField = queue === undefined ? "" : `"queue":${JSON.stringify(queue)},`;
    const slot = /^~(\d+)~/.exec(String(placement))?.[1];
    const { node, update } = slot ? this.sender.leaders.route(collection + queueField, +slot) : {};
    const fields = update ? `${queueField}"with_leaders":true,` : queueField;
    const body = `{${fields}"${collection}":${jsonArray(items)}}`;
    // The items can belong to shards with different leaders, so a redirect would not help.
    const request = {
      ...options,
      body,
      traceparent: traceparent ?? null,
      idempotent: true,
      redirects: false,
      firstNode: node,
    };
    const response = await this.sender.post<Wire["TaskBatchResult" | "JobBatchResult"]>(
      `/v1/${collection}/batch`,
      request,
    );
    if (response?.results?.length !== items.length)
      throw new MaybeDone("the response does not have a result for each item of the batch");
    update?.(response.leaders ?? []);
    return response.results.map((result) =>
      "problem" in result ? errorFromProblem(result.problem) : parseCreated(result),
    );
  }
}

interface Batch {
  items: NewItem[];
  /** The position of each item in the caller's input. */
  indexes: number[];
  bytes: number;
}

/** Groups items into batches that each fit in one request. */
function* batches(items: NewItem[]): Generator<Batch> {
  const open = new Map<string, Batch>();
  for (const [index, item] of items.entries()) {
    const group = groupOf(item);
    const bytes = utf8Length(item.json) + 1;
    let batch = open.get(group);
    if (!batch || batch.items.length === BATCH_ITEMS_MAX || batch.bytes + bytes > BATCH_BYTES_MAX) {
      if (batch) yield batch;
      open.set(group, (batch = { items: [], indexes: [], bytes: 0 }));
    }
    batch.items.push(item);
    batch.indexes.push(index);
    batch.bytes += bytes;
  }
  yield* open.values();
}

/** Makes the index in a batch's error, as in `tasks[3].delay`, refer to the caller's input. */
function withInputIndex(error: InvalidRequest, indexes: number[]): InvalidRequest {
  const convert = (text: string) =>
    text.replace(/^(tasks|jobs)\[(\d+)\]/, (_, name, position) => `${name}[${indexes[position]}]`);
  const { detail, field, advice, status } = error;
  return Object.assign(new InvalidRequest(convert(detail), { advice, status }), {
    field: field && convert(field),
  });
}

/**
 * Combines the results of two attempts to create an item. After an unknown outcome, a later
 * rejection does not prove that the item was not stored.
 */
function afterRetry(previous: Result, result: Result): Result {
  return previous instanceof MaybeDone && result instanceof Error ? previous : result;
}
