import { useQuery } from "@tanstack/react-query";
import { useEffect, useMemo } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { sum } from "../../lib/format";
import { isFinished } from "../../lib/states";
import { MINUTE } from "../../lib/time";
import { QueryView } from "../../ui/QueryView";
import { Graph } from "./Graph";

/** Fetches all steps except the child steps of fan-outs, which appear only in the table. */
async function fetchTopLevelSteps(id: string, signal: AbortSignal) {
  const steps: Api["Step"][] = [];
  let cursor: string | undefined;
  do {
    const page = await call("get /v1/runs/{id}/steps", { id, cursor, limit: 1000 }, undefined, { signal });
    steps.push(...page.steps.filter((step) => !step.parent));
    cursor = page.next ?? undefined;
  } while (cursor);
  return steps;
}

// Excludes step states, so that a state change does not recompute the layout.
const shapeOf = (steps: Api["Step"][]) =>
  steps.map(({ id, kind, after, children, compensates, finally: isFinally }) => ({
    id,
    kind,
    after,
    compensates,
    fans_out: children > 0,
    finally: isFinally,
  }));

/** Builds the graph from the run's own steps, because the definition may have been deleted. */
export function RunGraph({ run }: { run: Api["Run"] }) {
  const options = {
    queryKey: ["steps", run.id],
    queryFn: ({ signal }: { signal: AbortSignal }) => fetchTopLevelSteps(run.id, signal),
  };
  const shape = useQuery({ ...options, select: shapeOf });
  // Fetching all steps is expensive, so polling reads at most 1,000 steps per second. A run with
  // over 1,000 steps is refetched early only when its state changes, not when its step counts do.
  const total = sum(Object.values(run.steps));
  const refetchTrigger = total > 1000 ? run.state : run.steps;
  const { data, refetch } = useQuery({
    ...options,
    refetchInterval: Math.max(isFinished(run) ? MINUTE : 3000, total),
  });
  const steps = useMemo(() => Object.fromEntries(data?.map((step) => [step.id, step]) ?? []), [data]);
  useEffect(() => void refetch(), [refetchTrigger, refetch]);
  return <QueryView query={shape}>{(nodes) => <Graph nodes={nodes} steps={steps} />}</QueryView>;
}
