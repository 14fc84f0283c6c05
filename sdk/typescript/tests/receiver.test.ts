// Deliveries as they may come: forged, old, again, out of order.
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { test } from "node:test";

import { keyOf, verify } from "../src/delivery.js";
import { type Claim, Delivery, MemoryStore, Receiver, type ReceiverOptions, Refused } from "../src/index.js";
import { listen } from "./node.js";

const SECRET = "whsec_c2VjcmV0";
const BODY = '{"order": 17}';

interface Signing {
  secret?: string;
  /** Seconds. */
  age?: number;
  headers?: Record<string, string>;
}

/** Headers as a node sends them. */
function signed({ secret = SECRET, age = 0, headers = {} }: Signing = {}): Record<string, string> {
  const timestamp = String(Math.floor(Date.now() / 1_000) - age);
  const signature = createHmac("sha256", keyOf(secret)).update(`t.0.${timestamp}.${BODY}`).digest("base64");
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

function receiver(handler: (delivery: Delivery) => unknown, options: Partial<ReceiverOptions> = {}) {
  const made = new Receiver(handler, { secrets: SECRET, onError: () => {}, ...options });
  const answer = (headers: Record<string, string>, body = BODY) => made.answer(new Headers(headers), Buffer.from(body));
  return { made, answer };
}

test("the example of Standard Webhooks is verified", async () => {
  const headers = new Headers({
    "webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
    "webhook-timestamp": "1614265330",
    "webhook-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
  });
  const keys = [keyOf("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")];
  const when = { now: 1614265330_000, tolerance: 0 };
  await verify(keys, headers, Buffer.from('{"test": 2432232314}'), when);
  await assert.rejects(verify(keys, headers, Buffer.from('{"test": 2432232315}'), when), Refused);
});

test("only what a known secret has signed is taken", async () => {
  const good = signed();
  const cases: [Record<string, string>, string, number][] = [
    [good, BODY, 204],
    [signed({ secret: "plain text" }), BODY, 204],
    [signed({ age: 270 }), BODY, 204],
    [signed({ age: 330 }), BODY, 401],
    [signed({ age: -330 }), BODY, 401],
    [good, `${BODY} `, 401],
    [signed({ secret: "whsec_b3RoZXI=" }), BODY, 401],
    [signed({ headers: { "webhook-id": "t.1" } }), BODY, 401],
    [signed({ headers: { "webhook-signature": `v1,x v1,${"A".repeat(43)}= ${good["webhook-signature"]}` } }), BODY, 204],
    [{}, BODY, 401],
    [signed({ headers: { "x-boomerang-fence": "1" } }), BODY, 400],
    [signed({ headers: { "x-boomerang-attempt": "x" } }), BODY, 400],
  ];
  for (const [index, [headers, body, status]] of cases.entries()) {
    let seen = 0;
    const found = await receiver(() => (seen += 1), { secrets: ["plain text", SECRET] }).answer(headers, body);
    assert.equal(found.status, status, `case ${index}: ${found.text}`);
    assert.equal(seen, status === 204 ? 1 : 0, `case ${index}`);
  }
});

test("a delivery has all that the headers say", async () => {
  const headers = {
    "x-boomerang-name": "caf%C3%A9 100%25",
    "x-boomerang-correlation-id": "c",
    "x-boomerang-dead-letter": "t@5",
    "x-boomerang-dead-attempts": "3",
    "x-boomerang-dead-error": "refused",
  };
  const delivery = await receiver(() => {}).made.read(new Headers(signed({ headers })), Buffer.from(BODY));
  assert.deepEqual([delivery.task, delivery.occurrence, delivery.attempt, delivery.client], ["t", 0, 1, "orders"]);
  assert.deepEqual([delivery.name, delivery.correlationId, delivery.due], ["café 100%", "c", new Date(1000)]);
  assert.deepEqual([delivery.payload, delivery.fence], [{ order: 17 }, { term: 1, seq: 1 }]);
  assert.deepEqual([delivery.deadLetter, delivery.key], [{ id: "t@5", attempts: 3, error: "refused" }, "t@5"]);
});

test("a secret that nobody can sign with is refused", () => {
  for (const secrets of ["", [], "whsec_", "whsec_?", ["good", ""]]) {
    assert.throws(() => new Receiver(() => {}, { secrets }), TypeError, JSON.stringify(secrets));
  }
});

function delivery(seq: number, task = "t"): Delivery {
  return new Delivery(new Headers(signed({ headers: { "x-boomerang-fence": `1.${seq}`, "x-boomerang-task-id": task } })), Buffer.from(BODY));
}

test("a store gives one delivery at a time, until one has succeeded", () => {
  const store = new MemoryStore();
  const steps: [number, Claim | boolean][] = [
    [2, "yours"],
    [2, "stale"],
    [1, "stale"],
    [3, "busy"],
    [2, false],
    [3, "stale"],
    [4, "yours"],
    [4, true],
    [5, "done"],
    [1, "done"],
  ];
  for (const [seq, step] of steps) {
    if (typeof step === "boolean") store.done(delivery(seq), step);
    else assert.equal(store.claim(delivery(seq)), step, `fence 1.${seq}`);
  }
});

test("a store is bounded, and forgets the oldest", () => {
  const store = new MemoryStore(2);
  store.claim(delivery(1, "busy"));
  for (const task of ["a", "b", "c"]) {
    store.claim(delivery(1, task));
    store.done(delivery(1, task), true);
  }
  assert.deepEqual(["a", "b", "c", "busy"].map((task) => store.claim(delivery(2, task))), ["yours", "done", "done", "busy"]);
});

test("an effect is had once, and a failure tried again", async () => {
  const failures = [new RangeError("a secret"), new Refused("no such order", { status: 503, retryAfter: 6_500 })];
  let effects = 0;
  const { answer } = receiver(async () => {
    const failure = failures.shift();
    if (failure) throw failure;
    effects += 1;
  });
  const answers = [];
  for (const seq of [2, 1, 3, 4, 5]) answers.push(await answer(signed({ headers: { "x-boomerang-fence": `1.${seq}` } })));
  assert.deepEqual(answers.map(({ status }) => status), [500, 409, 503, 204, 204]);
  assert.equal(answers[0]!.text, "the handler failed: RangeError", "what an exception says stays here");
  assert.deepEqual([answers[2]!.text, answers[2]!.headers["Retry-After"]], ["no such order", "7"]);
  assert.equal(effects, 1);
});

test("while one is dealt with, the next is told to come again", async () => {
  let begin = (_finish: () => void) => {};
  const begun = new Promise<() => void>((resolve) => (begin = resolve));
  const { answer } = receiver(() => new Promise<void>(begin));
  const deliver = (seq: number) => answer(signed({ headers: { "x-boomerang-fence": `1.${seq}` } }));
  const first = deliver(1);
  // Signatures are checked on other threads, where the second could overtake the first.
  const finish = await begun;
  assert.equal((await deliver(2)).status, 503);
  finish();
  assert.equal((await first).status, 204);
});

test("it stands behind fetch handlers and node:http", async () => {
  const seen: unknown[] = [];
  const { made } = receiver((delivery) => seen.push(delivery.payload), { store: new MemoryStore(0) });
  const request = (headers: Record<string, string>) => new Request("http://here", { method: "POST", headers, body: BODY });
  assert.equal((await made.fetch(request(signed()))).status, 204);
  assert.equal((await made.fetch(request({}))).status, 401);

  const server = await listen(made.node);
  // As Express leaves it behind a parser.
  const parsed = await listen((request, response) => made.node(Object.assign(request, { body: { order: 17 } }), response));
  try {
    assert.equal((await fetch(server.url, { method: "POST", headers: signed(), body: BODY })).status, 204);
    assert.equal((await fetch(server.url, { method: "POST", body: BODY })).status, 401);
    const late = await fetch(parsed.url, { method: "POST", headers: signed(), body: BODY });
    assert.match(await late.text(), /before express.json/);
  } finally {
    await server.stop();
    await parsed.stop();
  }
  assert.deepEqual(seen, [{ order: 17 }, { order: 17 }]);
});
