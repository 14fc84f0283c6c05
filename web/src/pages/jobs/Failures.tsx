import { useQuery } from "@tanstack/react-query";
import { call, urlOf } from "../../api/client";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { serverNow } from "../../lib/clock";
import { link, listLink, type QueryParams, route } from "../../lib/route";
import { DAY, HOUR } from "../../lib/time";
import { t } from "../../texts";
import { CauseTable } from "../../ui/CauseTable";
import { Filters } from "../../ui/Filters";
import { Card, EmptyState, Page } from "../../ui/Page";
import { PeriodLinks, usePeriod } from "../../ui/PeriodLinks";
import { QueryView } from "../../ui/QueryView";
import { DialogButton } from "../../ui/buttons";
import { BulkForm } from "../bulk/BulkForm";

const PERIODS = ["hour", "day", "all"] as const;
const PERIOD_MS = { hour: HOUR, day: DAY, all: undefined };
const FILTERS = [
  { name: "queue", label: t.queue, hiddenIfEmpty: true },
  { name: "error", label: t.failures.errorContains },
];

/** A retry skips failed child jobs. */
const hasRetryable = (group: Api["JobFailureGroup"]) => group.retrying > 0 || group.failed > group.failed_children;

export function FailurePage() {
  return (
    <Page title={t.failuresTitle}>
      <Failures queue={route.use().search.queue} />
    </Page>
  );
}

/** Failed and retrying jobs by cause. The period and the text filter are in the URL. */
export function Failures({ queue, groupsMax = Infinity }: { queue?: string; groupsMax?: number }) {
  const can = usePermissions();
  const period = usePeriod("failed", PERIODS);
  const { error } = route.use().search;
  // The result includes its filter, so that a retry covers the same period as the counts.
  const query = useQuery({
    queryKey: [urlOf("get /v1/jobs/failures", { queue, error }), period],
    async queryFn({ signal }) {
      const periodMs = PERIOD_MS[period];
      const failed_after = periodMs ? new Date(serverNow() - periodMs).toISOString() : undefined;
      const filter = { queue, error, failed_after };
      return { filter, ...(await call("get /v1/jobs/failures", filter, undefined, { signal })) };
    },
    refetchInterval: 15_000,
  });
  const { data } = query;
  const retryButton = (label: string, filter: QueryParams) =>
    can.change() && <DialogButton label={label} dialog={<BulkForm resource="jobs" only="retry" filter={filter} />} />;
  // Without `cause` or `failed_after`, a retry would skip the jobs that are retrying. So the period
  // "all" is sent as a time before any failure.
  const allFilter = { ...data?.filter, failed_after: data?.filter.failed_after ?? new Date(1).toISOString() };
  const groupFilter = ({ queue, handler, cause }: Api["JobFailureGroup"]) => ({
    ...data?.filter,
    queue,
    handler,
    cause,
  });
  return (
    <Card title={t.failures.byCause} actions={<PeriodLinks name="failed" periods={PERIODS} />}>
      <div className="heading">
        <Filters filters={FILTERS} />
        <div className="actions">
          {data && data.groups.length > groupsMax ? (
            <a href={listLink("failures", { queue, error, failed: period })}>
              {t.failures.causeCount(data.groups.length)}
            </a>
          ) : (
            data && (data.groups.some(hasRetryable) || !data.complete) && retryButton(t.failures.retryAll, allFilter)
          )}
        </div>
      </div>
      {data?.complete === false && <p className="notice warn">{t.failures.incomplete}</p>}
      <QueryView query={query}>
        {({ groups, complete }) => (
          <CauseTable
            key={`${queue} ${period} ${error}`}
            label={t.failures.byCause}
            rows={groups.slice(0, groupsMax)}
            rowKey={({ queue, handler, cause }) => JSON.stringify([queue, handler, cause])}
            complete={complete}
            count={(group) => t.failures.jobCount(group.failed, group.retrying)}
            href={(group) => listLink("jobs", groupFilter(group))}
            error={(group) => (
              <a className="error" href={link("jobs", group.example_id)}>
                {group.error || t.failures.noMessage}
              </a>
            )}
            source={[
              t.failures.source,
              ({ queue, handler }) => (
                <div className="wrap">
                  <a href={link("queues", queue)}>{queue}</a>
                  <div className="muted">{handler}</div>
                </div>
              ),
              2.2,
            ]}
            actionsWidth={1.1}
            actions={can.change() && ((group) => hasRetryable(group) && retryButton(t.retry, groupFilter(group)))}
            empty={complete && <EmptyState text={error ? t.noMatches : t.failures.none} />}
          />
        )}
      </QueryView>
    </Card>
  );
}
