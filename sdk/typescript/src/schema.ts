// Payloads and results travel as JSON. This module validates them, and rejects a value that would
// not arrive as it was sent.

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

/** The type in which a `T` arrives: `void` and `undefined` become `null`. */
export type Received<T> = unknown extends T ? T : T extends void ? null : T;

/** Replaces with `never` each part of `T` that JSON cannot hold, such as a method of a `Date`. */
type Json<T> = unknown extends T
  ? T
  : T extends string | number | boolean | null | void
    ? T
    : T extends bigint | symbol | Function
      ? never
      : T extends readonly (infer Item)[]
        ? readonly Json<Exclude<Item, void>>[]
        : { [Name in keyof T]: Json<T[Name]> };

/** Requires the schema `Option` in an options object, unless `T` is JSON. */
export type SchemaUnlessJson<T, Option extends string> = NoInfer<
  [T] extends [Json<T>] ? unknown : Record<Option, Schema<any, any>>
>;

/** Creates the error for a value that is not valid, from a description of the problem. */
export type Rejection = (problem: string) => Error;

type Path = PropertyKey[];

const UNSAFE_NUMBER = "a number beyond 2^53 can lose digits in JavaScript; send it as a string";

/**
 * Returns the schema's output for a JSON value. An absent value counts as `null`. `undefined` is
 * sent as `null`, so a schema that rejects `null` gets `undefined` instead.
 */
export function decode<Output>(
  schema: Schema<unknown, Output> | undefined,
  json: unknown,
  reject: Rejection,
  mayBeUndefined = json === null || json === undefined,
): Output | Promise<Output> {
  // `JSON.parse` has already rounded such a number, so it is unknown which one was sent.
  const path = findUnsafeNumber(json);
  if (path) throw reject(describe({ message: UNSAFE_NUMBER, path }));
  if (!schema) return (json ?? null) as Output;
  const validate = (
    value: unknown,
    onIssues: (issues: readonly Issue[]) => Output | Promise<Output>,
  ) => {
    const unwrap = (result: Validated<Output>) =>
      result.issues ? onIssues(result.issues) : result.value;
    const validated = schema["~standard"].validate(value);
    return validated instanceof Promise ? validated.then(unwrap) : unwrap(validated);
  };
  return validate(json ?? null, (issues) => {
    const fail = () => {
      throw reject(issues.map(describe).join("; "));
    };
    return mayBeUndefined ? validate(undefined, fail) : fail();
  });
}

/** Returns a copy of `value`, which must be JSON or `undefined`. */
export function toJson(value: unknown, reject: Rejection): unknown {
  if (value === undefined) return value;
  const json: unknown = JSON.parse(stringify(value, reject));
  compare(value, json, [], reject);
  return json;
}

/**
 * Returns the JSON to send, after checking what its receiver will get. The schema must restore each
 * part that is not JSON. It may add defaults and transform the rest. A field that it ignores is an
 * error, or is removed if `dropsUnread` is set.
 */
export async function encode(
  schema: Schema | undefined,
  value: unknown,
  reject: Rejection,
  { dropsUnread = false } = {},
): Promise<unknown> {
  if (!schema) return toJson(value, reject);
  const text = stringify(value, reject);
  const received = await decode(schema, JSON.parse(text), reject, value === undefined);
  const missing = new Map<Path, unknown>();
  if (value !== undefined) compare(value, received, [], reject, missing);
  if (!missing.size) return withDefaults(schema, text, received);
  const unread = await findUnread(schema, JSON.parse(text), [...missing.keys()]);
  const json: unknown = JSON.parse(text);
  for (const [path, part] of missing) {
    const message = "the schema would drop this field; declare it or remove it";
    if (!unread.has(path)) compare(part, undefined, path, reject);
    else if (dropsUnread) delete holderOf(json, path)[path.at(-1)!];
    else throw reject(describe({ message, path }));
  }
  return withDefaults(schema, JSON.stringify(json), received);
}

/**
 * Parses `text`, and adds the fields that the schema has added to `received`. Otherwise each
 * attempt would compute them again. Adds none unless the schema accepts them as input, with the
 * same result.
 */
async function withDefaults(schema: Schema, text: string, received: unknown): Promise<unknown> {
  const json: unknown = JSON.parse(text);
  const added: Path[] = [];
  addMissing(json, received, [], added);
  if (!added.length) return json;
  try {
    const completed = stringify(json, (problem) => new Error(problem));
    const again = await schema["~standard"].validate(JSON.parse(completed));
    const isSame = !again.issues && isEqual(again.value, received);
    if (isSame && !(await findUnread(schema, JSON.parse(completed), added)).size)
      return JSON.parse(completed);
  } catch {
    // The added fields are the output of a transformation.
  }
  return JSON.parse(text);
}

function addMissing(json: any, received: any, path: Path, added: Path[]): void {
  const type = typeOf(json);
  if ((type !== "object" && type !== "array") || typeOf(received) !== type) return;
  for (const [name, value] of Object.entries(received)) {
    if (Object.hasOwn(json, name)) addMissing(json[name], value, [...path, name], added);
    else if (type === "object" && value !== undefined) {
      json[name] = value;
      added.push([...path, name]);
    }
  }
}

/** A `bigint` becomes a string, which a schema can convert back. */
export function stringify(value: unknown, reject: Rejection): string {
  try {
    return JSON.stringify(value) ?? "null";
  } catch {
    // A replacer is slow, so most values do without it.
  }
  try {
    return JSON.stringify(value, (_, part) => (typeof part === "bigint" ? String(part) : part));
  } catch (error) {
    throw reject((error as Error).message);
  }
}

/**
 * Throws if a part of `sent` is not JSON and differs in `received`. If `missing` is given, it
 * gets the fields that `received` lacks, unchecked. An `undefined` field counts as absent.
 */
function compare(
  sent: any,
  received: any,
  path: Path,
  reject: Rejection,
  missing?: Map<Path, unknown>,
): void {
  const fail = (message: string) => reject(describe({ message, path }));
  const type = typeOf(sent);
  if (type === "string") {
    if (/\p{Surrogate}/u.test(sent)) throw fail("the string has an unpaired surrogate");
  } else if (type === "number") {
    if (Math.abs(sent) > Number.MAX_SAFE_INTEGER) throw fail(UNSAFE_NUMBER);
  } else if (type === "object" || type === "array") {
    const keys = keysOf(sent);
    // Holes in an array have no keys. After its items come its properties, which JSON drops.
    const names = type === "array" ? [...sent.keys(), ...keys.slice(sent.length)] : keys;
    for (const name of names) {
      if (sent[name] === undefined && typeof name !== "number") continue;
      path.push(name);
      if (typeof name !== (type === "array" ? "number" : "string"))
        throw fail("JSON has no such property");
      if (/\p{Surrogate}/u.test(name as string)) throw fail("the name has an unpaired surrogate");
      if (
        missing &&
        type === "object" &&
        typeOf(received) === type &&
        !Object.hasOwn(received, name)
      )
        missing.set([...path], sent[name]);
      else compare(sent[name], received?.[name], path, reject, missing);
      path.pop();
    }
  } else if (type !== "boolean" && type !== "null" && !isEqual(sent, received)) {
    throw fail(`${type} is not a JSON value; convert it, or declare a schema that restores it`);
  }
}

/** Names a value's type, or its class. `NaN` and the infinities are types of their own. */
function typeOf(value: unknown): string {
  if (value === null || (typeof value === "number" && !Number.isFinite(value)))
    return String(value);
  if (typeof value !== "object") return typeof value;
  const prototype = Object.getPrototypeOf(value);
  // These checks also work for the values of another realm, such as those of a Jest test.
  if (Array.isArray(prototype) && Array.isArray(value)) return "array";
  if (!prototype || (!Object.getPrototypeOf(prototype) && Object.hasOwn(prototype, "valueOf")))
    return "object";
  return `an instance of ${prototype.constructor?.name || "a class"}`;
}

function keysOf(value: object): PropertyKey[] {
  const isEnumerable = (name: symbol) => Object.prototype.propertyIsEnumerable.call(value, name);
  return [...Object.keys(value), ...Object.getOwnPropertySymbols(value).filter(isEnumerable)];
}

/** Compares classes, properties, and the contents that `toJSON` or an iterator reveals. */
export function isEqual(a: any, b: any): boolean {
  if (typeOf(a) !== typeOf(b)) return false;
  if (typeof a !== "object" || a === null) return a === b || Object.is(a, b);
  const contents = (value: any) =>
    (typeof value.toJSON === "function" ? value.toJSON() : null) ??
    (Symbol.iterator in value && !Array.isArray(value) ? [...value] : null);
  return (
    [...keysOf(a), ...keysOf(b)].every((name) => isEqual(a[name], b[name])) &&
    isEqual(contents(a), contents(b))
  );
}

/** Returns the object that has the field at `path`. */
function holderOf(json: any, path: Path): any {
  return path.slice(0, -1).reduce((value, name) => value[name], json);
}

/** Returns the fields that the schema does not read. One that it renames is read. */
async function findUnread(schema: Schema, json: any, paths: Path[]): Promise<Set<Path>> {
  const unread = new Set(paths);
  for (const path of paths) {
    const holder = holderOf(json, path);
    const value: unknown = holder[path.at(-1)!];
    const get = () => (unread.delete(path), value);
    Object.defineProperty(holder, path.at(-1)!, { get, set() {}, enumerable: true });
  }
  await schema["~standard"].validate(json);
  return unread;
}

function findUnsafeNumber(json: any): Path | undefined {
  if (typeof json === "number") return Math.abs(json) > Number.MAX_SAFE_INTEGER ? [] : undefined;
  if (typeof json !== "object" || ArrayBuffer.isView(json)) return undefined;
  for (const name in json) {
    const path = findUnsafeNumber(json[name]);
    if (path) return [name, ...path];
  }
  return undefined;
}

function describe({ message, path = [] }: Issue): string {
  const field = path
    .map((segment) => String(typeof segment === "object" ? segment.key : segment))
    .join(".");
  return field ? `${field}: ${message}` : message;
}
