/** Each byte becomes a function argument, and runtimes limit the number of those. */
const BYTES_PER_CALL = 8_192;
const KEY_BYTES = 18;
const KEY_CHARS = (KEY_BYTES / 3) * 4;
/** Random bytes are fetched in bulk, because each fetch has a high fixed cost. */
const KEYS_PER_FETCH = 128;
const SLOTS = 4_096;
/** Keys name the same slot for this long, or until they would fill a batch request. */
const SLOT_WINDOW_MS = 50;
const KEYS_PER_SLOT = 1_000;

const ENCODER = new TextEncoder();
let unusedKeys = "";
let slotWindow = { prefix: "", endsAt: 0, keysLeft: 0 };

export function utf8Length(text: string): number {
  return ENCODER.encode(text).length;
}

export function toBase64(bytes: Uint8Array): string {
  let text = "";
  for (let start = 0; start < bytes.length; start += BYTES_PER_CALL) {
    text += Reflect.apply(
      String.fromCharCode,
      undefined,
      bytes.subarray(start, start + BYTES_PER_CALL),
    );
  }
  return btoa(text);
}

export function fromBase64(text: string): Uint8Array {
  return Uint8Array.from(atob(text), (char) => char.charCodeAt(0));
}

/** Decodes a pair of fields such as `payload_base64` and `payload`. */
export function binaryOr(base64: string | null | undefined, value: unknown): unknown {
  return typeof base64 === "string" ? fromBase64(base64) : value;
}

/** The calls that wait for a batch. They keep the current slot, so that the batch has only one. */
export const waitingCalls = new Set<object>();

/**
 * Generates an idempotency key of the form `~SLOT~RANDOM`. The slot selects the shard, so items
 * that are created together share a Raft log entry. Avoids `randomUUID`, which is unavailable on
 * pages served without TLS.
 */
export function randomKey(): string {
  const now = performance.now();
  if ((now >= slotWindow.endsAt && !waitingCalls.size) || slotWindow.keysLeft === 0) {
    slotWindow = {
      prefix: `~${Math.floor(Math.random() * SLOTS)}~`,
      endsAt: now + SLOT_WINDOW_MS,
      keysLeft: KEYS_PER_SLOT,
    };
  }
  slotWindow.keysLeft--;
  unusedKeys ||= toBase64(crypto.getRandomValues(new Uint8Array(KEY_BYTES * KEYS_PER_FETCH)));
  const key = unusedKeys.slice(0, KEY_CHARS);
  unusedKeys = unusedKeys.slice(KEY_CHARS);
  return slotWindow.prefix + key;
}

export function sortFields(json: string): string {
  return JSON.stringify(JSON.parse(json), (_, value) =>
    value && typeof value === "object" && !Array.isArray(value)
      ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)))
      : value,
  );
}

/**
 * Returns a key for each JSON text, from its digest and the number of equal values before it. Its
 * position would not do: a repeated call may have other texts, or another order.
 */
export async function deriveIdempotencyKeys(key: string, texts: string[]): Promise<string[]> {
  const hashes = await Promise.all(
    texts.map((text) => crypto.subtle.digest("SHA-256", ENCODER.encode(sortFields(text)))),
  );
  const counts = new Map<string, number>();
  return hashes.map((hash) => {
    const digest = toBase64(new Uint8Array(hash, 0, KEY_BYTES));
    counts.set(digest, (counts.get(digest) ?? 0) + 1);
    return `${key}:${digest}:${counts.get(digest)}`;
  });
}
