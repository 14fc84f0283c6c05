import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { formatBytes, formatNumber, humanize } from "../../lib/format";
import { listLink } from "../../lib/route";
import { t } from "../../texts";
import { Card, DetailList, EmptyState, Page } from "../../ui/Page";
import { QueryView } from "../../ui/QueryView";
import { Tile } from "../../ui/Tile";
import { Time } from "../../ui/Time";
import { Failures } from "../jobs/Failures";
import { WorkerTable } from "../jobs/WorkerList";
import { QueueCharts } from "./QueueCharts";
import { QueueKeys } from "./QueueKeys";
import { QueueActions } from "./QueueList";
import { countLink, formatCount, JOB_COUNTS, queueState } from "./counts";

const CAUSES_MAX = 5;

export function QueuePage({ id: name }: { id: string }) {
  const can = usePermissions();
  const query = useApi("get /v1/queues/{name}", { name }, { pollMs: 2000 });
  const { backlog, notDue, running, succeeded, failed } = JOB_COUNTS;
  return (
    <Page
      title={name}
      state={query.data && queueState(query.data)}
      actions={
        <>
          <a className="button" href={listLink("jobs", { queue: name })}>
            {t.queuePage.showJobs}
          </a>
          {query.data && can.operate && <QueueActions queue={query.data} />}
        </>
      }
    >
      <QueryView query={query}>
        {(queue) => (
          <>
            <WorkerWarning queue={queue} />
            <div className="tiles">
              {[backlog, notDue, running, succeeded, failed].map((count) => (
                <Tile
                  key={count.title}
                  title={count.title}
                  href={countLink(count, name)}
                  value={formatCount(count, [queue])}
                  note={
                    count === backlog &&
                    queue.oldest && (
                      <>
                        {t.queuePage.oldest} <Time brief at={queue.oldest} />
                      </>
                    )
                  }
                />
              ))}
            </div>
            <QueueCharts name={name} />
            {can.viewAll && <QueueKeys queue={queue} />}
            <Failures queue={name} groupsMax={CAUSES_MAX} />
            <Card title={t.workers}>
              <WorkerTable queue={name} empty={<EmptyState text={t.queuePage.noWorkers} />} />
            </Card>
            <Settings queue={queue} />
          </>
        )}
      </QueryView>
    </Page>
  );
}

function WorkerWarning({ queue }: { queue: Api["Queue"] }) {
  const handlers = queue.missing_handlers ?? [];
  const hasNoWorker = queueState(queue) === "no_worker";
  if (!hasNoWorker && handlers.length === 0) return null;
  return (
    <div className="notice warn">
      <strong>{hasNoWorker ? t.queuePage.noWorkers : t.queuePage.missingHandlers(handlers)}</strong>
      <p>{hasNoWorker ? t.queuePage.noWorkerAdvice : t.queuePage.missingHandlerAdvice}</p>
    </div>
  );
}

function Settings({ queue: { settings } }: { queue: Api["Queue"] }) {
  const limit = (value?: number | null) => (value ? formatNumber(value) : t.noLimit);
  const rate = (value?: number | null) => (value ? t.queuePage.rateLimit(value, settings.rate_period) : t.noLimit);
  const { retry } = settings;
  return (
    <div className="columns settings">
      <Card title={t.destinations.limits}>
        <DetailList
          items={[
            [t.jobs.pendingJobsMax, limit(settings.max_length)],
            [t.queuePage.runningMax, limit(settings.concurrency)],
            [t.jobs.runningPerKeyMax, limit(settings.concurrency_per_key)],
            [t.rateLimit, rate(settings.rate_limit)],
            [t.queuePage.rateLimitPerKey, rate(settings.rate_limit_per_key)],
            [t.queuePage.ordered, settings.ordered ? t.access.yes : t.access.no],
          ]}
        />
      </Card>
      <Card title={t.queuePage.settings}>
        <DetailList
          items={[
            [t.attempts, retry?.attempts ?? t.default],
            [t.jobs.lease, settings.lease],
            [t.queuePage.onWorkerDead, humanize(settings.on_worker_dead ?? "")],
            [t.jobs.retention, t.queuePage.retentionOf(settings.keep, formatBytes(settings.keep_bytes ?? 0))],
            [t.queuePage.priorities, settings.priorities],
            [t.queuePage.partitions, settings.partitions],
            [t.tasks.deadLetterCopies, settings.dead_letters],
          ]}
        />
      </Card>
    </div>
  );
}
