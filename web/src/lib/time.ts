import type { Api } from "../api/types";
import { t } from "../texts";

export const MINUTE = 60_000;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

export const millis = (at: Api["Instant"]) => new Date(at).getTime();

// Swedish dates are those of ISO 8601.
const formatIn = (timeZone?: string) =>
  new Intl.DateTimeFormat("sv", { timeZone, dateStyle: "short", timeStyle: "medium" });

// A format is slow to make, so the one that tells the browser's zone is kept.
const ownFormat = formatIn();
export const OWN_ZONE = ownFormat.resolvedOptions().timeZone;
const formats = new Map([[OWN_ZONE, ownFormat]]);

/** What clocks show in a zone, like `2027-03-28 03:30:00`. */
export function wallTime(at: Api["Instant"], timeZone: string): string {
  if (Number.isNaN(millis(at))) return String(at);
  const format = formats.get(timeZone) ?? formatIn(timeZone);
  formats.set(timeZone, format);
  return format.format(millis(at));
}

/** The instant of a `datetime-local` value in a zone: the first of two, and the shifted one in a gap. */
export function fromWallTime(wall: string, timeZone: string): string {
  const asUtc = (text: string) => Date.parse(text.replace(" ", "T") + "Z");
  const shown = (at: number) => asUtc(wallTime(at, timeZone));
  const wanted = asUtc(wall);
  const byOffsetAt = (at: number) => wanted - (shown(at) - at);
  const [before, after] = [byOffsetAt(wanted - DAY), byOffsetAt(wanted + DAY)];
  return new Date(shown(before) !== wanted && shown(after) === wanted ? after : before).toISOString();
}

const UNITS = [
  [DAY, "d"],
  [HOUR, "h"],
  [MINUTE, "min"],
  [1000, "s"],
] as const;

/** Milliseconds in the largest unit that fits. */
export function duration(ms: number): string {
  const [size, unit] = UNITS.find(([size]) => ms >= size) ?? [1, "ms"];
  return `${Number((ms / size).toFixed(ms < 10 * size ? 1 : 0))} ${unit}`;
}

export function relativeTime(at: Api["Instant"], now: number): string {
  const ahead = Math.trunc((millis(at) - now) / 1000) * 1000;
  if (ahead === 0) return t.now;
  return ahead > 0 ? t.ahead(duration(ahead)) : t.ago(duration(-ahead));
}
