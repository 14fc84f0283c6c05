import { expect, test } from "vitest";
import { appended, tailOffset, WINDOW_BYTES } from "./log";

test("only the last window of a log is kept", () => {
  const pieces = appended(
    [{ text: "old", stderr: true }],
    [{ text: "x".repeat(WINDOW_BYTES) }, { text: "y" }, { text: "end", stderr: true }],
  );
  expect(pieces.map(({ text, stderr }) => [text.length, text.at(-1), stderr])).toEqual([
    [WINDOW_BYTES - 3, "y", false],
    [3, "d", true],
  ]);
});

test.each([0, 100, 200_000, 100_000_000])("the end of a log of %i bytes is found in a few reads", async (size) => {
  let reads = 0;
  const rest = size - (await tailOffset(async (offset) => ++reads > 0 && offset < size));
  expect(rest).toBeGreaterThanOrEqual(Math.min(size, WINDOW_BYTES));
  expect(rest).toBeLessThanOrEqual(2 * WINDOW_BYTES);
  expect(reads).toBeLessThan(22);
});
