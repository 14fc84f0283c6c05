import type { Api } from "../api/types";
import { clock, viewerZone } from "../lib/clock";
import { relativeTime, wallTime } from "../lib/time";

/**
 * Displays a timestamp as both relative and local time. `brief` puts local time in the tooltip
 * only.
 */
export function Time({ at, brief }: { at?: Api["Timestamp"] | number | null; brief?: boolean }) {
  const now = clock.use();
  const zone = viewerZone.use();
  if (at == null) return <span className="muted">–</span>;
  const wall = wallTime(at, zone);
  return (
    <time dateTime={typeof at === "number" ? new Date(at).toISOString() : at} title={`${wall} ${zone}`}>
      <span>{relativeTime(at, now)}</span> {!brief && <small>{wall}</small>}
    </time>
  );
}
