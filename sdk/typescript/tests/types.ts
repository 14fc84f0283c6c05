// The compiler runs these tests: a line after `@ts-expect-error` must not compile.
import { z } from "zod";

import { type App, type JobContext, type Jsonified, defineJob } from "../src/index.js";

type Equal<A, B> =
  (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;
/** `expectType<Expected>()(value)` compiles only if the value has exactly that type. */
declare function expectType<Expected>(): <Actual>(
  value: Actual,
  ...mismatch: Equal<Actual, Expected> extends true ? [] : [never]
) => void;

interface Invoice {
  customer: number;
  due: Date;
}

type Json = string | number | boolean | null | Json[] | { [name: string]: Json };

export async function typeArguments(app: App): Promise<void> {
  const collect = defineJob<Invoice, { paid: Date }>("collect", {
    concurrencyKey: ({ customer }) => customer.toFixed(),
  });
  const due = new Date();
  app.job(collect, async (_, invoice) => {
    expectType<{ customer: number; due: string }>()(invoice);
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
  // @ts-expect-error: the handler does not get a Date
  app.job(collect, (_, invoice: Invoice) => ({ paid: invoice.due }));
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
  expectType<string>()(await context.step("a", async () => new Date()));
  // @ts-expect-error: a Date does not come back
  const date: Date = await context.step("a", () => new Date());
  expectType<Date>()(await context.step("a", () => date, { result: z.coerce.date() }));
  expectType<null>()(await context.step("a", () => {}));
  // @ts-expect-error: the function contradicts the schema
  await context.step("a", () => "1", { result: z.number() });

  expectType<{ payload: unknown }>()(await context.wait("a"));
  expectType<{ payload: string } | undefined>()(await context.wait<Date>("a", { timeout: "1h" }));
  expectType<{ payload: number }>()(await context.wait("a", { payload: z.number() }));

  const child = defineJob<number, Date>("child");
  expectType<string>()(await context.call(child, 1));
  expectType<string[]>()(await context.callAll(child, [1, 2]));
  // @ts-expect-error: wrong payload
  await context.call(child, "1");
  // @ts-expect-error: a child has no key
  await context.call(child, 1, { key: "a" });
}

export function json(
  value: Jsonified<{
    a?: Date;
    b: [Date, undefined];
    c: Set<1>;
    d(): void;
    e: any;
    f: (Date | undefined)[];
    g: Json;
  }>,
): Json {
  expectType<string | undefined>()(value.a);
  expectType<[string, null]>()(value.b);
  // @ts-expect-error: a Set becomes an empty object
  value.c.size;
  // @ts-expect-error: methods are dropped
  value.d;
  expectType<any>()(value.e);
  expectType<(string | null)[]>()(value.f);
  return value.g;
}
