// Seeds the cluster with many tasks and a few objects of every other kind.
import { api, FULL_SIZE, PASSWORD, waitForState, waitFor } from "./cluster.mjs";
import { RECEIVER } from "./servers.mjs";

const TASKS = Number(process.env.TASKS ?? (FULL_SIZE ? 1_000_000 : 300));
const LOG_MB = Number(process.env.LOG_MB ?? (FULL_SIZE ? 100 : 1));
const LARGE_WORKFLOW_STEPS = FULL_SIZE ? 4000 : 80;
const MINUTE = 60_000;
const KINDS = ["invoice", "reminder", "renewal", "report", "cleanup"];
const STACK = `Traceback (most recent call last):
  File "worker.py", line 12, in render
    smtp.send(message)
SMTPError: mailbox is full`;

export const times = (count, create) => Array.from({ length: count }, (_, n) => create(n));
export const callback = { url: `${RECEIVER}/due` };
export const register = (task) => api("POST tasks", { payload: "hello", delay: "1d", callback, ...task });
export const addClient = (name, role) => api(`PUT clients/${name}`, { password: PASSWORD, roles: [role] });
export const startRun = async (workflow, fields) => `runs/${(await api("POST runs", { workflow, ...fields })).id}`;

export async function registerAll(tasks, client) {
  await waitFor("a batch is stored", async () => {
    const { results } = await api("POST tasks/batch", { tasks }, client);
    tasks = tasks.filter((_, n) => !results[n].id);
    return tasks.length === 0;
  });
}

/** Creates and returns `count` dead letters. `name` is their name prefix and callback path. */
export async function createDeadLetters(name, count, payload = "broken") {
  const task = { payload, retry: { attempts: 1 }, callback: { url: `${RECEIVER}/${name}` } };
  await registerAll(times(count, (n) => ({ ...task, name: `${name}-${n}` })));
  return waitFor(`all ${name} tasks are dead-lettered`, async () => {
    const { dead_letters } = await api(`GET dead-letters?name_prefix=${name}`);
    return dead_letters.length === count && dead_letters;
  });
}

/** Claims the next job in a queue, acting as a worker. */
export async function claim(queue) {
  const [{ job, token }] = (await api(`POST queues/${queue}/poll`, { worker_id: "worker-1", wait: "20s" })).leases;
  let offset = 0;
  const report = (verb, fields) => api(`POST jobs/${job.id}/${verb}`, { token, ...fields });
  async function print(text) {
    await report("logs", { offset, chunks: [{ text }] });
    offset += text.length;
  }
  return { path: `jobs/${job.id}`, report, print };
}

async function seedTasks() {
  function task(n) {
    // The golden ratio spreads any range of n evenly over a week. The sine adds a daily wave.
    const week = (n * 0.6180339887) % 1;
    const delay = Math.round(20 * MINUTE + (week + Math.sin(week * 44) / 66) * 7 * 24 * 60 * MINUTE);
    const kind = KINDS[n % KINDS.length];
    return {
      name: `${kind}-${n}`,
      labels: { team: ["shop", "billing", "search"][n % 3] },
      payload: { kind },
      delay: `${delay}ms`,
      callback,
    };
  }
  let next = 0;
  await Promise.all(
    times(3, async () => {
      while (next < TASKS)
        await registerAll(
          times(Math.min(1000, TASKS - next), () => task(next++)),
          "shop",
        );
    }),
  );
  // Steady deliveries fill the charts in the screenshots.
  if (FULL_SIZE) await registerAll(times(4, (n) => ({ name: `heartbeat-${n}`, payload: "beat", every: `${700 + 470 * n}ms`, callback })));
}

async function seedJobs() {
  for (const queue of ["mail", "reports", "video"]) {
    await api(`PUT queues/${queue}`, { lease: "6h", on_worker_dead: "wait", log_bytes: 2 ** 28 });
    await api("POST jobs/batch", { queue, jobs: times(20, (n) => ({ name: `${queue}-${n}`, handler: "render", concurrency_key: `customer-${n % 3}` })) });
  }
  for (const id of ["worker-1", "worker-2"]) {
    await api(`PUT workers/${id}`, { slots: 8, version: "2.4.1", queues: ["mail", "video"], heartbeat_interval: "30s" });
    const heartbeat = () =>
      api(`POST workers/${id}/heartbeat`, { cpu_millis: 1500, memory_bytes: 4e8 }).catch(() => {});
    await heartbeat();
    setInterval(heartbeat, 10_000).unref();
  }
  await (await claim("mail")).report("complete");
  // This worker never sends a heartbeat.
  await api("PUT workers/worker-3", { slots: 8, queues: ["reports"], heartbeat_interval: "1s" });
  const failed = await claim("mail");
  await failed.report("fail", { error: "mailbox is full", stack: STACK, retryable: false });
  const job = await claim("video");
  for (let chunk = 0; chunk < LOG_MB * 10; chunk++) {
    await job.print(times(2000, (n) => `frame ${chunk * 2000 + n} is encoded`.padEnd(49) + "\n").join(""));
  }
  return { largeLogJob: job, failedJob: failed };
}

async function seedWorkflows() {
  const callbackStep = (id, ...after) => ({ id, after, callback: callback.url });
  await api("PUT workflows/order", {
    description: "Ships an order",
    steps: [
      callbackStep("price"),
      { ...callbackStep("stock", "price"), compensate: { callback: callback.url } },
      callbackStep("fraud", "price"),
      { id: "review", after: ["stock", "fraud"], approval: { prompt: "Ship it?" } },
      { id: "paid", after: ["review"], signal: "paid" },
      callbackStep("ship", "paid"),
    ],
  });
  const steps = times(LARGE_WORKFLOW_STEPS, (n) => ({ id: `s${n}`, after: n < 40 ? [] : [`s${n - 40}`], sleep: "1d" }));
  await api("PUT workflows/large", { description: `${steps.length.toLocaleString("en-US")} steps`, steps });
  const runs = {
    run: await startRun("order", { name: "Garden chairs", key: "order-17", labels: { shop: "berlin" } }),
    largeRun: await startRun("large"),
  };
  await waitForState(runs.run, "waiting");
  return runs;
}

await api("PUT namespaces/staging", {});
for (const [name, role] of [
  ["shop", "producer"],
  ["support", "viewer"],
  ["oncall", "operator"],
])
  await addClient(name, role);
await api("POST keys", { client: "shop", label: "checkout", valid_for: "90d" });
await seedTasks();
export const { run, largeRun } = await seedWorkflows();
await api("PUT clients/shop/quota", { tasks: 2 * TASKS });
for (const [name, cron, zone] of [
  ["monthly-invoices", "30 2 1 * *", "Europe/Berlin"],
  ["standup", "0 9 * * MON-FRI", "America/New_York"],
]) {
  await api(`PUT schedules/${name}`, { cron, zone, payload: name, callback });
}
await api("PUT schedules/nightly-report", { cron: "0 3 1 1 *", job: { queue: "reports", handler: "render" } });
await api("PUT schedules/restock", { every: "30d", workflow: { name: "order" } });
await api("PUT destinations/crm", {
  url: `${RECEIVER}/crm`,
  secrets: ["new", "old"],
  headers: { Authorization: "Bearer 7f3a" },
  rate_limit: 50,
  concurrency: 10,
  allowed_clients: ["shop"],
});
await api("PUT destinations/archive", { url: `${RECEIVER}/archive`, method: "PUT" });
await api("POST destinations/archive/pause");
await registerAll(times(12, (n) => ({ name: `newsletter-${n}`, payload: "news", delay: "2d", callback })));
await api("POST tasks/pause", { filter: { name_prefix: "newsletter" } });
await createDeadLetters("refund", 3);
const [deadLetter] = await createDeadLetters("webhook", 6);
const task = await register({ name: "trial-ends", key: "customer-7", labels: { plan: "pro" }, payload: { customer: 7 } });
export const { largeLogJob, failedJob } = await seedJobs();

export const LISTS = [
  "tasks",
  "schedules",
  "destinations",
  "dead-letters",
  "bulk",
  "queues",
  "jobs",
  "failures",
  "workers",
  "workflows",
  "runs",
  "approvals",
  "clients",
  "keys",
  "roles",
  "quotas",
  "audit",
  "cluster",
];
/** The route of every page, keyed by screenshot name. */
export const PAGES = {
  overview: "",
  ...Object.fromEntries(LISTS.map((list) => [list, list])),
  task: `tasks/${task.id}`,
  "failed-task": `tasks/${deadLetter.task}`,
  schedule: "schedules/monthly-invoices",
  "dead-letter": `dead-letters/${deadLetter.id}`,
  "mail-queue": "queues/mail",
  job: largeLogJob.path,
  "failed-job": failedJob.path,
  workflow: "workflows/order",
  run: `${run}?step=review`,
};
