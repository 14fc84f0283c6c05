import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import type { Api } from "../../api/types";
import { figure } from "../../lib/format";
import { go, link, listLink, refined, route } from "../../lib/route";
import { t } from "../../texts";
import { Loaded } from "../../ui/Loaded";
import { Card, Code, Empty, Facts, Page } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { Confirm, Open } from "../../ui/buttons";
import { Graph } from "./Graph";
import { StartRun, WorkflowForm } from "./forms";

export function WorkflowPage({ id: name }: { id: string }) {
  const query = useApi(
    "get /v1/workflows/{name}",
    { name, version: Number(route.use().search.version) || undefined },
    { every: false },
  );
  return (
    <Page title={name} actions={query.data && <Actions workflow={query.data} />}>
      <Loaded query={query}>
        {(workflow) => (
          <>
            <Graph nodes={workflow.graph ?? []} />
            <div className="columns">
              <Card title={t.details}>
                <Facts
                  facts={[
                    [t.workflows.description, workflow.description],
                    [t.version, <Versions {...workflow} />],
                    [t.workflows.steps, figure(workflow.step_count)],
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
      </Loaded>
    </Page>
  );
}

function Versions({ version, latest_version }: Api["Workflow"]) {
  return (
    <span className="actions">
      {version}
      {version > 1 && <a href={refined({ version: version - 1 })}>{t.workflows.older}</a>}
      {version < latest_version && <a href={refined({ version: version + 1 })}>{t.workflows.newer}</a>}
    </span>
  );
}

/** The text of the chosen step, or of the whole workflow if that is short enough to read. */
function Definition({ workflow }: { workflow: Api["Workflow"] }) {
  const { step } = route.use().search;
  const whole = workflow.definition as { steps?: { id: string }[]; finally?: unknown };
  const part = step === "finally" ? whole.finally : whole.steps?.find(({ id }) => id === step);
  return (
    <Card
      title={t.workflows.definition}
      actions={step && <a href={refined({ step: undefined })}>{t.workflows.allSteps}</a>}
    >
      {part || workflow.step_count <= 200 ? <Code value={part ?? whole} /> : <Empty text={t.workflows.chooseStep} />}
    </Card>
  );
}

function Actions({ workflow }: { workflow: Api["Workflow"] }) {
  const may = useRights();
  const { name } = workflow;
  async function remove() {
    await call("delete /v1/workflows/{name}", { name });
    go(link("workflows"));
    return t.workflows.deleted;
  }
  return (
    <>
      <a className="button" href={listLink("runs", { workflow: name })}>
        {t.workflows.showRuns}
      </a>
      {may.change(workflow.client) && may.register && (
        <Open label={t.edit} dialog={<WorkflowForm workflow={workflow} />} />
      )}
      {may.change(workflow.client) && (
        <Confirm danger label={t.workflows.delete} question={t.workflows.deleteQuestion(name)} run={remove} />
      )}
      {may.register && <Open primary label={t.workflows.startRun} dialog={<StartRun workflow={workflow} />} />}
    </>
  );
}
