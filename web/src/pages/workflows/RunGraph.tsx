import { useQuery } from "@tanstack/react-query";
import { useMemo } from "react";
import type { Api } from "../../api/types";
import { QueryView } from "../../ui/QueryView";
import { Graph } from "./Graph";
import { stepsQuery } from "./steps";

/** The child steps of fan-outs appear only in the timeline and the table. */
const topLevel = (steps: Api["Step"][]) => steps.filter((step) => !step.parent);

// Excludes step states, so that a state change does not recompute the layout.
const shapeOf = (steps: Api["Step"][]) =>
  topLevel(steps).map(({ id, kind, after, children, compensates, finally: isFinally }) => ({
    id,
    kind,
    after,
    compensates,
    fans_out: children > 0,
    finally: isFinally,
  }));

/** Builds the graph from the run's own steps, because the definition may have been deleted. */
export function RunGraph({ id, steps }: { id: string; steps?: Api["Step"][] }) {
  const shape = useQuery({ ...stepsQuery(id), select: shapeOf });
  const byId = useMemo(() => Object.fromEntries(topLevel(steps ?? []).map((step) => [step.id, step])), [steps]);
  return <QueryView query={shape}>{(nodes) => <Graph nodes={nodes} steps={byId} />}</QueryView>;
}
