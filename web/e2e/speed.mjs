// The panel's promises about time and memory. Each figure is printed, whether it holds or not.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { story } from "./browser.mjs";
import { api } from "./cluster.mjs";
import { addClient, largeRun, LISTS, loudJob, PAGES, registerAll, times } from "./seed.mjs";

const HEAP_SECONDS = Number(process.env.HEAP_SECONDS ?? 120);
const EVENTS_A_SECOND = Number(process.env.EVENTS_A_SECOND ?? 5000);
/** Time for the compiler and the caches to settle before the first sample of the heap. */
const WARM_UP_SECONDS = Math.min(HEAP_SECONDS / 4, 120);
const HEAP_SAMPLES = 12;

const median = (values) => values.toSorted((a, b) => a - b)[values.length >> 1];
const medianOfThree = async (measure) => median([await measure(), await measure(), await measure()]);

function atMost(test, limit, unit, figures) {
  const shown = Object.entries(figures).map(([name, figure]) => `${name} ${Number(figure.toPrecision(3))}`);
  test.diagnostic(`${unit}, at most ${limit}: ${shown.join(", ")}`);
  assert.deepEqual(
    Object.entries(figures).filter(([, figure]) => !(figure <= limit)),
    [],
  );
}

/** Runs in the browser: scrolls through an element in 120 frames, and returns the 95th percentile of their milliseconds. */
async function frameTime(element) {
  const frames = [];
  for (let step = 0; step < 120; step++) {
    const began = performance.now();
    element.scrollTo((element.scrollWidth * step) / 120, (element.scrollHeight * step) / 120);
    await new Promise(requestAnimationFrame);
    frames.push(performance.now() - began);
  }
  return frames.sort((a, b) => a - b)[113];
}

/** The bytes of what is alive in a page, by V8's kinds of objects. */
async function heapByKind(tools) {
  const chunks = [];
  const add = ({ chunk }) => chunks.push(chunk);
  tools.on("HeapProfiler.addHeapSnapshotChunk", add);
  await tools.send("HeapProfiler.takeHeapSnapshot");
  tools.off("HeapProfiler.addHeapSnapshotChunk", add);
  const { snapshot, nodes } = JSON.parse(chunks.join(""));
  const { node_fields: fields, node_types: types } = snapshot.meta;
  const bytes = {};
  for (let at = 0; at < nodes.length; at += fields.length) {
    const kind = types[0][nodes[at + fields.indexOf("type")]];
    bytes[kind] = (bytes[kind] ?? 0) + nodes[at + fields.indexOf("self_size")];
  }
  return bytes;
}

export function speed() {
  story("the first page is small and soon complete", async ({ page, open }, test) => {
    const tools = await page.context().newCDPSession(page);
    const cold = await medianOfThree(async () => {
      await page.goto("about:blank");
      await tools.send("Network.clearBrowserCache");
      return open("");
    });
    const bytes = await page.evaluate(() =>
      performance.getEntries().reduce((sum, entry) => sum + (entry.encodedBodySize ?? 0), 0),
    );
    atMost(test, 600, "KB", { overview: bytes / 1000 });
    atMost(test, 1500, "ms", { cold });
  });

  story("lists come quickly", async ({ page, open, loaded }, test) => {
    const figures = {};
    const filters = [
      "label=team%3Dshop",
      "name=report-5",
      "state=retrying",
      `at=${new Date(Date.now() + 3e8).toISOString()}`,
    ];
    for (const route of [...LISTS, ...filters.map((filter) => `tasks?${filter}`)]) {
      figures[route] = await medianOfThree(async () => {
        // From a fresh page, which remembers no answers.
        await page.goto("about:blank");
        await open("nowhere");
        const began = await page.evaluate(
          (route) =>
            new Promise((resolve) => {
              const now = performance.now();
              addEventListener("hashchange", () => resolve(now));
              location.hash = `#/${route}`;
            }),
          route,
        );
        return (await loaded()) - began;
      });
    }
    atMost(test, 200, "ms", figures);
  });

  story("the layout holds still while a page loads", async ({ page, open, connection }, test) => {
    await page.addInitScript(() => {
      window.shifted = 0;
      const add = (list) => list.getEntries().forEach(({ value }) => (window.shifted += value));
      new PerformanceObserver(add).observe({ type: "layout-shift", buffered: true });
    });
    const figures = {};
    for (const [name, route] of Object.entries(PAGES)) {
      await page.goto("about:blank");
      await open(route);
      await connection("live");
      figures[name] = await page.evaluate(() => window.shifted);
    }
    atMost(test, 0.05, "layout shift", figures);
  });

  story("a huge log and a huge graph scroll smoothly", async ({ page, open }, test) => {
    await open(loudJob.path);
    const log = await page.getByRole("log").evaluate(frameTime);
    await open(largeRun);
    const graph = await page.getByRole("group", { name: "Graph" }).evaluate(frameTime);
    atMost(test, 50, "ms a frame", { log, graph });
  });

  story("the heap stays flat under a flood of events", async ({ page, open, connection }, test) => {
    // Due together, and sent to the discard port: the cluster then leaves the machine to the browser.
    const flood = { payload: "flood", delay: 1, every: "1s", callback: { url: "udp://127.0.0.1:9" } };
    // Two events for each delivery; many clients, because a node sums up the events of one beyond 200 a second.
    for (const client of times(10, (n) => `flood-${n}`)) {
      await addClient(client, "producer");
      test.after(async () => {
        while ((await api(`DELETE clients/${client}?tasks=cancel`)).more);
      });
      await registerAll(Array(EVENTS_A_SECOND / 20).fill(flood), client);
    }
    await open("");
    const tools = await page.context().newCDPSession(page);
    let kinds;
    // Two kinds are shown and not counted. Compiled code grows for a quarter of an hour, as functions get hot. And "native", which
    // is outside the heap of JavaScript, has the debugger's own record of every request: 300 bytes each.
    async function usedBytes() {
      await setTimeout(500);
      kinds = await heapByKind(tools);
      return Object.values(kinds).reduce((sum, bytes) => sum + bytes) - kinds.code - (kinds.native ?? 0);
    }
    const [began, heap, rates] = [performance.now(), [], []];
    const elapsed = () => (performance.now() - began) / 1000;
    while (heap.length < HEAP_SAMPLES) {
      const due = WARM_UP_SECONDS + ((HEAP_SECONDS - WARM_UP_SECONDS) * heap.length) / (HEAP_SAMPLES - 1);
      await setTimeout(1000 * Math.max(0, due - elapsed()));
      heap.push(await medianOfThree(usedBytes));
      rates.push(Math.round(2 * (await api("GET activity")).per_second.fired));
      // Not a diagnostic, which would be shown only when the hour is over.
      const shown = Object.entries(kinds).map(([kind, bytes]) => `${kind} ${bytes >> 10}`);
      console.error(`after ${Math.round(elapsed())} s: heap ${heap.at(-1) >> 10} KB, ${rates.at(-1)} events a second`);
      console.error(`  KB: ${shown.join(", ")}`);
    }
    test.diagnostic(`events a second: ${median(rates)} reached (median), ${EVENTS_A_SECOND} asked for`);
    // The last sample against the first, so that all of a steady leak counts.
    atMost(test, 10, "% growth", { heap: 100 * (heap.at(-1) / heap[0] - 1) });
    assert(median(rates) >= 0.9 * EVENTS_A_SECOND, "the cluster did not reach the rate");
    await connection("live");
  });
}
