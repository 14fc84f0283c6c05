// Matches the items of a `callAll` to the children that an earlier attempt has started.
//
// The request that starts the children also stores a summary of the list, as the result of a step.
// The other SDKs use the same rules:
//
// 1. The list must keep its length, and its place among the calls with its name.
// 2. If it has the same payloads in any order, each gets the child that was started for it.
// 3. Otherwise payloads have changed, as by a timestamp or a new field. They are matched by
//    position, unless an unchanged payload has moved.
import { sortFields, utf8Length } from "./bytes.js";
import type { JobStep } from "./models.js";
import { type Rejection, stringify } from "./schema.js";

const NAME_BYTES_MAX = 128;

export interface ListSummary {
  /** The occurrence of the first call. */
  first: number;
  /** The hash of each payload. */
  items: string[];
}

export function summaryName(callName: string): string {
  const name = `${callName} (list)`;
  return utf8Length(name) <= NAME_BYTES_MAX ? name : `${hash(callName)} (list)`;
}

/** Takes the payloads as the handler has passed them, without the defaults of their schema. */
export function summarize(first: number, payloads: unknown[]): ListSummary {
  const values = payloads.map((payload): unknown => {
    try {
      return JSON.parse(sortFields(stringify(payload, (problem) => new Error(problem))));
    } catch {
      // A payload needs to be valid only when its child is started.
      return null;
    }
  });
  return { first, items: values.map(hash) };
}

/** Returns the index of each item's call, or throws what has changed. */
export function matchItems(
  stored: ListSummary | undefined,
  current: ListSummary,
  calls: (JobStep | undefined)[],
  reject: Rejection,
): number[] {
  const { items } = current;
  const positions = [...items.keys()];
  if (!stored && !calls.some(Boolean)) return positions;
  if (stored?.first !== current.first)
    throw reject("its children are mixed up with those of other calls with this name");
  if (stored.items.length !== items.length)
    throw reject(`its length was ${stored.items.length}, and is now ${items.length}`);
  const unused = new Map(stored.items.map((item) => [item, [] as number[]]));
  stored.items.forEach((item, index) => unused.get(item)!.push(index));
  const matches = items.map((item) => unused.get(item)?.shift() ?? -1);
  if (!matches.includes(-1)) return matches;
  if (items.some((item, index) => item !== stored.items[index] && unused.has(item)))
    throw reject("items have moved, and payloads have changed");
  return positions;
}

/** 48 bits of the hash cyrb53. Web Crypto is asynchronous, and slow for many small values. */
function hash(value: unknown): string {
  const text = JSON.stringify(value);
  let a = 0xdeadbeef;
  let b = 0x41c6ce57;
  for (let index = 0; index < text.length; index++) {
    a = Math.imul(a ^ text.charCodeAt(index), 2654435761);
    b = Math.imul(b ^ text.charCodeAt(index), 1597334677);
  }
  a = Math.imul(a ^ (a >>> 16), 2246822507) ^ Math.imul(b ^ (b >>> 13), 3266489909);
  b = Math.imul(b ^ (b >>> 16), 2246822507) ^ Math.imul(a ^ (a >>> 13), 3266489909);
  return ((b & 0xffff) * 2 ** 32 + (a >>> 0)).toString(16).padStart(12, "0");
}
