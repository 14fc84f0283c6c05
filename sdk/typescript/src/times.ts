/** A duration by its parts, such as `{ minutes: 5 }`. A `Temporal.Duration` is accepted too. */
export interface DurationLike {
  readonly weeks?: number;
  /** A day is always 24 hours. */
  readonly days?: number;
  readonly hours?: number;
  readonly minutes?: number;
  readonly seconds?: number;
  readonly milliseconds?: number;
  readonly microseconds?: number;
  readonly nanoseconds?: number;
}

/** A string with a unit, such as `"90s"`, `"1h30m"` or `"3 days"`, or a `DurationLike`. */
export type Duration = string | DurationLike;

/** A point in time: a `Date` or an RFC 3339 string. */
export type Instant = Date | string;

/** The units, largest first. The first of the `names` is used for output. */
const UNITS = [
  { field: "weeks", names: ["w", "week", "weeks"], ms: 604_800_000 },
  { field: "days", names: ["d", "day", "days"], ms: 86_400_000 },
  { field: "hours", names: ["h", "hour", "hours"], ms: 3_600_000 },
  { field: "minutes", names: ["m", "min", "minute", "minutes"], ms: 60_000 },
  { field: "seconds", names: ["s", "sec", "second", "seconds"], ms: 1_000 },
  { field: "milliseconds", names: ["ms", "millisecond", "milliseconds"], ms: 1 },
] as const;
const DURATION = new RegExp(
  `^${UNITS.map(({ names }) => `(?:(\\d+) *(?:${names.join("|")}) *)?`).join("")}$`,
);
const FIELD_MS = new Map<string, number>([
  ...UNITS.map(({ field, ms }) => [field, ms] as const),
  ["microseconds", 1e-3],
  ["nanoseconds", 1e-6],
]);

/** Converts a duration to milliseconds. Errors refer to it as `option`. */
export function toMillis(duration: Duration, option = "duration"): number {
  if (typeof duration === "string") {
    const match = DURATION.exec(duration.trim());
    if (!match?.[0])
      throw new RangeError(
        `${option}: "${duration}" is not a duration with a unit, ` +
          `such as "90s", "1h30m" or "3 days"`,
      );
    return UNITS.reduce((sum, { ms }, index) => sum + Number(match[index + 1] ?? 0) * ms, 0);
  }
  if (typeof duration === "number") {
    throw new TypeError(
      `${option}: ${duration} has no unit; ` +
        `pass a string such as "90s" or "250ms", or { milliseconds: ${duration} }`,
    );
  }
  // Read the fields by name, because those of a `Temporal.Duration` are getters on its prototype.
  const parts = Object(duration) as Record<string, number | undefined>;
  if (parts["years"] || parts["months"])
    throw new RangeError(`${option}: years and months have no fixed length; use days`);
  const fields = [...FIELD_MS].filter(([field]) => parts[field] !== undefined);
  const hasUnknownField = Object.keys(parts).some(
    (field) => !FIELD_MS.has(field) && !["years", "months"].includes(field),
  );
  if (
    !fields.length ||
    hasUnknownField ||
    !fields.every(([field]) => Number.isFinite(parts[field]))
  ) {
    throw new TypeError(
      `${option} is not a duration; ` +
        `pass a string such as "90s", or an object such as { minutes: 1, seconds: 30 }`,
    );
  }
  return fields.reduce((sum, [field, ms]) => sum + parts[field]! * ms, 0);
}

/**
 * Formats a duration, rounding up to a millisecond so that no task is due early. The server
 * validates strings, because one in a workflow may be a reference.
 */
export function durationToWire(duration: Duration, option: string): string {
  if (typeof duration === "string") return duration;
  const total = Math.ceil(toMillis(duration, option));
  if (total < 0) throw new RangeError(`${option} must not be negative`);
  const unit = UNITS.find(({ ms }) => total % ms === 0)!;
  return total ? `${total / unit.ms}${unit.names[0]}` : "0s";
}

/**
 * Parses a timestamp in a response. A worker parses four for each job, so the server's usual form,
 * `2030-01-31T08:00:00.250Z`, avoids the slower general parser of `Date`.
 */
export function parseTime(text: string): Date {
  if (text?.length !== 24 || text[23] !== "Z") return new Date(text);
  const digit = (index: number) => text.charCodeAt(index) - 48;
  const pair = (index: number) => digit(index) * 10 + digit(index + 1);
  return new Date(
    Date.UTC(
      pair(0) * 100 + pair(2),
      pair(5) - 1,
      pair(8),
      pair(11),
      pair(14),
      pair(17),
      pair(20) * 10 + digit(22),
    ),
  );
}
