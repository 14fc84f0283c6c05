import type { Api } from "../../api/types";

/** Pixels of a step's box, and of the cell that it stands in. */
export const BOX = { width: 152, height: 50 };
const CELL = { width: 196, height: 68 };
const MARGIN = 20;

export type GraphNode = Pick<Api["WorkflowStep"], "id" | "kind" | "after" | "finally"> & { fans_out: boolean };

export interface Placed {
  node: GraphNode;
  x: number;
  y: number;
  after: Placed[];
}

export interface Viewport {
  left: number;
  top: number;
  right: number;
  bottom: number;
}

/**
 * Columns from left to right, each step behind all that it waits for and level with the highest of them if there is
 * room. No recursion: chains are long.
 */
export function layOut(nodes: GraphNode[]) {
  const awaited = new Set(nodes.flatMap((node) => node.after));
  const ends = nodes.filter((node) => !node.finally && !awaited.has(node.id)).map((node) => node.id);
  const steps = new Map(
    nodes.map((node) => [node.id, { node, x: 0, y: 0, after: [] as Placed[], next: [] as string[], open: 0 }]),
  );
  for (const step of steps.values()) {
    for (const before of (step.node.finally ? ends : step.node.after).flatMap((id) => steps.get(id) ?? [])) {
      step.after.push(before);
      step.open += 1;
      before.next.push(step.node.id);
    }
  }

  const placed: Placed[] = [];
  let [x, height] = [MARGIN, 0];
  for (let column = [...steps.values()].filter((step) => step.open === 0); column.length > 0; x += CELL.width) {
    for (const step of column) step.y = step.after.reduce((y, before) => Math.min(y, before.y), step.after[0]?.y ?? 0);
    let free = MARGIN;
    for (const step of column.sort((a, b) => a.y - b.y)) {
      step.x = x;
      step.y = Math.max(step.y, free);
      free = step.y + CELL.height;
      placed.push(step);
    }
    height = Math.max(height, free);
    column = column.flatMap((step) => step.next.map((id) => steps.get(id)!)).filter((step) => --step.open === 0);
  }
  return { placed, width: x - MARGIN, height };
}

/**
 * The SVG paths of the edges that cross the viewport. They run in the gaps between boxes, and are cut off at its
 * border, so that a fan of thousands is a few lines.
 */
export function edgePaths(placed: Placed[], view: Viewport): string[] {
  const cutX = (x: number) => Math.min(Math.max(x, view.left), view.right);
  const cutY = (y: number) => Math.min(Math.max(y + BOX.height / 2, view.top), view.bottom);
  const gap = (CELL.width - BOX.width) / 2;
  const edges = new Set<string>();
  for (const to of placed)
    for (const from of to.after) {
      const start = from.x + BOX.width;
      if (to.x < view.left || start > view.right) continue;
      const [y1, y2] = [cutY(from.y), cutY(to.y)];
      if (y1 === y2 && (y1 === view.top || y1 === view.bottom)) continue;
      const lane = to.x - from.x > CELL.width ? cutY(from.y + CELL.height / 2) : undefined;
      const [x1, x2] = [cutX(start), cutX(to.x)];
      const curve = (x: number, a: number, b: number) => `C${x + gap} ${a} ${x + gap} ${b} ${x + 2 * gap} ${b}`;
      edges.add(
        `M${x1} ${y1}` +
          (lane === undefined
            ? curve(x1, y1, y2)
            : `${curve(x1, y1, lane)}H${x2 - 2 * gap}${curve(x2 - 2 * gap, lane, y2)}`),
      );
    }
  return [...edges];
}
