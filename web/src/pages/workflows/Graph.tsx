import { memo, useEffect, useMemo, useRef, useState } from "react";
import type { Api } from "../../api/types";
import { figure, inWords } from "../../lib/format";
import { refined, route } from "../../lib/route";
import { t } from "../../texts";
import { toneOf } from "../../ui/Badge";
import { Took } from "../../ui/Took";
import { BOX, edgePaths, type GraphNode, layOut, type Placed } from "./layout";

/** Pixels that are drawn beyond what is seen, and scrolled before anything is drawn anew. */
const SLACK = 250;
const HEIGHT_MAX = 420;

interface Props {
  nodes: GraphNode[];
  steps?: Record<string, Api["WorkflowStep"]>;
}

/** The steps of a definition or a run. Only those near the viewport exist; the chosen one is `step` in the address. */
export function Graph({ nodes, steps }: Props) {
  const { placed, width, height } = useMemo(() => layOut(nodes), [nodes]);
  const [left, setLeft] = useState(0);
  const [top, setTop] = useState(0);
  const chosen = route.use().search.step;
  const ref = useRef<HTMLDivElement>(null);
  const { near, edges } = useMemo(() => {
    const view = {
      left: left - SLACK,
      top: top - SLACK,
      right: left + innerWidth + 2 * SLACK,
      bottom: top + HEIGHT_MAX + 2 * SLACK,
    };
    return {
      near: placed.filter(({ x, y }) => x >= view.left && x <= view.right && y >= view.top && y <= view.bottom),
      edges: edgePaths(placed, view),
    };
  }, [placed, left, top]);

  useEffect(() => {
    const frame = ref.current!;
    const step = placed.find(({ node }) => node.id === chosen?.split("[")[0]);
    if (step && !frame.contains(document.activeElement))
      frame.scrollTo(step.x - frame.clientWidth / 2, step.y - frame.clientHeight / 2);
  }, [placed, chosen]);

  return (
    <div
      ref={ref}
      className="graph"
      style={{ maxHeight: HEIGHT_MAX }}
      role="group"
      aria-label={t.workflows.graph}
      tabIndex={0}
      onScroll={({ currentTarget: { scrollLeft, scrollTop } }) => {
        setLeft(scrollLeft - (scrollLeft % SLACK));
        setTop(scrollTop - (scrollTop % SLACK));
      }}
    >
      <div style={{ width, height }}>
        <svg aria-hidden>
          {edges.map((edge) => (
            <path key={edge} d={edge} />
          ))}
        </svg>
        {near.map((place) => (
          <StepBox key={place.node.id} place={place} step={steps?.[place.node.id]} />
        ))}
      </div>
    </div>
  );
}

const StepBox = memo(function StepBox({ place, step }: { place: Placed; step?: Api["WorkflowStep"] }) {
  const { id, kind, fans_out } = place.node;
  const { step: chosen, cursor } = route.use().search;
  return (
    <a
      href={refined({ step: id, cursor })}
      title={id}
      aria-current={id === chosen}
      data-fan={fans_out}
      className={toneOf(step?.state ?? "")}
      style={{ left: place.x, top: place.y, ...BOX }}
    >
      <strong>
        {id}
        {step?.children ? ` × ${figure(step.children)}` : ""}
      </strong>{" "}
      <small>
        {step?.state ?? inWords(kind)} {step && <Took {...step} />}
      </small>
    </a>
  );
});
