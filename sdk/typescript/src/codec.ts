import { JobFailure } from "./output.js";
import { isEqual, toJson } from "./schema.js";

/** Limits the calls that a codec gets at once for one `enqueueMany` or `callAll`. */
const CONCURRENCY = 32;

/**
 * Converts payloads, results, step results and signals on their way to and from the server, for
 * example to encrypt them. Both functions take and return a JSON value, and never get `null`.
 */
export interface Codec {
  /** Runs after validation and middleware. Size limits apply to what it returns. */
  encode(value: unknown): unknown;
  /** Runs before middleware and validation. It also gets values that were never encoded. */
  decode(value: unknown): unknown;
}

/** A codec has thrown the `cause`. The attempt fails, even if the handler catches this. */
export class CodecError extends Error {
  override readonly name = "CodecError";
  /** Whether the cause is a permanent `JobFailure`. Otherwise the job is retried. */
  readonly permanent = this.cause instanceof JobFailure && this.cause.permanent;

  constructor(direction: keyof Codec, cause: unknown) {
    super(`the codec could not ${direction} a value: ${cause}`, { cause });
  }
}

/** Resolves to `value` itself if there is no codec, or the value is null or absent. */
export async function applyCodec(
  codec: Codec | undefined,
  direction: keyof Codec,
  value: unknown,
): Promise<unknown> {
  if (!codec || value === undefined || value === null) return value;
  try {
    const converted = await codec[direction](value);
    if (converted === undefined) throw new TypeError("it returned undefined");
    if (direction === "decode") return converted;
    return toJson(converted, (problem) => new TypeError(`it must return JSON: ${problem}`));
  } catch (cause) {
    throw new CodecError(direction, cause);
  }
}

/** Like `applyCodec`, for many values. */
export async function applyCodecToAll(
  codec: Codec | undefined,
  direction: keyof Codec,
  values: unknown[],
): Promise<unknown[]> {
  if (!codec) return values;
  const converted: unknown[] = [];
  while (converted.length < values.length) {
    const group = values.slice(converted.length, converted.length + CONCURRENCY);
    converted.push(...(await Promise.all(group.map((item) => applyCodec(codec, direction, item)))));
  }
  return converted;
}

/** Decodes the outermost encoded parts of each value. Their contents are plain already. */
export async function decodeNested(codec: Codec, values: unknown[]): Promise<unknown[]> {
  // The codec may change its argument.
  const texts = values.map((value) => (isContainer(value) ? JSON.stringify(value) : undefined));
  const decoded = await applyCodecToAll(codec, "decode", values);
  const parts = texts.flatMap((text, index) => {
    const original = text && JSON.parse(text);
    if (!original || !isEqual(original, decoded[index])) return [];
    decoded[index] = original;
    return Object.keys(original).map((name) => ({ holder: original, name }));
  });
  if (!parts.length) return decoded;
  const plain = await decodeNested(
    codec,
    parts.map(({ holder, name }) => holder[name]),
  );
  parts.forEach(({ holder, name }, index) => (holder[name] = plain[index]));
  return decoded;
}

function isContainer(value: unknown): boolean {
  return typeof value === "object" && value !== null && !ArrayBuffer.isView(value);
}
