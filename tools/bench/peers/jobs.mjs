// Takes one measurement with Boomerang's TypeScript SDK or BullMQ, and prints it as JSON. Both run
// the same code, apart from the adapters in `systems`. run.py starts the server and this program.
//
// Usage: node jobs.mjs boomerang|bullmq MODE PORT CONCURRENCY JOBS SECONDS
//
// `submit` and `work` end after JOBS jobs or SECONDS, whichever comes first. `latency` runs for
// SECONDS. `fill` and `fill-delayed` prepare the queue for another mode, and measure nothing.
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const [systemName, mode, ...numbers] = process.argv.slice(2);
const [port, concurrency, jobs, seconds] = numbers.map(Number);
const FILL_BATCH = 500;
/** Each half of the warm-up, submitting and working, ends at the first of these limits. */
const WARM_UP_JOBS = Math.ceil(jobs / 10);
const WARM_UP_SECONDS = 0.6;

/** A payload is about 1 KB of JSON. Neighbors share no text, so compression gains little. */
const TEXT_LENGTH = 1000;
const TEXTS = Array.from({ length: 4096 }, () => randomBytes((TEXT_LENGTH * 3) / 4).toString("base64"));
const payloadOf = (n) => ({ n, text: TEXTS[n % TEXTS.length] });

/** Unix milliseconds, with a fraction. */
const now = () => performance.timeOrigin + performance.now();

let client;

// Each adapter opens a queue. `work` starts a worker, and returns a function that stops it.
const systems = {
  async boomerang(queue) {
    const { Boomerang, Worker } = await import("boomerang-sdk");
    client ??= new Boomerang({ url: `http://127.0.0.1:${port}`, client: "admin", password: "bench" });
    await client.putQueue(queue, {});
    return {
      submit: (payload, due) => client.createJob({ queue, handler: "bench", payload, ...(due && { due: new Date(due) }) }),
      submitMany: (payloads, delay) => client.createJobs(payloads.map((payload) => ({ queue, handler: "bench", payload, delay: delay && `${delay}ms` }))),
      waiting: async () => (await client.getQueue(queue)).counts.pending,
      completed: async () => (await client.getQueue(queue)).counts.succeeded,
      work(handle) {
        const worker = new Worker(client, { bench: async (job) => handle(job.payload) }, { queues: queue, concurrency });
        worker.run();
        // Awaiting `run` would wait for the worker's long poll to end.
        return () => worker.stop();
      },
    };
  },
  async bullmq(name) {
    const { Queue, Worker } = await import("bullmq");
    const connection = { host: "127.0.0.1", port };
    const queue = new Queue(name, { connection });
    await queue.waitUntilReady();
    const delayUntil = (due, timestamp = Date.now()) => ({ timestamp, delay: due - timestamp });
    return {
      submit: (payload, due) => queue.add("bench", payload, due && delayUntil(due)),
      submitMany: (payloads, delay) => queue.addBulk(payloads.map((data) => ({ name: "bench", data, opts: { delay } }))),
      waiting: () => queue.count(),
      completed: () => queue.getCompletedCount(),
      work(handle) {
        const worker = new Worker(name, async (job) => handle(job.data), { connection, concurrency });
        return () => worker.close();
      },
    };
  },
};

function check(condition, message) {
  if (!condition) throw new Error(`${systemName}: ${message}`);
}

/** The CPU time, in microseconds, of the processes in $SERVER_PIDS and their finished children. */
function serverCpu() {
  const ticksOf = (pid) => readFileSync(`/proc/${pid}/stat`, "utf8").split(")").pop().split(" ").slice(12, 16);
  return 10_000 * process.env.SERVER_PIDS.split(" ").flatMap(ticksOf).reduce((sum, ticks) => sum + Number(ticks), 0);
}

/** Returns a function that describes the throughput since this call, given the number of jobs. */
function startClock() {
  const started = now();
  const cpuBefore = process.cpuUsage();
  const serverCpuBefore = serverCpu();
  return (count) => {
    const elapsed = (now() - started) / 1000;
    const cpu = process.cpuUsage(cpuBefore);
    return { value: count / elapsed, count, seconds: elapsed, client_cpu_us: (cpu.user + cpu.system) / count, server_cpu_us: (serverCpu() - serverCpuBefore) / count };
  };
}

async function fill(queue, delay) {
  let next = 0;
  const caller = async () => {
    while (next < jobs) {
      const payloads = Array.from({ length: Math.min(FILL_BATCH, jobs - next) }, () => payloadOf(next++));
      await queue.submitMany(payloads, delay);
    }
  };
  await Promise.all([caller(), caller()]);
  const stored = await queue.waiting();
  check(stored === jobs, `stored ${stored} of ${jobs} jobs`);
  return { count: jobs };
}

async function submit(queue, countMax, secondsMax, dueOf = () => undefined) {
  const storedBefore = await queue.waiting();
  const readClock = startClock();
  const deadline = now() + secondsMax * 1000;
  let count = 0;
  const caller = async () => {
    while (count < countMax && now() < deadline) {
      const n = count++;
      await queue.submit(payloadOf(n), dueOf(n));
    }
  };
  await Promise.all(Array.from({ length: concurrency }, caller));
  const result = readClock(count);
  const stored = (await queue.waiting()) - storedBefore;
  check(stored === count, `stored ${stored} of ${count} jobs`);
  return result;
}

/**
 * The time runs between two handler calls. The result omits the last `concurrency` jobs, whose
 * completion the server may not have recorded by then.
 */
async function work(queue, countMax, secondsMax) {
  const startedAt = new Map();
  let calls = 0;
  let readClock, deadline, stop;
  const result = await new Promise((resolve) => {
    stop = queue.work(({ n }) => {
      const time = now();
      startedAt.set(n, time);
      readClock ??= startClock();
      deadline ??= time + secondsMax * 1000;
      if (++calls === countMax || time > deadline) resolve(readClock(calls - concurrency));
    });
  });
  while ((await queue.completed()) < result.count + concurrency) await sleep(1);
  check(startedAt.size === calls, "a job ran twice");
  await stop();
  return { result, startedAt };
}

/** Lets Node.js compile the client's code. Returns the rate of submissions. */
async function warmUp() {
  const queue = await systems[systemName]("warm-up");
  const { count, value } = await submit(queue, WARM_UP_JOBS, WARM_UP_SECONDS);
  if (mode !== "submit") await work(queue, count, WARM_UP_SECONDS);
  return value;
}

/** One job becomes due every millisecond. The value is the p99 delay until its handler starts. */
async function latency(queue, submitRate) {
  const count = Math.ceil(seconds * 1000);
  const firstDue = Math.ceil(now() + (2000 * count) / submitRate + 500);
  const working = work(queue, count, Infinity);
  await submit(queue, count, Infinity, (n) => firstDue + n);
  check(now() < firstDue, "submitting took too long; rerun on an idle machine");
  const { startedAt } = await working;
  const delays = Float64Array.from(startedAt, ([n, time]) => time - firstDue - n).sort();
  // `now` and the system clock can differ by a fraction of a millisecond.
  check(delays[0] > -1, `a job started ${-delays[0]} ms early`);
  const quantile = (q) => delays[Math.ceil(q * count) - 1];
  return { value: quantile(0.99), p50: quantile(0.5), count };
}

async function main() {
  const queue = await systems[systemName]("bench");
  if (mode === "fill") return fill(queue);
  if (mode === "fill-delayed") return fill(queue, 3_600_000);
  const submitRate = await warmUp();
  if (mode === "submit") return submit(queue, jobs, seconds);
  if (mode === "work") return (await work(queue, jobs, seconds)).result;
  return latency(queue, submitRate);
}

process.stdout.write(`${JSON.stringify(await main())}\n`, () => process.exit());
