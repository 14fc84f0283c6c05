import { useDeferredValue } from "react";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import { viewerZone } from "../../lib/clock";
import { navigate, linkWithParams, route } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { closeDialog } from "../../ui/Dialog";
import { Filters } from "../../ui/Filters";
import { FormDialog } from "../../ui/FormDialog";
import { ItemLink } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { DialogButton } from "../../ui/buttons";
import { Target } from "../../ui/callback";
import { TimeField } from "../../ui/fields";
import { BulkButton } from "../bulk/BulkForm";
import { TaskActions } from "./TaskActions";
import { TASK_FILTERS, useTaskFilter } from "./filter";
import { CreateTask } from "./forms";

export function TaskList() {
  const can = usePermissions();
  const filter = useTaskFilter();
  const query = useApi("get /v1/tasks", { ...filter, ...usePaging(), at: route.use().search.at }, { live: true });
  // Jumping needs a list that is sorted by due time.
  const mayJumpToTime =
    !filter.name && !filter.name_prefix && !filter.name_part && !filter.key && !filter.finished && !isFinished(filter);
  return (
    <Page
      title={t.tasksTitle}
      actions={
        <>
          <TaskCount listLoaded={query.isSuccess} />
          {mayJumpToTime && <DialogButton label={t.tasks.jumpToTime} dialog={<JumpToTime />} />}
          <BulkButton resource="tasks" filter={filter} />
          {can.create && <DialogButton primary label={t.createTask} dialog={<CreateTask />} />}
        </>
      }
    >
      <Filters filters={TASK_FILTERS} />
      <PagedTable
        label={t.tasksTitle}
        query={query}
        rows={(page) => page.tasks}
        rowKey={(task) => task.id}
        columns={[
          [t.task, (task) => <ItemLink page="tasks" item={task} />, 3.6],
          [t.state, (task) => <Badge state={task.state} />, 2.2],
          [t.tasks.dueOrEnded, (task) => <Time at={task.ended ?? task.due} />, 4.2],
          [t.target, (task) => <Target of={task} />, 3.4],
          [t.labels, (task) => <Labels page="tasks" labels={task.labels} />, 2.3],
        ]}
        actions={can.change() && ((task) => <TaskActions task={task} />)}
        empty={
          <EmptyState
            text={t.tasks.none}
            command="boomtool task create 'hello' --delay 1m --callback tcp://127.0.0.1:9000"
          />
        }
      />
    </Page>
  );
}

/**
 * Counting is far more expensive for the server than listing a page, so the request waits until the
 * rows have rendered. This is a separate component so that the result does not rerender them.
 */
function TaskCount({ listLoaded }: { listLoaded: boolean }) {
  const filter = useTaskFilter();
  // The server counts only unfinished tasks.
  const enabled = useDeferredValue(listLoaded) && listLoaded && !filter.finished && !isFinished(filter);
  const total = useApi("get /v1/tasks/count", filter, { pollMs: 15_000, enabled }).data;
  return (
    <span className="total">{total && t.tasks.unfinishedCount(t.accuracy[total.accuracy] ?? "", total.count)}</span>
  );
}

function JumpToTime() {
  async function submit(values: FormValues) {
    closeDialog();
    navigate(linkWithParams({ at: values.timestamp("at") }));
  }
  return (
    <FormDialog title={t.tasks.jumpToTime} submit={submit}>
      <TimeField label={t.due} name="at" initial={Date.now()} hint={viewerZone.use()} required />
    </FormDialog>
  );
}
