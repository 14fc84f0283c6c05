import { hasStatus } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions, useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { formatLabels } from "../../lib/format";
import { listLink } from "../../lib/route";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { titleOf } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { QueryView, useLastError } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";
import { Card, DetailList, Page } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { Waiting } from "../../ui/Waiting";
import { DialogButton } from "../../ui/buttons";
import { Target } from "../../ui/callback";
import { PayloadCard } from "../../ui/payload";
import { EditSchedule } from "../schedules/ScheduleForm";
import { NextDueTimes } from "../schedules/DueTimes";
import { describeTimetable } from "../schedules/timetable";
import { TaskAttempts } from "./TaskAttempts";
import { TaskHistory } from "./TaskHistory";
import { isRecurring, TaskActions } from "./TaskActions";
import { Backfill, EditTask } from "./forms";

export function TaskPage({ id }: { id: string }) {
  const query = useApi("get /v1/tasks/{id}", { id }, { live: true });
  const notFound = hasStatus(useLastError(query), 404);
  const task = notFound ? undefined : query.data;
  return (
    <Page title={query.data ? titleOf(query.data) : id} state={task?.state} actions={task && <Actions task={task} />}>
      {notFound ? (
        <p className="notice plain">{t.tasks.notRetained}</p>
      ) : (
        <QueryView query={query}>{(task) => <Details task={task} />}</QueryView>
      )}
      {task && <TaskAttempts task={task} />}
      <TaskHistory id={id} />
    </Page>
  );
}

function Actions({ task }: { task: Api["Task"] }) {
  const can = usePermissions();
  const { client } = useSession();
  if (isFinished(task)) return <TaskActions task={task} />;
  // Schedules are saved by name, and names are scoped to a client. If another client used the
  // schedule form, it would create a second schedule.
  const isOwnSchedule = client === task.client && task.schedule && can.create;
  return (
    can.change(task.client) && (
      <>
        <DialogButton
          label={t.edit}
          dialog={isOwnSchedule ? <EditSchedule name={task.name!} /> : <EditTask task={task} />}
        />
        {isRecurring(task) && <DialogButton label={t.tasks.backfill} dialog={<Backfill id={task.id} />} />}
        <TaskActions task={task} />
      </>
    )
  );
}

function Details({ task }: { task: Api["Task"] }) {
  const { id, state } = task;
  const mayControl = usePermissions().change(task.client);
  return (
    <>
      <Waiting
        cause={task.waiting_on}
        item={{ resource: "tasks", id, title: titleOf(task), state, isRecurring: isRecurring(task), mayControl }}
        error={task.attempt > 1 ? task.last_failure?.error : undefined}
        attempt={task.attempt}
        attemptsMax={task.retry?.attempts}
      />
      <div className="columns">
        <Card title={t.details}>
          <DetailList
            items={[
              [t.id, <code>{task.id}</code>],
              [t.key, task.key],
              [t.created, <Time at={task.created} />],
              [t.due, task.due && <Time at={task.due} />],
              [t.ended, task.ended && <Time at={task.ended} />],
              [t.cancelledBy, task.cancelled_by],
              [t.repeats, describeTimetable(task.timetable ?? { every: task.every })],
              [t.note, task.pause_note],
              [t.target, (task.callback || task.job) && <Target of={task} />],
              [t.headers, task.callback?.header_names?.join(", ")],
              [t.jobs.command, task.job?.command && <code>{[task.job.command].flat().join(" ")}</code>],
              [t.tasks.deadLetterCopies, task.dead_letters],
              [t.attempt, task.attempt > 0 && <Meter value={task.attempt} max={task.retry?.attempts} />],
              [t.tasks.lastFailure, task.last_failure?.error],
              [t.client, <a href={listLink("tasks", { client: task.client })}>{task.client}</a>],
              [t.labels, formatLabels(task.labels).length > 0 && <Labels page="tasks" labels={task.labels} />],
              [t.tasks.correlationId, task.correlation_id],
              [t.version, !isFinished(task) && task.version],
            ]}
          />
        </Card>
        <PayloadCard
          source={task.job ?? task}
          emptyText={
            task.state === "failed"
              ? t.tasks.payloadInDeadLetter
              : isFinished(task)
                ? t.tasks.payloadDropped
                : undefined
          }
        />
      </div>
      {isRecurring(task) && !isFinished(task) && <NextDueTimes id={task.id} />}
    </>
  );
}
