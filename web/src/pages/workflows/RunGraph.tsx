import { useQuery } from "@tanstack/react-query";
import { useEffect, useMemo } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { sum } from "../../lib/format";
import { MINUTE } from "../../lib/time";
import { Loaded } from "../../ui/Loaded";
import { Graph } from "./Graph";
import { runHasEnded } from "./actions";

/** The steps of the definition. Their children are left to the table. */
async function ownSteps(id: string, signal: AbortSignal) {
  const steps: Api["WorkflowStep"][] = [];
  let cursor: string | undefined;
  do {
    const page = await call("get /v1/runs/{id}/steps", { id, cursor, limit: 1000 }, undefined, { signal });
    steps.push(...page.steps.filter((step) => !step.parent));
    cursor = page.next ?? undefined;
  } while (cursor);
  return steps;
}

// Apart from the states, so that the layout is computed once.
const shapeOf = (steps: Api["WorkflowStep"][]) =>
  steps.map(({ id, kind, after, children, finally: last }) => ({
    id,
    kind,
    after,
    fans_out: children > 0,
    finally: last,
  }));

/** The graph of a run, from its own steps: the definition may have been deleted. */
export function RunGraph({ run }: { run: Api["WorkflowRun"] }) {
  const options = {
    queryKey: ["steps", run.id],
    queryFn: ({ signal }: { signal: AbortSignal }) => ownSteps(run.id, signal),
  };
  const shape = useQuery({ ...options, select: shapeOf });
  // Reading all steps is costly for a large run: it is followed at a pace of a thousand steps a second.
  const total = sum(Object.values(run.steps));
  const news = total > 1000 ? run.state : run.steps;
  const { data, refetch } = useQuery({
    ...options,
    refetchInterval: Math.max(runHasEnded(run) ? MINUTE : 3000, total),
  });
  const steps = useMemo(() => Object.fromEntries(data?.map((step) => [step.id, step]) ?? []), [data]);
  useEffect(() => void refetch(), [news, refetch]);
  return <Loaded query={shape}>{(nodes) => <Graph nodes={nodes} steps={steps} />}</Loaded>;
}
