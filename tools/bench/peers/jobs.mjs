// Takes one measurement with Boomerang's TypeScript SDK or BullMQ, and prints it as JSON. Both run
// the same code, apart from the adapters in `systems`. run.py starts the server and this program.
//
// Usage: node jobs.mjs boomerang|bullmq submit|work|latency PORT CONCURRENCY SECONDS
import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const [systemName, mode, ...numbers] = process.argv.slice(2);
const [port, concurrency, seconds] = numbers.map(Number);
/** Concurrent calls that fill a queue before its worker starts. */
const FILL_CONCURRENCY = 256;
/** With this text, a payload is about 100 bytes of JSON. */
const TEXT = randomBytes(40).toString("hex");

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
      waiting: async () => (await client.getQueue(queue)).counts.pending,
      completed: async () => (await client.getQueue(queue)).counts.succeeded,
      work(handle) {
        const worker = new Worker(client, { bench: async (job) => handle(job.payload) }, { queues: queue, concurrency });
        const running = worker.run();
        return () => (worker.stop(), running);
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
      waiting: () => queue.count(),
      completed: () => queue.getCompletedCount(),
      work(handle) {
        const worker = new Worker(name, async (job) => handle(job.data), { connection, concurrency });
        return () => worker.close();
      },
    };
  },
};

let queueNumber = 0;
const newQueue = () => systems[systemName](`bench-${queueNumber++}`);

function check(condition, message) {
  if (!condition) throw new Error(`${systemName}: ${message}`);
}

/** Calls `action` and returns its duration and this process's CPU time, in seconds. */
async function timed(action) {
  const [started, cpuBefore] = [now(), process.cpuUsage()];
  await action();
  const cpu = process.cpuUsage(cpuBefore);
  return { elapsed: (now() - started) / 1000, cpu: (cpu.user + cpu.system) / 1e6 };
}

async function submit(queue, count, callers, dueOf = () => undefined) {
  let next = 0;
  const caller = async () => {
    while (next < count) {
      const n = next++;
      await queue.submit({ n, text: TEXT }, dueOf(n));
    }
  };
  const time = await timed(() => Promise.all(Array.from({ length: callers }, caller)));
  const stored = await queue.waiting();
  check(stored === count, `stored ${stored} of ${count} jobs`);
  return time;
}

/** The time runs from the first handler call until the server has recorded the last completion. */
async function work(queue, count) {
  const startedAt = new Float64Array(count);
  let calls = 0;
  let onFirst, onLast;
  const first = new Promise((resolve) => (onFirst = resolve));
  const last = new Promise((resolve) => (onLast = resolve));
  const stop = queue.work(({ n }) => {
    startedAt[n] = now();
    if (++calls === 1) onFirst();
    if (calls === count) onLast();
  });
  await first;
  const time = await timed(async () => {
    await last;
    while ((await queue.completed()) < count) await sleep(1);
  });
  await stop();
  check(calls === count && !startedAt.includes(0), "a job was lost or ran twice");
  return { ...time, startedAt };
}

async function round(count) {
  const queue = await newQueue();
  if (mode === "submit") return submit(queue, count, concurrency);
  await submit(queue, count, FILL_CONCURRENCY);
  return work(queue, count);
}

/** Warms up with growing rounds, whose rate determines the size of the measured round. */
async function throughput() {
  let count = 4 * concurrency + 16;
  let { elapsed } = await round(count);
  do {
    count = Math.ceil(count * Math.min(8, Math.max(1, seconds / 3 / elapsed)));
    ({ elapsed } = await round(count));
  } while (elapsed < seconds / 6);
  count = Math.max(4 * concurrency, Math.ceil((count * seconds) / elapsed));
  const time = await round(count);
  return { value: count / time.elapsed, count, seconds: time.elapsed, client_cpu_us_per_job: (time.cpu * 1e6) / count };
}

/** One job becomes due every millisecond. The value is the p99 delay until its handler starts. */
async function latency() {
  const count = Math.ceil(seconds * 1000);
  let queue = await newQueue();
  const warmUp = await submit(queue, count, FILL_CONCURRENCY);
  await work(queue, count);
  queue = await newQueue();
  const firstDue = Math.ceil(now() + 2000 * warmUp.elapsed + 500);
  const working = work(queue, count);
  await submit(queue, count, FILL_CONCURRENCY, (n) => firstDue + n);
  check(now() < firstDue, "submitting took too long; rerun on an idle machine");
  const { startedAt } = await working;
  const delays = startedAt.map((time, n) => time - firstDue - n).sort();
  // `now` and the system clock can differ by a fraction of a millisecond.
  check(delays[0] > -1, `a job started ${-delays[0]} ms early`);
  const quantile = (q) => delays[Math.ceil(q * count) - 1];
  return { value: quantile(0.99), p50: quantile(0.5), count };
}

const result = await (mode === "latency" ? latency() : throughput());
process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit());
