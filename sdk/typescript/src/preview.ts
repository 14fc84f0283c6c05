// Previews of a schedule's upcoming due times.
import type { components } from "./openapi.js";
import { parseTime } from "./types.js";

type Wire = components["schemas"];

/** A time that a timetable matches. */
export interface PreviewedTime {
  due: Date;
  /** RFC 3339 timestamp with the UTC offset of the timetable's zone. */
  local: string;
  /** Like `local`, but in the `viewerZone` of the request. */
  viewerLocal: string | undefined;
  /** Time zone abbreviation, such as `CEST`. */
  abbreviation: string;
  /**
   * Set if a daylight saving transition affects this time:
   *
   * - `shifted`: the transition skips the local time, so it was moved to the end of the gap.
   * - `first`, `second`: the local time occurs twice, and this is its first or second instance.
   * - `offset_changed`: the UTC offset differs from that of the previous due time.
   */
  dst: string | undefined;
  /**
   * The rule that excludes this time, if any: `cron:`, `schedule:` or `dates:`, followed by the
   * expression or name.
   */
  excludedBy: string | undefined;
  /** How long the timetable's `spread` delays this occurrence. */
  spread: string | undefined;
}

export function parsePreviewedTime(wire: Wire["PreviewedTime"]): PreviewedTime {
  return {
    due: parseTime(wire.due),
    local: wire.local,
    viewerLocal: wire.viewer_local ?? undefined,
    abbreviation: wire.abbreviation,
    dst: wire.dst ?? undefined,
    excludedBy: wire.excluded_by ?? undefined,
    spread: wire.spread ?? undefined,
  };
}

/** The upcoming due times of a schedule. */
export interface Preview {
  /** The due times, after exclusions. */
  times: Date[];
  /** Details of each matched time, including the excluded ones. */
  instants: PreviewedTime[];
  /** Human-readable description of the timetable. */
  explanation: string | undefined;
  zone: string | undefined;
  /** Version of the time zone data. */
  zonesVersion: string | undefined;
}

export function parsePreview(wire: Wire["NextTimes"]): Preview {
  return {
    times: wire.times.map(parseTime),
    instants: (wire.instants ?? []).map(parsePreviewedTime),
    explanation: wire.explanation ?? undefined,
    zone: wire.zone ?? undefined,
    zonesVersion: wire.zones_version ?? undefined,
  };
}
