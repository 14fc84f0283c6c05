// Tests of `createJobs`, and of how concurrent create calls share requests.
import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { RequestLimit } from "../src/batcher.js";
import {
  Boomerang,
  BoomerangError,
  Conflict,
  type Created,
  InvalidRequest,
  MaybeDone,
  type NewJob,
} from "../src/node/index.js";
import { type MockRequest, MockServer, problem } from "./mock-server.js";
import { ADMIN, startNode } from "./servers.js";

const node = await startNode();
after(node.stop);
const boomerang = new Boomerang({ url: node.url, ...ADMIN });

const range = (count: number) => [...Array(count).keys()];
const jobsOf = ({ body }: MockRequest): any[] => body.jobs ?? [body];
const payloadsOf = (request: MockRequest) => jobsOf(request).map((job) => job.payload);
/** The mock server uses each job's payload as its ID. */
const created = (payload: unknown) => ({
  id: String(payload),
  state: "queued",
  duplicate: false,
  replaced: false,
});
const idsOf = async (calls: Promise<Created>[]) =>
  (await Promise.all(calls)).map(({ id }) => id).join();
const outcomeOf = (call: Promise<Created>) => call.catch((error: BoomerangError) => error);

function accept(request: MockRequest): true {
  const results = payloadsOf(request).map(created);
  request.respond(request.body.jobs ? { results } : results[0]);
  return true;
}

test("a lone call is sent as a single request, without a timer", async () => {
  const server = new MockServer();
  const call = server.client.createJob({ payload: 1 });
  await Promise.resolve();
  assert.deepEqual(
    server.requests.map(({ path }) => path),
    ["/v1/jobs"],
  );
  accept(await server.next());
  assert.equal((await call).id, "1");
});

test("calls share a request if they have the same type, queue and trace", async () => {
  const { client, requests } = new MockServer();
  const controller = new AbortController();
  const traceparent = `00-${"1".repeat(32)}-${"2".repeat(16)}-01`;
  const jobs: NewJob[] = [
    {},
    { queue: "default" },
    { queue: "a" },
    { queue: "a" },
    { queue: "a", traceparent },
  ];
  const calls = [
    ...jobs.map((job) => client.createJob(job, { signal: controller.signal })),
    client.createTask({}),
    client.createTask({}),
  ];
  await nextTurn();
  assert.deepEqual(
    requests.map(({ path, body, headers }) => [
      path,
      body.queue,
      (body.jobs ?? body.tasks)?.length,
      headers["traceparent"],
    ]),
    [
      ["/v1/jobs/batch", "default", 2, undefined],
      ["/v1/jobs/batch", "a", 2, undefined],
      ["/v1/jobs", "a", undefined, traceparent],
      ["/v1/tasks/batch", undefined, 2, undefined],
    ],
  );
  for (const request of requests)
    request.respond(request.path === "/v1/jobs" ? created(0) : { results: [0, 1].map(created) });
  await Promise.all(calls);
});

test("calls made while two requests are in flight share the next one", async (t) => {
  // On a slow machine, the requests could otherwise count as hung.
  t.mock.method(globalThis, "setTimeout", () => 0);
  const { client, requests } = new MockServer();
  const calls = [];
  for (const payload of range(5)) {
    calls.push(client.createJob({ payload }));
    await nextTurn();
  }
  assert.deepEqual(requests.map(payloadsOf), [[0], [1]]);
  accept(requests[1]!);
  await calls[1];
  await nextTurn();
  assert.deepEqual(requests.map(payloadsOf), [[0], [1], [2, 3, 4]]);
  requests.forEach(accept);
  assert.equal(await idsOf(calls), "0,1,2,3,4");
});

test("the limit on requests follows the fastest recent response", () => {
  const limit = new RequestLimit();
  for (const [atS, count, elapsedMs, expected] of [
    [0, 15, 30, 2],
    [1, 1, 500, 12],
    [2, 1, 9, 2],
    [29, 16, 30, 2],
    [31, 16, 500, 16],
  ] as const) {
    for (let n = 0; n < count; n++) limit.record(elapsedMs, atS * 1000);
    assert.equal(limit.value, expected, `after ${atS} s`);
  }
});

test("hung requests do not block later calls", async () => {
  const server = new MockServer({ attemptTimeout: "1h", timeout: "1h" });
  const hungCalls = range(64).map((payload) => server.client.createJob({ payload }));
  const hung = [await server.next(), await server.next()];
  assert.deepEqual(
    hung.map((request) => jobsOf(request).length),
    [32, 32],
  );
  server.handle = accept;
  assert.equal((await server.client.createJob({ payload: "later" })).id, "later");
  hung.forEach(accept);
  await Promise.all(hungCalls);
});

test("batches stay within the server's limits", async () => {
  const server = new MockServer();
  const requests: MockRequest[] = [];
  server.handle = (request) => (requests.push(request), accept(request));
  const payloads = [...range(2_500), ...range(12).map((n) => `${n}${"€".repeat(100_000)}`)];
  assert(
    (await idsOf(payloads.map((payload) => server.client.createJob({ payload })))) ===
      payloads.join(),
  );
  assert.equal(Math.max(...requests.map((request) => jobsOf(request).length)), 1_000);
  for (const { body } of requests) assert(Buffer.byteLength(JSON.stringify(body)) < 1 << 20);
});

test("each call in a batch has its own result and retries", async () => {
  const server = new MockServer();
  const calls = range(3).map((payload) => outcomeOf(server.client.createJob({ payload })));
  const batch = await server.next();
  batch.respond({
    results: [{ problem: problem("limit_reached") }, created(1), { problem: problem("conflict") }],
  });
  assert.equal(((await calls[1]) as Created).id, "1");
  assert((await calls[2]) instanceof Conflict);
  const retry = await server.next();
  assert.deepEqual(retry.body, batch.body.jobs[0]);
  accept(retry);
  assert.equal(((await calls[0]) as Created).id, "0");
});

test("a lost batch is retried on the next node with the same idempotency keys", async () => {
  const server = new MockServer({ url: ["http://one", "http://two"] });
  const calls = range(4).map((payload) => server.client.createJob({ payload }));
  const lost = await server.next();
  const retried: string[] = [];
  server.handle = (request) => (
    retried.push(...jobsOf(request).map((job) => `${request.host} ${job.idempotency_key}`)),
    accept(request)
  );
  lost.disconnect();
  assert.equal(await idsOf(calls), "0,1,2,3");
  assert.deepEqual(
    retried.sort(),
    jobsOf(lost)
      .map((job) => `two ${job.idempotency_key}`)
      .sort(),
  );
});

test("calls in a batch time out with MaybeDone if any attempt may have been executed", async () => {
  const server = new MockServer({ timeout: "500ms" });
  const calls = range(3).map((payload) => outcomeOf(server.client.createJob({ payload })));
  (await server.next()).disconnect();
  server.handle = (request) => (request.reject("overloaded"), true);
  for (const outcome of await Promise.all(calls))
    assert(outcome instanceof MaybeDone, String(outcome));
});

test("a rejected batch is split until only the culprit fails", async () => {
  const server = new MockServer();
  let count = 0;
  server.handle = (request) => (
    count++,
    payloadsOf(request).includes(123) ? (request.reject("unauthorized"), true) : accept(request)
  );
  const outcomes = await Promise.all(
    range(1_000).map((payload) => outcomeOf(server.client.createJob({ payload }))),
  );
  assert.deepEqual(
    range(1_000).filter((index) => outcomes[index] instanceof BoomerangError),
    [123],
  );
  assert(count < 50, `sent ${count} requests`);
});

test("a signal aborts only its own call", async () => {
  const server = new MockServer();
  const controllers = range(3).map(() => new AbortController());
  const calls = controllers.map(({ signal }, payload) =>
    outcomeOf(server.client.createJob({ payload }, { signal })),
  );
  controllers[0]!.abort("before sending");
  const batch = await server.next();
  assert.deepEqual(payloadsOf(batch), [1, 2]);
  controllers[1]!.abort("in flight");
  assert.deepEqual([await calls[0], await calls[1]], ["before sending", "in flight"]);
  accept(batch);
  assert.equal(((await calls[2]) as Created).id, "2");
});

test("an invalid call gets the same error in a batch as alone", async () => {
  const callback = "http://127.0.0.1:1";
  const create = {
    job: (fields: object) => outcomeOf(boomerang.createJob({ queue: "invalid", ...fields })),
    task: (fields: object) => outcomeOf(boomerang.createTask({ delay: "1h", callback, ...fields })),
  };
  const alwaysInvalid = [
    { delay: "soon" },
    { labels: 1 },
    { name: "x".repeat(200) },
    { payload: "x".repeat(600_000) },
  ];
  for (const call of Object.values(create)) {
    const invalid = call === create.job ? [...alwaysInvalid, { priority: 99 }] : alwaysInvalid;
    const outcomes = await Promise.all([...invalid, {}, {}].map(call));
    for (const [index, fields] of invalid.entries()) {
      const alone = await call(fields);
      assert(alone instanceof InvalidRequest, String(alone));
      assert.deepEqual(outcomes[index], alone);
    }
    for (const outcome of outcomes.slice(invalid.length))
      assert(!(outcome instanceof Error), String(outcome));
  }
});

test("calls with the same key behave in a batch as they do in sequence", async () => {
  await boomerang.putQueue("partitioned", { partitions: 4 });
  const creators = [
    (fields: object) => boomerang.createJob({ queue: "keys", ...fields }),
    (fields: object) => boomerang.createJob({ queue: "partitioned", ...fields }),
    (fields: object) =>
      boomerang.createTask({ delay: "1h", callback: "http://127.0.0.1:1", ...fields }),
  ];
  const cases = [
    (key: string) => ({ key }),
    (key: string) => ({ key, onConflict: "replace" }),
    (key: string) => ({ key, onConflict: "reject" }),
    (key: string) => ({ idempotencyKey: key }),
    (key: string, payload: number) => ({ idempotencyKey: key, payload }),
  ];
  const summarize = (outcomes: (Created | BoomerangError)[]) =>
    outcomes.map((outcome) =>
      outcome instanceof Error
        ? outcome.code
        : [outcome.id === (outcomes[0] as Created).id, outcome.duplicate, outcome.replaced],
    );
  for (const create of creators) {
    for (const [number, fields] of cases.entries()) {
      const inSequence = [];
      for (const n of range(3))
        inSequence.push(await outcomeOf(create(fields(`sequence ${number}`, n))));
      const inBatch = await Promise.all(
        range(3).map((n) => outcomeOf(create(fields(`batch ${number}`, n)))),
      );
      assert.deepEqual(summarize(inBatch), summarize(inSequence), `${create} with ${fields}`);
    }
  }
});

test("createJobs accepts several queues, and keeps the input's order and indexes", async () => {
  const jobs = range(5).map((payload): NewJob => ({
    payload,
    queue: payload % 2 ? "odd" : "even",
  }));
  const stored = await Promise.all(
    (await boomerang.createJobs(jobs)).map((result) => boomerang.getJob((result as Created).id)),
  );
  assert.deepEqual(
    stored.map(({ payload, queue }) => ({ payload, queue })),
    jobs,
  );
  jobs[3]!.delay = "soon";
  await assert.rejects(boomerang.createJobs(jobs), { field: "jobs[3].delay" });
});

test("a batch goes to its leader, unless that is not configured or has failed", async () => {
  const leaders = [{ url: "http://b", slots: 1 }, { url: "http://other", slots: 1 }, { slots: 1 }];
  let hosts = "";
  const client = new Boomerang({
    url: ["http://a", "http://b"],
    fetch: async (url) => {
      hosts += new URL(String(url)).host;
      if (hosts === "abaab") throw new TypeError("the connection was reset");
      return Response.json({ results: [created(1)], leaders });
    },
  });
  for (const slot of [0, 3, 4, 5, 6, 6])
    await client.createJobs([{ idempotencyKey: `~${slot}~k` }]);
  assert.equal(hosts, "abaabaa");
});

test("calls that wait for the same batch get keys of the same slot", async () => {
  const server = new MockServer();
  const calls = range(3).map((payload) => {
    // Blocks for longer than a slot's window.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, payload && 60);
    return server.client.createJob({ payload });
  });
  const request = await server.next();
  const slots = jobsOf(request).map((job) => job.idempotency_key.split("~")[1]);
  assert.deepEqual([slots.length, new Set(slots).size], [3, 1]);
  accept(request);
  await Promise.all(calls);
});
