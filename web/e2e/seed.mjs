// Very many tasks, and some of everything else.
import { api, PASSWORD, reaches, until } from "./cluster.mjs";
import { RECEIVER } from "./servers.mjs";

const TASKS = Number(process.env.TASKS ?? 1_000_000);
const LOG_MB = Number(process.env.LOG_MB ?? 100);
const MINUTE = 60_000;
const KINDS = ["invoice", "reminder", "renewal", "report", "cleanup"];

export const times = (count, make) => Array.from({ length: count }, (_, n) => make(n));
export const callback = { url: `${RECEIVER}/due` };
export const register = (task) => api("POST tasks", { payload: "hello", delay: "1d", callback, ...task });
export const addClient = (name, role) => api(`PUT clients/${name}`, { password: PASSWORD, roles: [role] });
export const startRun = async (workflow) => `runs/${(await api(`POST workflows/${workflow}/runs`, {})).id}`;

export async function registerAll(tasks, client) {
  await until("a batch is stored", async () => {
    const { results } = await api("POST tasks/batch", { tasks }, client);
    tasks = tasks.filter((_, n) => !results[n].id);
    return tasks.length === 0;
  });
}

/** Dead letters of tasks with this name, whose callbacks went to a path of that name. */
export async function bury(name, count) {
  const task = { payload: "broken", delay: 1, retry: { attempts: 1 }, callback: { url: `${RECEIVER}/${name}` } };
  await registerAll(times(count, (n) => ({ ...task, name: `${name}-${n}` })));
  return until(`${name} dies`, async () => {
    const { dead_letters } = await api(`GET dead-letters?name=${name}`);
    return dead_letters.length === count && dead_letters;
  });
}

/** Takes the next job of a queue, as a worker does. */
export async function claim(queue) {
  const [{ job, token }] = (await api(`POST queues/${queue}/poll`, { worker_id: "worker-1", wait: "20s" })).leases;
  let offset = 0;
  const tell = (verb, more) => api(`POST jobs/${job.id}/${verb}`, { token, ...more });
  async function print(text) {
    await tell("logs", { offset, chunks: [{ text }] });
    offset += text.length;
  }
  return { path: `jobs/${job.id}`, tell, print };
}

async function seedTasks() {
  function task(n) {
    // Evenly spread in any stretch of n, then bent into a wave for each day.
    const week = (n * 0.6180339887) % 1;
    const delay = Math.round(20 * MINUTE + (week + Math.sin(week * 44) / 66) * 7 * 24 * 60 * MINUTE);
    const kind = KINDS[n % KINDS.length];
    return {
      name: `${kind}-${n}`,
      labels: { team: ["shop", "billing", "search"][n % 3] },
      payload: { kind },
      delay,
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
  await registerAll(times(4, (n) => ({ name: `heartbeat-${n}`, payload: "beat", every: 700 + 470 * n, callback })));
}

async function seedJobs() {
  for (const queue of ["mail", "reports", "video"]) {
    await api(`PUT queues/${queue}`, { lease: "6h", log_bytes: 2 ** 28 });
    await api("POST jobs/batch", { queue, jobs: times(20, (n) => ({ name: `${queue}-${n}`, handler: "render" })) });
  }
  for (const id of ["worker-1", "worker-2"]) {
    await api(`PUT workers/${id}`, { slots: 8, queues: ["mail", "video"], beat_interval: "30s" });
    const beat = () => api(`POST workers/${id}/heartbeat`, { cpu_millis: 1500, memory_bytes: 4e8 }).catch(() => {});
    await beat();
    setInterval(beat, 10_000).unref();
  }
  await (await claim("mail")).tell("complete");
  await (await claim("mail")).tell("fail", { error: "mailbox is full", retryable: false });
  const job = await claim("video");
  for (let part = 0; part < LOG_MB * 10; part++) {
    await job.print(times(2000, (n) => `frame ${part * 2000 + n} is encoded`.padEnd(49) + "\n").join(""));
  }
  return job;
}

async function seedWorkflows() {
  const call = (id, ...after) => ({ id, after, callback: callback.url });
  await api("PUT workflows/order", {
    description: "Ships an order",
    steps: [
      call("price"),
      call("stock", "price"),
      call("fraud", "price"),
      { id: "review", after: ["stock", "fraud"], approval: { prompt: "Ship it?" } },
      { id: "paid", after: ["review"], signal: "paid" },
      call("ship", "paid"),
    ],
  });
  const steps = times(4000, (n) => ({ id: `s${n}`, after: n < 40 ? [] : [`s${n - 40}`], sleep: "1d" }));
  await api("PUT workflows/large", { description: "4,000 steps", steps });
  const runs = { run: await startRun("order"), largeRun: await startRun("large") };
  await reaches(runs.run, "running");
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
await api("PUT clients/shop/quota", { tasks: 2 * TASKS });
for (const [name, cron, zone] of [
  ["monthly-invoices", "30 2 1 * *", "Europe/Berlin"],
  ["standup", "0 9 * * MON-FRI", "America/New_York"],
]) {
  await api(`PUT schedules/${name}`, { cron, zone, payload: name, callback });
}
await registerAll(times(12, (n) => ({ name: `newsletter-${n}`, payload: "news", delay: "2d", callback })));
await api("POST tasks/pause", { filter: { name: "newsletter" } });
await bury("refund", 3);
const [letter] = await bury("webhook", 6);
const task = await register({ name: "trial-ends", labels: { plan: "pro" }, payload: { customer: 7 } });
export const loudJob = await seedJobs();
const { run, largeRun } = await seedWorkflows();
export { largeRun };

export const LISTS = [
  "tasks",
  "schedules",
  "dead-letters",
  "bulk",
  "queues",
  "jobs",
  "workers",
  "workflows",
  "runs",
  "clients",
  "keys",
  "roles",
  "quotas",
  "audit",
  "cluster",
];
/** The route of every page, by the name of its pictures. */
export const PAGES = {
  overview: "",
  ...Object.fromEntries(LISTS.map((list) => [list, list])),
  task: `tasks/${task.id}`,
  schedule: "schedules/monthly-invoices",
  "dead-letter": `dead-letters/${letter.id}`,
  job: loudJob.path,
  workflow: "workflows/order",
  run: `${run}?step=review`,
};
