// Rejects unknown options. Plain JavaScript has no compiler to catch a misspelled one, and ignoring
// it can do damage: `{ dry_run: true }` would make the change.

/** The names of an object's options. An option that has options itself maps to their names. */
export interface OptionNames {
  readonly [name: string]: OptionNames | true;
}

/**
 * Returns `options`, or throws a `TypeError` if it has a property that is not `known`. Every public
 * function calls this for each of its option objects, before it does anything else.
 */
export function checkOptions<T extends object>(
  options: T,
  ...known: readonly ((keyof T & string) | OptionNames)[]
): T {
  if (typeof options !== "object" || options === null)
    throw new TypeError(`expected an object with options, but got ${String(options)}`);
  checkNames(options, known, "");
  return options;
}

function checkNames(options: object, known: readonly (string | OptionNames)[], path: string): void {
  for (const name in options) {
    const nested = lookUp(name, known);
    if (!nested) {
      const names = known.flatMap((entry) =>
        typeof entry === "string" ? entry : Object.keys(entry),
      );
      throw new TypeError(
        `unknown option "${path}${name}"; the options are: ${names.sort().join(", ") || "none"}`,
      );
    }
    if (nested === true) continue;
    const value = (options as Record<string, unknown>)[name];
    if (typeof value === "object" && value !== null) checkNames(value, [nested], `${path}${name}.`);
  }
}

function lookUp(
  name: string,
  known: readonly (string | OptionNames)[],
): OptionNames | true | undefined {
  for (const entry of known) {
    if (entry === name) return true;
    if (typeof entry !== "string" && Object.hasOwn(entry, name)) return entry[name];
  }
  return undefined;
}

/** Returns a copy of `source` with only these properties, except for those that are `undefined`. */
export function pick<T extends object, Name extends keyof T>(
  source: T,
  names: readonly Name[],
): Pick<T, Name> {
  const picked = {} as Pick<T, Name>;
  for (const name of names) if (source[name] !== undefined) picked[name] = source[name];
  return picked;
}
