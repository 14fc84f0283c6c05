import { hasStatus } from "../../api/client";
import { useApi } from "../../api/queries";
import { useRights, useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { labelTexts } from "../../lib/format";
import { listLink } from "../../lib/route";
import { t } from "../../texts";
import { Labels } from "../../ui/Labels";
import { Loaded, useLastError } from "../../ui/Loaded";
import { Meter } from "../../ui/Meter";
import { Card, Facts, Page } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { Open } from "../../ui/buttons";
import { PayloadCard } from "../../ui/payload";
import { ScheduleForm } from "../schedules/ScheduleForm";
import { NextRuns } from "../schedules/Upcoming";
import { ruleOf } from "../schedules/timetable";
import { Ledger } from "./Ledger";
import { isRecurring, TaskActions } from "./TaskActions";
import { Backfill, EditTask } from "./forms";

export function TaskPage({ id }: { id: string }) {
  const query = useApi("get /v1/tasks/{id}", { id }, { live: true });
  const ended = hasStatus(useLastError(query), 404);
  const task = ended ? undefined : query.data;
  return (
    <Page title={query.data?.name || id} state={task?.state} actions={task && <Actions task={task} />}>
      {ended ? (
        <p className="notice plain">{t.tasks.gone}</p>
      ) : (
        <Loaded query={query}>{(task) => <Details task={task} />}</Loaded>
      )}
      <Ledger id={id} />
    </Page>
  );
}

function Actions({ task }: { task: Api["Task"] }) {
  const may = useRights();
  // A schedule is put by name, and a name is its client's: anybody else would make a second one.
  const isOwnSchedule = useSession().client === task.client && task.schedule && may.register;
  return (
    may.change(task.client) && (
      <>
        <Open label={t.edit} dialog={isOwnSchedule ? <ScheduleForm task={task} /> : <EditTask task={task} />} />
        {isRecurring(task) && <Open label={t.tasks.backfill} dialog={<Backfill id={task.id} />} />}
        <TaskActions task={task} />
      </>
    )
  );
}

function Details({ task }: { task: Api["Task"] }) {
  return (
    <>
      <div className="columns">
        <Card title={t.details}>
          <Facts
            facts={[
              [t.id, <code>{task.id}</code>],
              [t.due, <Time at={task.due} />],
              [t.repeats, ruleOf(task)],
              [t.note, task.pause_note],
              [t.destination, task.callback?.url],
              [t.attempt, <Meter value={task.attempt} max={task.retry?.attempts} />],
              [t.tasks.lastFailure, task.last_failure?.text],
              [t.client, <a href={listLink("tasks", { client: task.client })}>{task.client}</a>],
              [t.labels, labelTexts(task.labels).length > 0 && <Labels page="tasks" labels={task.labels} />],
              [t.tasks.correlationId, task.correlation_id],
              [t.version, task.version],
            ]}
          />
        </Card>
        <PayloadCard of={task} />
      </div>
      {isRecurring(task) && <NextRuns id={task.id} />}
    </>
  );
}
