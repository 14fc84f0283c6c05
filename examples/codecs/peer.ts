// Runs a worker for a queue, and the commands of demo.py, which arrive as lines of JSON.
import { createHash } from "node:crypto";
import { createInterface } from "node:readline";
import { S3Client } from "@aws-sdk/client-s3";
import { App, type Codec, defineJob } from "boomerang-sdk";
import { chain, encryption, objectStore } from "./recipes.js";

type Page = { text: string; times: number };
type Order = { id: string; value: unknown; pages: Page[]; child_queue: string };

const [queue, currentKey] = process.argv.slice(2);
const hexKeys = Object.entries<string>(JSON.parse(process.env.CODEC_KEYS!));
const keys = new Map(hexKeys.map(([id, key]) => [id, Buffer.from(key, "hex")]));
const store = objectStore(new S3Client({ forcePathStyle: true }), "example");
const encrypt = encryption(keys, currentKey);
const codecs: Record<string, Codec> = { store, encryption: encrypt, both: chain(encrypt, store) };

const app = new App({ codec: codecs.both });
const repeat = defineJob<Page, string>("repeat");
const relay = defineJob<Order, unknown>("relay");

app.job(repeat, async (_ctx, page) => page.text.repeat(page.times));

app.job(relay, async (ctx, order) => {
  const step = await ctx.step("keep", () => ["typescript", order.value]);
  const signal = await ctx.wait("resume");
  const pages = await ctx.callAll(repeat, order.pages, { queue: order.child_queue });
  const digest = createHash("sha256").update(pages.join("")).digest("hex");
  return { step, signal: signal.payload, first: pages[0], digest };
});

async function execute({ op, target, value }: { op: string; target: string; value: any }) {
  switch (op) {
    case "encode":
      return codecs[target].encode(value);
    case "decode":
      return codecs[target].decode(value);
    case "enqueue":
      return (await app.enqueue(relay, value, { queue: target, idempotencyKey: value.id })).id;
    case "signal":
      return app.handle(relay, target).signal("resume", value);
    default:
      return app.handle(relay, target).result();
  }
}

const worker = app.worker({ queues: [queue], concurrency: 8 });
const running = worker.run();
for await (const line of createInterface({ input: process.stdin })) {
  const reply = await execute(JSON.parse(line)).then(
    (value) => ({ value }),
    (error) => ({ error: String(error) }),
  );
  console.log(JSON.stringify(reply));
}
worker.stop();
await running;
