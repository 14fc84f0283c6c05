// Takes one measurement with Boomerang's TypeScript SDK or a peer, and prints it as JSON. All run the
// same code, apart from their adapters. run.py starts the server and this program.
//
// Usage: node jobs.mjs boomerang|bullmq|restate|dbos MODE PORTS CONCURRENCY JOBS SECONDS [PREFETCH]
//
// `submit`, `work` and `both` end after JOBS jobs or SECONDS, whichever comes first. `latency` runs
// for SECONDS, and `steps` for twice as long. `fill` and `fill-delayed` prepare the queue for another
// mode, and measure nothing.
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http2";
import { setTimeout as sleep } from "node:timers/promises";

const [systemName, mode, ports, ...numbers] = process.argv.slice(2);
const [port, adminPort] = ports.split(",").map(Number);
const [concurrency, jobs, seconds, prefetch = 0] = numbers.map(Number);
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
        const worker = new Worker(client, { bench: async (job) => handle(job.payload) }, { queues: queue, concurrency, prefetch });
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

// Each adapter runs jobs by calling `body` with a function that runs a step, and with the payload. It
// returns a function that submits a job.
const stepSystems = {
  async boomerang(body) {
    const { App, Boomerang, defineJob } = await import("boomerang-sdk");
    const app = new App(new Boomerang({ url: `http://127.0.0.1:${port}`, client: "admin", password: "bench" }));
    const job = defineJob("bench");
    app.job(job, (ctx, payload) => body((name, action) => ctx.step(name, action), payload));
    app.worker({ concurrency }).run();
    return (payload) => app.enqueue(job, payload);
  },
  async restate(body) {
    const restate = await import("@restatedev/restate-sdk");
    const { connect } = await import("@restatedev/restate-sdk-clients");
    const service = restate.service({ name: "bench", handlers: { run: (ctx, payload) => body((name, action) => ctx.run(name, action), payload) } });
    const server = createServer(restate.createEndpointHandler({ services: [service], logger: () => {} })).listen(0, "127.0.0.1");
    await once(server, "listening");
    const deployment = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify({ uri: `http://127.0.0.1:${server.address().port}` }) };
    const ingress = connect({ url: `http://127.0.0.1:${port}` });
    // Both requests fail until the server has started.
    for (const deadline = now() + 60_000; ; await sleep(200)) {
      try {
        await fetch(`http://127.0.0.1:${adminPort}/deployments`, deployment);
        await ingress.serviceClient(service).run(payloadOf(0));
        return (payload) => ingress.serviceSendClient(service).run(payload);
      } catch (error) {
        if (now() > deadline) throw error;
      }
    }
  },
  async dbos(body) {
    const { DBOS } = await import("@dbos-inc/dbos-sdk");
    const workflow = DBOS.registerWorkflow((payload) => body((name, action) => DBOS.runStep(action, { name }), payload), { name: "bench" });
    DBOS.setConfig({ name: "bench", systemDatabaseUrl: `postgresql://bench@127.0.0.1:${port}/postgres`, logLevel: "error" });
    await DBOS.launch();
    return (payload) => DBOS.startWorkflow(workflow)(payload);
  },
};

function check(condition, message) {
  if (!condition) throw new Error(`${systemName}: ${message}`);
}

/** The CPU time, in microseconds, of the processes in $SERVER_PIDS and their children. */
function serverCpu() {
  const read = (path) => {
    try {
      return readFileSync(path, "utf8");
    } catch {
      // A child has just ended, and now counts for its parent.
      return "";
    }
  };
  const childrenOf = (pid) => read(`/proc/${pid}/task/${pid}/children`).match(/\d+/g) ?? [];
  const ticksOf = (pid) => [...read(`/proc/${pid}/stat`).split(")").pop().split(" ").slice(12, 16), ...childrenOf(pid).flatMap(ticksOf)];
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

/** Each of `concurrency` callers awaits `call` with a new number, until a limit is reached. */
async function callRepeatedly(call, countMax, secondsMax) {
  const readClock = startClock();
  const deadline = now() + secondsMax * 1000;
  let count = 0;
  const caller = async () => {
    while (count < countMax && now() < deadline) await call(count++);
  };
  await Promise.all(Array.from({ length: concurrency }, caller));
  return readClock(count);
}

async function submit(queue, countMax, secondsMax, dueOf = () => undefined) {
  const storedBefore = await queue.waiting();
  const result = await callRepeatedly((n) => queue.submit(payloadOf(n), dueOf(n)), countMax, secondsMax);
  const stored = (await queue.waiting()) - storedBefore;
  check(stored === result.count, `stored ${stored} of ${result.count} jobs`);
  return result;
}

/**
 * The time runs between two handler calls. The result omits the last jobs, whose completion the
 * server may not have recorded by then.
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
      if (++calls === countMax || time > deadline) resolve(readClock(calls - concurrency - prefetch));
    });
  });
  while ((await queue.completed()) < result.count + concurrency + prefetch) await sleep(1);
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

async function both(queue) {
  const [{ result }] = await Promise.all([work(queue, jobs, seconds), callRepeatedly((n) => queue.submit(payloadOf(n)), jobs, seconds)]);
  return result;
}

/** Each caller submits a job, and waits until its third step has been stored. */
async function steps() {
  const waiting = new Map();
  const submitJob = await stepSystems[systemName](async (step, { n }) => {
    for (const name of ["a", "b", "c"]) check((await step(name, async () => n)) === n, "a step has the wrong result");
    waiting.get(n)?.();
    waiting.delete(n);
  });
  let next = 1;
  const runJob = () => Promise.all([new Promise((resolve) => waiting.set(next, resolve)), submitJob(payloadOf(next++))]);
  await callRepeatedly(runJob, jobs, seconds);
  return callRepeatedly(runJob, jobs, 2 * seconds);
}

async function main() {
  if (mode === "steps") return steps();
  const queue = await systems[systemName]("bench");
  if (mode === "fill") return fill(queue);
  if (mode === "fill-delayed") return fill(queue, 3_600_000);
  const submitRate = await warmUp();
  if (mode === "submit") return submit(queue, jobs, seconds);
  if (mode === "work") return (await work(queue, jobs, seconds)).result;
  if (mode === "both") return both(queue);
  return latency(queue, submitRate);
}

process.stdout.write(`${JSON.stringify(await main())}\n`, () => process.exit());
