import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { formatNumber } from "../../lib/format";
import { serverNow } from "../../lib/clock";
import { link, listLink } from "../../lib/route";
import { formatDuration, millis } from "../../lib/time";
import { t } from "../../texts";
import { Card } from "../../ui/Page";
import { ErrorNotice, QueryView, useLastError } from "../../ui/QueryView";
import { Table } from "../../ui/Table";
import { Tile } from "../../ui/Tile";
import { QUEUE_COLUMNS } from "../queues/QueueList";
import { formatCount, JOB_COUNTS, type JobCount } from "../queues/counts";
import { useApprovalCount } from "../workflows/approvals";

const QUEUES_MAX = 5;

/** Totals of jobs, workers and pending approvals. */
export function WorkTiles() {
  const queues = useApi("get /v1/queues", {});
  const workers = useApi("get /v1/workers", { limit: 1000 }, { pollMs: 10_000 });
  const approvals = useApprovalCount();
  const waiting = useApi("get /v1/jobs", { state: "waiting", limit: 100 }, { pollMs: 10_000 }).data;
  const awaitingSignal = waiting?.jobs.filter((job) => job.waiting_on?.reason === "signal").length;
  const queueWaitsMs = queues.data?.queues.map(({ oldest }) => (oldest ? serverNow() - millis(oldest) : 0));
  const jobCount = (count: JobCount) => queues.data && formatCount(count, queues.data.queues);
  const { backlog, notDue, running, failed } = JOB_COUNTS;
  const dead = workers.data?.workers.filter(({ state }) => state === "dead").length ?? 0;
  const alive = workers.data && formatNumber(workers.data.workers.length - dead) + (workers.data.next ? "+" : "");
  return (
    <>
      <div className="tiles" aria-busy={queues.isPending || workers.isPending}>
        <Tile
          title={t.overview.jobBacklog}
          href={link("queues")}
          value={jobCount(backlog)}
          note={queues.data && t.overview.notDue(jobCount(notDue)!)}
        />
        <Tile
          title={t.overview.longestWait}
          href={link("queues")}
          value={queueWaitsMs && formatDuration(Math.max(0, ...queueWaitsMs))}
        />
        <Tile title={t.overview.runningJobs} href={listLink("jobs", { state: "running" })} value={jobCount(running)} />
        <Tile
          title={t.overview.failedJobs}
          href={listLink("failures", { failed: "all" })}
          value={jobCount(failed)}
          tone={queues.data && jobCount(failed) !== "0" && "bad"}
        />
        <Tile
          title={t.workers}
          href={link("workers")}
          value={alive}
          note={dead > 0 && <span className="badge bad">{t.overview.deadWorkers(dead)}</span>}
        />
        {Boolean(awaitingSignal) && (
          <Tile
            title={t.overview.awaitingSignal}
            href={listLink("jobs", { state: "waiting" })}
            value={`${awaitingSignal}${waiting?.next ? "+" : ""}`}
          />
        )}
        {approvals && <Tile title={t.overview.yourApprovals} href={link("approvals")} value={approvals} tone="warn" />}
      </div>
      <ErrorNotice error={useLastError(workers)} />
    </>
  );
}

/** The queues with the most due, running and failed jobs. */
export function BusiestQueues() {
  const query = useApi("get /v1/queues", {});
  const load = ({ counts }: Api["Queue"]) => counts.due + counts.running + counts.failed;
  return (
    <QueryView query={query}>
      {({ queues }) =>
        queues.length > 0 && (
          <Card
            title={t.overview.busiestQueues}
            actions={<a href={link("queues")}>{t.overview.queueCount(queues.length)}</a>}
          >
            <Table
              label={t.overview.busiestQueues}
              rows={[...queues].sort((a, b) => load(b) - load(a)).slice(0, QUEUES_MAX)}
              rowKey={(queue) => queue.name}
              columns={QUEUE_COLUMNS}
            />
          </Card>
        )
      }
    </QueryView>
  );
}
