import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import { figure } from "../../lib/format";
import { link } from "../../lib/route";
import { t } from "../../texts";
import { Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Time } from "../../ui/Time";
import { Open } from "../../ui/buttons";
import { StartRun, WorkflowForm } from "./forms";

export function WorkflowList() {
  const may = useRights();
  const query = useApi("get /v1/workflows", usePaging());
  return (
    <Page
      title={t.workflowsTitle}
      actions={may.register && <Open primary label={t.createWorkflow} dialog={<WorkflowForm />} />}
    >
      <Paged
        label={t.workflowsTitle}
        query={query}
        rows={(page) => page.workflows}
        rowKey={(workflow) => workflow.name}
        columns={[
          [t.workflow, ({ name }) => <a href={link("workflows", name)}>{name}</a>, 3],
          [t.workflows.description, (workflow) => workflow.description, 5],
          [t.version, (workflow) => workflow.version, 1.5],
          [t.workflows.steps, (workflow) => figure(workflow.step_count), 1.5],
          [t.changed, (workflow) => <Time at={workflow.created} />, 4.2],
        ]}
        actions={
          may.register &&
          ((workflow) => <Open label={t.workflows.startRun} dialog={<StartRun workflow={workflow} />} />)
        }
        empty={<Empty text={t.workflows.none} command="boomtool workflow apply order.yaml" />}
      />
    </Page>
  );
}
