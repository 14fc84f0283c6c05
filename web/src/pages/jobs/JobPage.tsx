import { useState } from "react";
import { useApi, useRefetchOnChange } from "../../api/queries";
import type { Api } from "../../api/types";
import { formatLabels } from "../../lib/format";
import { link, linkWithParams, route } from "../../lib/route";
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
import { Waiting } from "../../ui/Waiting";
import { RescheduleButton } from "../../ui/itemForm";
import { PayloadCard } from "../../ui/payload";
import { ChildCounts } from "./ChildCounts";
import { JobActions, jobState } from "./JobActions";
import { JobTimeline } from "./JobTimeline";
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
            <Waiting
              cause={job.waiting_on}
              item={{ ...job, resource: "jobs", title: titleOf(job), mayControl: job.may_control }}
              error={job.state === "retrying" ? job.last_attempt?.error : undefined}
              attempt={job.attempt}
              attemptsMax={job.attempts_max}
            />
            <div className="columns">
              <Card title={t.details}>
                <DetailList
                  items={[
                    [t.id, <code>{job.id}</code>],
                    [t.key, job.key],
                    [t.queue, <a href={link("queues", job.queue)}>{job.queue}</a>],
                    [t.workflows.concurrencyKey, job.concurrency_key],
                    [t.jobs.command, job.command && <code>{[job.command].flat().join(" ")}</code>],
                    [t.jobs.handler, job.handler],
                    [t.jobs.failureHandler, job.failure_handler],
                    [t.jobs.failureOf, job.failure_of && <ItemLink page="jobs" item={{ id: job.failure_of.job_id }} />],
                    [t.jobs.image, job.container?.image],
                    [t.run, job.run && <ItemLink page="runs" item={{ id: job.run }} />],
                    [t.jobs.parent, job.parent && <ItemLink page="jobs" item={{ id: job.parent }} />],
                    [t.jobs.children, job.children && <ChildCounts job={job} />],
                    [t.task, job.task && !job.run && <ItemLink page="tasks" item={{ id: job.task }} />],
                    [t.created, <Time at={job.created} />],
                    [
                      t.due,
                      job.due && !job.ended && job.state !== "running" && job.state !== "waiting" && (
                        <Time at={job.due} />
                      ),
                    ],
                    [t.ended, job.ended && <Time at={job.ended} />],
                    [t.cancelledBy, job.cancelled_by],
                    [t.error, job.state === "failed" && job.failure?.error],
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
              <JobAttempts job={job} last={job.last_attempt} />
            ) : (
              job.command &&
              job.waiting_on?.reason === "no_worker" && (
                <EmptyState text={t.jobs.notStarted} command="boomerang-worker --allow-shell" />
              )
            )}
          </>
        )}
      </QueryView>
    </Page>
  );
}

/** Shows the timeline of a job that has steps, the attempts, and the log of the selected one. */
function JobAttempts({ job, last }: { job: Api["Job"]; last: Api["JobAttempt"] }) {
  const { id } = job;
  const query = useApi("get /v1/jobs/{id}/attempts", { id }, { pollMs: false });
  // Earlier attempts no longer change. The last one comes from the job, so the two always agree.
  useRefetchOnChange(query, last.claim);
  const attempts = [last, ...(query.data?.attempts ?? []).filter(({ claim }) => claim < last.claim)];
  const selectedClaim = Number(route.use().search.claim);
  const selected = attempts.find(({ claim }) => claim === selectedClaim) ?? last;
  // A suspension uses no attempt, but has a log of its own.
  const [showsSuspensions, setShowsSuspensions] = useState(false);
  const rows = attempts.filter(({ state }) => state !== "suspended" || showsSuspensions);
  return (
    <QueryView query={query}>
      {() => (
        <>
          {job.step_count > 0 && <JobTimeline job={job} attempts={attempts} />}
          <Card
            title={t.attempts}
            actions={
              rows.length < attempts.length && (
                <button onClick={() => setShowsSuspensions(true)}>
                  {t.jobs.showSuspensions(attempts.length - rows.length)}
                </button>
              )
            }
          >
            <Table
              label={t.attempts}
              rows={rows}
              empty={<EmptyState text={t.jobs.onlySuspensions} />}
              rowKey={(row) => row.claim}
              columns={[
                [t.attempt, (row) => row.state !== "suspended" && row.attempt, 1.4],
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
