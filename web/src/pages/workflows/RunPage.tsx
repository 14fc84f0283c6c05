import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { formatLabels, formatNumber } from "../../lib/format";
import { navigate, link, linkWithParams, route } from "../../lib/route";
import { isFinished, isUnstarted } from "../../lib/states";
import { t } from "../../texts";
import { toneOf } from "../../ui/Badge";
import { Labels } from "../../ui/Labels";
import { QueryView } from "../../ui/QueryView";
import { Card, Code, EmptyState, DetailList, Page } from "../../ui/Page";
import { SendSignal } from "../../ui/SendSignal";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { Waiting } from "../../ui/Waiting";
import { DialogButton } from "../../ui/buttons";
import { RescheduleButton } from "../../ui/itemForm";
import { RunGraph } from "./RunGraph";
import { RunTimeline } from "./RunTimeline";
import { StepCard } from "./StepCard";
import { RunActions } from "./actions";
import { PendingApprovals } from "./approvals";
import { stepState, useSteps, waitingItemOf, WaitingSteps } from "./steps";
import { RunHistory, StepTable } from "./tables";

const WAITING_STEPS_MAX = 3;

export function RunPage({ id }: { id: string }) {
  const query = useApi("get /v1/runs/{id}", { id }, { live: true });
  const run = query.data;
  return (
    <Page
      title={run ? run.name || run.key || t.workflows.runOf(run.workflow) : t.run}
      state={run?.state}
      actions={
        run && (
          <>
            {run.may_signal && !isFinished(run) && (
              <DialogButton label={t.workflows.sendSignal} dialog={<SendSignal resource="runs" id={id} />} />
            )}
            {run.may_cancel && isUnstarted(run) && <RescheduleButton resource="runs" id={id} />}
            <RunActions run={run} />
          </>
        )
      }
    >
      <QueryView query={query}>{(run) => <Content run={run} />}</QueryView>
    </Page>
  );
}

function Content({ run }: { run: Api["Run"] }) {
  const { id } = run;
  const { step, view } = route.use().search;
  const steps = useSteps(run);
  const item = waitingItemOf(run);
  return (
    <>
      <Waiting cause={run.waiting_on} item={item} />
      {!run.waiting_on && (
        <WaitingSteps
          run={item}
          steps={steps?.filter((step) => step.kind !== "approval") ?? []}
          limit={WAITING_STEPS_MAX}
        />
      )}
      <PendingApprovals run={run} />
      <RunGraph id={id} steps={steps} />
      <div className="columns">
        <Details run={run} steps={steps ?? []} />
        {step ? (
          <StepCard key={step} run={run} name={step} />
        ) : (
          <Card title={t.workflows.step}>
            <EmptyState text={t.workflows.selectStep} />
          </Card>
        )}
      </div>
      <RunTimeline run={run} steps={steps ?? []} />
      <div className="actions">
        <button aria-pressed={!view} onClick={() => navigate(linkWithParams({ view: undefined, state: undefined }))}>
          {t.workflows.steps}
        </button>
        <button aria-pressed={Boolean(view)} onClick={() => navigate(linkWithParams({ view: "history" }))}>
          {t.history}
        </button>
      </div>
      {view ? <RunHistory id={id} /> : <StepTable id={id} />}
    </>
  );
}

function Details({ run, steps }: { run: Api["Run"]; steps: Api["Step"][] }) {
  // The server counts waiting and retrying steps as running.
  const waiting = run.state === "waiting" ? run.steps.running : run.waiting_for.length;
  const retrying = steps.filter((step) => stepState(step) === "retrying").length;
  const running = run.steps.running - waiting - retrying;
  const counts = Object.entries({ ...run.steps, running, retrying, waiting }).filter(([, count]) => count > 0);
  return (
    <Card title={t.details}>
      <DetailList
        items={[
          [t.id, <code>{run.id}</code>],
          [t.key, run.key],
          [
            t.workflow,
            <a href={link("workflows", run.workflow, { version: run.version })}>
              {t.workflows.nameAndVersion(run.workflow, run.version)}
            </a>,
          ],
          [
            t.workflows.steps,
            counts.map(([state, count]) => (
              <a
                key={state}
                className={`chip ${toneOf(state)}`}
                href={linkWithParams({ state: state === "retrying" ? "running" : state, view: undefined })}
              >
                {formatNumber(count)} {state}
              </a>
            )),
          ],
          [t.reason, run.reason],
          [t.cancelledBy, run.cancelled_by],
          [t.labels, formatLabels(run.labels).length > 0 && <Labels page="runs" labels={run.labels} />],
          [t.due, !run.started && <Time at={run.due} />],
          [t.started, run.started && <Time at={run.started} />],
          [t.duration, run.started && <Elapsed {...run} />],
          [t.workflows.startedBy, `${run.client} · ${run.started_by}`],
          [t.workflows.concurrencyKey, run.concurrency_key],
          [t.workflows.input, run.input != null && <Code value={run.input} />],
          [t.workflows.output, run.output != null && <Code value={run.output} />],
        ]}
      />
    </Card>
  );
}
