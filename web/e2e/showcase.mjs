// Takes the screenshots that the README and the documentation display. It simulates an hour of a
// healthy system on a virtual clock, and needs pngquant. Run `web/run showcase`.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import http from "node:http";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const WEEK = 7 * 24 * HOUR;
const CUSTOMERS = ["acme", "globex", "initech", "umbrella", "hooli", "stark", "wayne", "wonka"];
/** `rate` is the mean number of jobs per minute, and `slots` the number that run at once. */
const QUEUES = [
  { name: "emails", handler: "send_email", rate: 60, slots: 24, workers: 3, later: 1240 },
  { name: "invoices", handler: "render_invoice", rate: 22, slots: 8, workers: 2, later: 310 },
  { name: "thumbnails", handler: "resize_image", rate: 30, slots: 12, workers: 2, later: 0 },
  { name: "exports", handler: "export_csv", rate: 6, slots: 4, workers: 1, later: 18 },
];
const STEPS_PER_MINUTE = 3;

const times = (count, create) => Array.from({ length: Math.round(count) }, (_, n) => create(n));
let seed = 17;
const random = () => (seed = (seed * 48271) % 2147483647) / 2147483647;

const receiver = http.createServer((_, response) => response.end()).listen(0, "127.0.0.1");
await once(receiver, "listening");
const callback = `http://127.0.0.1:${receiver.address().port}`;
const dataDir = mkdtempSync(join(tmpdir(), "boomerang-showcase-"));
const start = Math.floor(Date.now() / MINUTE) * MINUTE - HOUR;
const flags = [
  `--virtual-clock=${new Date(start).toISOString()}`,
  `--data-dir=${dataDir}`,
  "--http-addr=127.0.0.1:0",
  "--tcp-addr=127.0.0.1:0",
  "--log=error",
  ...(process.env.PANEL_DIR ? [`--panel-dir=${resolve(process.env.PANEL_DIR)}`] : []),
];
const node = spawn(join(process.env.BIN, "boomerang"), ["dev", ...flags], { stdio: ["ignore", "pipe", "inherit"] });
process.on("exit", () => {
  node.kill("SIGKILL");
  rmSync(dataDir, { recursive: true, maxRetries: 5 });
});

const { value: addresses } = await createInterface({ input: node.stdout })[Symbol.asyncIterator]().next();
const url = `http://${JSON.parse(addresses ?? assert.fail("the node exited")).http}`;

async function api(request, body) {
  const [method, path] = request.split(" ");
  const headers = { "content-type": "application/json" };
  const response = await fetch(`${url}/v1/${path}`, { method, headers, body: JSON.stringify(body) });
  const text = await response.text();
  assert(response.ok, `${request}: ${text}`);
  return text && JSON.parse(text);
}

const createTasks = (tasks) => api("POST tasks/batch", { tasks });
const task = (delayMs) => ({ payload: "reminder", delay: `${Math.round(delayMs)}ms`, callback });

async function submitJobs({ name, handler }, count, delay) {
  // Squaring makes the first customers the busiest.
  const job = () => ({ handler, delay, concurrency_key: CUSTOMERS[Math.floor(random() ** 2 * CUSTOMERS.length)] });
  for (; count >= 1; count -= 500) await api("POST jobs/batch", { queue: name, jobs: times(Math.min(count, 500), job) });
}

const claimJobs = async ({ name }, worker_id, slots) => (await api(`POST queues/${name}/poll`, { worker_id, slots })).leases;

/** Submits and runs the jobs of one step. Jobs beyond the queue's slots become its backlog. */
async function work(queue, load, failureRate) {
  await submitJobs(queue, (queue.rate / STEPS_PER_MINUTE) * load * (0.6 + 0.8 * random()));
  const leases = await claimJobs(queue, `${queue.name}-1`, queue.slots);
  await Promise.all(
    leases.map(({ job, token }) =>
      random() < failureRate
        ? api(`POST jobs/${job.id}/fail`, { token, error: "connection reset" })
        : api(`POST jobs/${job.id}/complete`, { token }),
    ),
  );
}

for (const queue of QUEUES) {
  await api(`PUT queues/${queue.name}`, { lease: "10m", concurrency_per_key: 10, retry: { attempts: 5, interval: "20s" } });
  await submitJobs(queue, queue.later, "1d");
}

for (let step = 0; step < 60 * STEPS_PER_MINUTE; step++) {
  const minute = step / STEPS_PER_MINUTE;
  const load = 1 + 0.15 * Math.sin(minute / 3) + 0.5 * Math.exp(-(((minute - 28) / 5) ** 2));
  for (const queue of QUEUES) await work(queue, load, minute < 55 ? 0.01 : 0);
  // The clock would wait for the backlog of a queue that is not paused.
  for (const { name } of QUEUES) await api(`POST queues/${name}/pause`);
  await api("POST clock/advance", { by: `${MINUTE / STEPS_PER_MINUTE}ms` });
  for (const { name } of QUEUES) await api(`POST queues/${name}/resume`);
}
await createTasks(times(900, () => task(MINUTE + random() * HOUR)));
for (let batch = 0; batch < 24; batch++) {
  // The sine adds a daily wave.
  await createTasks(times(1000, random).map((week) => task(HOUR + (week + Math.sin(week * 44) / 90) * WEEK)));
}
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
  args: ["--system-font-family=Inter"],
});
const page = await browser.newPage({ timezoneId: "UTC", locale: "en-US" });

for (const queue of QUEUES) {
  for (const id of times(queue.workers, (n) => `${queue.name}-${n + 1}`)) {
    const slots = queue.slots / queue.workers;
    await api(`PUT workers/${id}`, { slots, queues: [queue.name], version: "2.4.1", heartbeat_interval: "1m" });
    const running = Math.ceil(slots * (0.5 + random() / 2));
    await submitJobs(queue, running);
    await claimJobs(queue, id, running);
  }
}

// The overview's rates cover the last minute.
const minuteStart = Date.now();
for (let second = 0; second < 62; second++) {
  const count = 34 + 8 * Math.sin(second / 6) + 8 * random();
  await Promise.all([
    createTasks(times(count, () => task(500 + random() * 1000))),
    ...QUEUES.map((queue) => (second < 59 ? work(queue, 0.08, 0) : submitJobs(queue, queue.rate / 20))),
    setTimeout(Math.max(0, minuteStart + 1000 * (second + 1) - Date.now())),
  ]);
}
assert.deepEqual((await api("GET alarms")).alarms, []);

for (const [name, route, height] of [["overview", "", 985], ["queue", "queues/emails", 923]]) {
  await page.clock.setFixedTime((await api("GET clock")).now);
  await page.setViewportSize({ width: 1280, height });
  await page.goto(`${url}/#/${route}`);
  await page.locator("[data-connection=live]").waitFor();
  await page.waitForFunction(() => !document.querySelector("[aria-busy=true]"));
  const path = fileURLToPath(new URL(`../../docs/img/showcase-${name}.png`, import.meta.url));
  writeFileSync(path, execFileSync("pngquant", ["--nofs", "128"], { input: await page.screenshot() }));
}
await browser.close();
process.exit();
