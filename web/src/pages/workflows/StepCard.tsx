import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { humanize } from "../../lib/format";
import { link } from "../../lib/route";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { QueryView } from "../../ui/QueryView";
import { Card, Code, DetailList } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { CancelRun, ApprovalButtons, RetryRun } from "./actions";
import { stepState, StepWaiting, waitingItemOf } from "./steps";
import { StepLink } from "./tables";

export function StepCard({ run, name }: { run: Api["Run"]; name: string }) {
  const query = useApi("get /v1/runs/{id}/steps", { id: run.id, step: name, outputs: true }, { live: true });
  const step = query.data?.steps[0];
  const idLink = (page: string, id?: string | null) =>
    id && (
      <a href={link(page, id)}>
        <code>{id}</code>
      </a>
    );
  return (
    <Card title={name} state={step && stepState(step)} actions={step && <Actions run={run} step={step} />}>
      <QueryView query={query}>
        {() =>
          step && (
            <>
              <StepWaiting run={waitingItemOf(run)} step={step} />
              <DetailList
                items={[
                  [t.workflows.kind, humanize(step.kind)],
                  [t.workflows.compensates, step.compensates && <StepLink step={step.compensates} />],
                  [t.reason, !step.waiting_on && step.reason],
                  [
                    t.workflows.after,
                    step.after.length > 20 ? t.workflows.stepCount(step.after.length) : step.after.join(", "),
                  ],
                  [t.started, <Time at={step.started} />],
                  [t.duration, step.started && <Elapsed {...step} />],
                  [t.attempts, step.attempts],
                  [t.tasks.lastFailure, !step.waiting_on && step.last_error],
                  [t.task, idLink("tasks", step.task)],
                  [t.job, idLink("jobs", step.job)],
                  [t.run, idLink("runs", step.child_run)],
                  [t.workflows.output, step.output != null && <Code value={step.output} />],
                ]}
              />
            </>
          )
        }
      </QueryView>
    </Card>
  );
}

function Actions({ run, step }: { run: Api["Run"]; step: Api["Step"] }) {
  const { id } = run;
  if (isFinished(run)) return run.may_control && <RetryRun id={id} step={step.id} compensates={step.compensates} />;
  return (
    <>
      {/* The steps in `waiting_for` have these buttons at the top of the page. */}
      {step.may_decide && !run.waiting_for.some((waiting) => waiting.step === step.id) && (
        <ApprovalButtons id={id} step={step.id} context={<p>{step.reason}</p>} />
      )}
      {run.may_control && !step.ended && <CancelRun id={id} step={step.id} />}
    </>
  );
}
