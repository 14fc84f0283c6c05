import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { type Filter, Filters } from "../../ui/Filters";
import { ItemLink } from "../../ui/ItemLink";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { DialogButton } from "../../ui/buttons";
import { itemFilters, useItemFilter } from "../../ui/itemFilter";
import { BulkButton } from "../bulk/BulkForm";
import { JobActions, jobState } from "./JobActions";
import { CreateJob } from "./forms";

const FILTERS: Filter[] = [
  ...itemFilters(["scheduled", "queued", "running", "waiting", "retrying"]),
  { name: "queue", label: t.queue },
  { name: "worker_id", label: t.jobs.worker },
  { name: "task", label: t.task, hiddenIfEmpty: true },
];

export function JobList() {
  const can = usePermissions();
  const { queue, worker_id, task } = route.use().search;
  const filter = { ...useItemFilter<Api["JobState"]>(), queue, worker_id, task };
  const query = useApi("get /v1/jobs", { ...filter, ...usePaging() }, { pollMs: 2000 });
  return (
    <Page
      title={t.jobsTitle}
      actions={
        <>
          <BulkButton resource="jobs" filter={filter} />
          {can.create && <DialogButton primary label={t.createJob} dialog={<CreateJob />} />}
        </>
      }
    >
      <Filters filters={FILTERS} />
      <PagedTable
        label={t.jobsTitle}
        query={query}
        rows={(page) => page.jobs}
        rowKey={(job) => job.id}
        columns={[
          [t.job, (job) => <ItemLink page="jobs" item={job} />, 3],
          [t.state, (job) => <Badge state={jobState(job)} />, 2.2],
          [t.queue, ({ queue }) => <a href={linkWithParams({ queue })}>{queue}</a>, 1.6],
          [
            t.jobs.handler,
            ({ handler, command, container }) =>
              handler ?? <code>{command ? [command].flat().join(" ") : container?.image}</code>,
          ],
          [t.attempt, (job) => job.last_attempt && t.valueOfMax(String(job.attempt), String(job.attempts_max)), 1.4],
          [t.created, (job) => <Time brief at={job.created} />, 1.9],
          [t.duration, (job) => <Elapsed {...job.last_attempt} />, 1.4],
          [t.error, (job) => job.last_attempt?.error, 3.8],
        ]}
        actionsWidth={1.8}
        actions={(job) => <JobActions job={job} />}
        empty={<EmptyState text={t.jobs.noJobs} command="boomtool job create --follow --shell 'uname -a'" />}
      />
    </Page>
  );
}
