// Tests of the client's requests, retries and response handling, using a mock `fetch`.
import assert from "node:assert/strict";
import { test } from "node:test";

import { randomKey } from "../src/bytes.js";
import {
  Boomerang,
  BoomerangError,
  type BoomerangOptions,
  Conflict,
  type Created,
  InvalidRequest,
  JobFailure,
  MaybeDone,
  Overloaded,
  Receiver,
  Rejected,
  TooLate,
  Unauthorized,
  Unreachable,
  Worker,
  Workflow,
  toMillis,
} from "../src/index.js";
import { parseTime } from "../src/times.js";

const CREATED = {
  id: "a",
  due: "2030-01-31T08:00:00.250Z",
  state: "scheduled",
  duplicate: false,
  replaced: false,
};

type Reply = Response | Error | "hang";

const json = (body: unknown, status = 200) => new Response(JSON.stringify(body), { status });

function problem(status: number, code: string, extra: object = {}): Response {
  const body = {
    type: "",
    title: "",
    status,
    detail: "test problem",
    code,
    advice: "test advice",
    ...extra,
  };
  return new Response(JSON.stringify(body), {
    status,
    headers: { "Content-Type": "application/problem+json", "Retry-After": "9" },
  });
}

function redirect(to: string): Response {
  const response = problem(307, "not_leader");
  response.headers.set("Location", `${to}/v1/tasks`);
  return response;
}

function fetchError(code: string): Error {
  return new TypeError("fetch failed", { cause: Object.assign(new Error(code), { code }) });
}

/** Creates a client whose `fetch` returns `replies` in order and records each request. */
function mockClient(replies: Reply[], options: BoomerangOptions = {}) {
  const requests: { url: string; body: any; headers: Record<string, string> }[] = [];
  const fetch = async (url: unknown, { body, headers, signal }: RequestInit = {}) => {
    requests.push({
      url: String(url),
      body: body ? JSON.parse(String(body)) : undefined,
      headers: headers as Record<string, string>,
    });
    const reply = replies.shift();
    assert(reply, "the client sent an unexpected extra request");
    if (reply === "hang")
      return new Promise<never>((_, reject) =>
        signal!.addEventListener("abort", () => reject(signal!.reason)),
      );
    if (reply instanceof Error) throw reply;
    return reply;
  };
  return {
    requests,
    client: new Boomerang({
      url: "http://one",
      onRetry: () => {},
      ...options,
      fetch: fetch as typeof globalThis.fetch,
    }),
  };
}

test("retries after a lost response or overload reuse the idempotency key", async () => {
  const delays: number[] = [];
  const replies = [
    fetchError("UND_ERR_SOCKET"),
    problem(503, "overloaded", { retry_after_ms: 450 }),
    json(CREATED, 201),
  ];
  const { client, requests } = mockClient(replies, { onRetry: (_, delay) => delays.push(delay) });
  const delay = { milliseconds: 1.5 };
  const task = await client.createTask({
    payload: "x",
    delay,
    callback: { url: "http://here", followRedirects: true },
  });
  assert.deepEqual(task, { ...CREATED, due: new Date("2030-01-31T08:00:00.250Z") });
  assert.deepEqual(requests[0]!.body, requests[2]!.body);
  assert.equal(delays[1], 450, "the backoff honors retry_after_ms");
  const { idempotency_key: key, ...body } = requests[0]!.body;
  assert.match(key, /^~\d{1,4}~.{24}$/);
  const callback = { url: "http://here", follow_redirects: true };
  assert.deepEqual(body, { payload: "x", delay: "2ms", callback, idempotency_ttl: "1h" });
});

test("client fails over to the next node and keeps using it", async () => {
  const replies = [
    fetchError("ECONNREFUSED"),
    new Response(null, { status: 204 }),
    new Response(null, { status: 204 }),
  ];
  const { client, requests } = mockClient(replies, { url: ["http://one", "http://two/"] });
  await client.deleteQueue("a");
  await client.deleteQueue("b");
  const urls = ["http://one/v1/queues/a", "http://two/v1/queues/a", "http://two/v1/queues/b"];
  assert.deepEqual(
    requests.map(({ url }) => url),
    urls,
  );
});

test("a redirect is followed immediately with the same request", async () => {
  const { client, requests } = mockClient([redirect("http://three"), json(CREATED, 201)], {
    url: ["http://one", "http://two", "http://three"],
    redirects: true,
    key: "k",
    namespace: "shop",
    onRetry: () => assert.fail("a redirect is not a failure"),
  });
  await client.createTask({});
  assert(requests[0]!.body.idempotency_key);
  assert.deepEqual(requests[1], { ...requests[0], url: "http://three/v1/tasks?namespace=shop" });
  assert.equal(requests[1]!.headers["Authorization"], "Bearer k");
});

/**
 * Makes a call that succeeds after `replies`. Returns each request's host and whether it asked for
 * a redirect.
 */
async function route(...replies: Reply[]): Promise<string[]> {
  const options = { url: ["https://one", "https://two"], redirects: true, key: "k" };
  const { client, requests } = mockClient(
    [...replies, new Response(null, { status: 204 })],
    options,
  );
  await client.deleteQueue("a");
  return requests.map(
    ({ url, headers }) => `${new URL(url).host} ${headers["Prefer"] ?? "forward"}`,
  );
}

test("a redirect to an unknown or hidden address is not followed", async () => {
  for (const to of [
    "https://other",
    "http://two",
    "https://two:1",
    "https://two.other",
    "https://two@other",
    "",
  ]) {
    assert.deepEqual(
      await route(redirect(to)),
      ["one redirect", "one forward"],
      `redirected to "${to}"`,
    );
  }
  const inBrowser = Object.defineProperty(Response.error(), "type", { value: "opaqueredirect" });
  assert.deepEqual(await route(inBrowser), ["one redirect", "one forward"]);
});

test("after three redirects the request is forwarded", async () => {
  const hops = await route(
    redirect("https://two"),
    redirect("https://one"),
    redirect("https://two"),
  );
  assert.deepEqual(hops, ["one redirect", "two redirect", "one redirect", "two forward"]);
});

test("a request is forwarded if the leader is unreachable", async () => {
  assert.deepEqual(await route(redirect("https://two"), fetchError("ECONNREFUSED")), [
    "one redirect",
    "two redirect",
    "one forward",
  ]);
});

test("a batch is always forwarded", async () => {
  const { client, requests } = mockClient([json({ results: [CREATED], rejected: 0 })], {
    redirects: true,
  });
  await client.createTasks([{ payload: "x" }]);
  assert.equal(requests[0]!.headers["Prefer"], undefined);
});

test("redirects are neither requested nor followed by default", async () => {
  const moved = new Response(null, {
    status: 307,
    headers: { Location: "http://two/v1/queues/a" },
  });
  const { client, requests } = mockClient([moved], { url: ["http://one", "http://two"] });
  await assert.rejects(client.deleteQueue("a"), BoomerangError);
  assert.deepEqual(
    requests.map(({ headers }) => headers["Prefer"]),
    [undefined],
  );
});

test("the call after a lost response goes to another node", async () => {
  const { client, requests } = mockClient(["hang", "hang"], {
    url: ["http://one", "http://two"],
    attemptTimeout: "20ms",
  });
  await assert.rejects(client.replayDeadLetter("d"), MaybeDone);
  await assert.rejects(client.replayDeadLetter("d"), MaybeDone);
  assert.deepEqual(
    requests.map(({ url }) => new URL(url).host),
    ["one", "two"],
  );
});

test("a non-idempotent request is not retried after an unknown outcome", async () => {
  for (const reply of [fetchError("ECONNRESET"), problem(504, "maybe_done"), "hang" as const]) {
    await assert.rejects(
      mockClient([reply], { attemptTimeout: "20ms" }).client.replayDeadLetter("d"),
      MaybeDone,
    );
  }
});

test("a timeout reports the last error, or MaybeDone after an unknown outcome", async () => {
  const busy = problem(503, "overloaded", { retry_after_ms: 60_000 });
  await assert.rejects(
    mockClient([busy]).client.createTask({}),
    (error: Overloaded) => error.retryAfterMs === 60_000,
  );
  await assert.rejects(
    mockClient(Array(3).fill(fetchError("ENOTFOUND")), { timeout: "300ms" }).client.createTask({}),
    Unreachable,
  );
  const lost = mockClient(["hang", fetchError("ECONNREFUSED"), fetchError("ECONNREFUSED")], {
    attemptTimeout: "20ms",
    timeout: "500ms",
  });
  await assert.rejects(lost.client.createTask({}), MaybeDone);
});

test("a signal aborts a call during a request and during backoff", async () => {
  const reason = new Error("aborted by the test");
  for (const reply of ["hang" as const, problem(503, "overloaded", { retry_after_ms: 20_000 })]) {
    const controller = new AbortController();
    const call = mockClient([reply]).client.getTask("a", { signal: controller.signal });
    setImmediate(() => controller.abort(reason));
    await assert.rejects(call, reason);
  }
});

test("problems map to error classes with their details", async () => {
  const invalid = mockClient([
    problem(400, "invalid_request", {
      detail: "callback.url: must begin with http://",
      field: "callback.url",
    }),
  ]);
  await assert.rejects(invalid.client.createTask({}), (error: InvalidRequest) => {
    assert(error instanceof InvalidRequest);
    assert.equal(error.message, "callback.url: must begin with http:// (test advice)");
    assert.deepEqual([error.field, error.status], ["callback.url", 400]);
    return true;
  });
  const changed = mockClient([
    problem(412, "conflict", { version: 7 }),
    problem(409, "too_late", { occurrence: 1, attempt: 2 }),
  ]);
  await assert.rejects(
    changed.client.updateTask("a", {}, { expectedVersion: 6 }),
    (error: Conflict) => error.version === 7,
  );
  assert.equal(changed.requests[0]!.headers["If-Match"], '"v6"');
  await assert.rejects(
    changed.client.triggerTask("a"),
    (error: TooLate) => error.occurrence === 1 && error.attempt === 2,
  );
});

test("createTasks splits tasks into batches by count and size", async () => {
  const response = (count: number) => json({ results: Array(count).fill(CREATED), rejected: 0 });
  const invalid = problem(400, "invalid_request", {
    detail: "tasks[0].delay: is invalid",
    field: "tasks[0].delay",
  });
  const { client, requests } = mockClient([response(1000), response(1), response(1), invalid]);
  const tasks = [...Array(1000).fill(1), ...Array(3).fill("x".repeat(600_000))].map((payload) => ({
    payload,
  }));
  await assert.rejects(
    client.createTasks(tasks),
    (error: InvalidRequest) => error.field === "tasks[1002].delay",
  );
  assert.deepEqual(
    requests.map(({ body }) => body.tasks.length),
    [1000, 1, 1, 1],
  );
  const keys = requests.flatMap(({ body }) => body.tasks).map((task) => task.idempotency_key);
  assert.equal(new Set(keys).size, 1003, "each task has a distinct idempotency key");
});

test("generated idempotency keys change their slot after 50 ms or 1,000 keys", (context) => {
  const slots = (count: number) =>
    new Set(Array.from({ length: count }, () => Number(randomKey().split("~")[1])));
  let now = performance.now();
  context.mock.method(performance, "now", () => now);
  const windows = Array.from({ length: 200 }, () => ((now += 51), slots(10)));
  assert(windows.every(({ size }) => size === 1));
  // The slots must cover each quarter of the 4,096.
  const quarters = new Set(
    windows.flatMap((window) => [...window]).map((slot) => Math.floor(slot / 1_024)),
  );
  assert.deepEqual([...quarters].sort(), [0, 1, 2, 3]);
  const { size } = slots(10_000);
  assert(size > 1 && size <= 11, `${size} slots`);
});

test("createTasks retries only the tasks with transient errors", async () => {
  const rejected = (code: string) => ({
    problem: { type: "", title: "", status: 503, detail: "", code, advice: "" },
  });
  const { client, requests } = mockClient([
    json({
      results: [
        rejected("overloaded"),
        CREATED,
        rejected("invalid_request"),
        rejected("maybe_done"),
      ],
      rejected: 3,
    }),
    json({ results: [CREATED, rejected("not_leader")], rejected: 1 }),
    json({ results: [CREATED], rejected: 0 }),
  ]);
  const results = await client.createTasks([0, 1, 2, 3].map((payload) => ({ payload })));
  assert.deepEqual(
    requests.map(({ body }) => body.tasks.map((task: { payload: number }) => task.payload)),
    [[0, 1, 2, 3], [0, 3], [3]],
  );
  assert.deepEqual(
    results.map((result) => result instanceof InvalidRequest),
    [false, false, true, false],
  );
  const busy = mockClient([json({ results: [CREATED, rejected("overloaded")], rejected: 1 })], {
    timeout: "1ms",
  });
  const [first, second] = await busy.client.createTasks([{ payload: 1 }, { payload: 2 }]);
  assert.equal((first as Created).id, "a");
  assert(second instanceof Overloaded, "the rejection is returned after the timeout");
});

test("createTasks reports the unknown outcome of any attempt", async () => {
  const rejected = async (code: string, extra = {}) =>
    json({ results: [{ problem: await problem(503, code, extra).json() }] });
  for (const replies of [
    [
      await rejected("overloaded"),
      problem(504, "maybe_done"),
      problem(503, "overloaded", { retry_after_ms: 60_000 }),
    ],
    [await rejected("maybe_done"), await rejected("overloaded", { retry_after_ms: 60_000 })],
  ]) {
    assert((await mockClient(replies).client.createTasks([{}]))[0] instanceof MaybeDone);
  }
});

test("a create with a key is retried with one idempotency key", async () => {
  for (const method of ["createTask", "createJob", "createRun"] as const) {
    const { client, requests } = mockClient([fetchError("ECONNRESET"), json(CREATED)]);
    const item = { key: "order-17", onConflict: "replace", idempotencyKey: undefined } as const;
    await (method === "createRun"
      ? client.createRun({ ...item, workflow: "w" })
      : client[method](item));
    assert(requests[0]!.body.idempotency_key);
    assert.deepEqual(requests[0]!.body, requests[1]!.body);
  }
});

test("a bulk change is started once and polled", async () => {
  const { client, requests } = mockClient([
    fetchError("ECONNRESET"),
    json({ id: "b", state: "running" }),
    json({ state: "done" }),
  ]);
  assert.equal((await client.cancelJobs({ label: "a=b" })).state, "done");
  assert(requests[0]!.headers["Idempotency-Key"]);
  assert.deepEqual(requests[0], requests[1]);
  assert.equal(requests[2]!.url, "http://one/v1/bulk/b");
});

test("a key function is called again after a 401, but only once for each request", async () => {
  const keys = ["a", "b", "c"];
  const denied = () => problem(401, "unauthorized");
  const { client, requests } = mockClient(
    [denied(), denied(), json({}), json({}), denied(), denied()],
    { key: async () => keys.shift()! },
  );
  await Promise.all([client.deleteQueue("x"), client.deleteQueue("y")]);
  await assert.rejects(client.deleteQueue("x"), Unauthorized);
  assert.equal(requests.map(({ headers }) => headers["Authorization"]!.at(-1)).join(""), "aabbbc");
});

test("a key function is called again before its key expires, and after it fails", async (t) => {
  let now = 0;
  t.mock.method(Date, "now", () => now);
  const jwt = `x.${Buffer.from('{"exp":600}').toString("base64url")}.y`;
  const provided = [jwt, undefined, { key: "b", expires: new Date(1_200_000) }, "c"];
  const key = () => provided.shift() ?? assert.fail("the identity provider is down");
  const { client, requests } = mockClient(
    Array.from({ length: 5 }, () => json({})),
    { key },
  );
  for (now of [0, 500_000, 550_000, 1_100_000, 1_150_000]) await client.deleteQueue("x");
  assert.deepEqual(
    requests.map(({ headers }) => headers["Authorization"]!.slice(7)),
    [jwt, jwt, "b", "b", "c"],
  );
});

test("an event stream renews a rejected key", async () => {
  const keys = ["a", "b"];
  const event = new Response('data: {"id": "1", "event": "created"}\n\n');
  const { client, requests } = mockClient([problem(401, "unauthorized"), event], {
    key: () => keys.shift()!,
  });
  for await (const _ of client.events({}, { after: "0" })) break;
  assert.deepEqual(
    requests.map(({ headers }) => headers["Authorization"]),
    ["Bearer a", "Bearer b"],
  );
});

test("a duration without a unit is rejected", async () => {
  const { client } = mockClient([]);
  const number = 3600 as any;
  for (const call of [
    () => client.createTask({ delay: number }),
    () => client.createTask({ callback: { url: "x", timeout: number } }),
    () => client.createJob({ retry: { attempts: 2, interval: number } }),
    () => client.putSchedule("a", { job: { lease: number } }),
    () => client.putDestination("a", { url: "x", ratePeriod: number }),
    () => client.waitForJob("a", { timeout: number }),
    () => new Worker(client, {}, { heartbeatInterval: number }),
    () => new Worker(client, {}, { pollWait: number }),
    () => new Worker(client, {}).stop(number),
    () => new Boomerang({ timeout: number }),
    () => new JobFailure("x", { delay: number }),
    () => new Rejected("x", { retryAfter: number }),
    () => new Receiver(() => {}, { secrets: "x", tolerance: number }),
    () => new Workflow("a").step("b", { sleep: number }),
  ]) {
    await assert.rejects(async () => call(), /^TypeError: \w+: 3600 has no unit/, String(call));
  }
});

test("durations are strings in the syntax of the API, or objects like Temporal.Duration", () => {
  assert.equal(toMillis("3 days 1 min 5ms"), 259_260_005);
  assert.equal(toMillis(Object.create({ years: 0, months: 0, hours: 1, seconds: 2 })), 3_602_000);
  for (const invalid of [
    "",
    "3600",
    "1s1h",
    {},
    { months: 1 },
    { hours: 1, minute: 5 },
    { seconds: NaN },
    new Date(),
    null,
  ]) {
    assert.throws(() => toMillis(invalid as any, "delay"), /delay/, JSON.stringify(invalid));
  }
});

test("timestamps are parsed as by Date", () => {
  for (const text of [
    "1987-12-23T14:56:49.371Z",
    "2030-01-31T08:00:00Z",
    "2030-01-31T08:00:00.250+01:00",
  ]) {
    assert.deepEqual(parseTime(text), new Date(text));
  }
});

test("only the API's own field names change case, and unknown fields are ignored", async () => {
  const data = { snake_case: "a", camelCase: "b" };
  const job = {
    working_dir: "/",
    env: data,
    payload: data,
    resources: { cpu_millis: 5, labels: data },
  };
  const stored = { labels: data, dst_gap: "skip", job: { ...job, future: 1 }, future: 1 };
  const { client, requests } = mockClient([json(stored), json({})]);
  const schedule = await client.getSchedule("s");
  assert.deepEqual(schedule.job, {
    workingDir: "/",
    env: data,
    payload: data,
    resources: { cpuMillis: 5, labels: data },
  });
  assert.deepEqual(
    [schedule.labels, schedule.timetable, "future" in schedule],
    [data, { dstGap: "skip" }, false],
  );
  await client.putSchedule("s", {
    ...schedule.timetable,
    job: schedule.job,
    workflow: { name: "w", input: data },
  });
  assert.deepEqual(requests[1]!.body, {
    dst_gap: "skip",
    job,
    workflow: { name: "w", input: data },
  });
});

test("pages are fetched on demand", async () => {
  const task = {
    client: "c",
    state: "paused",
    version: 1,
    labels: {},
    first_due: 0,
    occurrence: 0,
    attempt: 1,
    every: "1h30m",
  };
  const pages = [
    { tasks: [{ id: "a", ...task }], next: "n" },
    { tasks: [], next: "m" },
    { tasks: [{ id: "b", ...task }] },
  ];
  const { client, requests } = mockClient(
    pages.map((page) => json(page)),
    { namespace: "shop" },
  );
  const tasks = client.listTasks(
    { dueAfter: new Date(1000), recurring: true, label: ["a=b", "c=d*"] },
    { pageSize: 1 },
  );
  const first = await tasks.next();
  assert(first.value);
  assert.deepEqual([first.value.id, first.value.every, requests.length], ["a", "1h30m", 1]);
  const rest = [];
  for await (const { id } of tasks) rest.push(id);
  assert.deepEqual(rest, ["b"]);
  const expected =
    "due_after=1970-01-01T00:00:01.000Z recurring=true label=a=b label=c=d* limit=1 cursor=m " +
    "namespace=shop";
  assert.equal(
    [...new URL(requests[2]!.url).searchParams].map((pair) => pair.join("=")).join(" "),
    expected,
  );
});

test("schedule names are URL-encoded, and dot segments are rejected", async () => {
  const { client, requests } = mockClient([
    json({ id: "a", change: "unchanged" }),
    new Response(null, { status: 204 }),
  ]);
  assert.deepEqual(await client.putSchedule("a/b?é", { payload: 1, every: "1h" }), {
    id: "a",
    due: undefined,
    change: "unchanged",
  });
  assert.deepEqual(requests[0]!.body, { payload: 1, every: "1h" });
  await client.deleteSchedule("100%");
  assert.deepEqual(
    requests.map(({ url }) => url),
    ["http://one/v1/schedules/a%2Fb%3F%C3%A9", "http://one/v1/schedules/100%25"],
  );
  for (const name of ["", ".", ".."]) await assert.rejects(client.deleteSchedule(name), TypeError);
});

test("purgeDeadLetters rejects undefined filter fields", async () => {
  const { client } = mockClient([]);
  const unset: { client?: string } = { client: undefined };
  await assert.rejects(client.purgeDeadLetters(unset), /filter\.client is undefined/);
});

test("binary payloads are sent as base64", async () => {
  const bytes = new Uint8Array([0, 1, 254, 255]);
  for (const payload of [bytes, bytes.buffer, Buffer.from(bytes)]) {
    const { client, requests } = mockClient([json(CREATED)]);
    await client.createTask({ payload });
    assert.equal(requests[0]!.body.payload_base64, "AAH+/w==");
  }
});

test("credentials set the Authorization header, and invalid options throw", async () => {
  for (const [options, header] of [
    [{ client: "orders", password: "é" }, "Basic b3JkZXJzOsOp"],
    [{ key: "k" }, "Bearer k"],
    [{}, undefined],
  ] as const) {
    const { client, requests } = mockClient([new Response(null, { status: 204 })], options);
    await client.deleteQueue("a");
    assert.equal(requests[0]!.headers["Authorization"], header);
  }
  for (const invalid of [
    { client: "orders" },
    { key: "k", client: "a", password: "b" },
    { url: "127.0.0.1:9974" },
    { url: [] },
  ]) {
    assert.throws(() => new Boomerang(invalid), TypeError);
  }
});

test("readJobLog decodes a character that is split across chunks", async () => {
  const part = (encoded: string, end: number) =>
    json({ claim: 3, chunks: [{ text_base64: encoded }], next_offset: end, ended: end === 2 });
  const { client, requests } = mockClient([part("ww==", 1), part("tg==", 2)]);
  let log = "";
  for await (const { text } of client.readJobLog("a")) log += text;
  assert.equal(log, "ö");
  assert.equal(requests[1]!.url, "http://one/v1/jobs/a/logs?claim=3&offset=1&wait=0ms");
});
