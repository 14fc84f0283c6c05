import { platform } from "./platform.js";

/** Each byte becomes a function argument, and runtimes limit the number of those. */
const BYTES_PER_CALL = 8_192;
const KEY_BYTES = 18;
const KEY_CHARS = (KEY_BYTES / 3) * 4;
/** Random bytes are fetched in bulk, because each fetch has a high fixed cost. */
const KEYS_PER_FETCH = 128;

const ENCODER = new TextEncoder();
let unusedKeys = "";

export function utf8Length(text: string): number {
  return ENCODER.encode(text).length;
}

export function toBase64(bytes: Uint8Array): string {
  let text = "";
  for (let start = 0; start < bytes.length; start += BYTES_PER_CALL) {
    text += Reflect.apply(String.fromCharCode, undefined, bytes.subarray(start, start + BYTES_PER_CALL));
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

export function webCrypto(): Crypto {
  return platform.crypto ?? crypto;
}

/**
 * Generates a random idempotency key. Avoids `randomUUID`, which is unavailable on pages served
 * without TLS.
 */
export function randomKey(): string {
  unusedKeys ||= toBase64(webCrypto().getRandomValues(new Uint8Array(KEY_BYTES * KEYS_PER_FETCH)));
  const key = unusedKeys.slice(0, KEY_CHARS);
  unusedKeys = unusedKeys.slice(KEY_CHARS);
  return key;
}
