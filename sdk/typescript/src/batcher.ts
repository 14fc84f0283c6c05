/** With two requests in flight, the client prepares one batch while the server stores the other. */
const IN_FLIGHT_MIN = 2;
const IN_FLIGHT_MAX = 16;
/** This much of the fastest response time may be a nearby node's work. */
const WORK_MS = 6;
/** One request may be in flight for each such part of the rest. */
const MS_PER_REQUEST = 2;
/** How long the fastest response time is remembered. */
const FASTEST_TTL_MS = 30_000;
/** The fastest of fewer responses says little. */
const RESPONSES_MIN = 16;
/** How many parts a rejected batch is split into, and how many parts may be in flight. */
const PARTS_MAX = 16;
/** A smaller batch is not halved, because a second request would cost more than it saves. */
const HALVE_ITEMS_MIN = 32;
/** Once items have waited this long, the requests in flight stop counting toward the limit. */
const STALL_MS = 100;
/** The server's limit for a request body, less a margin for the enclosing JSON. */
export const BATCH_BYTES_MAX = 1_000_000;
/** Upper bound for the UTF-8 size of one UTF-16 code unit. */
const BYTES_PER_CHAR_MAX = 3;

/**
 * Limits the requests in flight. Even the fastest request waits for the network, so more of them
 * can overlap if that takes long. A busy server delays only some requests, and keeps getting few.
 */
export class RequestLimit {
  value = IN_FLIGHT_MIN;
  #fastestMs = Infinity;
  #responses = 0;
  #expiresAt = -Infinity;

  record(elapsedMs: number, now: number): void {
    if (now >= this.#expiresAt) {
      this.#fastestMs = Infinity;
      this.#responses = 0;
      this.#expiresAt = now + FASTEST_TTL_MS;
    }
    this.#fastestMs = Math.min(this.#fastestMs, elapsedMs);
    if (++this.#responses < RESPONSES_MIN) return;
    const requests = Math.floor((this.#fastestMs - WORK_MS) / MS_PER_REQUEST);
    this.value = Math.min(Math.max(requests, IN_FLIGHT_MIN), IN_FLIGHT_MAX);
  }
}

/**
 * Groups items into requests without waiting for more items. Items share a request if they are
 * added before the next microtask, or while the maximum number of requests is in flight.
 */
export class Batcher<Item extends { json: string }> {
  readonly #waiting: Item[] = [];
  /** Parts of rejected batches. They are sent first, and never merged. */
  readonly #parts: Item[][] = [];
  readonly #inFlight = new Set<Item[]>();
  #isScheduled = false;
  #stallTimer: ReturnType<typeof setTimeout> | undefined;

  /**
   * @param send Sends a batch and handles its results. Must not reject.
   * @param onIdle Called when no item is waiting and no request counts as in flight.
   */
  constructor(
    private readonly itemsMax: number,
    private readonly send: (batch: Item[]) => Promise<void>,
    private readonly onIdle?: () => void,
    private readonly limit = new RequestLimit(),
  ) {}

  add(item: Item): void {
    this.#waiting.push(item);
    // At the limit of requests, a flush is needed only to start the stall timer.
    if (this.#inFlight.size < this.limit.value || this.#stallTimer === undefined) this.#schedule();
  }

  /**
   * Sends the items again in smaller batches. Repeating this isolates the item for which the server
   * rejects a whole batch, in far fewer requests than sending each item alone.
   */
  split(items: Item[]): void {
    const size = Math.ceil(items.length / PARTS_MAX);
    for (let start = 0; start < items.length; start += size)
      this.#parts.push(items.slice(start, start + size));
    this.#schedule();
  }

  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    void Promise.resolve().then(() => {
      this.#isScheduled = false;
      this.#flush();
    });
  }

  #flush(): void {
    while (this.#parts.length && this.#inFlight.size < PARTS_MAX) this.#start(this.#parts.shift()!);
    while (this.#waiting.length && this.#inFlight.size < this.limit.value)
      this.#start(this.#takeBatch());
    if (!this.#parts.length && !this.#waiting.length) return;
    this.#stallTimer ??= setTimeout(() => {
      this.#inFlight.clear();
      this.#flush();
    }, STALL_MS);
  }

  #takeBatch(): Item[] {
    const waiting = this.#waiting;
    // Halve the first batch, so that two are in flight. Callers that wait for their results would
    // otherwise keep sharing a single one.
    const share =
      !this.#inFlight.size && waiting.length >= HALVE_ITEMS_MIN
        ? Math.ceil(waiting.length / 2)
        : waiting.length;
    const countMax = Math.min(share, this.itemsMax);
    let count = 0;
    for (let chars = 0; count < countMax; count++) {
      chars += waiting[count]!.json.length + 1;
      if (count && chars * BYTES_PER_CHAR_MAX > BATCH_BYTES_MAX) break;
    }
    return waiting.splice(0, count);
  }

  #start(batch: Item[]): void {
    clearTimeout(this.#stallTimer);
    this.#stallTimer = undefined;
    this.#inFlight.add(batch);
    const sentAt = performance.now();
    void this.send(batch).then(() => {
      const now = performance.now();
      this.limit.record(now - sentAt, now);
      this.#inFlight.delete(batch);
      if (this.#parts.length || this.#waiting.length) this.#schedule();
      else if (!this.#inFlight.size) this.onIdle?.();
    });
  }
}

/** Returns the JSON array of the items. */
export function jsonArray(items: readonly { json: string }[]): string {
  let text = "";
  for (const { json } of items) text += text ? `,${json}` : json;
  return `[${text}]`;
}
