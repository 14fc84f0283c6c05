import { expect, test } from "vitest";
import { show } from "../../testing";
import { Graph } from "./Graph";
import { layOut } from "./layout";

const graphOf = (after: (step: number) => number[]) =>
  Array.from({ length: 10_000 }, (_, step) => ({
    id: `s${step}`,
    kind: "job",
    after: step ? after(step).map((before) => `s${before}`) : [],
    fans_out: false,
    finally: false,
  })).reverse();

test.each([
  ["chain", graphOf((step) => [step - 1])],
  ["fan", graphOf(() => [0])],
  ["mesh", graphOf((step) => [step >> 1, step >> 3])],
])("a %s of 10,000 steps runs from left to right without overlap, and little of it is drawn", (_, nodes) => {
  const { placed } = layOut(nodes);
  expect(new Set(placed.map(({ x, y }) => `${x} ${y}`)).size).toBe(nodes.length);
  expect(placed.filter((step) => step.after.some((before) => before.x >= step.x)).length).toBe(0);

  const { container } = show(<Graph nodes={nodes} />);
  expect(container.querySelector("a")!.title).toBe("s0");
  expect(container.querySelectorAll("a").length).toBeLessThan(300);
  expect(container.querySelectorAll("path").length).toBeLessThan(1000);
});
