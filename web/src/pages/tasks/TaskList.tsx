import { useDeferredValue } from "react";
import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import { viewerZone } from "../../lib/clock";
import { go, link, refined, route } from "../../lib/route";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { closeDialog } from "../../ui/Dialog";
import { Filters } from "../../ui/Filters";
import { FormDialog } from "../../ui/FormDialog";
import { Labels } from "../../ui/Labels";
import { Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Time } from "../../ui/Time";
import { Open } from "../../ui/buttons";
import { TimeField } from "../../ui/fields";
import { BulkForm } from "./BulkForm";
import { TaskActions } from "./TaskActions";
import { TASK_FILTERS, useTaskFilter } from "./filter";
import { RegisterTask } from "./forms";

export function TaskList() {
  const may = useRights();
  const filter = useTaskFilter();
  const query = useApi("get /v1/tasks", { ...filter, ...usePaging(), at: route.use().search.at }, { live: true });
  return (
    <Page
      title={t.tasksTitle}
      actions={
        <>
          <Total isListed={query.isSuccess} />
          {!filter.name && !filter.name_part && <Open label={t.tasks.jumpToTime} dialog={<Jump />} />}
          {may.change() && <Open label={t.tasks.changeAll} dialog={<BulkForm filter={filter} />} />}
          {may.register && <Open primary label={t.registerTask} dialog={<RegisterTask />} />}
        </>
      }
    >
      <Filters filters={TASK_FILTERS} />
      <Paged
        label={t.tasksTitle}
        query={query}
        rows={(page) => page.tasks}
        rowKey={(task) => task.id}
        columns={[
          [t.task, (task) => <a href={link("tasks", task.id)}>{task.name || <code>{task.id}</code>}</a>, 3.6],
          [t.state, (task) => <Badge state={task.state} />],
          [t.due, (task) => <Time at={task.due} />, 4.2],
          [t.destination, (task) => task.callback?.url, 3.4],
          [t.labels, (task) => <Labels page="tasks" labels={task.labels} />, 2.3],
        ]}
        actions={may.change() && ((task) => <TaskActions task={task} />)}
        empty={
          <Empty text={t.tasks.none} command="boomtool task register 'hello' --in 1m --callback tcp://127.0.0.1:9000" />
        }
      />
    </Page>
  );
}

/** The count costs the nodes far more than the page, so it is asked for once the rows are drawn, and does not draw them again. */
function Total({ isListed }: { isListed: boolean }) {
  const enabled = useDeferredValue(isListed) && isListed;
  const total = useApi("get /v1/tasks/count", useTaskFilter(), { every: 15_000, enabled }).data;
  return <span className="total">{total && t.taskCount(t.accuracy[total.accuracy] ?? "", total.count)}</span>;
}

function Jump() {
  async function submit(values: Values) {
    closeDialog();
    go(refined({ at: values.instant("at") }));
  }
  return (
    <FormDialog title={t.tasks.jumpToTime} submit={submit}>
      <TimeField label={t.due} name="at" initial={Date.now()} hint={viewerZone.use()} required />
    </FormDialog>
  );
}
