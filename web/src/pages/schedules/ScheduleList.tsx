import { useApi } from "../../api/queries";
import { usePermissions, useSession } from "../../api/session";
import { link } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { QueryView } from "../../ui/QueryView";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { DialogButton } from "../../ui/buttons";
import { Target } from "../../ui/callback";
import { TaskActions } from "../tasks/TaskActions";
import { TaskPage } from "../tasks/TaskPage";
import { TASK_FILTERS, useTaskFilter } from "../tasks/filter";
import { ScheduleForm } from "./ScheduleForm";
import { describeTimetable } from "./timetable";

export function ScheduleList() {
  const can = usePermissions();
  const { client } = useSession();
  const query = useApi("get /v1/schedules", { ...useTaskFilter(), ...usePaging() }, { live: true });
  return (
    <Page
      title={t.schedulesTitle}
      actions={can.create && <DialogButton primary label={t.createSchedule} dialog={<ScheduleForm />} />}
    >
      <Filters filters={TASK_FILTERS.filter(({ name }) => name !== "key")} />
      <PagedTable
        label={t.schedulesTitle}
        query={query}
        rows={(page) => page.schedules}
        rowKey={(schedule) => schedule.id}
        columns={[
          [
            t.schedule,
            (schedule) => (
              <a href={schedule.client === client ? link("schedules", schedule.name) : link("tasks", schedule.id)}>
                {schedule.name}
              </a>
            ),
            3,
          ],
          [
            t.state,
            (schedule) => (
              <span title={schedule.pause_note}>
                <Badge state={schedule.state} />
              </span>
            ),
          ],
          [t.repeats, (schedule) => <code>{describeTimetable(schedule)}</code>, 3.6],
          [t.schedules.nextDueTime, (schedule) => <Time at={schedule.due} />, 4.2],
          [t.target, (schedule) => <Target of={schedule} />, 3.2],
        ]}
        actions={
          can.change() && ((schedule) => <TaskActions task={{ ...schedule, schedule: true, timetable: schedule }} />)
        }
        actionsWidth={3.2}
        empty={
          <EmptyState
            text={t.schedules.none}
            command="boomtool schedule next --cron '0 9 * * MON-FRI' --zone Europe/Berlin"
          />
        }
      />
    </Page>
  );
}

/** Resolves a schedule name to its current task and renders that task's page. */
export function SchedulePage({ id: name }: { id: string }) {
  const query = useApi("get /v1/schedules/{name}", { name });
  return query.data ? (
    <TaskPage id={query.data.id} />
  ) : (
    <Page title={name}>
      <QueryView query={query}>{() => null}</QueryView>
    </Page>
  );
}
