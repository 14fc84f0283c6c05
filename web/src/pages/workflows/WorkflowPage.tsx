import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { formatNumber } from "../../lib/format";
import { navigate, link, listLink, linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { QueryView } from "../../ui/QueryView";
import { Card, Code, EmptyState, DetailList, Page } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { ConfirmButton, DialogButton } from "../../ui/buttons";
import { Graph } from "./Graph";
import { StartRun, WorkflowForm } from "./forms";

const WHOLE_DEFINITION_STEPS_MAX = 200;

export function WorkflowPage({ id: name }: { id: string }) {
  const query = useApi(
    "get /v1/workflows/{name}",
    { name, version: Number(route.use().search.version) || undefined },
    { pollMs: false },
  );
  return (
    <Page title={name} actions={query.data && <Actions workflow={query.data} />}>
      <QueryView query={query}>
        {(workflow) => (
          <>
            <Graph nodes={workflow.graph ?? []} />
            <div className="columns">
              <Card title={t.details}>
                <DetailList
                  items={[
                    [t.workflows.description, workflow.description],
                    [t.version, <Versions {...workflow} />],
                    [t.workflows.steps, formatNumber(workflow.step_count)],
                    [t.workflows.startedBy, workflow.events.join(", ")],
                    [t.client, workflow.client],
                    [t.changed, <Time at={workflow.created} />],
                  ]}
                />
              </Card>
              <Definition workflow={workflow} />
            </div>
          </>
        )}
      </QueryView>
    </Page>
  );
}

function Versions({ version, latest_version }: Api["Workflow"]) {
  return (
    <span className="actions">
      {version}
      {version > 1 && <a href={linkWithParams({ version: version - 1 })}>{t.workflows.older}</a>}
      {version < latest_version && <a href={linkWithParams({ version: version + 1 })}>{t.workflows.newer}</a>}
    </span>
  );
}

/** Displays the selected step's definition, or the whole definition unless it is too large. */
function Definition({ workflow }: { workflow: Api["Workflow"] }) {
  const { step } = route.use().search;
  const definition = workflow.definition as { steps?: { id: string; compensate?: unknown }[]; finally?: unknown };
  const find = (stepId?: string) => definition.steps?.find(({ id }) => id === stepId);
  const compensates = workflow.graph?.find(({ id }) => id === step)?.compensates;
  const stepDefinition =
    step === "finally" ? definition.finally : compensates ? find(compensates)?.compensate : find(step);
  return (
    <Card
      title={t.workflows.definition}
      actions={step && <a href={linkWithParams({ step: undefined })}>{t.workflows.allSteps}</a>}
    >
      {stepDefinition || workflow.step_count <= WHOLE_DEFINITION_STEPS_MAX ? (
        <Code value={stepDefinition ?? definition} />
      ) : (
        <EmptyState text={t.workflows.selectStep} />
      )}
    </Card>
  );
}

function Actions({ workflow }: { workflow: Api["Workflow"] }) {
  const can = usePermissions();
  const { name } = workflow;
  async function remove() {
    await call("delete /v1/workflows/{name}", { name });
    navigate(link("workflows"));
    return t.deleted;
  }
  return (
    <>
      <a className="button" href={listLink("runs", { workflow: name })}>
        {t.workflows.showRuns}
      </a>
      {can.change(workflow.client) && can.create && (
        <DialogButton label={t.edit} dialog={<WorkflowForm workflow={workflow} />} />
      )}
      {can.change(workflow.client) && (
        <ConfirmButton danger label={t.delete} question={t.workflows.deleteQuestion(name)} run={remove} />
      )}
      {can.create && <DialogButton primary label={t.workflows.startRun} dialog={<StartRun workflow={workflow} />} />}
    </>
  );
}
