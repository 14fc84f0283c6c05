import { t } from "../texts";
import { sum } from "./format";

export const MINUTE = 60_000;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

/** An RFC 3339 timestamp, or Unix milliseconds. */
type TimeValue = string | number;

export const millis = (at: TimeValue) => new Date(at).getTime();

// The Swedish locale formats dates as ISO 8601.
const formatIn = (timeZone?: string) =>
  new Intl.DateTimeFormat("sv", { timeZone, dateStyle: "short", timeStyle: "medium" });

// Formatters are slow to create, so cache them, including the one that detects the browser's zone.
const browserFormat = formatIn();
export const BROWSER_ZONE = browserFormat.resolvedOptions().timeZone;
const formats = new Map([[BROWSER_ZONE, browserFormat]]);

/** Formats a timestamp as local time in `timeZone`, such as `2027-03-28 03:30:00`. */
export function wallTime(at: TimeValue, timeZone: string): string {
  if (Number.isNaN(millis(at))) return String(at);
  const format = formats.get(timeZone) ?? formatIn(timeZone);
  formats.set(timeZone, format);
  return format.format(millis(at));
}

/**
 * Converts a `datetime-local` value in `timeZone` to a UTC timestamp. A time that DST repeats
 * resolves to the earlier one. A time that DST skips is shifted forward by the length of the gap.
 */
export function fromWallTime(wall: string, timeZone: string): string {
  const asUtc = (text: string) => Date.parse(text.replace(" ", "T") + "Z");
  const wallMsAt = (at: number) => asUtc(wallTime(at, timeZone));
  const targetWallMs = asUtc(wall);
  const usingOffsetAt = (at: number) => targetWallMs - (wallMsAt(at) - at);
  const [before, after] = [usingOffsetAt(targetWallMs - DAY), usingOffsetAt(targetWallMs + DAY)];
  return new Date(wallMsAt(before) !== targetWallMs && wallMsAt(after) === targetWallMs ? after : before).toISOString();
}

const UNITS = [
  [DAY, "d"],
  [HOUR, "h"],
  [MINUTE, "min"],
  [1000, "s"],
] as const;

/** Formats a duration in the largest unit that fits, such as "1.5 min". */
export function formatDuration(ms: number): string {
  const [size, unit] = UNITS.find(([size]) => ms >= size) ?? [1, "ms"];
  return `${Number((ms / size).toFixed(ms < 10 * size ? 1 : 0))} ${unit}`;
}

const UNIT_MS: Record<string, number> = { d: DAY, h: HOUR, m: MINUTE, s: 1000, ms: 1 };

/** Converts a duration in a response, such as `1m30s`, to milliseconds. */
export function parseDuration(duration: string | number): number {
  if (typeof duration === "number") return duration;
  return sum([...duration.matchAll(/(\d+)(ms|[dhms])/g)].map(([, count, unit]) => Number(count) * UNIT_MS[unit!]!));
}

export function relativeTime(at: TimeValue, now: number): string {
  const deltaMs = Math.trunc((millis(at) - now) / 1000) * 1000;
  if (deltaMs === 0) return t.now;
  return deltaMs > 0 ? t.fromNow(formatDuration(deltaMs)) : t.ago(formatDuration(-deltaMs));
}
