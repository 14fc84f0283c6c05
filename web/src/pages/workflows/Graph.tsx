import { memo, useEffect, useMemo, useRef, useState } from "react";
import type { Api } from "../../api/types";
import { formatNumber, humanize } from "../../lib/format";
import { linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { toneOf } from "../../ui/Badge";
import { Elapsed } from "../../ui/Elapsed";
import { BOX, compensationPath, edgePaths, type GraphNode, layoutGraph, type PositionedStep } from "./layout";
import { stepState } from "./steps";

/** Pixels rendered beyond the viewport. Also the scroll distance that triggers a rerender. */
const OVERSCAN = 250;
const HEIGHT_MAX = 420;

interface Props {
  nodes: GraphNode[];
  steps?: Record<string, Api["Step"]>;
}

/**
 * Draws the step graph of a definition or a run. Only steps near the viewport are rendered. The
 * `step` URL parameter selects a step.
 */
export function Graph({ nodes, steps }: Props) {
  const { positioned, width, height } = useMemo(() => layoutGraph(nodes), [nodes]);
  const [left, setLeft] = useState(0);
  const [top, setTop] = useState(0);
  const selected = route.use().search.step;
  const ref = useRef<HTMLDivElement>(null);
  const { visibleSteps, edges } = useMemo(() => {
    const view = {
      left: left - OVERSCAN,
      top: top - OVERSCAN,
      right: left + innerWidth + 2 * OVERSCAN,
      bottom: top + HEIGHT_MAX + 2 * OVERSCAN,
    };
    return {
      visibleSteps: positioned.filter(
        ({ x, y }) => x >= view.left && x <= view.right && y >= view.top && y <= view.bottom,
      ),
      edges: edgePaths(positioned, view),
    };
  }, [positioned, left, top]);

  useEffect(() => {
    const container = ref.current!;
    // A child step, such as `resize[3]`, has no box, so scroll to its fan-out.
    const step = positioned.find(({ node }) => node.id === selected?.split("[")[0]);
    if (step && !container.contains(document.activeElement))
      container.scrollTo(step.x - container.clientWidth / 2, step.y - container.clientHeight / 2);
  }, [positioned, selected]);

  return (
    <div
      ref={ref}
      className="graph"
      style={{ maxHeight: HEIGHT_MAX }}
      role="group"
      aria-label={t.workflows.graph}
      tabIndex={0}
      onScroll={({ currentTarget: { scrollLeft, scrollTop } }) => {
        setLeft(scrollLeft - (scrollLeft % OVERSCAN));
        setTop(scrollTop - (scrollTop % OVERSCAN));
      }}
    >
      <div style={{ width, height }}>
        <svg aria-hidden>
          {edges.map((edge) => (
            <path key={edge} d={edge} />
          ))}
          {visibleSteps.map(
            (step) =>
              step.node.compensates && <path key={step.node.id} d={compensationPath(step)} strokeDasharray={3} />,
          )}
        </svg>
        {visibleSteps.map((position) => (
          <StepBox key={position.node.id} position={position} step={steps?.[position.node.id]} />
        ))}
      </div>
    </div>
  );
}

const StepBox = memo(function StepBox({ position, step }: { position: PositionedStep; step?: Api["Step"] }) {
  const { id, kind, fans_out, compensates } = position.node;
  const { step: selected, cursor } = route.use().search;
  return (
    <a
      href={linkWithParams({ step: id, cursor })}
      title={id}
      aria-current={id === selected}
      data-fan-out={fans_out}
      data-compensation={Boolean(compensates)}
      className={toneOf(step ? stepState(step) : "")}
      style={{ left: position.x, top: position.y, ...BOX }}
    >
      <strong>
        {compensates ? t.workflows.undo(compensates) : id}
        {step?.children ? ` × ${formatNumber(step.children)}` : ""}
      </strong>{" "}
      <small>
        {step ? stepState(step) : humanize(kind)} {step && <Elapsed {...step} />}
      </small>
    </a>
  );
});
