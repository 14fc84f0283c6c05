// Measures throughput in alternating pairs against one node. `run` copies this file beside the
// compiled SDK. Exits with status 1 if a goal is missed.
//
// Each measurement has its own process, because an app's worker enables AsyncLocalStorage, which
// would also slow down the low-level worker.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { parseArgs, promisify } from "node:util";

import { z } from "zod";

import { App, Boomerang, Worker, defineJob } from "./node/index.js";

const COMPARISONS = [
  { description: "typed enqueueing", base: "create", other: "enqueue", goalPercent: 85 },
  { description: "typed working", base: "untyped", other: "typed", goalPercent: 85 },
  { description: "three steps", base: "typed", other: "steps", goalPercent: 30 },
];
/** The share of additional jobs that run before the clock starts, while the code is optimized. */
const WARM_UP = 0.25;
const MEASUREMENT_TIMEOUT_MS = 600_000;

const { values: flags, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    jobs: { type: "string", default: "20000" },
    pairs: { type: "string", default: "5" },
    concurrency: { type: "string", default: "256" },
  },
});
const warmUpCount = Math.ceil(flags.jobs * WARM_UP);
const totalCount = warmUpCount + Number(flags.jobs);
const concurrency = Number(flags.concurrency);

/** Resolves to the jobs per second, and the microseconds of this process's CPU time per job. */
async function measure(variant, url, queue) {
  const client = new Boomerang({ url });
  const app = new App(client);
  const job = defineJob("bench", { queue, payload: z.object({ order: z.number(), to: z.string() }) });
  const payloadOf = (order) => ({ order, to: "ada@example.com" });
  const untypedJob = (order) => ({ queue, handler: "bench", payload: payloadOf(order) });
  let count = 0;
  let start;
  let result;
  let worker;
  const finishOne = () => {
    count += 1;
    if (count === warmUpCount) start = { time: performance.now(), cpu: process.cpuUsage() };
    if (count !== totalCount) return;
    const { user, system } = process.cpuUsage(start.cpu);
    result = { rate: (1_000 * flags.jobs) / (performance.now() - start.time), cpu: (user + system) / flags.jobs };
    worker?.stop();
  };

  await client.putQueue(queue);
  if (variant === "create" || variant === "enqueue") {
    let next = 0;
    const produce = async () => {
      while (next < totalCount) {
        await (variant === "create" ? client.createJob(untypedJob(next++)) : app.enqueue(job, payloadOf(next++)));
        finishOne();
      }
    };
    await Promise.all(Array.from({ length: concurrency }, produce));
    return result;
  }

  await client.createJobs(Array.from({ length: totalCount }, (_, order) => untypedJob(order)));
  const withSteps = async (ctx, { order }) => {
    for (const name of ["a", "b", "c"]) await ctx.step(name, () => order);
    finishOne();
  };
  const plain = async () => finishOne();
  app.job(job, variant === "steps" ? withSteps : plain);
  const options = { queues: queue, concurrency, pollWait: "100ms" };
  worker = variant === "untyped" ? new Worker(client, { bench: plain }, options) : app.worker(options);
  await worker.run();
  return result;
}

async function compare(url) {
  let queues = 0;
  for (const { description, base, other, goalPercent } of COMPARISONS) {
    console.log(`${description}:`);
    const percentages = [];
    for (let pair = 0; pair < flags.pairs; pair++) {
      const results = {};
      for (const variant of pair % 2 ? [other, base] : [base, other]) {
        const args = [...process.argv.slice(1), variant, url, `bench-${queues++}`];
        results[variant] = JSON.parse((await promisify(execFile)(process.execPath, args, { timeout: MEASUREMENT_TIMEOUT_MS })).stdout);
      }
      percentages.push((100 * results[other].rate) / results[base].rate);
      const texts = Object.entries(results).map(([name, { rate, cpu }]) => `${name}: ${rate.toFixed()} jobs/s, ${cpu.toFixed()} µs of client CPU each`);
      console.log(`  ${texts.join("; ")}`);
    }
    percentages.sort((a, b) => a - b);
    const median = (percentages[(percentages.length - 1) >> 1] + percentages[percentages.length >> 1]) / 2;
    const isMet = median >= goalPercent;
    console.log(`  throughput: ${median.toFixed()}%, the median of ${flags.pairs} pairs (goal: at least ${goalPercent}%)${isMet ? "" : " MISSED"}`);
    if (!isMet) process.exitCode = 1;
  }
}

async function main() {
  const directory = mkdtempSync(join(tmpdir(), "boomerang-bench-"));
  const args = ["dev", "--log", "error", "--data-dir", directory, "--http-addr", "127.0.0.1:0", "--tcp-addr", "127.0.0.1:0"];
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("BOOMERANG_")));
  const node = spawn("setpriv", ["--pdeathsig=KILL", process.env.BOOMERANG_BIN, ...args], { env, stdio: ["ignore", "pipe", "inherit"] });
  const exited = once(node, "exit");
  try {
    const { value: addresses } = await createInterface({ input: node.stdout })[Symbol.asyncIterator]().next();
    if (!addresses) throw new Error("the node did not start");
    await compare(`http://${JSON.parse(addresses).http}`);
  } finally {
    node.kill("SIGKILL");
    await exited;
    rmSync(directory, { recursive: true });
  }
}

if (positionals.length) console.log(JSON.stringify(await measure(...positionals)));
else await main();
