// The compiler runs these tests: a line after `@ts-expect-error` must not compile.
import { z } from "zod";

import { type App, type JobContext, defineJob, defineSignal } from "../src/index.js";

type Equal<A, B> =
  (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;
/** `expectType<Expected>()(value)` compiles only if the value has exactly that type. */
declare function expectType<Expected>(): <Actual>(
  value: Actual,
  ...mismatch: Equal<Actual, Expected> extends true ? [] : [never]
) => void;

interface Invoice {
  customer: number;
  due: string;
}

type Json = string | number | boolean | null | Json[] | { [name: string]: Json };

export async function typeArguments(app: App): Promise<void> {
  const collect = defineJob<Invoice, { paid: string }>("collect", {
    concurrencyKey: ({ customer }) => customer.toFixed(),
  });
  const due = "today";
  app.job(collect, async (_, invoice) => {
    expectType<Invoice>()(invoice);
    return { paid: due };
  });
  expectType<{ paid: string }>()(await (await app.enqueue(collect, { customer: 1, due })).result());
  expectType<{ paid: string }>()(await app.handle(collect, "key:a").result());
  // @ts-expect-error: wrong type
  await app.enqueue(collect, { customer: "1", due });
  // @ts-expect-error: missing field
  await app.enqueue(collect, { customer: 1 });
  // @ts-expect-error: unknown field
  await app.enqueue(collect, { customer: 1, due, amount: 5 });
  // @ts-expect-error: wrong payload
  await app.enqueueMany(collect, [1]);
  // @ts-expect-error: wrong payload
  app.schedule("monthly", collect, {}, { cron: "0 0 1 * *" });
  // @ts-expect-error: wrong result
  app.job(collect, async () => ({ paid: true }));
  // @ts-expect-error: a job without types has no payload
  await app.enqueue(defineJob("plain"), 1);
}

export async function schemas(app: App): Promise<void> {
  const time = z.iso.datetime().transform((text) => new Date(text));
  const remind = defineJob("remind", {
    payload: z.object({ at: time }),
    result: time,
    key: ({ at }) => at.trim(),
  });
  app.job(remind, (_, { at }) => at.toISOString());
  expectType<Date>()(await (await app.enqueue(remind, { at: "" })).result());
  // @ts-expect-error: wrong payload
  await app.enqueue(remind, { at: 1 });
  // @ts-expect-error: wrong result
  app.job(remind, () => 1);
  const mixed = defineJob<string, number>("mixed", { payload: z.email() });
  app.job(mixed, (_, address) => address.length);
  // @ts-expect-error: the schema contradicts the type argument
  defineJob<string>("wrong", { payload: z.number() });
}

export async function steps(context: JobContext): Promise<void> {
  const date = new Date();
  expectType<string>()(await context.step("a", async () => date.toISOString()));
  expectType<number | null>()(await context.step("a", () => [1].at(0)));
  // @ts-expect-error: a Date needs a schema
  await context.step("a", async () => ({ date }));
  // @ts-expect-error: undefined in an array would become null
  await context.step("a", () => Promise.all([1].map(async () => {})));
  expectType<Date>()(await context.step("a", () => date, { result: z.coerce.date() }));
  expectType<null>()(await context.step("a", () => {}));
  // @ts-expect-error: the function contradicts the schema
  await context.step("a", () => "1", { result: z.number() });

  expectType<{ payload: unknown }>()(await context.wait("a"));

  const child = defineJob<number, string>("child");
  expectType<string>()(await context.call(child, 1));
  expectType<string[]>()(await context.callAll(child, [1, 2]));
  // @ts-expect-error: wrong payload
  await context.call(child, "1");
  // @ts-expect-error: a child has no key
  await context.call(child, 1, { key: "a" });
}

export async function signals(app: App, context: JobContext): Promise<void> {
  const job = app.handle(defineJob("a"), "key:a");
  const approval = defineSignal<{ by: string }>("approval");
  const deadline = defineSignal("deadline", { payload: z.coerce.date() });
  const nudge = defineSignal("nudge");
  expectType<{ payload: { by: string } }>()(await context.wait(approval));
  expectType<{ payload: Date } | undefined>()(await context.wait(deadline, { timeout: "1h" }));
  expectType<{ payload: null }>()(await context.wait(nudge));
  await job.signal(approval, { by: "ada" });
  await job.signal(nudge);
  await job.signal("untyped", 1);
  // @ts-expect-error: misspelled field
  await job.signal(approval, { bye: "ada" });
  // @ts-expect-error: missing payload
  await job.signal(approval);
  // @ts-expect-error: the signal has no payload
  await job.signal(nudge, 1);
}

export function declarations(): void {
  defineJob<{ a?: string; b: readonly [1, null]; c: any; d: unknown; e: Json }, Json>("json");
  // @ts-expect-error: a Date needs a schema
  defineJob<{ due?: Date }>("a");
  // @ts-expect-error: a Set needs a schema
  defineJob<void, Set<number>[]>("a", { queue: "b" });
  // @ts-expect-error: a bigint needs a schema
  defineJob<bigint>("a", { queue: "b" });
  defineJob<Date>("a", { payload: z.coerce.date<Date>() });
  // @ts-expect-error: misspelled field
  defineJob<Invoice>("a", { key: (invoice) => invoice.costumer });

  defineJob<Invoice, string>("a", { onFailure: defineJob<Invoice>("b") });
  const payload = z.object({ id: z.int() });
  defineJob("a", { payload, onFailure: defineJob("b", { payload }) });
  // @ts-expect-error: another payload
  defineJob<Invoice>("a", { onFailure: defineJob<{ customer: string }>("b") });
  // @ts-expect-error: another payload
  defineJob("a", { payload, onFailure: defineJob<Invoice>("b") });
}
