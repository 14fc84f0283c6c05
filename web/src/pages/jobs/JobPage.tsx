import { useApi, useRefetchOnChange } from "../../api/queries";
import type { Api } from "../../api/types";
import { formatLabels } from "../../lib/format";
import { listLink, linkWithParams, route } from "../../lib/route";
import { isUnstarted } from "../../lib/states";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { ItemLink, titleOf } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { QueryView } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";
import { Card, Code, Collapsible, EmptyState, DetailList, Page } from "../../ui/Page";
import { Table } from "../../ui/Table";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { RescheduleButton } from "../../ui/itemForm";
import { PayloadCard } from "../../ui/payload";
import { JobActions, jobState } from "./JobActions";
import { LogView } from "./LogView";

export function JobPage({ id }: { id: string }) {
  const query = useApi("get /v1/jobs/{id}", { id }, { pollMs: 1000 });
  const job = query.data;
  return (
    <Page
      title={job ? titleOf(job) : id}
      state={job && jobState(job)}
      actions={
        job && (
          <>
            {job.may_control && isUnstarted(job) && !job.last_attempt && !job.task && (
              <RescheduleButton resource="jobs" id={job.id} />
            )}
            <JobActions job={job} />
          </>
        )
      }
    >
      <QueryView query={query}>
        {(job) => (
          <>
            <div className="columns">
              <Card title={t.details}>
                <DetailList
                  items={[
                    [t.id, <code>{job.id}</code>],
                    [t.key, job.key],
                    [t.queue, <a href={listLink("jobs", { queue: job.queue })}>{job.queue}</a>],
                    [t.jobs.command, job.command && <code>{[job.command].flat().join(" ")}</code>],
                    [t.jobs.handler, job.handler],
                    [t.jobs.image, job.container?.image],
                    [t.run, job.run && <ItemLink page="runs" item={{ id: job.run }} />],
                    [t.task, job.task && !job.run && <ItemLink page="tasks" item={{ id: job.task }} />],
                    [t.created, <Time at={job.created} />],
                    [t.due, job.due && !job.ended && job.state !== "running" && <Time at={job.due} />],
                    [t.ended, job.ended && <Time at={job.ended} />],
                    [t.attempt, <Meter value={job.attempt} max={job.attempts_max} />],
                    [t.client, job.client],
                    [t.labels, formatLabels(job.labels).length > 0 && <Labels page="jobs" labels={job.labels} />],
                    [t.jobs.progress, job.progress != null && <Code value={job.progress} />],
                    [t.jobs.result, job.last_attempt?.result != null && <Code value={job.last_attempt.result} />],
                  ]}
                />
              </Card>
              <PayloadCard source={job} />
            </div>
            {job.last_attempt ? (
              <JobAttempts id={job.id} last={job.last_attempt} />
            ) : (
              job.state === "queued" && <EmptyState text={t.jobs.notStarted} command="boomerang-worker --allow-shell" />
            )}
          </>
        )}
      </QueryView>
    </Page>
  );
}

/** Lists the attempts, followed by the log of the selected one. */
function JobAttempts({ id, last }: { id: string; last: Api["JobAttempt"] }) {
  const query = useApi("get /v1/jobs/{id}/attempts", { id }, { pollMs: false });
  // Earlier attempts no longer change. The last one comes from the job, so the two always agree.
  useRefetchOnChange(query, last.claim);
  const attempts = [last, ...(query.data?.attempts ?? []).filter(({ claim }) => claim < last.claim)];
  const selectedClaim = Number(route.use().search.claim);
  const selected = attempts.find(({ claim }) => claim === selectedClaim) ?? last;
  return (
    <QueryView query={query}>
      {() => (
        <>
          <Card title={t.attempts}>
            <Table
              label={t.attempts}
              rows={attempts}
              rowKey={(row) => row.claim}
              columns={[
                [t.attempt, (row) => row.attempt, 1.4],
                [t.state, (row) => <Badge state={row.state} />, 2.2],
                [t.jobs.worker, (row) => row.worker_id],
                [t.started, (row) => <Time at={row.started} />, 4.2],
                [t.duration, (row) => <Elapsed {...row} />, 1.5],
                [t.jobs.exitCode, (row) => row.exit_code, 1.5],
                [t.error, (row) => <span className="wrap">{row.error}</span>, 5],
                [t.jobs.log, ({ claim }) => <a href={linkWithParams({ claim })}>{t.jobs.showLog}</a>, 1.5],
              ]}
              expansion={(row) =>
                row.stack && <Collapsible title={t.jobs.stack} text={row.stack} open={row === last} />
              }
            />
          </Card>
          <LogView key={selected.claim} id={id} claim={selected.claim} attempt={selected.attempt} />
        </>
      )}
    </QueryView>
  );
}
