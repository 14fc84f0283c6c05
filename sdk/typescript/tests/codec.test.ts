import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { z } from "zod";

import {
  type Codec,
  CodecError,
  JobFailure,
  Workflow,
  defineJob,
  defineSignal,
} from "../src/node/index.js";
import { node, setUp } from "./apps.js";
import { eventually } from "./servers.js";

/** Keeps values in memory, and sends references to them. */
class StoreCodec implements Codec {
  readonly values: unknown[] = [];
  readonly decoded: unknown[] = [];
  /** Each of these makes one call fail: `encode` or `decode`, and a value. */
  readonly outages: string[] = [];

  async encode(value: unknown) {
    await this.#access(`encode ${value}`);
    return { reference: this.values.push(value) - 1 };
  }

  async decode(stored: any) {
    const value = stored.reference === undefined ? stored : this.values[stored.reference];
    await this.#access(`decode ${value}`);
    this.decoded.push(value);
    return value;
  }

  async #access(call: string) {
    await nextTurn();
    const index = this.outages.indexOf(call);
    if (index >= 0) throw new Error(`store is down: ${this.outages.splice(index, 1)}`);
  }
}

for (const hasMiddleware of [false, true]) {
  test(`no plain value reaches the server, with middleware: ${hasMiddleware}`, async (t) => {
    const codec = new StoreCodec();
    const requests: string[] = [];
    const { app, queue, start } = setUp(t, { codec }, (_, body, send) => {
      requests.push(JSON.stringify(body));
      return send();
    });
    const text = z.string();
    const note = defineSignal("note", { payload: text });
    const child = defineJob("child", { queue, payload: text, result: text });
    const parent = defineJob("parent", { queue, payload: text, result: text });
    const seen = new Set<unknown>();
    if (hasMiddleware)
      app.use({
        enqueue: (jobs, next) => (seen.add(typeof jobs[0]!.payload), next(jobs)),
        async execute(_, payload, next) {
          const execution = await next(payload);
          seen.add(typeof payload).add(typeof (execution.result ?? ""));
          return execution;
        },
      });
    app.job(child, (_, payload) => `${payload} child`);
    app.job(parent, async ({ step, wait, call }, payload) => {
      const stepped = await step("a", () => `${payload} step`, { result: text });
      return `${await call(child, stepped)} ${(await wait(note)).payload}`;
    });
    app.schedule(queue, child, "secret", { every: "100d" });
    await start();
    // Each value is above the limit for a result.
    const large = "secret".repeat(20_000);
    for (const job of [
      await app.enqueue(parent, large),
      ...(await app.enqueueMany(parent, [large])),
    ]) {
      await job.signal(note, large);
      assert.equal(await job.result(), `${large} step child ${large}`);
    }
    assert.doesNotMatch(requests.join(), /secret/);
    assert.equal(codec.values.length, 1 + 2 * 6, "each value is encoded once");
    assert.deepEqual([...seen], hasMiddleware ? ["string"] : []);
  });
}

test("a result that middleware has changed is encoded", async (t) => {
  const { app, run } = setUp(t, { codec: new StoreCodec() });
  app.use({
    async execute(_, payload, next) {
      const execution = await next(payload);
      (execution.result as number[]).push(2);
      return execution;
    },
  });
  const job = await run(() => [1]);
  assert.deepEqual(
    [await job.result(), Object.keys((await job.get()).result)],
    [[1, 2], ["reference"]],
  );
});

test("null skips the codec, and a replay decodes only the steps that it reaches", async (t) => {
  const codec = new StoreCodec();
  const job = await setUp(t, { codec }).run(async ({ step, wait, job }) => {
    await step("nothing", () => {});
    if (!job.stepCount) await step("skipped", () => "skipped");
    await step("reached", () => "reached");
    await wait("go");
  });
  await eventually(async () => (await job.get()).state === "waiting");
  await node.client.signalJob(job.id, "go", "never encoded");
  assert.equal(await job.result(), null);
  assert.deepEqual(
    [codec.values, codec.decoded],
    [
      ["skipped", "reached"],
      ["reached", "never encoded"],
    ],
  );
});

for (const outage of [
  "decode payload",
  "encode step",
  "decode step",
  "encode child payload",
  "decode child result",
  "decode signal",
  "encode result",
]) {
  test(`an outage at "${outage}" repeats no effect, and the handler cannot catch it`, async (t) => {
    const codec = new StoreCodec();
    codec.outages.push(outage);
    const { app, queue, entries, start } = setUp(t, { codec });
    const child = defineJob<string, string>("child", { queue });
    const parent = defineJob<string, string>("parent", {
      queue,
      retry: { attempts: 2, interval: "1ms" },
    });
    let effects = 0;
    app.job(child, () => "child result");
    app.job(parent, async ({ step, call, wait }) => {
      try {
        await step("a", () => (effects++, "step"));
        await call(child, "child payload");
        await wait("go");
        return "result";
      } catch {
        return "caught";
      }
    });
    await start();
    const job = await app.enqueue(parent, "payload");
    await job.signal("go", "signal");
    assert.deepEqual([await job.result(), effects, codec.outages], ["result", 1, []]);
    assert.deepEqual(
      entries.slice(1).map(({ level, error }) => [level, error instanceof CodecError]),
      [["warning", true]],
    );
  });
}

test("an outage that outlasts the lease duration fails only the attempt", async (t) => {
  let effects = 0;
  const encode = (value: unknown) => (effects === 1 ? assert.fail("store is down") : value);
  const { app, queue, start } = setUp(t, { codec: { encode, decode: (value) => value } });
  const job = defineJob<null, number>("job", {
    queue,
    lease: "1s",
    retry: { attempts: 5, interval: "1ms" },
  });
  app.job(job, ({ step }) => step("a", () => ++effects));
  await start();
  assert.ok((await (await app.enqueue(job, null)).result()) > 1);
});

test("a codec can fail a job permanently", async (t) => {
  let calls = 0;
  const encode = () => {
    calls++;
    throw new JobFailure("no key", { permanent: true });
  };
  const { app, queue, start } = setUp(t, { codec: { encode, decode: (value) => value } });
  const job = defineJob<null, number>("job", {
    queue,
    lease: "1s",
    retry: { attempts: 2, interval: "1ms" },
  });
  app.job(job, ({ step }) => step("a", () => 1).catch(() => 2));
  await start();
  await assert.rejects((await app.enqueue(job, null)).result(), /no key/);
  assert.equal(calls, 1);
});

test("a worker starts once its codec can encode the schedules", async (t) => {
  const codec = new StoreCodec();
  codec.outages.push("encode a");
  const { app, queue, start } = setUp(t, { codec });
  const job = defineJob<string>("job", { queue });
  app.job(job, () => {});
  app.schedule(queue, job, "a", { every: "100d" });
  await start();
  assert.deepEqual((await node.client.getSchedule(queue)).job?.payload, { reference: 0 });
});

test("a codec must return JSON, and gets a large batch in groups", async (t) => {
  let output: unknown;
  let active = 0;
  let activeMax = 0;
  const encode = async () => {
    activeMax = Math.max(activeMax, ++active);
    await nextTurn();
    active--;
    return output;
  };
  const { app, queue } = setUp(t, { codec: { encode, decode: (value) => value } });
  const job = defineJob<number>("job", { queue });
  await assert.rejects(app.enqueue(job, 1), /^CodecError: .* returned undefined/);
  output = { data: Buffer.from("a") };
  await assert.rejects(app.enqueue(job, 1), /must return JSON: data: an instance of Buffer/);
  output = 1;
  assert.equal((await app.enqueueMany(job, Array(70).keys())).length, 70);
  assert.equal(activeMax, 32);
});

test("outputs inside a workflow's payload are decoded, also for a failure handler", async (t) => {
  const codec: Codec = {
    encode: (wrapped) => ({ wrapped }),
    decode: (value: any) => value.wrapped ?? structuredClone(value),
  };
  const { app, queue, start } = setUp(t, { codec });
  const seen: unknown[] = [];
  // A plain value that looks encoded must not be decoded again.
  const quote = (item: unknown) => [{ wrapped: item }];
  app.job(defineJob<unknown, unknown>("quote", { queue }), (_, item) => quote(item));
  app.job(defineJob<unknown>("give-up", { queue }), (_, payload) => void seen.push(payload));
  app.job(defineJob<unknown>("use", { queue }), (_, payload) => {
    seen.push(payload);
    throw new JobFailure("declined", { permanent: true });
  });
  const flow = new Workflow(queue);
  const one = flow.step("one", { queue, handler: "quote", payload: 7 });
  const many = flow.step("many", { queue, handler: "quote", forEach: 2, payload: "{{item}}" });
  const plain = { toJSON: [null, 1] };
  flow.step("use", {
    queue,
    handler: "use",
    failureHandler: "give-up",
    after: [one, many],
    payload: { a: { one: one.output() }, many: many.output(), plain },
  });
  await node.client.putWorkflow(flow);
  await start();
  await node.client.createRun({ workflow: queue });
  await eventually(() => seen.length === 2);
  const expected = { a: { one: quote(7) }, many: [0, 1].map(quote), plain };
  assert.deepEqual(seen, [expected, expected]);
});
