import type { Api } from "../api/types";
import { clock } from "../lib/clock";
import { duration, millis } from "../lib/time";

/** How long something took, or has taken so far. */
export function Took({ started, ended }: { started?: Api["Instant"] | null; ended?: Api["Instant"] | null }) {
  const now = clock.use();
  return started ? duration(Math.max(0, millis(ended ?? now) - millis(started))) : null;
}
