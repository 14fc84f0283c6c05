// Tests of the receiver with forged, expired, duplicate and out-of-order deliveries.
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { test } from "node:test";

import { signingKey, verify } from "../src/delivery.js";
import {
  type Claim,
  Delivery,
  MemoryStore,
  Receiver,
  type ReceiverOptions,
  Rejected,
} from "../src/index.js";
import { listen } from "./servers.js";

const SECRET = "whsec_c2VjcmV0";
const BODY = '{"order": 17}';

interface SigningOptions {
  secret?: string;
  /** Age of the signature in seconds. */
  age?: number;
  headers?: Record<string, string>;
}

/** Builds the headers of a signed delivery of `BODY`. */
function signedHeaders({ secret = SECRET, age = 0, headers = {} }: SigningOptions = {}): Record<
  string,
  string
> {
  const timestamp = String(Math.floor(Date.now() / 1_000) - age);
  const id = headers["webhook-id"] ?? "t.0";
  const signature = createHmac("sha256", signingKey(secret))
    .update(`${id}.${timestamp}.${BODY}`)
    .digest("base64");
  return {
    "content-type": "application/json",
    "x-boomerang-task-id": "t",
    "x-boomerang-client-id": "orders",
    "x-boomerang-occurrence": "0",
    "x-boomerang-attempt": "1",
    "x-boomerang-due": "1000",
    "x-boomerang-fence": "1.1",
    "webhook-id": "t.0",
    "webhook-timestamp": timestamp,
    "webhook-signature": `v1,${signature}`,
    ...headers,
  };
}

function testReceiver(
  handler: (delivery: Delivery) => unknown,
  options: Partial<ReceiverOptions> = {},
) {
  const receiver = new Receiver(handler, { secrets: SECRET, onError: () => {}, ...options });
  const send = (headers: Record<string, string>, body = BODY) =>
    receiver.handle(new Headers(headers), Buffer.from(body));
  return { receiver, send };
}

test("verifies the Standard Webhooks test vector", async () => {
  const headers = new Headers({
    "webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
    "webhook-timestamp": "1614265330",
    "webhook-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
  });
  const keys = [signingKey("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")];
  const when = { now: 1614265330_000, tolerance: 0 };
  await verify(keys, headers, Buffer.from('{"test": 2432232314}'), when);
  await assert.rejects(verify(keys, headers, Buffer.from('{"test": 2432232315}'), when), Rejected);
});

test("accepts only well-formed deliveries with a valid, recent signature", async () => {
  const good = signedHeaders();
  const cases: [Record<string, string>, string, number][] = [
    [good, BODY, 204],
    [signedHeaders({ secret: "plain text" }), BODY, 204],
    [signedHeaders({ age: 270 }), BODY, 204],
    [signedHeaders({ age: 330 }), BODY, 401],
    [signedHeaders({ age: -330 }), BODY, 401],
    [good, `${BODY} `, 401],
    [signedHeaders({ secret: "whsec_b3RoZXI=" }), BODY, 401],
    [{ ...good, "webhook-id": "t.1", "x-boomerang-occurrence": "1" }, BODY, 401],
    [{ ...good, "x-boomerang-task-id": "u" }, BODY, 401],
    [{ ...good, "x-boomerang-occurrence": "1" }, BODY, 401],
    [{ ...good, "x-boomerang-dead-letter": "t@5", "x-boomerang-dead-attempts": "3" }, BODY, 401],
    [
      signedHeaders({
        headers: { "webhook-signature": `v1,x v1,${"A".repeat(43)}= ${good["webhook-signature"]}` },
      }),
      BODY,
      204,
    ],
    [{}, BODY, 401],
    [signedHeaders({ headers: { "x-boomerang-fence": "1" } }), BODY, 400],
    [signedHeaders({ headers: { "x-boomerang-attempt": "x" } }), BODY, 400],
  ];
  for (const [index, [headers, body, status]] of cases.entries()) {
    let seen = 0;
    const response = await testReceiver(() => (seen += 1), {
      secrets: ["plain text", SECRET],
    }).send(headers, body);
    assert.equal(response.status, status, `case ${index}: ${response.body}`);
    assert.equal(seen, status === 204 ? 1 : 0, `case ${index}`);
  }
});

test("parses all delivery headers", async () => {
  const headers = {
    "x-boomerang-name": "caf%C3%A9 100%25",
    "x-boomerang-correlation-id": "c",
    "x-boomerang-dead-letter": "t@5",
    "x-boomerang-dead-attempts": "3",
    "x-boomerang-dead-error": "refused",
    "webhook-id": "t@5",
  };
  const delivery = await testReceiver(() => {}).receiver.verify(
    new Headers(signedHeaders({ headers })),
    Buffer.from(BODY),
  );
  assert.deepEqual(
    [delivery.task, delivery.occurrence, delivery.attempt, delivery.client],
    ["t", 0, 1, "orders"],
  );
  assert.deepEqual(
    [delivery.name, delivery.correlationId, delivery.due],
    ["café 100%", "c", new Date(1000)],
  );
  assert.deepEqual([delivery.payload, delivery.fence], [{ order: 17 }, { term: 1, seq: 1 }]);
  assert.deepEqual(
    [delivery.deadLetter, delivery.key],
    [{ id: "t@5", attempts: 3, error: "refused" }, "t@5"],
  );
});

test("rejects empty and malformed secrets", () => {
  for (const secrets of ["", [], "whsec_", "whsec_?", ["good", ""]]) {
    assert.throws(() => new Receiver(() => {}, { secrets }), TypeError, JSON.stringify(secrets));
  }
});

function delivery(seq: number, task = "t"): Delivery {
  const headers = { "x-boomerang-fence": `1.${seq}`, "x-boomerang-task-id": task };
  return new Delivery(new Headers(signedHeaders({ headers })), Buffer.from(BODY));
}

test("MemoryStore grants one claim at a time until an attempt succeeds", () => {
  const store = new MemoryStore();
  // A fence, and the expected claim or else the outcome to pass to `done`.
  const steps: [number, Claim | boolean][] = [
    [2, "acquired"],
    [2, "stale"],
    [1, "stale"],
    [3, "busy"],
    [2, false],
    [3, "stale"],
    [4, "acquired"],
    [4, true],
    [5, "done"],
    [1, "done"],
  ];
  for (const [seq, step] of steps) {
    if (typeof step === "boolean") store.done(delivery(seq), step);
    else assert.equal(store.claim(delivery(seq)), step, `fence 1.${seq}`);
  }
});

test("MemoryStore evicts the oldest finished delivery", () => {
  const store = new MemoryStore(2);
  store.claim(delivery(1, "busy"));
  for (const task of ["a", "b", "c"]) {
    store.claim(delivery(1, task));
    store.done(delivery(1, task), true);
  }
  assert.deepEqual(
    ["a", "b", "c", "busy"].map((task) => store.claim(delivery(2, task))),
    ["acquired", "done", "done", "busy"],
  );
});

test("handler runs again after a failure, but not after a success", async () => {
  const failures = [
    new RangeError("a secret"),
    new Rejected("no such order", { status: 503, retryAfter: "6500ms" }),
  ];
  let effects = 0;
  const { send } = testReceiver(async () => {
    const failure = failures.shift();
    if (failure) throw failure;
    effects += 1;
  });
  const responses = [];
  for (const seq of [2, 1, 3, 4, 5])
    responses.push(await send(signedHeaders({ headers: { "x-boomerang-fence": `1.${seq}` } })));
  assert.deepEqual(
    responses.map(({ status }) => status),
    [500, 409, 503, 204, 204],
  );
  assert.equal(
    responses[0]!.body,
    "the handler failed: RangeError",
    "the exception's message is not leaked",
  );
  assert.deepEqual(
    [responses[2]!.body, responses[2]!.headers["Retry-After"]],
    ["no such order", "7"],
  );
  assert.equal(effects, 1);
});

test("a concurrent attempt is rejected with 503", async () => {
  let onStart = (_finish: () => void) => {};
  const started = new Promise<() => void>((resolve) => (onStart = resolve));
  const { send } = testReceiver(() => new Promise<void>(onStart));
  const deliver = (seq: number) =>
    send(signedHeaders({ headers: { "x-boomerang-fence": `1.${seq}` } }));
  const first = deliver(1);
  // Wait for the first handler to start. Signatures are verified on a thread pool, so the second
  // delivery could otherwise overtake the first.
  const finish = await started;
  assert.equal((await deliver(2)).status, 503);
  finish();
  assert.equal((await first).status, 204);
});

test("works as a fetch handler and as a node:http listener", async () => {
  const seen: unknown[] = [];
  const { receiver } = testReceiver((delivery) => seen.push(delivery.payload), {
    store: new MemoryStore(0),
  });
  const request = (headers: Record<string, string>) =>
    new Request("http://here", { method: "POST", headers, body: BODY });
  assert.equal((await receiver.fetch(request(signedHeaders()))).status, 204);
  assert.equal((await receiver.fetch(request({}))).status, 401);

  const server = await listen(receiver.node);
  // Simulates a request that an Express body parser has already consumed.
  const parsed = await listen((request, response) =>
    receiver.node(Object.assign(request, { body: { order: 17 } }), response),
  );
  try {
    assert.equal(
      (await fetch(server.url, { method: "POST", headers: signedHeaders(), body: BODY })).status,
      204,
    );
    assert.equal((await fetch(server.url, { method: "POST", body: BODY })).status, 401);
    const afterParser = await fetch(parsed.url, {
      method: "POST",
      headers: signedHeaders(),
      body: BODY,
    });
    assert.match(await afterParser.text(), /before express.json/);
  } finally {
    await server.stop();
    await parsed.stop();
  }
  assert.deepEqual(seen, [{ order: 17 }, { order: 17 }]);
});

test("the fetch handler stops reading an oversized body", async () => {
  let sentMiB = 0;
  const body = new ReadableStream({
    pull: (stream) =>
      ++sentMiB > 32 ? stream.close() : stream.enqueue(new Uint8Array(1024 * 1024)),
  });
  const init = { method: "POST", body, duplex: "half" };
  const response = await testReceiver(() => {}).receiver.fetch(new Request("http://here", init));
  assert.equal(response.status, 413);
  assert.ok(sentMiB < 32, `read ${sentMiB} MiB`);
});
