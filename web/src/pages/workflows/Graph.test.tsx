import { expect, test } from "vitest";
import { renderWithSession } from "../../testing";
import { Graph } from "./Graph";
import { layoutGraph } from "./layout";

const graphOf = (after: (step: number) => number[]) =>
  Array.from({ length: 10_000 }, (_, step) => ({
    id: `s${step}`,
    kind: "job",
    after: step ? after(step).map((dependency) => `s${dependency}`) : [],
    fans_out: false,
    finally: false,
  })).reverse();

test.each([
  ["chain", graphOf((step) => [step - 1])],
  ["fan-out", graphOf(() => [0])],
  ["mesh", graphOf((step) => [step >> 1, step >> 3])],
])("a %s of 10,000 steps is laid out left to right without overlap, and only partly rendered", (_, nodes) => {
  const { positioned } = layoutGraph(nodes);
  expect(new Set(positioned.map(({ x, y }) => `${x} ${y}`)).size).toBe(nodes.length);
  expect(positioned.filter((step) => step.after.some((dependency) => dependency.x >= step.x)).length).toBe(0);

  const { container } = renderWithSession(<Graph nodes={nodes} />);
  expect(container.querySelector("a")!.title).toBe("s0");
  expect(container.querySelectorAll("a").length).toBeLessThan(300);
  expect(container.querySelectorAll("path").length).toBeLessThan(1000);
});

test("a compensation is placed directly below its step", () => {
  const node = (id: string, fields = {}) => ({
    id,
    kind: "job",
    after: [],
    fans_out: false,
    finally: false,
    ...fields,
  });
  const { positioned } = layoutGraph([
    node("a"),
    node("b"),
    node("a.compensate", { compensates: "a" }),
    node("finally", { finally: true }),
  ]);
  expect(positioned.map(({ node, x, y, after }) => [node.id, x, y, after.length])).toEqual([
    ["a", 20, 20, 0],
    ["a.compensate", 20, 88, 0],
    ["b", 20, 156, 0],
    ["finally", 216, 20, 2],
  ]);
});
