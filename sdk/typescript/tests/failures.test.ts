// No failure is silent: it reaches the middleware, the worker's log and the job's `onFailure`.
import assert from "node:assert/strict";
import { once } from "node:events";
import { hostname } from "node:os";
import { type TestContext, test } from "node:test";
import { format } from "node:util";

import { z } from "zod";

import {
  type JobContext,
  JobFailure,
  JobRelease,
  type LogEntry,
  Worker,
  consoleLogger,
  defineJob,
} from "../src/node/index.js";
import { platform } from "../src/platform.js";
import { node, setUp } from "./apps.js";
import { eventually } from "./servers.js";

const untilStopped = async ({ signal, check }: JobContext) => {
  if (!signal.aborted) await once(signal, "abort");
  check();
};
const decline = () => assert.fail("declined");
const summarize = (entries: LogEntry[]) =>
  entries.map(({ level, message }) => `${level} ${message}`);

/** Starts a worker for a job with two attempts, and records what the middleware sees. */
async function observe(
  t: TestContext,
  handler: (context: JobContext) => unknown,
  timeout?: string,
) {
  const convert = (value: unknown) => (value === "outage" ? assert.fail("store is down") : value);
  const { app, queue, entries, start } = setUp(t, { codec: { encode: convert, decode: convert } });
  const definition = defineJob<unknown, unknown>("main", { queue, payload: z.null() });
  const errors: unknown[] = [];
  app.use({
    execute: ({ job }, payload, next) =>
      next(payload).catch((error: unknown) => {
        assert.deepEqual([job.handler, job.labels], ["main", { tenant: "a" }]);
        errors.push(error);
        throw error;
      }),
  });
  app.job(definition, handler);
  const worker = await start({ heartbeatInterval: "500ms" });
  const create = async (payload?: unknown) => {
    const options = { retry: { attempts: 2, interval: "1ms" }, labels: { tenant: "a" }, timeout };
    const { id } = await node.client.createJob({ queue, handler: "main", payload, ...options });
    return app.handle(definition, id);
  };
  return { queue, worker, entries, errors, create };
}

const FAILURES: {
  name: string;
  handler: (context: JobContext) => unknown;
  error: RegExp;
  isPermanent?: boolean;
  payload?: unknown;
  timeout?: string;
}[] = [
  { name: "an exception", handler: decline, error: /declined/ },
  { name: "a JobFailure", handler: () => Promise.reject(new JobFailure("busy")), error: /busy/ },
  {
    name: "a permanent JobFailure",
    handler: () => Promise.reject(new JobFailure("gone", { permanent: true })),
    error: /gone/,
    isPermanent: true,
  },
  { name: "a failed step", handler: ({ step }) => step("a", decline), error: /declined/ },
  { name: "a timeout", handler: untilStopped, timeout: "200ms", error: /timeout/ },
  { name: "an undecodable payload", handler: decline, payload: "outage", error: /store is down/ },
  { name: "an unencodable result", handler: () => "outage", error: /store is down/ },
  {
    name: "an invalid payload",
    handler: decline,
    payload: 1,
    error: /invalid payload/,
    isPermanent: true,
  },
  { name: "an invalid result", handler: () => 1n, error: /invalid result/, isPermanent: true },
  {
    name: "an oversized result",
    handler: () => "x".repeat(70_000),
    error: /the limit is 65536/,
    isPermanent: true,
  },
  {
    name: "an oversized step result",
    handler: ({ step }) => step("a", () => "x".repeat(70_000)),
    error: /the limit is 65536/,
    isPermanent: true,
  },
];
for (const { name, handler, error, isPermanent, payload, timeout } of FAILURES) {
  test(`${name} reaches the middleware and the log once per attempt`, async (t) => {
    const { queue, entries, errors, create } = await observe(t, handler, timeout);
    const job = await create(payload);
    await eventually(() => entries.at(-1)?.level === "error");
    const attempts = entries.slice(1);
    assert.deepEqual(summarize(attempts), [
      ...(isPermanent ? [] : ["warning attempt failed; the job will be retried"]),
      "error attempt failed; the failure is final",
    ]);
    assert.equal(errors.length, attempts.length);
    for (const [index, { fields, ...entry }] of attempts.entries()) {
      assert.equal(entry.error, errors[index]);
      assert.match(String(entry.error), error);
      assert.deepEqual(
        [fields["job"], fields["queue"], fields["handler"], fields["attempt"]],
        [job.id, queue, "main", index + 1],
      );
    }
    assert.equal((await job.get()).state, "failed");
  });
}

for (const Thrown of [JobFailure, JobRelease]) {
  test(`a ${Thrown.name} whose delay the server rejects fails the attempt`, async (t) => {
    const { entries, create } = await observe(t, () => {
      throw new Thrown("rate limited", { delay: "9999d" });
    });
    const job = await create();
    const error = /rejected.*delay: .*limit.*: rate limited/;
    await assert.rejects(job.result({ timeout: "10s" }), error);
    await eventually(() => entries.at(-1)?.level === "error");
    assert.equal(entries.slice(1).length, 2);
    for (const entry of entries.slice(1)) assert.match(String(entry.error), error);
  });
}

test("an empty error is reported as such", async (t) => {
  for (const error of ["", new JobFailure("")]) {
    const { create } = await observe(t, () => Promise.reject(error));
    await assert.rejects((await create()).result(), /threw an empty error/);
  }
});

test("a step failure that the handler survives is a warning", async (t) => {
  const { entries, errors, create } = await observe(t, ({ step }) =>
    step("a", decline, { retry: { attempts: 1 } }).catch(() => {}),
  );
  await (await create()).result();
  assert.deepEqual([summarize(entries.slice(1)), errors], [["warning step failed"], []]);
});

test("a suspension, a snooze and a release are not errors", async (t) => {
  let claims = 0;
  const { queue, worker, entries, errors, create } = await observe(t, async (context) => {
    if (++claims === 1) context.snooze("1ms");
    await context.wait("go");
    await context.step("hang", () => (worker.stop("0s"), untilStopped(context)));
  });
  const job = await create();
  await eventually(async () => (await job.get()).state === "waiting");
  await job.signal("go");
  await eventually(() => entries.at(-1)?.message === "worker stopped");
  const { id } = worker;
  assert.deepEqual([errors, claims, (await job.get()).state], [[], 3, "queued"]);
  assert.deepEqual(
    entries.map(({ level, message, fields }) => [level, message, fields]),
    [
      ["info", "worker started", { id, queues: queue, handlers: "main", concurrency: 4 }],
      ["info", "worker stopped", { id, reason: "requested" }],
    ],
  );
});

test("a cancelled attempt is not a failure, and a drained worker says so", async (t) => {
  const { worker, entries, create } = await observe(t, untilStopped);
  const job = await create();
  await eventually(async () => (await job.get()).state === "running");
  await job.cancel();
  await node.client.drainWorker(worker.id, { terminate: true });
  await eventually(() => entries.at(-1)?.fields["reason"] === "drained");
  assert.deepEqual(summarize(entries.slice(1)), ["info job cancelled", "info worker stopped"]);
});

test("a failure is logged even if the server rejects its report", async (t) => {
  const { entries, create } = await observe(t, async ({ job, token }) => {
    if (job.claim > 1) return;
    await node.client.suspendJob(job.id, token);
    decline();
  });
  await create();
  await eventually(() => entries.some(({ message }) => /has not confirmed/.test(message)));
  assert.match(String(entries.at(-1)!.error), /declined/);
});

test("the default logger writes one line, and the stack of an unexpected error", (t) => {
  const lines: string[] = [];
  const capture = (...args: unknown[]) => lines.push(format(...args));
  t.mock.method(console, "warn", capture);
  t.mock.method(console, "error", capture);
  const stderr = t.mock.method(process.stderr, "write", capture);
  const fields = { id: "%d", queue: undefined };
  consoleLogger({ level: "info", message: "a", fields });
  consoleLogger({ level: "error", message: "b", fields, error: new JobFailure("no\nuser") });
  consoleLogger({ level: "warning", message: "c", fields, error: new RangeError("bug") });
  stderr.mock.restore();
  assert.deepEqual(lines.slice(0, 2), ["INFO a id=%d\n", 'ERROR b id=%d error="no\\nuser"']);
  assert.match(lines[2]!, /^WARNING c id=%d RangeError: bug\n +at /);
});

test("a worker's ID names its host and process, and is valid for any host", async (t) => {
  const { process: real } = platform;
  t.after(() => (platform.process = real));
  assert.deepEqual(real, { host: hostname(), pid: process.pid });
  for (const [host, id] of [
    ["web-1.internal", /^web-1\.internal-7-[0-9a-f]{6}$/],
    [".Zoë's Mac", /^Zo--s-Mac-7-/],
    ["", /^js-7-/],
    ["x".repeat(255), /^x{119}-7-/],
  ] as const) {
    platform.process = { host, pid: 7 };
    const { app, queue, start } = setUp(t);
    app.job(defineJob("a", { queue }), () => {});
    assert.match((await start()).id, id);
  }
  platform.process = undefined;
  assert.match(new Worker(node.client, {}).id, /^js-[0-9a-f]{6}$/);
});

test("onFailure runs after a final failure or a cancellation, however the job began", async (t) => {
  const { app, queue, start } = setUp(t, {
    codec: { encode: (value) => [value], decode: (value) => (value as unknown[])[0] },
  });
  const hook = defineJob<string>("hook", { queue });
  const retry = { attempts: 2, interval: "1ms" };
  const work = defineJob<string>("work", { queue, retry, onFailure: hook });
  const parent = defineJob("parent", { queue });
  const seen: Record<string, unknown[]> = {};
  app.job(hook, async ({ step, job }, name) => {
    await step("record", () => (seen[name] ??= []).push(job.failureOf));
  });
  app.job(work, async ({ wait }, name) => {
    if (name === "cancelled") await wait("never");
    if (name !== "succeeded") throw new JobFailure("declined");
  });
  app.job(parent, async ({ call }) => void (await call(work, "child")));
  const at = [new Date((await node.advance("0s")).getTime() + 3_600_000)];
  app.schedule(queue, work, "scheduled", { at });
  await start();
  const [failed, cancelled] = await app.enqueueMany(work, ["failed", "cancelled", "succeeded"]);
  await app.enqueue(parent, undefined);
  await eventually(async () => (await cancelled!.get()).state === "waiting");
  await cancelled!.cancel();
  await node.advance("2h");
  assert.deepEqual(Object.keys(seen).sort(), ["cancelled", "child", "failed", "scheduled"]);
  assert.deepEqual(seen["failed"], [{ jobId: failed!.id, state: "failed", error: "declined" }]);
  assert.deepEqual(
    seen["cancelled"]!.map(({ jobId, state }: any) => [jobId, state]),
    [[cancelled!.id, "cancelled"]],
  );
});

test("onFailure must be a job of the same queue", () => {
  const onFailure = defineJob("hook");
  defineJob("a", { queue: "default", onFailure });
  assert.throws(() => defineJob("a", { queue: "b", onFailure }), /job of the same queue, "b"/);
  assert.throws(() => defineJob("a", { onFailure: (() => {}) as never }), /must be a job/);
});

test("a fan-out that exceeds the parent's limit says what to do", async (t) => {
  const { app, queue, entries, run } = setUp(t);
  const page = defineJob<number, string>("page", { queue });
  app.job(page, () => "x".repeat(65_000));
  const job = await run(({ callAll }) => callAll(page, Array(130).keys()), { concurrency: 32 });
  const advice = /limit of 8388608 bytes.*less.*codec.*groups/;
  await assert.rejects(job.result(), advice);
  await eventually(() => entries.at(-1)?.level === "error");
  assert.match(String(entries.at(-1)!.error), advice);
});
