// The coming instants of a schedule.
import type { components } from "./openapi.js";
import { millisecondsOf } from "./times.js";
import { instant, maybe } from "./types.js";

type Wire = components["schemas"];

/** An instant that a timetable names. */
export interface PreviewedInstant {
  due: Date;
  /** RFC 3339 with the offset of the timetable's zone. */
  local: string;
  viewerLocal: string | undefined;
  abbreviation: string;
  /** `shifted`, `first`, `second` or `offset_changed`, if a change of the clocks concerns it. */
  dst: string | undefined;
  excludedBy: string | undefined;
  /** How much later it starts, in milliseconds. */
  spread: number | undefined;
}

export function previewedInstant(wire: Wire["PreviewedInstant"]): PreviewedInstant {
  return {
    due: instant(wire.due),
    local: wire.local,
    viewerLocal: wire.viewer_local ?? undefined,
    abbreviation: wire.abbreviation,
    dst: wire.dst ?? undefined,
    excludedBy: wire.excluded_by ?? undefined,
    spread: maybe(wire.spread, millisecondsOf),
  };
}

/** The next instants of a schedule. One without a timetable has only `times`. */
export interface Preview {
  /** Those that are due. */
  times: Date[];
  /** The same with details, and the excluded ones among them. */
  instants: PreviewedInstant[];
  /** The timetable in words. */
  explanation: string | undefined;
  zone: string | undefined;
  zonesVersion: string | undefined;
}

export function preview(wire: Wire["NextTimes"]): Preview {
  return {
    times: wire.times.map(instant),
    instants: (wire.instants ?? []).map(previewedInstant),
    explanation: wire.explanation ?? undefined,
    zone: wire.zone ?? undefined,
    zonesVersion: wire.zones_version ?? undefined,
  };
}
