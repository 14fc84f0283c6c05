import { expect, test } from "vitest";
import { DAY } from "./time";
import { compressedScale, foldSimilar, type Span } from "./timeline";

test("milliseconds remain visible beside weeks", () => {
  const times = [0, 40, 40 + 14 * DAY];
  const [start, middle, end] = times.map(compressedScale(times));
  expect([start, end]).toEqual([0, 100]);
  expect(middle).toBeGreaterThan(2);
  expect(middle).toBeLessThan(20);
});

test("folding similar spans never hides a different error", () => {
  const spans: Span[] = Array.from({ length: 500 }, (_, n) => ({
    key: `s${n}`,
    label: `s${n}`,
    state: "succeeded",
    started: n,
    error: n === 250 ? "timeout" : undefined,
  }));
  const rows = (unfolded: string[]) =>
    foldSimilar(spans, unfolded).map((entry) => (Array.isArray(entry) ? entry.length : entry.key));
  expect(rows([])).toEqual(["s0", "s1", 246, "s248", "s249", "s250", "s251", "s252", 245, "s498", "s499"]);
  expect(rows(["s2"])).toHaveLength(256);
});
