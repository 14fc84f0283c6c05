import { useQuery } from "@tanstack/react-query";
import { useEffect, useMemo } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { Loaded } from "../../ui/Loaded";
import { Graph } from "./Graph";
import { runHasEnded } from "./actions";

/** The steps of the definition. Children come behind them in the list, and are left to the table. */
async function ownSteps(id: string, signal: AbortSignal) {
  const steps: Api["WorkflowStep"][] = [];
  let cursor: string | undefined;
  do {
    const page = await call("get /v1/runs/{id}/steps", { id, cursor, limit: 1000 }, undefined, { signal });
    steps.push(...page.steps.filter((step) => !step.parent));
    cursor = page.steps.at(-1)?.parent ? undefined : (page.next ?? undefined);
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
  const { data, refetch } = useQuery({ ...options, refetchInterval: runHasEnded(run) ? 15_000 : 3000 });
  const steps = useMemo(() => Object.fromEntries(data?.map((step) => [step.id, step]) ?? []), [data]);
  useEffect(() => void refetch({ cancelRefetch: false }), [run.steps, refetch]);
  return <Loaded query={shape}>{(nodes) => <Graph nodes={nodes} steps={steps} />}</Loaded>;
}
