import { useQuery } from "@tanstack/react-query";
import { useEffect } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { sum } from "../../lib/format";
import { link } from "../../lib/route";
import { isFinished } from "../../lib/states";
import { MINUTE } from "../../lib/time";
import { t } from "../../texts";
import { titleOf } from "../../ui/ItemLink";
import { Waiting, type WaitingItem } from "../../ui/Waiting";

/** The API reports a step as running from its start to its end, even while nothing executes. */
export function stepState({ state, waiting_on }: Api["Step"]): string {
  if (state !== "running" || !waiting_on || waiting_on.reason === "child") return state;
  return waiting_on.reason === "backoff" ? "retrying" : "waiting";
}

async function fetchSteps(id: string, signal: AbortSignal) {
  const steps: Api["Step"][] = [];
  let cursor: string | undefined;
  do {
    const page = await call("get /v1/runs/{id}/steps", { id, cursor, limit: 1000 }, undefined, { signal });
    steps.push(...page.steps);
    cursor = page.next ?? undefined;
  } while (cursor);
  return steps;
}

export const stepsQuery = (id: string) => ({
  queryKey: ["steps", id],
  queryFn: ({ signal }: { signal: AbortSignal }) => fetchSteps(id, signal),
});

/** Polls all steps of a run, including the child steps of fan-outs. */
export function useSteps(run: Api["Run"]): Api["Step"][] | undefined {
  // Fetching all steps is expensive, so polls are at least 1 ms per step apart. A run with over
  // 1,000 steps is refetched early only when its state changes, not when its step counts do.
  const stepCount = sum(Object.values(run.steps));
  const refetchTrigger = stepCount > 1000 ? run.state : run.steps;
  const { data, refetch } = useQuery({
    ...stepsQuery(run.id),
    refetchInterval: Math.max(isFinished(run) ? MINUTE : 3000, stepCount),
  });
  useEffect(() => void refetch(), [refetchTrigger, refetch]);
  return data;
}

export const waitingItemOf = (run: Api["Run"]): WaitingItem => ({
  resource: "runs",
  id: run.id,
  title: titleOf(run),
  state: run.state,
  mayControl: run.may_control,
  maySignal: run.may_signal,
});

export function StepWaiting({ run, step }: { run: WaitingItem; step: Api["Step"] }) {
  const { id, job, waiting_on, last_error, attempts, attempts_max } = step;
  const item: WaitingItem = job
    ? { resource: "jobs", id: job, title: id, state: stepState(step), mayControl: run.mayControl }
    : run;
  return <Waiting cause={waiting_on} item={item} error={last_error} attempt={attempts} attemptsMax={attempts_max} />;
}

/** Lower ranks are more likely to need a person. */
const rankOf = ({ waiting_on }: Api["Step"]) =>
  ({ backoff: 0, signal: 1, due_time: 3, child: 4 })[waiting_on!.reason as string] ?? 2;

/** Explains up to `limit` of the steps that hold up a run. */
export function WaitingSteps({ run, steps, limit }: { run: WaitingItem; steps: Api["Step"][]; limit: number }) {
  const waiting = steps
    .filter((step) => step.waiting_on && step.state !== "pending")
    .sort((a, b) => rankOf(a) - rankOf(b));
  if (waiting.length === 0) return null;
  return (
    <ul className="waiting-steps" aria-label={t.workflows.waitingFor}>
      {waiting.slice(0, limit).map((step) => (
        <li key={step.id}>
          <a href={link("runs", run.id, { step: step.id })}>{t.workflows.stepNamed(step.id)}</a>
          <StepWaiting run={run} step={step} />
        </li>
      ))}
      {waiting.length > limit && <li className="muted">{t.workflows.moreStepsWait}</li>}
    </ul>
  );
}
