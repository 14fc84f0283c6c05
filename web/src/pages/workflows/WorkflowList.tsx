import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import { formatNumber } from "../../lib/format";
import { link } from "../../lib/route";
import { t } from "../../texts";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { DialogButton } from "../../ui/buttons";
import { StartRun, WorkflowForm } from "./forms";

export function WorkflowList() {
  const can = usePermissions();
  const query = useApi("get /v1/workflows", usePaging());
  return (
    <Page
      title={t.workflowsTitle}
      actions={can.create && <DialogButton primary label={t.createWorkflow} dialog={<WorkflowForm />} />}
    >
      <PagedTable
        label={t.workflowsTitle}
        query={query}
        rows={(page) => page.workflows}
        rowKey={(workflow) => workflow.name}
        columns={[
          [t.workflow, ({ name }) => <a href={link("workflows", name)}>{name}</a>, 3],
          [t.workflows.description, (workflow) => workflow.description, 5],
          [t.version, (workflow) => workflow.version, 1.5],
          [t.workflows.steps, (workflow) => formatNumber(workflow.step_count), 1.5],
          [t.changed, (workflow) => <Time at={workflow.created} />, 4.2],
        ]}
        actions={
          can.create &&
          ((workflow) => <DialogButton label={t.workflows.startRun} dialog={<StartRun workflow={workflow} />} />)
        }
        empty={<EmptyState text={t.workflows.none} command="boomtool workflow apply order.yaml" />}
      />
    </Page>
  );
}
