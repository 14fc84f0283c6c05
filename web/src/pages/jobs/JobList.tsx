import { useState } from "react";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { link, linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { type Filter, Filters } from "../../ui/Filters";
import { ItemLink } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { DialogButton } from "../../ui/buttons";
import { itemFilters, useItemFilter } from "../../ui/itemFilter";
import { BulkButton } from "../bulk/BulkForm";
import { countLink, formatCount, JOB_COUNTS, type JobCount } from "../queues/counts";
import { ChildCounts } from "./ChildCounts";
import { JobActions, jobState } from "./JobActions";
import { isRetryable, RetrySelected } from "./RetrySelected";
import { CreateJob } from "./forms";

/** The filters whose values go to the server unchanged. */
const JOB_FILTERS: Filter[] = [
  { name: "queue", label: t.queue },
  { name: "handler", label: t.jobs.handler },
  { name: "concurrency_key", label: t.workflows.concurrencyKey },
  { name: "error", label: t.failures.errorContains },
  { name: "worker_id", label: t.jobs.worker },
  { name: "failed_after", label: t.deadLetters.failedAfter, time: true },
  { name: "created_after", label: t.jobs.createdAfter, time: true },
  { name: "created_before", label: t.jobs.createdBefore, time: true },
  { name: "cause", label: t.failures.cause, hiddenIfEmpty: true },
  { name: "task", label: t.task, hiddenIfEmpty: true },
  { name: "parent", label: t.jobs.parent, hiddenIfEmpty: true },
];
const COMMON_FILTERS = ["key", "label", "state", "queue"];
const FILTERS = [...itemFilters(["scheduled", "queued", "running", "waiting", "retrying"]), ...JOB_FILTERS].map(
  (filter) => ({ ...filter, folded: !filter.hiddenIfEmpty && !COMMON_FILTERS.includes(filter.name) }),
);
/**
 * Child jobs stay hidden unless another filter than these is set. A child tends to match these when
 * its parent does, so children would crowd their parents out.
 */
const INHERITED_FILTERS = ["label", "client", "created_after", "created_before"];

export function JobList() {
  const can = usePermissions();
  const { search } = route.use();
  const hidesChildren =
    !search.children && FILTERS.every(({ name }) => !search[name] || INHERITED_FILTERS.includes(name));
  const filter = {
    top_level: hidesChildren || undefined,
    ...useItemFilter<Api["JobState"]>(),
    ...Object.fromEntries(JOB_FILTERS.map(({ name }) => [name, search[name]])),
  };
  const query = useApi("get /v1/jobs", { ...filter, ...usePaging() }, { pollMs: 2000 });
  const [checked, setChecked] = useState<string[]>([]);
  const selectable = (query.data?.jobs ?? []).filter(isRetryable).map((job) => job.id);
  const selected = selectable.filter((id) => checked.includes(id));
  const uncheck = (id: string) => setChecked((ids) => ids.filter((other) => other !== id));
  return (
    <Page
      title={t.jobsTitle}
      actions={
        <>
          {selected.length > 0 && (
            <DialogButton
              label={t.jobs.retrySelected(selected.length)}
              dialog={<RetrySelected ids={selected} onRetried={uncheck} />}
            />
          )}
          <BulkButton resource="jobs" filter={filter} />
          {can.create && <DialogButton primary label={t.createJob} dialog={<CreateJob />} />}
        </>
      }
    >
      <StateCounts queue={search.queue} state={search.state} />
      <Filters filters={FILTERS} />
      {hidesChildren && query.data?.jobs.some((job) => job.children) && (
        <p>
          <a href={linkWithParams({ children: "shown" })}>{t.jobs.showChildren}</a>
        </p>
      )}
      <PagedTable
        label={t.jobsTitle}
        query={query}
        rows={(page) => page.jobs}
        rowKey={(job) => job.id}
        selection={selectable.length > 0 && { selectable, selected, onChange: setChecked }}
        columns={[
          [t.job, (job) => <ItemLink page="jobs" item={job} />, 3.2],
          [t.state, (job) => <Badge state={jobState(job)} />, 2.1],
          [t.queue, ({ queue }) => <a href={link("queues", queue)}>{queue}</a>, 1.6],
          [
            t.jobs.handler,
            ({ handler, command, container }) =>
              handler ?? <code>{command ? [command].flat().join(" ") : container?.image}</code>,
          ],
          [t.labels, (job) => <Labels page="jobs" labels={job.labels} />, 2.5],
          [t.attempt, (job) => job.last_attempt && t.valueOfMax(String(job.attempt), String(job.attempts_max)), 1.4],
          [t.tasks.dueOrEnded, (job) => <Time brief at={job.ended ?? job.due ?? job.created} />, 2],
          [t.duration, (job) => <Elapsed {...job.last_attempt} />, 1.4],
        ]}
        expansion={(job) => {
          const error = job.failure?.error ?? job.last_attempt?.error;
          return (
            (error || job.children) && (
              <>
                {error && <div className="error">{error}</div>}
                <ChildCounts job={job} />
              </>
            )
          );
        }}
        actionsWidth={1.8}
        actions={(job) => <JobActions job={job} />}
        empty={<EmptyState text={t.jobs.noJobs} command="boomtool job create --follow --shell 'uname -a'" />}
      />
    </Page>
  );
}

/** The totals of one queue or of all. The server does not count by the list's other filters. */
function StateCounts({ queue, state }: { queue?: string; state?: string }) {
  const queues = useApi("get /v1/queues", {}).data?.queues.filter(({ name }) => !queue || name === queue);
  return (
    <div className="tabs">
      <small>{t.jobs.countsOf(queue)}</small>
      {Object.values<JobCount>(JOB_COUNTS).map((count) => (
        <a key={count.title} href={countLink(count, queue)} aria-current={Boolean(state) && count.state === state}>
          {count.title} <strong>{queues ? formatCount(count, queues) : "–"}</strong>
        </a>
      ))}
    </div>
  );
}
