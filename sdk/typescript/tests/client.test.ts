// What the client sends and makes of answers, before a node that is made up.
import assert from "node:assert/strict";
import { test } from "node:test";

import {
  Boomerang,
  BoomerangError,
  type BoomerangOptions,
  Conflict,
  InvalidRequest,
  MaybeDone,
  Overloaded,
  type Scheduled,
  TooLate,
  Unreachable,
} from "../src/index.js";

const SCHEDULED = { id: "a", due: "2030-01-31T08:00:00.250Z", duplicate: false };

type Step = Response | Error | "silence";

const json = (body: unknown, status = 200) => new Response(JSON.stringify(body), { status });

function problem(status: number, code: string, more: object = {}): Response {
  const body = { type: "", title: "", status, detail: "it is so", code, advice: "do better", ...more };
  return new Response(JSON.stringify(body), { status, headers: { "Content-Type": "application/problem+json", "Retry-After": "9" } });
}

function redirect(to: string): Response {
  const answer = problem(307, "not_leader");
  answer.headers.set("Location", `${to}/v1/tasks`);
  return answer;
}

function failed(code: string): Error {
  return new TypeError("fetch failed", { cause: Object.assign(new Error(code), { code }) });
}

/** A client whose node answers with one step after the other, and what it was asked. */
function before(steps: Step[], options: BoomerangOptions = {}) {
  const asked: { url: string; body: any; headers: Record<string, string> }[] = [];
  const fetch = async (url: unknown, { body, headers, signal }: RequestInit = {}) => {
    asked.push({ url: String(url), body: body ? JSON.parse(String(body)) : undefined, headers: headers as Record<string, string> });
    const step = steps.shift();
    assert(step, "the client asks more often than it should");
    if (step === "silence") return new Promise<never>((_, reject) => signal!.addEventListener("abort", () => reject(signal!.reason)));
    if (step instanceof Error) throw step;
    return step;
  };
  return { asked, client: new Boomerang({ url: "http://one", onRetry: () => {}, ...options, fetch: fetch as typeof globalThis.fetch }) };
}

test("a lost answer and a busy node cost no second task", async () => {
  const pauses: number[] = [];
  const { client, asked } = before([failed("UND_ERR_SOCKET"), problem(503, "overloaded", { retry_after_ms: 450 }), json(SCHEDULED, 201)], {
    onRetry: (_, pause) => pauses.push(pause),
  });
  const task = await client.schedule("x", { delay: 1.5, callback: { url: "http://here", followRedirects: true } });
  assert.deepEqual(task, { id: "a", due: new Date("2030-01-31T08:00:00.250Z"), duplicate: false });
  assert.deepEqual(asked[0]!.body, asked[2]!.body);
  assert.equal(pauses[1], 450, "it waits as long as the node wants it to");
  const { idempotency_key: key, ...body } = asked[0]!.body;
  assert.equal(key.length, 24);
  const callback = { url: "http://here", follow_redirects: true };
  assert.deepEqual(body, { payload: "x", delay: 2, callback, idempotency_ttl: "1h" });
});

test("the next node is asked at once, and stays the first choice", async () => {
  const { client, asked } = before([failed("ECONNREFUSED"), new Response(null, { status: 204 }), new Response(null, { status: 204 })], {
    url: ["http://one", "http://two/"],
  });
  await client.cancelTask("a");
  await client.cancelTask("b");
  const urls = ["http://one/v1/tasks/a", "http://two/v1/tasks/a", "http://two/v1/tasks/b"];
  assert.deepEqual(asked.map(({ url }) => url), urls);
});

test("a redirect is followed at once with the same request", async () => {
  const { client, asked } = before([redirect("http://three"), json(SCHEDULED, 201)], {
    url: ["http://one", "http://two", "http://three"],
    redirects: true,
    key: "k",
    namespace: "shop",
    onRetry: () => assert.fail("a redirect is not a failure"),
  });
  await client.schedule("x");
  assert(asked[0]!.body.idempotency_key);
  assert.deepEqual(asked[1], { ...asked[0], url: "http://three/v1/tasks?namespace=shop" });
  assert.equal(asked[1]!.headers["Authorization"], "Bearer k");
});

/** The host and the preference of each request of a call that succeeds after these steps. */
async function route(...steps: Step[]): Promise<string[]> {
  const options = { url: ["https://one", "https://two"], redirects: true, key: "k" };
  const { client, asked } = before([...steps, new Response(null, { status: 204 })], options);
  await client.cancelTask("a");
  return asked.map(({ url, headers }) => `${new URL(url).host} ${headers["Prefer"] ?? "forward"}`);
}

test("a redirect to an unknown or hidden address is not followed", async () => {
  for (const to of ["https://other", "http://two", "https://two:1", "https://two.other", "https://two@other", ""]) {
    assert.deepEqual(await route(redirect(to)), ["one redirect", "one forward"], `redirected to "${to}"`);
  }
  const inBrowser = Object.defineProperty(Response.error(), "type", { value: "opaqueredirect" });
  assert.deepEqual(await route(inBrowser), ["one redirect", "one forward"]);
});

test("after three redirects the request is forwarded", async () => {
  const taken = await route(redirect("https://two"), redirect("https://one"), redirect("https://two"));
  assert.deepEqual(taken, ["one redirect", "two redirect", "one redirect", "two forward"]);
});

test("a request is forwarded to a leader that is out of reach", async () => {
  assert.deepEqual(await route(redirect("https://two"), failed("ECONNREFUSED")), ["one redirect", "two redirect", "one forward"]);
});

test("a batch is always forwarded", async () => {
  const { client, asked } = before([json({ results: [SCHEDULED], refused: 0 })], { redirects: true });
  await client.scheduleMany([{ payload: "x" }]);
  assert.equal(asked[0]!.headers["Prefer"], undefined);
});

test("redirects are neither asked for nor followed by default", async () => {
  const moved = new Response(null, { status: 307, headers: { Location: "http://two/v1/tasks/a" } });
  const { client, asked } = before([moved], { url: ["http://one", "http://two"] });
  await assert.rejects(client.cancelTask("a"), BoomerangError);
  assert.deepEqual(asked.map(({ headers }) => headers["Prefer"]), [undefined]);
});

test("the call after a lost answer goes to another node", async () => {
  const { client, asked } = before(["silence", "silence"], { url: ["http://one", "http://two"], attemptTimeout: 20 });
  await assert.rejects(client.cancelTask("a"), MaybeDone);
  await assert.rejects(client.cancelTask("a"), MaybeDone);
  assert.deepEqual(asked.map(({ url }) => new URL(url).host), ["one", "two"]);
});

test("what may be done is not done again", async () => {
  for (const step of [failed("ECONNRESET"), problem(504, "maybe_done"), "silence" as const]) {
    await assert.rejects(before([step], { attemptTimeout: 20 }).client.cancelTask("a"), MaybeDone);
  }
});

test("when its time is up, the last error is told, and never that nothing was done when it may have been", async () => {
  const busy = problem(503, "overloaded", { retry_after_ms: 60_000 });
  await assert.rejects(before([busy]).client.schedule("x"), (error: Overloaded) => error.retryAfter === 60_000);
  await assert.rejects(before([failed("ENOTFOUND")], { timeout: 50 }).client.schedule("x"), Unreachable);
  const lost = before(["silence", failed("ECONNREFUSED"), failed("ECONNREFUSED")], { attemptTimeout: 20, timeout: "500ms" });
  await assert.rejects(lost.client.schedule("x"), MaybeDone);
});

test("a signal ends a call while it waits for an answer, and while it waits to ask again", async () => {
  const reason = new Error("enough");
  for (const step of ["silence" as const, problem(503, "overloaded", { retry_after_ms: 20_000 })]) {
    const controller = new AbortController();
    const call = before([step]).client.getTask("a", { signal: controller.signal });
    setImmediate(() => controller.abort(reason));
    await assert.rejects(call, reason);
  }
});

test("errors have the class of their code, and say where", async () => {
  const wrong = before([problem(400, "invalid_request", { detail: "callback.url: must begin with http://", field: "callback.url" })]);
  await assert.rejects(wrong.client.schedule("x"), (error: InvalidRequest) => {
    assert(error instanceof InvalidRequest);
    assert.equal(error.message, "callback.url: must begin with http:// (do better)");
    assert.deepEqual([error.field, error.status], ["callback.url", 400]);
    return true;
  });
  const changed = before([problem(412, "conflict", { version: 7 }), problem(409, "too_late", { occurrence: 1, attempt: 2 })]);
  await assert.rejects(changed.client.changeTask("a", {}, { expectedVersion: 6 }), (error: Conflict) => error.version === 7);
  assert.equal(changed.asked[0]!.headers["If-Match"], '"v6"');
  await assert.rejects(changed.client.cancelTask("a"), (error: TooLate) => error.occurrence === 1 && error.attempt === 2);
});

test("many tasks go in requests that a node takes", async () => {
  const answer = (count: number) => json({ results: Array(count).fill(SCHEDULED), refused: 0 });
  const wrong = problem(400, "invalid_request", { detail: "tasks[0].delay: is wrong", field: "tasks[0].delay" });
  const { client, asked } = before([answer(1000), answer(1), answer(1), wrong]);
  const tasks = [...Array(1000).fill(1), ...Array(3).fill("x".repeat(600_000))].map((payload) => ({ payload }));
  await assert.rejects(client.scheduleMany(tasks), (error: InvalidRequest) => error.field === "tasks[1002].delay");
  assert.deepEqual(asked.map(({ body }) => body.tasks.length), [1000, 1, 1, 1]);
  const keys = asked.flatMap(({ body }) => body.tasks).map((task) => task.idempotency_key);
  assert.equal(new Set(keys).size, 1003, "each task has a key of its own");
});

test("of many tasks, those are sent again that there was no room for", async () => {
  const refused = (code: string) => ({ problem: { type: "", title: "", status: 503, detail: "", code, advice: "" } });
  const { client, asked } = before([
    json({ results: [refused("overloaded"), SCHEDULED, refused("invalid_request"), refused("maybe_done")], refused: 3 }),
    json({ results: [SCHEDULED, refused("not_leader")], refused: 1 }),
    json({ results: [SCHEDULED], refused: 0 }),
  ]);
  const results = await client.scheduleMany([0, 1, 2, 3].map((payload) => ({ payload })));
  assert.deepEqual(asked.map(({ body }) => body.tasks.map((task: { payload: number }) => task.payload)), [[0, 1, 2, 3], [0, 3], [3]]);
  assert.deepEqual(results.map((result) => result instanceof InvalidRequest), [false, false, true, false]);
  const busy = before([json({ results: [SCHEDULED, refused("overloaded")], refused: 1 })], { timeout: 1 });
  const [first, second] = await busy.client.scheduleMany([{ payload: 1 }, { payload: 2 }]);
  assert.equal((first as Scheduled).id, "a");
  assert(second instanceof Overloaded, "when no time is left, it is told");
});

test("pages are asked for when they are needed", async () => {
  const task = { client: "c", state: "paused", version: 1, labels: {}, first_due: 0, occurrence: 0, attempt: 1, every: "1h30m" };
  const pages = [{ tasks: [{ id: "a", ...task }], next: "n" }, { tasks: [], next: "m" }, { tasks: [{ id: "b", ...task }] }];
  const { client, asked } = before(pages.map((page) => json(page)), { namespace: "shop" });
  const tasks = client.listTasks({ dueAfter: new Date(1000), recurring: true, label: ["a=b", "c=d*"] }, { pageSize: 1 });
  const first = await tasks.next();
  assert(first.value);
  assert.deepEqual([first.value.id, first.value.every, asked.length], ["a", 5_400_000, 1]);
  const rest = [];
  for await (const { id } of tasks) rest.push(id);
  assert.deepEqual(rest, ["b"]);
  const wanted = "due_after=1970-01-01T00:00:01.000Z recurring=true label=a=b label=c=d* limit=1 cursor=m namespace=shop";
  assert.equal([...new URL(asked[2]!.url).searchParams].map((pair) => pair.join("=")).join(" "), wanted);
});

test("schedules have any name", async () => {
  const { client, asked } = before([json({ id: "a", change: "none" }), new Response(null, { status: 204 })]);
  assert.deepEqual(await client.putSchedule("a/b?é", 1, { every: "1h" }), { id: "a", due: undefined, change: "none" });
  assert.deepEqual(asked[0]!.body, { payload: 1, every: "1h" });
  await client.deleteSchedule("100%");
  assert.deepEqual(asked.map(({ url }) => url), ["http://one/v1/schedules/a%2Fb%3F%C3%A9", "http://one/v1/schedules/100%25"]);
  for (const name of ["", ".", ".."]) await assert.rejects(client.deleteSchedule(name), TypeError);
});

test("dead letters are dealt with until there are no more", async () => {
  const { client, asked } = before([json({ purged: 256, next: "n" }), json({ purged: 1 })]);
  assert.equal(await client.purgeDeadLetters({ filter: { task: "t" } }), 257);
  assert.deepEqual(asked.map(({ body }) => body.filter), [{ task: "t" }, { task: "t", cursor: "n" }]);
  const unset: { client?: string } = { client: undefined };
  await assert.rejects(client.purgeDeadLetters({ filter: unset }), /client of a filter is undefined/);
});

test("payloads of bytes are told from JSON", async () => {
  const bytes = new Uint8Array([0, 1, 254, 255]);
  for (const payload of [bytes, bytes.buffer, Buffer.from(bytes)]) {
    const { client, asked } = before([json(SCHEDULED)]);
    await client.schedule(payload);
    assert.equal(asked[0]!.body.payload_base64, "AAH+/w==");
  }
});

test("credentials are shown, or told to be wrong before anything is sent", async () => {
  for (const [options, header] of [
    [{ client: "orders", password: "é" }, "Basic b3JkZXJzOsOp"],
    [{ key: "k" }, "Bearer k"],
    [{}, undefined],
  ] as const) {
    const { client, asked } = before([new Response(null, { status: 204 })], options);
    await client.cancelTask("a");
    assert.equal(asked[0]!.headers["Authorization"], header);
  }
  for (const wrong of [{ client: "orders" }, { key: "k", client: "a", password: "b" }, { url: "127.0.0.1:9974" }, { url: [] }]) {
    assert.throws(() => new Boomerang(wrong), TypeError);
  }
});

test("a character that is split between parts of a log stays whole", async () => {
  const part = (encoded: string, end: number) => json({ run: 3, chunks: [{ text_base64: encoded }], next_offset: end, ended: end === 2 });
  const { client, asked } = before([part("ww==", 1), part("tg==", 2)]);
  let log = "";
  for await (const { text } of client.readLog("a")) log += text;
  assert.equal(log, "ö");
  assert.equal(asked[1]!.url, "http://one/v1/jobs/a/logs?run=3&offset=1&wait=0ms");
});
