// One measurement of bench-bullmq.sh, which sets the variables. As in `boomerang-bench work`, all workers are in one process, each
// has connections of its own, jobs do nothing, and completed jobs are kept. Node runs the workers on one thread: where
// `tool_core_percent` nears 100, that is the limit and not Redis.
const { randomBytes } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const [port, jobs, rate, workers, slots, pending, paused, payload] =
  ["PORT", "JOBS", "RATE", "WORKERS", "SLOTS", "PENDING", "PAUSED", "PAYLOAD"].map((name) => {
    if (!/^\d+$/.test(process.env[name])) throw new Error(`${name} must be a whole number`);
    return Number(process.env[name]);
  });
const connection = { host: "127.0.0.1", port };
const BATCH = 500;
const DAY_MS = 86_400_000;
// When all jobs are due and none was completed for so long, the rest is lost.
const WAIT_MS = 60_000;

// Unix milliseconds, with a fraction.
const now = () => performance.timeOrigin + performance.now();

// Adds so many jobs; `dueOf` gives the due instant of each by its number, and `added` hears its id and that instant.
async function submit(queue, count, dueOf, added = () => {}) {
  for (let first = 0; first < count; first += BATCH) {
    const timestamp = Date.now();
    const dues = Array.from({ length: Math.min(BATCH, count - first) }, (_, at) => dueOf(first + at));
    const batch = dues.map((due) => ({
      name: "bench",
      data: randomBytes(payload).toString("base64").slice(0, payload),
      opts: { timestamp, delay: Math.max(0, due - timestamp) },
    }));
    (await queue.addBulk(batch)).forEach((job, at) => added(job.id, dues[at]));
  }
}

function percentiles(values) {
  const sorted = Float64Array.from(values).sort();
  const at = (part) => Math.round(sorted[Math.ceil(part * sorted.length) - 1] ?? 0);
  return { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max: at(1) };
}

async function main() {
  const redis = new Redis(connection);
  const [active, idle] = ["active", "paused"].map((name) => new Queue(name, { connection }));
  await idle.pause();
  await submit(active, pending, () => Date.now() + DAY_MS);
  await submit(idle, paused, () => 0);
  // Filling makes Redis rewrite its file, which is not what is measured.
  while (/aof_rewrite_(in_progress|scheduled):1/.test(await redis.info("persistence"))) await sleep(100);

  const claims = [];
  const failures = {};
  let completed = 0;
  let last = 0;
  const crew = Array.from({ length: workers }, () =>
    new Worker("active", async (job) => void claims.push([job.id, now()]), { connection, concurrency: slots, autorun: false })
      .on("completed", () => ([completed, last] = [completed + 1, now()]))
      .on("error", ({ message }) => (failures[message] = (failures[message] ?? 0) + 1)),
  );
  await Promise.all(crew.map((worker) => worker.waitUntilReady()));

  const firstDue = Date.now() + 2000 + Math.floor(jobs / 2);
  const dueOf = (number) => (rate ? firstDue + Math.floor((number * 1000) / rate) : 0);
  const dues = new Map();
  await submit(active, jobs, dueOf, (id, due) => dues.set(id, due));
  if (rate && now() > firstDue) throw new Error("jobs came due before all were submitted: is the machine busy?");

  const began = rate ? firstDue : now();
  const cpuBefore = process.cpuUsage();
  for (const worker of crew) worker.run();
  while (completed < jobs && now() < Math.max(began, dueOf(jobs - 1), last) + WAIT_MS) await sleep(50);
  const cpu = process.cpuUsage(cpuBefore);
  // For duplicates.
  await sleep(300);

  const lateness = new Map();
  const wrong = { early: 0, duplicates: 0, strays: 0 };
  for (const [id, at] of claims) {
    if (at < dues.get(id)) wrong.early++;
    if (!dues.has(id)) wrong.strays++;
    else if (lateness.has(id)) wrong.duplicates++;
    else lateness.set(id, Math.max(0, at - dues.get(id)) * 1000);
  }
  wrong.lost = dues.size - lateness.size;
  const report = {
    bench: "bullmq",
    configuration: {
      jobs, rate: rate || null, workers, slots, pending, paused, payload_bytes: payload,
      appendfsync: process.env.APPENDFSYNC,
      bullmq: require("bullmq/package.json").version,
      redis: (await redis.info("server")).match(/redis_version:(\S+)/)[1],
    },
    acknowledged: dues.size, fired: lateness.size, completed, ...wrong, failures,
    per_second: Math.round((completed * 1000) / (last - began)),
    lateness_us: rate ? percentiles(lateness.values()) : undefined,
    tool_core_percent: Math.round((cpu.user + cpu.system) / 10 / (last - began)),
  };
  const code = completed < jobs || Object.values(wrong).some(Boolean) ? 1 : 0;
  process.stdout.write(`${JSON.stringify(report)}\n`, () => process.exit(code));
}

main();
