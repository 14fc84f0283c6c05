// Tests of how a worker reports and claims jobs. The scenarios cover the rest of its behavior.
import assert from "node:assert/strict";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";

import {
  Boomerang,
  type BoomerangError,
  type Job,
  type Lease,
  type LogEntry,
  Worker,
  type WorkerOptions,
} from "../src/node/index.js";
import { platform } from "../src/platform.js";
import { type MockRequest, MockServer, problem } from "./mock-server.js";
import { ADMIN, eventually, listen, startNode } from "./servers.js";

const leaseOn = (id: string, job = {}) => ({
  token: "1.1",
  valid_for_ms: 3_600_000,
  job: { id, lease: "1h", created: 0, ...job },
});
const reportedIds = ({ body }: MockRequest): string[] =>
  body.reports.map((report: { job_id: string }) => report.job_id);
const acknowledge = (request: MockRequest, leases: object[] = []) =>
  request.respond({ results: reportedIds(request).map(() => ({})), leases });

/** Starts a worker on a mock server. Each handler runs until `finish` is called with its job ID. */
function startWorker(t: TestContext, options: WorkerOptions) {
  const server = new MockServer();
  const running = new Map<string, () => void>();
  const errors: string[] = [];
  const seen: MockRequest[] = [];
  const isWork = (request: MockRequest) => /\/(poll|report)$/.test(request.path);
  server.handle = (request) => {
    seen.push(request);
    if (isWork(request)) return false;
    request.respond({});
    return true;
  };
  const leases = new Map<string, Lease>();
  const handler = (job: Job, lease: Lease) => {
    leases.set(job.id, lease);
    return new Promise<void>((resolve) => running.set(job.id, resolve));
  };
  const entries: LogEntry[] = [];
  const logger = (entry: LogEntry) => {
    entries.push(entry);
    if (entry.error) errors.push(`${entry.job?.id} ${(entry.error as BoomerangError).code}`);
  };
  const worker = new Worker(server.client, { "": handler }, { logger, loadMax: 100, ...options });
  const ended = worker.run();
  const finish = (...ids: string[]) => ids.forEach((id) => running.get(id)!());
  t.after(() => {
    worker.stop("0s");
    server.handle = (request) => (
      request.body?.reports ? acknowledge(request) : request.respond({ leases: [] }),
      true
    );
    seen.forEach(server.handle);
    finish(...running.keys());
    return ended;
  });
  /** Responds to the first poll with these leases, and waits until their handlers have started. */
  const grant = async (...leases: object[]) => {
    (await server.next()).respond({ leases });
    await eventually(() => running.size === leases.length);
  };
  return { server, worker, running, leases, errors, entries, finish, grant, seen };
}

test("finished jobs are reported in one request, which claims their replacements", async (t) => {
  const { server, running, finish, grant } = startWorker(t, { concurrency: 3 });
  await grant(leaseOn("a"), leaseOn("b"), leaseOn("c"));
  finish("a", "b");
  const report = await server.next();
  assert.deepEqual(report.body.reports[0], {
    job_id: "a",
    outcome: "complete",
    report: { token: "1.1" },
  });
  assert.deepEqual([reportedIds(report), report.body.claim.slots], [["a", "b"], 2]);
  acknowledge(report, [leaseOn("d")]);
  const poll = await server.next();
  assert(running.has("d"));
  assert.equal(poll.body.slots, 1, "the worker polls for the slot that the report did not fill");
});

test("handlers are registered, and a job with another handler is released", async (t) => {
  const { server, seen } = startWorker(t, {});
  (await server.next()).respond({ leases: [leaseOn("a", { handler: "toString" })] });
  assert.deepEqual(seen[0]!.body.handlers, [""]);
  const report = {
    token: "1.1",
    error: "this worker has no handler 'toString'",
    delay: "5s",
    scope: "job",
  };
  assert.deepEqual((await server.next()).body.reports, [
    { job_id: "a", outcome: "release", report },
  ]);
});

test("an overloaded worker offers no resources until it recovers", async (t) => {
  // The counters do not advance, so the second measurement finds the CPU idle.
  const files: Record<string, string> = {
    stat: "cpu  95 0 0 5 0 0 0 0 0 0\ncpu0 0\ncpu1 0\n",
    meminfo: "MemTotal: 1000 kB\nMemAvailable: 600 kB\n",
  };
  t.mock.method(platform as Required<typeof platform>, "readProc", (name: string) => files[name]);
  const { server, seen, entries } = startWorker(t, {
    capacity: { cpuMillis: 1_000 },
    loadMax: 90,
    heartbeatInterval: "100ms",
  });
  const poll = await server.next();
  assert.equal(poll.body.free.cpu_millis, 0);
  await eventually(() =>
    seen.some(({ body }) => body.cpu_millis === 0 && body.memory_bytes === 400 << 10),
  );
  poll.respond({ leases: [] });
  assert.equal((await server.next()).body.free.cpu_millis, 1_000);
  assert.equal(entries.filter(({ message }) => message.startsWith("machine")).length, 2);
});

test("claims start with one job, and double while they arrive quickly", async (t) => {
  const { server } = startWorker(t, { concurrency: 10 });
  let claimed = 0;
  for (const slots of [1, 2, 4, 3]) {
    const poll = await server.next();
    assert.equal(poll.body.slots, slots);
    poll.respond({ leases: Array.from({ length: slots }, () => leaseOn(String(claimed++))) });
  }
});

test("the slots of an outstanding poll are reserved", async (t) => {
  const { server, finish, grant } = startWorker(t, { concurrency: 5 });
  await grant(leaseOn("a"), leaseOn("b"), leaseOn("c"));
  assert.equal((await server.next()).body.slots, 2);
  finish("a");
  assert.equal((await server.next()).body.claim.slots, 1);
});

test("free resources are offered by one request at a time", async (t) => {
  const { server, running, finish, grant } = startWorker(t, {
    concurrency: 3,
    capacity: { cpuMillis: 1_000 },
  });
  const needing = (id: string, cpu: number) => leaseOn(id, { resources: { cpu_millis: cpu } });
  await grant(needing("a", 300), needing("b", 200), needing("c", 100));
  finish("a");
  const first = await server.next();
  assert.equal(first.body.claim.free.cpu_millis, 700);
  finish("b");
  const second = await server.next();
  assert.equal(second.body.claim, undefined);
  acknowledge(second);
  await nextTurn();
  acknowledge(first, [needing("d", 700)]);
  assert.equal((await server.next()).body.free.cpu_millis, 200);
  assert(running.has("d"));
});

test("only reports with transient errors are retried", async (t) => {
  const { server, errors, finish, grant } = startWorker(t, { concurrency: 3 });
  await grant(leaseOn("a"), leaseOn("b"), leaseOn("c"));
  finish("a", "b", "c");
  const results = [{}, { problem: problem("stale_lease") }, { problem: problem("not_leader") }];
  (await server.next()).respond({ results, leases: [leaseOn("d"), leaseOn("e"), leaseOn("f")] });
  const retry = await server.next();
  assert.deepEqual(
    [reportedIds(retry), retry.body.claim],
    [["c"], undefined],
    "all slots are in use, so the retry claims nothing",
  );
  retry.disconnect();
  assert.deepEqual(reportedIds(await server.next()), ["c"]);
  assert.deepEqual(errors, ["b stale_lease"]);
});

test("a slow report does not lose the jobs that it claims", async (t) => {
  const { server, running, finish, grant } = startWorker(t, {});
  // Heartbeats for a lease of this length time out after 500 ms.
  await grant(leaseOn("a", { lease: "2s" }));
  finish("a");
  const report = await server.next();
  await new Promise((resolve) => setTimeout(resolve, 600));
  acknowledge(report, [leaseOn("b")]);
  await eventually(() => running.has("b"));
});

test("an invalid report does not lose the others", async (t) => {
  const { server, errors, finish, grant } = startWorker(t, { concurrency: 2 });
  await grant(leaseOn("a"), leaseOn("b"));
  finish("a", "b");
  (await server.next()).reject("invalid_request");
  const parts = [await server.next(), await server.next()];
  assert.deepEqual(parts.map(reportedIds), [["a"], ["b"]]);
  parts[0]!.reject("invalid_request");
  const replacement = await server.next();
  assert.deepEqual(reportedIds(replacement), ["a"]);
  // The failure that replaces an invalid report is not replaced in turn.
  replacement.reject("invalid_request");
  acknowledge(parts[1]!);
  await server.next();
  // The second entry is the failed attempt, whose error has no code.
  assert.deepEqual(errors, ["a invalid_request", "a undefined"]);
});

test("a stopping worker claims nothing, and releases the jobs of a claim in flight", async (t) => {
  const { server, worker, running, finish, grant } = startWorker(t, {});
  await grant(leaseOn("a"));
  finish("a");
  const report = await server.next();
  worker.stop();
  acknowledge(report, [leaseOn("b")]);
  const { body } = await server.next();
  assert.deepEqual(body, {
    reports: [{ job_id: "b", outcome: "release", report: { token: "1.1" } }],
  });
  assert(!running.has("b"));
});

test("a handler that ignores its timeout is reported, and keeps its slot", async (t) => {
  const warnings: string[] = [];
  const { server, finish, grant } = startWorker(t, {
    heartbeatInterval: "20ms",
    logger: ({ job, fields, message }) =>
      job && warnings.push(`${job.id} ${fields["stopped"]}: ${message}`),
  });
  const { handle } = server;
  server.handle = (request) =>
    request.path === "/v1/jobs/a/heartbeat"
      ? (request.respond({ valid_for_ms: 3_600_000 }), true)
      : handle(request);
  await grant(leaseOn("a", { timeout: "200ms" }));
  await eventually(() => warnings.length);
  assert.match(warnings.join(), /^a timeout: the handler is stuck/);
  assert.deepEqual(server.requests, [], "the worker does not poll");
  finish("a");
  assert.equal((await server.next()).body.claim.slots, 1);
});

test("a quick job needs no timer or request of its own", async (t) => {
  const server = new MockServer();
  let claimed = 0;
  let requests = 0;
  const claim = (slots = 0) =>
    Array.from({ length: Math.min(slots, 2_000 - claimed) }, () => leaseOn(String(claimed++)));
  const worker = new Worker(server.client, { "": async () => {} }, { concurrency: 64 });
  server.handle = (request) => {
    requests++;
    if (claimed === 2_000) worker.stop();
    if (request.body?.reports) acknowledge(request, claim(request.body.claim?.slots));
    else
      request.respond({ leases: request.path.endsWith("/poll") ? claim(request.body.slots) : [] });
    return true;
  };
  const setTimeoutSpy = t.mock.method(globalThis, "setTimeout");
  await worker.run();
  assert(requests < 100, `sent ${requests} requests`);
  assert(setTimeoutSpy.mock.callCount() < 200, `set ${setTimeoutSpy.mock.callCount()} timers`);
});

test("a busy worker runs each job once, within its concurrency", async (t) => {
  const node = await startNode();
  t.after(node.stop);
  const boomerang = new Boomerang({ url: node.url, ...ADMIN });
  const payloads = [...Array(600).keys()];
  const handled: number[] = [];
  let active = 0;
  let activeMax = 0;
  const handler = async ({ payload }: Job) => {
    activeMax = Math.max(activeMax, ++active);
    if (activeMax < 40) await eventually(() => activeMax >= 40);
    await (payload % 7 ? nextTurn() : new Promise((resolve) => setTimeout(resolve, payload % 20)));
    active--;
    return handled.push(payload);
  };
  await boomerang.createJobs(payloads.slice(0, 300).map((payload) => ({ payload })));
  const worker = new Worker(boomerang, { "": handler }, { concurrency: 40, pollWait: "100ms" });
  const ended = worker.run();
  try {
    await Promise.all(payloads.slice(300).map((payload) => boomerang.createJob({ payload })));
    await eventually(
      async () => (await boomerang.getQueue("default")).counts.succeeded === payloads.length,
    );
  } finally {
    worker.stop();
    await ended;
  }
  assert.deepEqual(
    handled.sort((a, b) => a - b),
    payloads,
  );
  assert.equal(activeMax, 40);
});

/** Runs one quick job, after which the worker prefetches. Returns the request that does so. */
async function startPrefetching(t: TestContext) {
  const started = startWorker(t, { prefetch: 3 });
  const { server, running, finish, grant } = started;
  await grant(leaseOn("first"));
  finish("first");
  let request = await server.next();
  acknowledge(request);
  request = await server.next();
  assert.equal(request.body.prefetch, true);
  running.clear();
  const heartbeats = () =>
    started.seen.flatMap(({ path }) => /jobs\/(\w+)\/heartbeat/.exec(path)?.[1] ?? []);
  return { ...started, poll: request, heartbeats };
}

test("prefetched jobs wait without heartbeats, and are released after a second", async (t) => {
  const { running, seen, poll, heartbeats } = await startPrefetching(t);
  poll.respond({ leases: [leaseOn("slow"), leaseOn("behind")] });
  const release = () => seen.find(({ body }) => body?.reports?.[0].outcome === "release");
  await eventually(release);
  assert.deepEqual([reportedIds(release()!), release()!.body.claim], [["behind"], undefined]);
  assert.deepEqual([[...running.keys()], heartbeats()], [["slow"], ["slow"]]);
});

test("a stopping worker releases its prefetched jobs at once", async (t) => {
  const { worker, running, seen, poll } = await startPrefetching(t);
  poll.respond({ leases: [leaseOn("slow"), leaseOn("behind")] });
  await eventually(() => running.size);
  worker.stop("1h");
  await nextTurn();
  assert.ok(seen.some(({ body }) => body?.reports?.[0].outcome === "release"));
});

test("a prefetched job that must confirm its start is released if it is cancelled", async (t) => {
  const { server, running, seen, poll } = await startPrefetching(t);
  const handle = server.handle;
  server.handle = (request) =>
    request.path === "/v1/jobs/a/heartbeat"
      ? (request.respond({ valid_for_ms: 3_600_000, cancel: true }), true)
      : handle(request);
  poll.respond({ leases: [{ ...leaseOn("a"), confirm_start: true }] });
  await eventually(() => seen.some(({ body }) => body?.reports?.[0].outcome === "release"));
  assert.equal(running.size, 0);
});

test("a timeout that the server sees first is no cancellation", async (t) => {
  const { server, leases, grant } = startWorker(t, { heartbeatInterval: "20ms" });
  const handle = server.handle;
  server.handle = (request) =>
    request.path === "/v1/jobs/a/heartbeat"
      ? (request.respond({ valid_for_ms: 3_600_000, cancel: true, timed_out: true }), true)
      : handle(request);
  await grant(leaseOn("a", { timeout: "1h" }));
  await eventually(() => leases.get("a")?.stopped);
  assert.equal(leases.get("a")?.stopped, "timeout");
});

test("a worker with prefetch runs each job once, one at a time", async () => {
  const node = await startNode();
  try {
    const client = new Boomerang({ url: node.url, ...ADMIN });
    // Every other job has only one attempt, and so must confirm its start.
    const jobs = [...Array(60).keys()].map((n) => ({
      payload: n,
      retry: { attempts: 1 + (n % 2) },
    }));
    await client.createJobs(jobs);
    const payloads: unknown[] = [];
    const handler = async (job: Job) => {
      await nextTurn();
      if (payloads.push(job.payload) === jobs.length) worker.stop();
    };
    const worker = new Worker(client, { "": handler }, { prefetch: 8, logger: () => {} });
    await worker.run();
    assert.equal(new Set(payloads).size, jobs.length);
    assert.equal((await client.getQueue("default")).counts.succeeded, jobs.length);
  } finally {
    await node.stop();
  }
});

for (const [name, transport] of Object.entries({ sockets: {}, fetch: { fetch } })) {
  test(`a slow claim arrives, and later claims are smaller (${name})`, async (t) => {
    const job = { payload: "x".repeat(25_000) };
    const leases = ["a", "b", "c", "d"].map((id) => leaseOn(id, job));
    const slots: number[] = [];
    // The first poll quickly gets small jobs, which lifts the limit. The second gets large ones.
    const small = ["e", "f", "g", "h"].map((id) => leaseOn(id));
    const pollIds: unknown[] = [];
    let reported = 0;
    const server = await listen(async (request, response) => {
      const body = JSON.parse((await text(request).catch(() => "")) || "{}");
      const id = request.headers["boomerang-request-id"];
      const isPoll = request.url!.endsWith("/poll");
      if (isPoll && !pollIds.includes(id)) pollIds.push(id);
      if (isPoll && reported >= small.length + leases.length) slots.push(body.slots);
      reported += body.reports?.length ?? 0;
      const reply = JSON.stringify({
        leases: [small, leases][pollIds.indexOf(id)] ?? [],
        results: body.reports?.map(() => ({})),
      });
      // At most 50 kB per second.
      for (let at = 0; at < reply.length && !response.destroyed; at += 1_000) {
        response.write(reply.slice(at, at + 1_000));
        await sleep(20);
      }
      response.end();
    });
    const options = { url: server.url, ...ADMIN, attemptTimeout: "1s", ...transport } as const;
    const worker = new Worker(
      new Boomerang(options),
      { "": () => {} },
      { concurrency: leases.length, pollWait: "100ms", logger: () => {} },
    );
    const ended = worker.run();
    t.after(() => (worker.stop(), ended.finally(server.stop)));
    await eventually(() => slots.length >= 3);
    assert(Math.max(...slots) < leases.length, `polls for ${slots} jobs`);
  });

  test(`a stopping worker abandons a slow claim (${name})`, async (t) => {
    let polls = 0;
    let hasEnded = false;
    const server = await listen(async (request, response) => {
      if (!request.url!.endsWith("/poll")) return void response.end("{}");
      for (polls += 1; !response.destroyed; await sleep(20)) response.write(" ");
    });
    t.after(server.stop);
    const client = new Boomerang({ url: server.url, ...ADMIN, ...transport });
    const worker = new Worker(client, { "": () => {} }, { logger: () => {} });
    void worker.run().then(() => (hasEnded = true));
    await eventually(() => polls);
    worker.stop("0s");
    await eventually(() => hasEnded);
  });
}
