import type { Api } from "../../api/types";

/** Size in pixels of a step's box. `CELL` is the grid cell that contains it. */
export const BOX = { width: 152, height: 50 };
const CELL = { width: 196, height: 68 };
const MARGIN = 20;

export type GraphNode = Pick<Api["Step"], "id" | "kind" | "after" | "finally" | "compensates"> & { fans_out: boolean };

export interface PositionedStep {
  node: GraphNode;
  x: number;
  y: number;
  after: PositionedStep[];
}

export interface Viewport {
  left: number;
  top: number;
  right: number;
  bottom: number;
}

/**
 * Arranges steps in columns from left to right. Each step goes to the right of all its
 * dependencies, level with the topmost one if that cell is free. A compensation goes directly below
 * the step that it undoes. Iterative, because a long chain would overflow the stack.
 */
export function layoutGraph(allNodes: GraphNode[]) {
  const nodes = allNodes.filter((node) => !node.compensates);
  const compensations = new Map(allNodes.map((node) => [node.compensates, node]));
  const dependencyIds = new Set(nodes.flatMap((node) => node.after));
  const leafIds = nodes.filter((node) => !node.finally && !dependencyIds.has(node.id)).map((node) => node.id);
  const steps = new Map(
    nodes.map((node) => [
      node.id,
      { node, x: 0, y: 0, after: [] as PositionedStep[], dependents: [] as string[], unplacedDependencies: 0 },
    ]),
  );
  for (const step of steps.values()) {
    // The `finally` step follows every step that nothing else follows.
    for (const dependency of (step.node.finally ? leafIds : step.node.after).flatMap((id) => steps.get(id) ?? [])) {
      step.after.push(dependency);
      step.unplacedDependencies += 1;
      dependency.dependents.push(step.node.id);
    }
  }

  const positioned: PositionedStep[] = [];
  let x = MARGIN;
  let height = 0;
  let column = [...steps.values()].filter((step) => step.unplacedDependencies === 0);
  while (column.length > 0) {
    for (const step of column)
      step.y = step.after.reduce((y, dependency) => Math.min(y, dependency.y), step.after[0]?.y ?? 0);
    let nextFreeY = MARGIN;
    for (const step of column.sort((a, b) => a.y - b.y)) {
      step.x = x;
      step.y = Math.max(step.y, nextFreeY);
      nextFreeY = step.y + CELL.height;
      positioned.push(step);
      const compensation = compensations.get(step.node.id);
      if (compensation) {
        positioned.push({ node: compensation, x, y: nextFreeY, after: [] });
        nextFreeY += CELL.height;
      }
    }
    height = Math.max(height, nextFreeY);
    column = column
      .flatMap((step) => step.dependents.map((id) => steps.get(id)!))
      .filter((step) => --step.unplacedDependencies === 0);
    x += CELL.width;
  }
  return { positioned, width: x - MARGIN, height };
}

/** The SVG path that connects a compensation with the step above it. */
export const compensationPath = ({ x, y }: PositionedStep) => `M${x + BOX.width / 2} ${y}v${BOX.height - CELL.height}`;

/**
 * Returns the SVG paths of the edges that cross the viewport. Edges run in the gaps between boxes.
 * They are clipped to the viewport and deduplicated, so a fan-out of thousands needs few paths.
 */
export function edgePaths(positioned: PositionedStep[], view: Viewport): string[] {
  const clampX = (x: number) => Math.min(Math.max(x, view.left), view.right);
  const clampY = (y: number) => Math.min(Math.max(y + BOX.height / 2, view.top), view.bottom);
  const gap = (CELL.width - BOX.width) / 2;
  const edges = new Set<string>();
  for (const to of positioned)
    for (const from of to.after) {
      const start = from.x + BOX.width;
      if (to.x < view.left || start > view.right) continue;
      const [y1, y2] = [clampY(from.y), clampY(to.y)];
      const isAboveOrBelowView = y1 === y2 && (y1 === view.top || y1 === view.bottom);
      if (isAboveOrBelowView) continue;
      // An edge that skips a column runs along the lane between two rows.
      const lane = to.x - from.x > CELL.width ? clampY(from.y + CELL.height / 2) : undefined;
      const [x1, x2] = [clampX(start), clampX(to.x)];
      const curve = (x: number, fromY: number, toY: number) =>
        `C${x + gap} ${fromY} ${x + gap} ${toY} ${x + 2 * gap} ${toY}`;
      edges.add(
        `M${x1} ${y1}` +
          (lane === undefined
            ? curve(x1, y1, y2)
            : `${curve(x1, y1, lane)}H${x2 - 2 * gap}${curve(x2 - 2 * gap, lane, y2)}`),
      );
    }
  return [...edges];
}
