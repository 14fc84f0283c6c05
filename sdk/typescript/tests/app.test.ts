// Tests of the job framework against a node with a virtual clock. The scenarios cover the behavior
// that all SDKs share.
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as delay, setImmediate as nextTurn } from "node:timers/promises";

import { z } from "zod";

import {
  App,
  EnqueueFailed,
  InvalidRequest,
  type JobContext,
  JobFailed,
  JobFailure,
  ResultTimeout,
  Worker,
  Workflow,
  defineJob,
} from "../src/node/index.js";
import { startTestNode } from "../src/node/testing.js";
import { platform } from "../src/platform.js";
import { failsAtOnce, node, setUp } from "./apps.js";
import { eventually } from "./servers.js";

test("schemas validate and convert payloads and results", async (t) => {
  const { app, queue, start } = setUp(t);
  const payload = z.object({
    at: z.coerce.date(),
    lines: z.array(z.int()).refine(async () => true),
  });
  const job = defineJob("convert", { queue, payload, result: z.coerce.date() });
  app.job(job, (_, { at, lines }) => (lines.length ? new Date(at.getTime() + 1) : "never"));
  await start();
  assert.deepEqual(
    await (await app.enqueue(job, { at: new Date(1), lines: [1] })).result(),
    new Date(2),
  );
  await assert.rejects(
    app.enqueue(job, { at: 0, lines: [1.5] }),
    /^TypeError: invalid payload for job "convert": lines\.0: /,
  );
  await assert.rejects(
    app.enqueue(defineJob("date", { payload: z.date() }), new Date()),
    /expected date, received string/,
  );

  const { id } = await node.client.createJob({ queue, handler: "convert", payload: { at: 0 } });
  await assert.rejects(
    app.handle(job, id).result(),
    failsAtOnce(/invalid payload for job "convert": lines: /),
  );
  await assert.rejects(
    (await app.enqueue(job, { at: 0, lines: [] })).result(),
    failsAtOnce(/invalid result for job "convert"/),
  );
});

test("options override defaults, and a handle works by key", async (t) => {
  const { app, queue } = setUp(t);
  const job = defineJob<number>("keyed", {
    queue,
    timeout: "1m",
    labels: { a: "1" },
    key: (n) => `k${n}`,
    concurrencyKey: (n) => `c${n}`,
  });
  const first = await app.enqueue(job, 1, { queue: undefined, timeout: "2m", labels: { b: "2" } });
  const byKey = app.handle(job, "key:k1");
  const { id, timeout, labels, concurrencyKey } = await byKey.get();
  assert.deepEqual(
    [id, timeout, labels, concurrencyKey],
    [first.id, "2m", { a: "1", b: "2" }, "c1"],
  );
  assert.deepEqual(
    (await app.enqueueMany(job, [1, 2])).map(({ duplicate }) => duplicate),
    [true, false],
  );
  await assert.rejects(
    app.enqueueMany(job, [3, 1], { onConflict: "reject" }),
    (error: EnqueueFailed) => {
      assert.deepEqual(
        error.results.map((result) => result.constructor.name),
        ["JobHandle", "Conflict"],
      );
      return error instanceof EnqueueFailed;
    },
  );
  await byKey.signal("a");
  await assert.rejects(byKey.result({ timeout: "1ms" }), ResultTimeout);
  await assert.rejects(
    app.handle(defineJob("other"), id).result({ timeout: "1ms" }),
    /has the handler "keyed", not "other"/,
  );
  await byKey.cancel();
  await assert.rejects(first.result(), JobFailed);
});

test("a repeated step enqueues each payload once", async (t) => {
  const { app, queue, run } = setUp(t);
  const payload = z.object({ to: z.string(), token: z.number().default(Math.random) });
  const mail = defineJob("mail", { queue: `${queue}-out`, payload });
  const text = defineJob("text", { queue: `${queue}-out`, payload });
  // The second run of the step finds other users, in another order.
  const runs = [
    ["ada", "bob", "bob"],
    ["bob", "cy", "ada", "bob"],
  ];
  const job = await run((ctx) =>
    ctx.step("notify", async () => {
      const users = runs.shift()!.map((to) => ({ to }));
      await app.enqueueMany(mail, users, { idempotencyKey: ctx.job.id });
      await app.enqueueMany(text, users.slice(0, 1), { idempotencyKey: ctx.job.id });
      if (runs.length) throw new Error("interrupted");
    }),
  );
  await job.result();
  await app.enqueueMany(mail, [{ to: "ada" }], { idempotencyKey: "another" });
  const sent: string[] = [];
  for await (const { id, handler } of node.client.listJobs({ queue: `${queue}-out` }))
    sent.push(`${handler} ${payload.parse((await node.client.getJob(id)).payload).to}`);
  assert.equal(
    sent.sort().join(", "),
    "mail ada, mail ada, mail bob, mail bob, mail cy, text ada, text bob",
  );
  const untyped = defineJob<object, void>("untyped", { queue: `${queue}-out` });
  await app.enqueueMany(untyped, [{ a: 1, b: 2 }], { idempotencyKey: "order" });
  const [again] = await app.enqueueMany(untyped, [{ b: 2, a: 1 }], { idempotencyKey: "order" });
  assert.equal(again!.duplicate, true);
});

test("a worker polls the queues of a workflow's handlers", async (t) => {
  for (const hasApp of [false, true]) {
    const { app, queue, start } = setUp(t);
    const flow = new Workflow(queue);
    const first = flow.step("first", { handler: () => 1 });
    flow.output(
      flow.step("second", { queue: `${queue}-flow`, after: [first], handler: () => 2 }).output(),
    );
    await node.client.putWorkflow(flow);
    if (hasApp) {
      app.job(defineJob("other", { queue }), () => {});
      await start({ handlers: flow.handlers });
    } else {
      const worker = new Worker(
        node.client,
        { ...flow.handlers },
        { pollWait: "50ms", logger() {} },
      );
      const ended = worker.run();
      t.after(() => (worker.stop("0s"), ended));
    }
    const { id } = await node.client.createRun({ workflow: queue });
    assert.equal((await node.client.waitForRun(id, { timeout: "1m" })).output, 2);
  }
});

test("concurrent branches get as far as they can before the job is suspended", async (t) => {
  const { app, queue, entries, run } = setUp(t);
  const double = defineJob<number, number>("double", { queue });
  app.job(double, (_, n) => 2 * n);
  const executed: string[] = [];
  const job = await run(({ step, sleep, wait, call }) => {
    const work = (name: string) => step(name, () => nextTurn(executed.push(name)));
    return Promise.all([
      sleep("1d").then(() => work("last")),
      wait("go"),
      work("first").then(() => work("second")),
      call(double, 2),
    ]);
  });
  await node.advance("1h");
  assert.deepEqual([(await job.get()).state, executed], ["waiting", ["first", "second"]]);
  await job.signal("go", "now");
  await node.advance("1d");
  assert.deepEqual(await job.result(), [3, { payload: "now" }, 2, 4]);
  assert.deepEqual(
    entries.map(({ message }) => message),
    ["worker started"],
  );
});

test("branches that are awaited in turn cause no unhandled rejection", async (t) => {
  const job = await setUp(t).run(async ({ step, sleep }) => {
    const early = sleep("1h", { name: "early" });
    // The sleep is not awaited yet, so it does not suspend the handler.
    await step("a", () => {});
    await new Promise((resolve) => setTimeout(resolve, 20));
    await step("b", () => {});
    const branches = ["2h", "3h"].map(async (time) => await sleep(time, { name: time }));
    for (const branch of [...branches, early]) await branch;
    return "done";
  });
  await node.advance("4h");
  assert.equal(await job.result(), "done");
});

test("a branch that is late for the suspension wakes the job", async (t) => {
  let reachStep = () => {};
  const gate = new Promise<void>((resolve) => (reachStep = resolve));
  const job = await setUp(t).run(({ step, wait }) =>
    Promise.all([wait("never"), gate.then(() => step("late", () => 1))]),
  );
  await eventually(async () => (await job.get()).state === "waiting");
  reachStep();
  await eventually(async () => (await job.get()).stepCount === 2);
  await job.cancel();
});

test("a branch that throws after the suspension fails the job", async (t) => {
  const check = () => delay(300).then(() => Promise.reject(new Error("no such user")));
  const job = await setUp(t).run(({ wait }) => Promise.all([wait("never"), check()]));
  await assert.rejects(job.result({ timeout: "1m" }), /no such user/);
});

test("a late branch wakes a job whose step waits for its retry", async (t) => {
  let reachStep = () => {};
  const gate = new Promise<void>((resolve) => (reachStep = resolve));
  const busy = () => Promise.reject(new JobFailure("busy", { delay: "1d" }));
  const job = await setUp(t).run(({ step }) =>
    Promise.all([step("claim", busy), gate.then(() => step("late", () => 1))]),
  );
  await eventually(async () => (await job.get()).lastAttempt?.state === "failed");
  reachStep();
  await eventually(async () => (await job.get()).stepCount === 2);
  await job.cancel();
});

test("a schema's defaults are stored, and are part of the key", async (t) => {
  const { app, queue } = setUp(t);
  const payload = z.object({
    member: z.int(),
    token: z.string().default(() => `${Math.random()}`),
  });
  const charge = defineJob("charge", { queue, payload, key: ({ token }) => `charge-${token}` });
  const job = await (await app.enqueue(charge, { member: 1 }, { delay: "1h" })).get();
  const { token } = job.payload as { token: string };
  assert.match(token, /\d/);
  assert.equal(job.key, `charge-${token}`);
  await node.client.cancelJob(job.id);
});

test("a schedule leaves a schema's defaults to each occurrence", async (t) => {
  const { app, queue } = setUp(t);
  const payload = z.object({ member: z.int(), token: z.number().default(Math.random) });
  const charge = defineJob("charge", { queue, payload });
  app.schedule(queue, charge, { member: 1 }, { cron: "0 0 1 1 *" });
  await app.putSchedules();
  assert.deepEqual((await node.client.getSchedule(queue)).job?.payload, { member: 1 });
  await node.client.deleteSchedule(queue);
});

test("a signal by key skips a job that is being cancelled", async (t) => {
  const { app, queue } = setUp(t);
  let finish = () => {};
  const gate = new Promise<void>((resolve) => (finish = resolve));
  const collect = defineJob<boolean, unknown>("collect", { queue, key: () => "invoice" });
  app.job(collect, async ({ wait }, isOld) => (isOld ? gate : (await wait("paid"))?.payload));
  const worker = app.worker();
  const running = worker.run();
  const old = await app.enqueue(collect, true);
  await eventually(async () => (await old.get()).state === "running");
  await old.cancel();
  const next = await app.enqueue(collect, false);
  await node.client.signalJob("key:invoice", "paid", 7, { queue });
  finish();
  assert.equal(await next.result(), 7);
  worker.stop();
  await running;
});

test("one retry reopens all concurrent failures", async (t) => {
  let isDown = true;
  const job = await setUp(t).run(({ step }) =>
    Promise.all(
      ["a", "b", "c", "d"].map((name) =>
        step(name, () => assert(!isDown, "down"), { retry: { attempts: 1 } }),
      ),
    ),
  );
  await assert.rejects(job.result(), /down/);
  isDown = false;
  await node.client.retryJob(job.id);
  await job.result();
});

test("deferred functions run at a suspension and at the end, last one first", async (t) => {
  const released: string[] = [];
  const job = await setUp(t).run(async ({ defer, sleep }) => {
    for (const name of ["lock", "connection"]) defer(() => released.push(name));
    await sleep("1h");
  });
  await node.advance("30m");
  assert.deepEqual(released, ["connection", "lock"]);
  await node.advance("1h");
  await job.result();
  assert.equal(released.length, 4);
});

test("callAllSettled has each child's result or failure", async (t) => {
  const { app, queue, run } = setUp(t);
  const check = defineJob<boolean, string>("check", { queue });
  app.job(check, ({ step }, isValid) =>
    step("check", () => (isValid ? "valid" : assert.fail("blank")), { retry: { attempts: 1 } }),
  );
  const job = await run(async ({ callAllSettled }) =>
    (await callAllSettled(check, [true, false])).map((result) =>
      result.status === "fulfilled" ? result.value : result.reason.errorMessage,
    ),
  );
  assert.deepEqual(await job.result(), ["valid", 'step "check" failed: AssertionError: blank']);
});

test("a retry reopens the failure that escaped, but not a handled one", async (t) => {
  const calls: string[] = [];
  const job = await setUp(t).run(async ({ step }) => {
    // The first two payments fail, and the third succeeds.
    const pay = (name: string) =>
      step(name, () => assert(calls.push(name) > 2), { retry: { attempts: 1 } });
    await pay("first card").catch(() => {});
    await pay("second card").finally(() => step("audit", () => {}));
  });
  await assert.rejects(job.result(), /second card/);
  // The step after the failure could have undone the earlier ones.
  await assert.rejects(node.client.retryJob(job.id), /force/);
  await node.client.retryJob(job.id, { force: true });
  await job.result();
  assert.deepEqual(calls, ["first card", "second card", "second card"]);
});

test("a retry does not reuse the call of an error path", async (t) => {
  const { app, queue, run } = setUp(t);
  const mail = defineJob<string>("mail", { queue });
  app.job(mail, () => {});
  let charges = 0;
  const job = await run(async ({ step, call }) => {
    try {
      await step("charge", () => assert(++charges > 1, "declined"), { retry: { attempts: 1 } });
    } catch (error) {
      await call(mail, "declined");
      throw error;
    }
    await call(mail, "your licence");
  });
  await assert.rejects(job.result(), /declined/);
  await node.advance("1s");
  await node.client.retryJob(job.id);
  await assert.rejects(job.result(), /give this call a new name/);
});

test("a sleep that ends during a step of another branch stays behind that step", async (t) => {
  const orders: string[][] = [];
  const job = await setUp(t).run(async ({ step, sleep, snooze }) => {
    const order: string[] = [];
    await Promise.all([
      sleep("20ms").then(() => order.push("sleep")),
      step("slow", () => delay(200)).then(() => order.push("step")),
    ]);
    if (orders.push(order) === 1) snooze("0s");
  });
  await job.result();
  assert.deepEqual(orders, Array(2).fill(["step", "sleep"]));
});

test("a replay sees outcomes in their first order, even if decoding takes time", async (t) => {
  const decode = async (value: unknown) => (value === "slow" && (await delay(20)), value);
  const orders: number[][] = [];
  const job = await setUp(t, { codec: { encode: (value) => value, decode } }).run(
    async ({ step, snooze, job }) => {
      const order: number[] = [];
      const isStored = async (number: number) => {
        for await (const { name } of node.client.listJobSteps(job.id))
          if (name === String(number)) return true;
        return false;
      };
      // Each step ends after the one with the next number. The last two fail.
      const work = async (number: number) => {
        if (number < 3) await eventually(() => isStored(number + 1));
        assert(number > 1);
        return number === 3 ? "slow" : "fast";
      };
      const branch = (number: number) =>
        step(String(number), () => work(number), { retry: { attempts: 1 } })
          .catch(() => {})
          .then(() => order.push(number));
      await Promise.all([0, 1, 2, 3].map(branch));
      if (orders.push(order) === 1) snooze("0s");
    },
  );
  await job.result();
  assert.deepEqual(orders, Array(2).fill([3, 2, 1, 0]));
});

test("a step's backoff does not delay another branch", async (t) => {
  const calls: string[] = [];
  const job = await setUp(t).run(({ step, sleep }) =>
    Promise.all([
      step("claim", () => {
        calls.push("claim");
        throw new JobFailure("busy", { delay: "1d" });
      }),
      sleep("1h").then(() => step("remind", () => calls.push("remind"))),
    ]),
  );
  await node.advance("2h");
  assert.deepEqual(calls, ["claim", "remind"]);
  await job.cancel();
});

test("a caught snooze still returns the job to its queue", async (t) => {
  const job = await setUp(t).run((context) => (async () => context.snooze("1h"))().catch(() => {}));
  await eventually(async () => (await job.get()).lastAttempt?.state === "released");
  await job.cancel();
});

test("a test node names a step that a replay does not reach", async (t) => {
  const replaying = await startTestNode();
  t.after(replaying.stop);
  const app = new App();
  const careless = defineJob<null, number>("careless");
  app.job(careless, ({ step }) => step(`send ${Math.random()}`, () => 1));
  await replaying.run(app);
  await assert.rejects(
    (await app.enqueue(careless, null)).result(),
    failsAtOnce(/a replay did not reach step "send /),
  );
});

test("catch, finally and allSettled see no suspension; process.emit is unchanged", async (t) => {
  const seen: string[] = [];
  const job = await setUp(t).run(async ({ sleep, step }) => {
    await sleep("1h")
      .catch(() => seen.push("catch"))
      .finally(() => seen.push("finally"));
    return (await Promise.allSettled([sleep("1h"), step("a", () => 1)])).map(
      ({ status }) => status,
    );
  });
  await node.advance("30m");
  assert.equal(seen.length, 0);
  await node.advance("3h");
  assert.deepEqual(await job.result(), ["fulfilled", "fulfilled"]);
  assert(!seen.includes("catch") && !Object.hasOwn(process, "emit"));
});

test("steps that start together, or follow each other, can share a name", async (t) => {
  const job = await setUp(t).run(async ({ step, sleep }) => {
    const round = (...items: number[]) =>
      Promise.all(
        items.map((n) => step("item", () => new Promise((resolve) => setTimeout(resolve, n, n)))),
      );
    const loop = async (name: string) => [await step(name, () => 1), await step(name, () => 2)];
    const results = [
      await round(20, 1),
      await round(10, 2),
      ...(await Promise.all([loop("a"), loop("b")])),
    ];
    await Promise.all([sleep("1h"), sleep("2h")]);
    return results;
  });
  await node.advance("3h");
  assert.deepEqual(await job.result(), [
    [20, 1],
    [10, 2],
    [1, 2],
    [1, 2],
  ]);
});

test("branches that reuse a name keep their results, or fail if they overlap", async (t) => {
  const job = await setUp(t).run(async ({ step, sleep }) => {
    const branch = (name: string, before?: Promise<unknown>) =>
      step(name, () => before).then(() => step("save", () => name));
    let openGate = () => {};
    const saved = await Promise.all([
      branch("slow", new Promise<void>((resolve) => (openGate = resolve))),
      branch("fast").finally(openGate),
    ]);
    await sleep("1ms");
    return saved;
  });
  assert.deepEqual(await job.result(), ["slow", "fast"]);

  const overlapping = await setUp(t).run(({ step, wait }) =>
    Promise.all([wait("go"), step("first", () => 1).then(() => wait("go"))]),
  );
  await assert.rejects(overlapping.result(), failsAtOnce(/"go" is used by concurrent branches/));
});

test("a child or a schedule rejects an explicit key", async (t) => {
  const { app, run } = setUp(t);
  const child = defineJob<null>("child");
  assert.throws(
    () => app.schedule("a", child, null, { every: "1h", key: "a" } as never),
    /unknown option "key"/,
  );
  await assert.rejects(
    (await run(({ call }) => call(child, null, { key: "a" } as never))).result(),
    /unknown option "key"/,
  );
});

test("a snooze with an invalid scope fails the attempt", async (t) => {
  const job = await setUp(t).run(({ snooze }) => snooze("1h", { scope: "queue" as never }));
  await assert.rejects(job.result(), /scope must be "job" or "key"/);
});

test("a signal by key is repeated if its response is lost", async (t) => {
  let signals = 0;
  const { app, queue } = setUp(t, {}, async (path, _, send) => {
    const response = await send();
    if (path.includes("/signals/") && ++signals === 1) throw new TypeError("fetch failed");
    return response;
  });
  const job = defineJob<null>("keyed", { queue, key: () => "a" });
  await app.enqueue(job, null);
  await app.handle(job, "key:a").signal("go");
  assert.equal(signals, 2);
});

const MISTAKES: [string, (context: JobContext) => unknown, RegExp][] = [
  [
    "Promise.race",
    ({ wait, sleep }) => Promise.race([wait("a"), sleep("1h")]).catch(() => {}),
    /another winner/,
  ],
  [
    "Promise.any",
    ({ step }) => Promise.any([step("a", () => 1), step("b", () => 2)]),
    /another winner/,
  ],
  [
    "one name in two branches",
    ({ step }) =>
      Promise.all(["a", "b"].map((name) => step(name, () => 1).then(() => step("save", () => 1)))),
    /concurrent branches/,
  ],
  ["a missing await", ({ sleep }) => void sleep("1h"), /without awaiting/],
  [
    "a nested step",
    ({ step }) => step("outer", () => nextTurn().then(() => step("inner", () => 1))),
    /step "outer" uses another step/,
  ],
  [
    "a result that is not JSON",
    ({ step }) => step<unknown>("big", () => 1n).catch(() => {}),
    /invalid result of step "big": bigint is not a JSON value/,
  ],
  ["an invalid name", ({ step }) => step("", () => 1).catch(() => {}), /step "" cannot be stored/],
  [
    "a result of the wrong type",
    ({ step }) => step("n", () => 1.5, { result: z.int() }),
    /invalid result of step "n": .*expected int/,
  ],
];
for (const [name, handler, pattern] of MISTAKES) {
  test(`${name} fails the job permanently`, async (t) => {
    await assert.rejects((await setUp(t).run(handler)).result(), failsAtOnce(pattern));
  });
}

test("without Node.js APIs, steps run concurrently and direct nesting is detected", async (t) => {
  const { scope } = platform;
  platform.scope = undefined;
  t.after(() => (platform.scope = scope));
  const job = await setUp(t).run(async ({ step, sleep }) => {
    await Promise.all([sleep("1h"), step("a", nextTurn).then(() => step("b", nextTurn))]);
    await step("outer", () => sleep("1h"));
  });
  await node.advance("1m");
  assert.equal((await job.get()).stepCount, 3);
  await node.advance("1h");
  await assert.rejects(job.result(), failsAtOnce(/step "outer" uses another step/));
});

test("a failing attempt lets its steps finish, and an unawaited step can fail it", async (t) => {
  let executions = 0;
  const job = await setUp(t).run(async ({ step, job }) => {
    const slow = step(
      "slow",
      () => new Promise((resolve) => setTimeout(resolve, 20, ++executions)),
    );
    const failing = step("failing", () => assert(job.claim > 2, "declined"));
    return job.claim === 1 ? Promise.all([slow, failing]) : slow;
  });
  await assert.rejects(job.result(), /declined/);
  assert.equal(executions, 1);
});

test("a failed step is retried although another branch waits during cleanup", async (t) => {
  const job = await setUp(t).run(async ({ step, sleep }) => {
    try {
      await Promise.all([sleep("1h"), step("a", () => assert.fail("declined"))]);
    } finally {
      await new Promise((resolve) => setTimeout(resolve, 20));
    }
  });
  await assert.rejects(
    job.result(),
    ({ message, job }: JobFailed) => /declined/.test(message) && job.attempt === 2,
  );
});

test("concurrent steps share a request, which is repeated if its response is lost", async (t) => {
  const sizes: number[] = [];
  const { run } = setUp(t, {}, async (path, body, send) => {
    const response = await send();
    if (path === "/v1/jobs/steps" && sizes.push(body.requests.length) === 1)
      throw new TypeError("fetch failed");
    return response;
  });
  let executions = 0;
  const job = await run(({ step }) =>
    Promise.all(["a", "b", "c"].map((name) => step(name, () => ++executions))),
  );
  assert.deepEqual([await job.result(), executions, sizes[0]], [[1, 2, 3], 3, 3]);
});

test("callAll splits a large request", async (t) => {
  const sizes: number[] = [];
  const { app, queue, run } = setUp(t, {}, (path, body, send) => {
    if (path === "/v1/jobs/steps") sizes.push(body.requests[0].steps.length);
    return send();
  });
  const measure = defineJob<string, number>("measure", { queue, key: () => "ignored" });
  app.job(measure, (_, text) => text.length);
  // A request has at most 500,000 bytes, so the list's summary and nine children fit into one.
  const job = await run(({ callAll }) => callAll(measure, Array(12).fill("x".repeat(50_000))));
  assert.deepEqual([await job.result(), sizes.slice(0, 2)], [Array(12).fill(50_000), [10, 3]]);
});

test("callAll matches its items under a random codec", async (t) => {
  const codec = { encode: (value: any) => [Math.random(), value], decode: (pair: any) => pair[1] };
  const { app, queue, run } = setUp(t, { codec });
  const echo = defineJob<string, string>("echo", { queue });
  app.job(echo, (_, text) => text);
  // The name has the greatest length that is allowed.
  const job = await run(({ callAll, job }) =>
    callAll(echo, job.claim === 1 ? "abc" : "cab", { name: "é".repeat(64) }),
  );
  assert.deepEqual(await job.result(), ["c", "a", "b"]);
});

test("no step starts after the job is cancelled", async (t) => {
  const executed: string[] = [];
  const job = await setUp(t).run(async ({ step, job }) => {
    await step("cancel", () => node.client.cancelJob(job.id));
    await step("next", () => executed.push("next"));
  });
  await assert.rejects(job.result(), /was cancelled/);
  assert.deepEqual(executed, []);
});

test("a stopping worker does not wait for a step that the handler has left behind", async (t) => {
  const { app, queue, start } = setUp(t);
  const hang = defineJob<null>("hang", { queue });
  const started = new EventTarget();
  app.job(
    hang,
    ({ step }) =>
      void step("hang", () => new Promise(() => started.dispatchEvent(new Event("step")))),
  );
  const worker = await start();
  const [job] = await Promise.all([app.enqueue(hang, null), once(started, "step")]);
  worker.stop("0s");
  await eventually(async () => (await job.get()).lastAttempt?.state === "released");
  await job.cancel();
});

test("middleware wraps jobs, children and schedules; a suspension is no error", async (t) => {
  const { app, queue, start } = setUp(t);
  const child = defineJob("child", { queue, payload: z.number(), result: z.number() });
  const parent = defineJob("parent", {
    queue,
    payload: z.number(),
    result: z.number(),
    retry: { attempts: 3 },
  });
  const seen: string[] = [];
  app.use({
    enqueue: (jobs, next) =>
      next(jobs.map((job) => ({ ...job, payload: { wrapped: job.payload } }))),
    execute: (_, payload, next) => next((payload as { wrapped: unknown }).wrapped),
  });
  app.use({
    async execute({ job }, payload, next) {
      const execution = await next(payload);
      seen.push(
        `${job.handler} ${payload}: ${execution.suspended ? "suspended" : execution.result}`,
      );
      return execution;
    },
  });
  app.job(child, (context, n) => (context.job.claim === 1 ? context.snooze("1m") : n + 1));
  app.job(parent, ({ call }, n) => call(child, n));
  const at = [new Date((await node.advance("0s")).getTime() + 3_600_000)];
  app.schedule(queue, parent, 1, { at, labels: { a: "1" } });
  await start({ concurrency: 1 });
  const { job, retry } = await node.client.getSchedule(queue);
  assert.deepEqual([job?.payload, job?.labels, retry?.attempts], [{ wrapped: 1 }, { a: "1" }, 3]);
  await node.advance("2h");
  assert.deepEqual(seen, [
    "parent 1: suspended",
    "child 1: suspended",
    "child 1: 2",
    "parent 1: 2",
  ]);
});

test("a schedule that has ended does not stop the worker", async (t) => {
  const { app, queue, start } = setUp(t);
  const job = defineJob<null>("a", { queue });
  app.job(job, () => {});
  app.schedule(queue, job, null, { every: "1h", until: new Date("2020-01-01") });
  await start();
  assert.throws(() => app.schedule("counted", job, null, { every: "1h", count: 1 }), /use until/);
});

test("an invalid schedule stops the worker", async (t) => {
  const { app, queue } = setUp(t);
  const job = defineJob<null>("a", { queue });
  app.job(job, () => {});
  app.schedule("invalid", job, null, { cron: "never" });
  await assert.rejects(app.worker().run(), InvalidRequest);
});

test("the low-level client records steps and suspends a job", async (t) => {
  const job = await setUp(t).run(async ({ job, token, wait }) => {
    if (job.stepCount) return wait("a");
    const { steps } = await node.client.recordJobSteps(job.id, token, [
      { kind: "wait", name: "a", delay: { hours: 1 } },
    ]);
    assert.equal(steps[0]!.state, "pending");
    return node.client.suspendJob(job.id, token);
  });
  await eventually(async () => (await job.get()).state === "waiting");
  await job.signal("a", 1);
  assert.deepEqual(await job.result(), { payload: 1 });
});

test("console output reaches the log of its own job", async (t) => {
  const { app, queue, start } = setUp(t);
  const talk = defineJob<string>("talk", { queue });
  app.job(talk, async ({ step }, name) => {
    console.log("%s begins", name);
    await step("a", () => nextTurn().then(() => console.error({ name })));
  });
  const logsOf = async (...names: string[]) => {
    const logs: string[] = [];
    for (const job of await app.enqueueMany(talk, names)) {
      await job.result();
      for await (const { text, stderr } of node.client.readJobLog(job.id))
        logs.push(`${stderr ? 2 : 1}> ${text}`);
    }
    return logs;
  };
  const worker = await start();
  assert.deepEqual(await logsOf("a", "b"), [
    "1> a begins\n",
    "2> { name: 'a' }\n",
    "1> b begins\n",
    "2> { name: 'b' }\n",
  ]);
  await node.client.drainWorker(worker.id);
  await start({ captureConsole: false });
  assert.deepEqual(await logsOf("c"), []);
});
