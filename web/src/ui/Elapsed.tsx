import type { Api } from "../api/types";
import { clock } from "../lib/clock";
import { formatDuration, millis } from "../lib/time";

/** The duration from `started` to `ended`, or to the current time if `ended` is not set. */
export function Elapsed({ started, ended }: { started?: Api["Timestamp"] | null; ended?: Api["Timestamp"] | null }) {
  const now = clock.use();
  return started ? formatDuration(Math.max(0, millis(ended ?? now) - millis(started))) : null;
}
