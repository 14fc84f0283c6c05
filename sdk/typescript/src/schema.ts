// Payloads and results travel as JSON. This module types and validates what arrives.
import { bytesOf } from "./requests.js";

/**
 * A validator that implements [Standard Schema](https://standardschema.dev), such as one from Zod,
 * Valibot or ArkType. It always receives JSON, so a time is `z.coerce.date()` and not `z.date()`.
 */
export interface Schema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validated<Output> | Promise<Validated<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

type Validated<Output> =
  { readonly value: Output; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** What `JSON.stringify` omits from an object, and replaces with `null` elsewhere. */
type Omitted = undefined | void | symbol | Function;

/** The type of a `T` after it has been stored as JSON: a `Date` is a string, `void` is `null`. */
export type Jsonified<T> = unknown extends T
  ? T
  : T extends string | number | boolean | null
    ? T
    : T extends { toJSON(): infer Converted }
      ? Jsonified<Converted>
      : T extends Omitted
        ? null
        : T extends bigint
          ? never
          : JsonifiedObject<T>;

type JsonifiedObject<T> = T extends readonly (infer Item)[]
  ? // Mapping a list, unlike a tuple, would expand a recursive type without end.
    Item[] extends T
    ? Jsonified<Item>[]
    : { [Index in keyof T]: Jsonified<T[Index]> }
  : T extends ReadonlyMap<unknown, unknown> | ReadonlySet<unknown> | RegExp | ArrayBuffer
    ? Record<never, never>
    : T extends ArrayBufferView
      ? Record<string, number>
      : {
          [
            Name in keyof T as Name extends symbol
              ? never
              : T[Name] extends Function
                ? KeepAny<T[Name], Name>
                : Name
          ]: JsonifiedProperty<T[Name]>;
        };

/** `any` extends `Function` too, but a property of that type is not a method, and stays. */
type KeepAny<T, Name> = unknown extends T ? Name : never;
type JsonifiedProperty<T> = unknown extends T ? T : T extends Omitted ? undefined : Jsonified<T>;

/** Creates the error for a value that is not valid, from a description of the problem. */
export type Rejection = (problem: string) => Error;

/** Returns the schema's output for a JSON value. An absent value counts as `null`. */
export function decode<Output>(
  schema: Schema<unknown, Output> | undefined,
  json: unknown,
  reject: Rejection,
): Output | Promise<Output> {
  if (!schema) return (json ?? null) as Output;
  const unwrap = (validated: Validated<Output>) => {
    if (validated.issues) throw reject(validated.issues.map(describe).join("; "));
    return validated.value;
  };
  const validated = schema["~standard"].validate(json ?? null);
  return validated instanceof Promise ? validated.then(unwrap) : unwrap(validated);
}

/** Returns the value to send, after checking that its receiver will be able to decode it. */
export function encode(schema: Schema | undefined, value: unknown, reject: Rejection): unknown {
  // The client would send bytes as bytes, which `Jsonified` does not promise.
  if (!schema && !bytesOf(value)) return value;
  let json: unknown;
  try {
    json = JSON.parse(JSON.stringify(value) ?? "null");
  } catch (error) {
    throw reject((error as Error).message);
  }
  const decoded = decode(schema, json, reject);
  return decoded instanceof Promise ? decoded.then(() => json) : json;
}

function describe({ message, path = [] }: Issue): string {
  const field = path
    .map((segment) => String(typeof segment === "object" ? segment.key : segment))
    .join(".");
  return field ? `${field}: ${message}` : message;
}
