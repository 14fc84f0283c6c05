// A value arrives as it was sent, or is rejected with the path of the field that would change.
import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

import * as fc from "fast-check";
import { z } from "zod";

import { Boomerang, type Schema, defineJob, defineSignal } from "../src/node/index.js";
import { decode, encode } from "../src/schema.js";
import { failsAtOnce, node, setUp } from "./apps.js";

if (process.env.BOOMERANG_SEED !== "random") fc.configureGlobal({ seed: 1 });

class Account {
  constructor(readonly id: number) {}
}
class Rows extends Array {}
class Secret {
  toJSON = () => "***";
}

const reject = (problem: string) => new TypeError(problem);
const transmit = async (schema: Schema | undefined, value: unknown) =>
  decode(schema, JSON.parse(JSON.stringify(await encode(schema, value, reject))), reject);

const name = fc.oneof(fc.string({ unit: "binary", maxLength: 4 }), fc.constant("__proto__"));
const { json } = fc.letrec<{ json: unknown }>((tie) => ({
  json: fc.oneof(
    { depthSize: "small" },
    fc.constantFrom(null, true, false, "", "12", '"a"', "null", "\0"),
    fc.string({ unit: "binary" }),
    fc.maxSafeInteger(),
    // Adding 0 turns -0 into 0.
    fc.double({ min: -1e15, max: 1e15, noNaN: true }).map((number) => number + 0),
    fc.array(tie("json"), { maxLength: 3 }),
    fc.array(fc.tuple(name, tie("json")), { maxLength: 3 }).map(Object.fromEntries),
  ),
}));
/** Values that JSON changes, or that another language would read differently. */
const lossy: fc.Arbitrary<unknown> = fc.oneof(
  fc.date(),
  fc.bigInt(),
  fc.uint8Array(),
  fc.double({ min: 2 ** 53, noNaN: true }),
  fc.constantFrom<unknown>(
    ...[NaN, -Infinity, -(2 ** 53), "\ud83d", Symbol(), () => {}, /a/, new Error("a")],
    ...[new Map([[1, 2]]), new Set([1]), Buffer.from("a"), new ArrayBuffer(1), Object(1)],
    ...[new Account(1), new Secret(), new URL("http://a"), Rows.of(1), Promise.resolve()],
    ...[Object.create({ inherited: 1 }), { toJSON: () => 1 }, { [Symbol()]: 1 }, { "\ud83d": 1 }],
    ...[[undefined], Array(1), Object.assign([1], { count: 1 })],
  ),
);
const path = fc.array(fc.oneof(fc.constantFrom("a", "b"), fc.nat(2)), {
  minLength: 1,
  maxLength: 3,
});
/** Places `leaf` at `path`, among copies of `filler`. */
const nest = (path: (string | number)[], leaf: unknown, filler: unknown) =>
  path.reduceRight(
    (value, key) =>
      typeof key === "number" ? [...Array(key).fill(filler), value] : { filler, [key]: value },
    leaf,
  );

test("JSON arrives unchanged, with or without a schema", () =>
  fc.assert(
    fc.asyncProperty(json, fc.constantFrom(undefined, z.any()), async (value, schema) =>
      assert.deepEqual(await transmit(schema, value), value),
    ),
    { numRuns: 1_000 },
  ));

test("any other value is rejected with its path, unless a schema restores it", () =>
  fc.assert(
    fc.asyncProperty(
      fc.tuple(path, lossy, json, fc.constantFrom(undefined, z.any())),
      ([path, leaf, filler, schema]) =>
        assert.rejects(transmit(schema, nest(path, leaf, filler)), {
          message: new RegExp(`^${path.join("\\.")}[.:]`),
        }),
    ),
    { numRuns: 2_000 },
  ));

test("a schema restores dates, big integers and instances", () => {
  const schema = z.object({
    at: z.array(z.coerce.date()),
    total: z.coerce.bigint(),
    url: z.string().transform((text) => new URL(text)),
    account: z.object({ id: z.int() }).transform(({ id }) => new Account(id)),
    random: z.number().default(Math.random),
  });
  const values = fc.record({
    at: fc.array(fc.date({ noInvalidDate: true })),
    total: fc.bigInt(),
    url: fc.webUrl().map((text) => new URL(text)),
    account: fc.integer().map((id) => new Account(id)),
  });
  return fc.assert(
    fc.asyncProperty(values, async (value) => {
      const { random: _, ...received } = (await transmit(schema, value)) as { random: number };
      assert.deepEqual(received, { ...value });
    }),
  );
});

test("a schema that restores another value is rejected", async () => {
  for (const [field, value] of [
    [z.coerce.date(), new Date(NaN)],
    [z.coerce.number(), NaN],
    [z.coerce.number(), 1n],
    [z.string(), new Date()],
    [z.string().transform(() => new Date(0)), new Date()],
    [z.any().transform(() => new Set()), new Set([1])],
    [z.any().transform(() => new Account(2)), new Account(1)],
  ] as const)
    await assert.rejects(transmit(z.object({ a: field }), { a: value }), /a: .* not a JSON value/);
});

test("a schema can transform and rename fields once, but cannot strip one", async () => {
  const line = z
    .object({ euros: z.number(), retries: z.int().default(3) })
    .transform(({ euros, retries }) => ({ cents: euros * 100, retries }));
  assert.deepEqual(await transmit(z.array(line), [{ euros: 2, note: undefined }]), [
    { cents: 200, retries: 3 },
  ]);
  await assert.rejects(
    transmit(z.array(line), [{ euros: 2 }, { euros: 2, retrys: 0 }]),
    /^TypeError: 1\.retrys: the schema would drop this field/,
  );
});

test("objects without a prototype or of another realm are JSON, and a cycle is not", async () => {
  const value = [runInNewContext("({ a: [1] })"), Object.create(null), { a: undefined }];
  assert.deepEqual(await transmit(undefined, value), [{ a: [1] }, {}, {}]);
  value[1].parent = value;
  await assert.rejects(transmit(undefined, value), /property 'parent' closes the circle/);
});

test("JSON passes through payloads, steps, signals, children and results", async (t) => {
  const { app, queue, start } = setUp(t);
  const identity = defineJob<unknown, unknown>("identity", { queue });
  const relay = defineJob<unknown, unknown[]>("relay", { queue });
  app.job(identity, (_, payload) => payload);
  app.job(relay, async ({ step, wait, call }, payload) => [
    payload,
    await step("a", () => payload),
    (await wait("go")).payload,
    await call(identity, payload),
  ]);
  await start({ concurrency: 32 });
  const samples = await fc.sample(json, { numRuns: 40 });
  const relays = [undefined, null, "", "12", '"a"', ...samples].map(async (value) => {
    const job = await app.enqueue(relay, value);
    await job.signal("go", value);
    assert.deepEqual(await job.result(), Array(4).fill(value ?? null));
  });
  await Promise.all(relays);
});

test("every way to send a value rejects one that would change", async (t) => {
  const { app, queue, start } = setUp(t);
  const value = { a: [new Date()] };
  const child = defineJob<unknown>("child", { queue });
  const send = defineJob<string, unknown>("send", { queue });
  app.job(send, ({ step, call }, way) => {
    if (way === "step") return step<unknown>("a", () => value).catch(() => "caught");
    return way === "child" ? call(child, value) : value;
  });
  await start();
  const problem = /: a\.0: an instance of Date is not a JSON value/;
  for (const job of await app.enqueueMany(send, ["step", "child", "result"])) {
    await assert.rejects(job.result(), failsAtOnce(problem));
    assert.equal((await job.get()).stepCount, 0);
  }
  await assert.rejects(app.enqueue(child, value), problem);
  await assert.rejects(app.enqueueMany(child, [1, value]), problem);
  await assert.rejects(app.handle(child, "key:none").signal("a", value), problem);
  app.schedule(queue, child, value, { every: "1h" });
  await assert.rejects(app.putSchedules(), problem);
  assert.equal((await node.client.getQueue(queue)).counts.pending, 0);
});

test("an integer from another language is rejected, not rounded", async (t) => {
  // The requests carry a number that JavaScript cannot write.
  const marker = 1234554321;
  const { app, queue, start } = setUp(t);
  const foreign = new Boomerang({
    url: node.url,
    fetch: (url, request) =>
      fetch(url, {
        ...request,
        body: String(request?.body).replace(`${marker}`, "9007199254740993"),
      }),
  });
  const job = defineJob<unknown, unknown>("job", { queue });
  app.job(job, ({ wait }) => wait("a"));
  await start();
  const problem = /: ids\.0: a number beyond 2\^53/;
  const { id } = await foreign.createJob({ queue, handler: "job", payload: { ids: [marker] } });
  await assert.rejects(app.handle(job, id).result(), failsAtOnce(problem));
  const waiting = await app.enqueue(job, null);
  await foreign.signalJob(waiting.id, "a", { ids: [marker] });
  await assert.rejects(waiting.result(), failsAtOnce(problem));
});

test("a declared signal is validated when it is sent, and converted when it arrives", async (t) => {
  const approval = defineSignal("approval", { payload: z.object({ at: z.coerce.date() }) });
  const job = await setUp(t).run(async ({ wait }) => (await wait(approval)).payload.at.getTime());
  await assert.rejects(job.signal(approval, { at: "never" }), /signal "approval": at: /);
  await job.signal(approval, { at: new Date(7) });
  assert.equal(await job.result(), 7);
});

test("after its schema is corrected, a step does not repeat its effect", async (t) => {
  let result: Schema = z.object({ id: z.int() });
  let charges = 0;
  const job = await setUp(t).run(({ step }) =>
    step("charge", () => ({ id: ++charges, fee: 2 }), { result }).catch(() => "caught"),
  );
  await assert.rejects(job.result(), failsAtOnce(/step "charge": fee: the schema would drop/));
  result = z.object({ id: z.int(), fee: z.int() });
  await node.client.retryJob(job.id);
  assert.deepEqual(await job.result(), { id: 1, fee: 2 });
});

test("a job's result loses the fields that its schema strips", async (t) => {
  const { app, queue, run } = setUp(t);
  const line = z.object({ euros: z.int() }).transform(({ euros }) => ({ cents: 100 * euros }));
  const older = z.object({ id: z.int(), lines: z.array(line) });
  const row = { id: 1, fee: 2, created: new Date(), lines: [{ euros: 3, secret: "a" }] };
  const child = defineJob("child", { queue, result: older.extend({ fee: z.int() }) });
  app.job(child, () => row);
  const job = await run(({ call }) =>
    call(defineJob("child", { queue, result: older }), undefined),
  );
  assert.deepEqual(await job.result(), { id: 1, lines: [{ cents: 300 }] });
  for await (const { result } of node.client.listJobSteps(job.id))
    assert.deepEqual(result, { id: 1, fee: 2, lines: [{ euros: 3 }] });
  assert.equal(row.lines[0]!.secret, "a");
});

test("a field that a schema renames must be JSON, even in a job's result", async (t) => {
  const { app, queue, start } = setUp(t);
  const result = z.object({ a: z.any() }).transform(({ a }) => ({ b: a }));
  const job = defineJob("job", { queue, result });
  app.job(job, () => ({ a: new Map([[1, 2]]) }));
  await start();
  await assert.rejects(
    (await app.enqueue(job, undefined)).result(),
    failsAtOnce(/a: an instance of Map/),
  );
});

test("a schema that accepts undefined receives it, and still refuses null", async (t) => {
  const optional = z.string().optional();
  const schemas: Schema[] = [z.void(), optional, optional.refine(async () => true)];
  for (const schema of schemas) {
    const { app, queue, start } = setUp(t);
    const definition = defineJob("main", { queue, payload: schema, result: schema });
    const seen: unknown[] = [];
    app.job(definition, async ({ step }, payload) => {
      seen.push(payload, await step("a", () => undefined, { result: schema }));
    });
    await start();
    assert.equal(await (await app.enqueue(definition, undefined)).result(), undefined);
    assert.deepEqual(seen, [undefined, undefined]);
    await assert.rejects(transmit(schema, null), /null/);
  }
  await assert.rejects(transmit(z.string(), undefined), /expected string/i);
});
