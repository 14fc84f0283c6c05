import type { Api } from "../../api/types";
import { formatNumber, sum } from "../../lib/format";
import { listLink } from "../../lib/route";
import { t } from "../../texts";

export interface JobCount {
  title: string;
  read: (counts: Api["QueueCounts"]) => number;
  /** The state that lists these jobs. Jobs that are not due have several. */
  state?: Api["JobState"];
  /** Whether it derives from `due`, which the server may estimate. */
  usesDue?: boolean;
}

export const JOB_COUNTS = {
  backlog: { title: t.queuePage.backlog, read: ({ due }) => due, state: "queued", usesDue: true },
  notDue: { title: t.queuePage.notDue, read: ({ pending, due }) => Math.max(0, pending - due), usesDue: true },
  running: { title: t.jobs.running, read: ({ running }) => running, state: "running" },
  succeeded: { title: t.jobs.succeeded, read: ({ succeeded }) => succeeded, state: "succeeded" },
  failed: { title: t.failed, read: ({ failed }) => failed, state: "failed" },
  cancelled: { title: t.queuePage.cancelled, read: ({ cancelled }) => cancelled, state: "cancelled" },
} satisfies Record<string, JobCount>;

/** The total of `queues`, with a tilde if it is an estimate. */
export function formatCount({ read, usesDue }: JobCount, queues: Api["Queue"][]) {
  const isEstimate = usesDue && queues.some(({ counts }) => counts.due_estimated);
  return (isEstimate ? "~" : "") + formatNumber(sum(queues.map(({ counts }) => read(counts))));
}

export const countLink = ({ state }: JobCount, queue?: string) => state && listLink("jobs", { queue, state });

export function queueState({ settings, counts, workers, missing_handlers }: Api["Queue"]) {
  if (settings.paused) return "paused";
  // A running job shows that there is a worker, even if it has not registered.
  if (workers === 0 && counts.pending > 0 && counts.running === 0) return "no_worker";
  return missing_handlers?.length ? "no_handler" : "active";
}
