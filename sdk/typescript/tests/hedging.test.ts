// Tests of how calls and workers get past a node that is silent or cut off.
import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import type { RequestListener, ServerResponse } from "node:http";
import { type AddressInfo, type Socket, createServer } from "node:net";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { SEND } from "../src/client.js";
import {
  Boomerang,
  type BoomerangOptions,
  type Handler,
  MaybeDone,
  Unauthorized,
  Worker,
} from "../src/node/index.js";
import { type MockRequest, MockServer, problem } from "./mock-server.js";
import { ADMIN, TIMEOUT_MS, eventually, listen, startNode } from "./servers.js";

/** Only a hedge can save a call from a silent node before its test times out. */
const PATIENT = { timeout: "1h", attemptTimeout: "1h", onRetry: () => {} };
const LIMIT = { timeout: TIMEOUT_MS };
const QUEUE = { name: "a", settings: {}, counts: {} };
const TWO = ["http://one", "http://two"];

const succeed = (response: ServerResponse) => void response.end(JSON.stringify(QUEUE));
const getQueues = (client: Boomerang, length: number) =>
  Promise.all(Array.from({ length }, () => client.getQueue("a")));
const sendUnsafe = (client: Boomerang) => client.replayDeadLetter("d");
const connect = (url: string[], options?: BoomerangOptions) =>
  new Boomerang({ url, ...PATIENT, ...options });

function reject(response: ServerResponse, code: string, retryAfterMs = 7_200_000): void {
  response.writeHead(503, { "Content-Type": "application/problem+json" });
  response.end(JSON.stringify(problem(code, { retry_after_ms: retryAfterMs })));
}

/** Starts a server that counts requests. By default, it never responds. */
async function fakeNode(t: TestContext, listener: RequestListener = () => {}) {
  const node = { url: "", requests: 0, open: 0 };
  const server = await listen((request, response) => {
    node.requests += 1;
    node.open += 1;
    response.on("close", () => (node.open -= 1));
    listener(request, response);
  });
  t.after(server.stop);
  return Object.assign(node, { url: server.url });
}

test("200 calls leave a silent node, and later calls avoid it", LIMIT, async (t) => {
  const silent = await fakeNode(t);
  const working = await fakeNode(t, (_, response) => succeed(response));
  const client = connect([silent.url, working.url]);
  // The budget alone would need three minutes.
  await getQueues(client, 200);
  await eventually(() => silent.open === 0);
  await sendUnsafe(client);
});

test("failed hedges do not lengthen the backoff", LIMIT, async (t) => {
  const silent = await fakeNode(t);
  const cutOff = await fakeNode(t, (_, response) =>
    cutOff.requests > 5 ? succeed(response) : reject(response, "not_leader", 1),
  );
  const delays: number[] = [];
  const onRetry = (_: unknown, delay: number) => void delays.push(delay);
  await connect([silent.url, cutOff.url], { onRetry }).getQueue("a");
  assert.equal(delays.length, 5);
  assert(Math.max(...delays) <= 400, `the delays were ${delays.join(", ")} ms`);
});

test("rotation and redirects skip a silent node", LIMIT, async () => {
  const hosts: string[] = [];
  const redirect = new Response(null, {
    status: 307,
    headers: { Location: "http://one/v1/queues/a" },
  });
  const replies = [
    undefined,
    Response.json(QUEUE),
    redirect,
    new Response(null, { status: 429 }),
    Response.json(QUEUE),
  ];
  const fetch: typeof globalThis.fetch = (url, init) => {
    hosts.push(new URL(String(url)).host);
    const reply = replies.shift();
    return new Promise((resolve, reject) =>
      reply ? resolve(reply) : init!.signal!.addEventListener("abort", reject),
    );
  };
  const client = connect(TWO, { fetch, redirects: true, hedgeDelay: "20ms" });
  await client.getQueue("a");
  await client.getQueue("a");
  assert.deepEqual(hosts, ["one", "two", "two", "two", "two"]);
});

test("hedges stay within the budget when all nodes are slow", LIMIT, async () => {
  const server = new MockServer({ url: TWO, ...PATIENT, hedgeDelay: "10ms" });
  let requests = 0;
  server.handle = (request) => {
    requests++;
    setTimeout(request.respond, 40, QUEUE);
    return true;
  };
  const startedAt = performance.now();
  for (let round = 0; round < 10; round++) await getQueues(server.client, 50);
  // The budget starts with 20 tokens, and gains 0.1 for each of the 500 calls and 1 per second.
  const limit = 20 + 50 + (performance.now() - startedAt) / 1_000;
  assert(requests >= 520 && requests <= 500 + limit, `${requests} requests`);
});

test("a large request is hedged once, and a slow response never", LIMIT, async (t) => {
  const slow = await fakeNode(t, (_, response) => setTimeout(succeed, 600, response));
  await connect([slow.url], { hedgeDelay: "50ms" }).signalJob("job", "go", "x".repeat(40_000));
  assert(slow.requests <= 2, `${slow.requests} requests`);

  const trickling = await fakeNode(t, (_, response) => {
    response.write("{");
    setTimeout(() => response.end("}"), 1_500);
  });
  await connect([trickling.url], { hedgeDelay: "300ms" }).signalJob("job", "go");
  // A pause of this process can cause one hedge.
  assert(trickling.requests <= 2, `${trickling.requests} requests`);
});

test(
  "at most three attempts are in flight, and a slow first one can still win",
  LIMIT,
  async (t) => {
    const responses: ServerResponse[] = [];
    const node = await fakeNode(t, (_, response) => responses.push(response));
    const call = connect([node.url], { hedgeDelay: "100ms" }).getQueue("a");
    await eventually(() => node.requests >= 5 && node.open === 3);
    succeed(responses[0]!);
    await call;
    await eventually(() => node.open === 0);
  },
);

test("a call is not hedged if it is unsafe, or if hedging is off", LIMIT, async (t) => {
  const silent = await fakeNode(t);
  const other = await fakeNode(t);
  await assert.rejects(
    sendUnsafe(connect([silent.url, other.url], { timeout: "600ms", hedgeDelay: "200ms" })),
    MaybeDone,
  );
  await assert.rejects(
    connect([silent.url, other.url], { timeout: "600ms", hedgeDelay: false }).getQueue("a"),
    MaybeDone,
  );
  assert.equal(other.requests, 0);
  assert.throws(() => new Boomerang({ hedgeDelay: "0s" }), /hedgeDelay must be greater than 0/);
});

test(
  "all copies of a state change, and no other requests, carry one request ID",
  LIMIT,
  async () => {
    const server = new MockServer({ url: TWO, ...PATIENT, hedgeDelay: "20ms" });
    const { client } = server;
    const idsOf = async (call: () => Promise<unknown>) => {
      const ids: (string | undefined)[] = [];
      server.handle = ({ headers, respond, disconnect }) => {
        ids.push(headers["Boomerang-Request-Id"]);
        if (ids.length === 1) disconnect();
        if (ids.length === 3) respond(QUEUE);
        return true;
      };
      await call();
      return [...new Set(ids)];
    };
    const changes = [
      () => client.pauseSchedule("a"),
      () => client.pauseSchedule("a"),
      () => client.deleteQueue("a"),
      () => client.cancelJob("key:a"),
      () => client.signalJob("a", "b"),
      () => client.approveStep("a", "b"),
      () => client.completeStep("a"),
    ];
    const ids = [];
    for (const change of changes) ids.push(...(await idsOf(change)));
    assert.equal(ids.length, changes.length);
    assert.equal(new Set(ids.filter(Boolean)).size, changes.length);
    assert.deepEqual(await idsOf(() => client.getQueue("a")), [undefined]);
  },
);

test("a proxy's error is retried at once", LIMIT, async (t) => {
  for (const status of [502, 503, 504]) {
    const proxy = await fakeNode(t, (_, response) =>
      proxy.requests > 2
        ? succeed(response)
        : response.writeHead(status, { "Retry-After": "7200" }).end(),
    );
    await connect([proxy.url], { hedgeDelay: false }).deleteQueue("a");
  }
});

test("hedges that win quickly cost no tokens", LIMIT, async () => {
  const server = new MockServer({ ...PATIENT, hedgeDelay: "100ms" });
  const seen = new Set<string>();
  server.handle = ({ path, respond }) => {
    if (path.includes("lost") && !seen.has(path)) seen.add(path);
    else respond(QUEUE);
    return true;
  };
  // These responses keep the address from counting as silent. The budget would need minutes.
  for (let round = 0; round < 15; round++) {
    const calls = Array.from({ length: 15 }, (_, index) =>
      server.client.getQueue(`lost-${round}-${index}`),
    );
    await new Promise((resolve) => setTimeout(resolve, 70));
    await Promise.all([...calls, server.client.getQueue("a")]);
  }
});

test(
  "many waits use longer polls, and all leave a silent node without waiting again",
  LIMIT,
  async (t) => {
    const waits: number[] = [];
    const waitOf = (url = "") => Number(/wait=(\d+)ms/.exec(url)![1]);
    // On a busy machine, a second hedge can return to the silent node. Hedges do not wait.
    const silent = await fakeNode(t, ({ url }) => waitOf(url) && waits.push(waitOf(url)));
    const working = await fakeNode(
      t,
      ({ url }, response) =>
        waitOf(url) ||
        response.end(JSON.stringify({ state: "succeeded", lease: "1s", created: 0 })),
    );
    const client = connect([silent.url, working.url]);
    const longWait = client[SEND]("GET", "/v1/jobs/a", {
      query: { wait: "3600000ms" },
      wait: 3_600_000,
    });
    await Promise.all([longWait, ...Array.from({ length: 150 }, () => client.waitForJob("a"))]);
    waits.sort((a, b) => a - b);
    // A poll lasts 10 ms for each wait in progress, and at least 1 s. The last one is `longWait`.
    assert.deepEqual([waits[0], waits.at(-2)], [1_000, 1_500]);
  },
);

test("an unsafe call fails over while it is connecting", LIMIT, async (t) => {
  // The TLS handshake never ends.
  const silent = createServer((socket) => socket.resume().unref()).listen(0, "127.0.0.1");
  t.after(() => silent.close());
  await once(silent, "listening");
  const working = await fakeNode(t, (_, response) => succeed(response));
  await sendUnsafe(
    connect([`https://127.0.0.1:${(silent.address() as AddressInfo).port}`, working.url]),
  );
  assert.equal(working.requests, 1);
});

test("a rejected hedge moves on, and leaves the outcome unknown", LIMIT, async (t) => {
  const silent = await fakeNode(t);
  const cutOff = await fakeNode(t, (_, response) => reject(response, "not_leader"));
  const working = await fakeNode(t, (_, response) => succeed(response));
  await connect([silent.url, cutOff.url, working.url]).getQueue("a");

  const results = [{ problem: problem("overloaded", { retry_after_ms: 7_200_000 }) }];
  const busy = await fakeNode(t, (_, response) => response.end(JSON.stringify({ results })));
  assert((await connect([silent.url, busy.url]).createJobs([{}]))[0] instanceof MaybeDone);
});

for (const fault of ["silent", "cut off"]) {
  test(
    `with a single address, a call leaves the connections to a node that is ${fault}`,
    LIMIT,
    async (t) => {
      // The first five calls fill the pool. After that, their connections have the fault.
      const dead = new Set<Socket>();
      const waiting: ServerResponse[] = [];
      const node = await fakeNode(t, ({ socket }, response) => {
        if (dead.has(socket)) return fault === "silent" || reject(response, "not_leader");
        if (dead.size === 5) return succeed(response);
        dead.add(socket);
        if (waiting.push(response) === 5) waiting.forEach(succeed);
      });
      const client = connect([node.url]);
      await getQueues(client, 5);
      await client.getQueue("a");
      await Promise.all([sendUnsafe(client), sendUnsafe(client)]);
      assert.equal(node.requests, 5 + 2 + 2);
    },
  );
}

test(
  "through an HTTP proxy, only the third rejection replaces the connection",
  LIMIT,
  async (t) => {
    const sockets: Socket[] = [];
    const node = await fakeNode(t, ({ socket }, response) => {
      response.setHeader("Server", "nginx");
      if (sockets.push(socket) <= 3) reject(response, "not_leader", 1);
      else succeed(response);
    });
    await connect([node.url], { hedgeDelay: false }).getQueue("a");
    assert.deepEqual(
      sockets.map((socket) => socket === sockets[0]),
      [true, true, true, false],
    );
  },
);

// A proxy that is short of CPU time serves its connections, but is slow to accept new ones.
test("calls share a working connection while none can be opened", LIMIT, async (t) => {
  const node = await fakeNode(t, (_, response) => succeed(response));
  const url = node.url.replace("127.0.0.1", "localhost");
  const client = connect([url], { hedgeDelay: false });
  await client.getQueue("a");
  const lookup = t.mock.method(dns, "lookup", () => {});
  await Promise.all([getQueues(client, 5), sendUnsafe(client)]);
  assert.equal(node.requests, 1 + 5 + 1);

  // The connections that are still being opened do not pile up. Each gives up after 4 s.
  const startedAt = performance.now();
  for (let round = 0; round < 40; round++) await getQueues(client, 3);
  assert(lookup.mock.callCount() < 30 * Math.ceil((performance.now() - startedAt) / 3_000));
});

test("the handshakes of ended calls do not pile up", LIMIT, async (t) => {
  const sockets: Socket[] = [];
  const silent = createServer((socket) => sockets.push(socket.resume())).listen(0, "127.0.0.1");
  t.after(() => {
    silent.close();
    for (const socket of sockets) socket.destroy();
  });
  await once(silent, "listening");
  const client = connect([`https://127.0.0.1:${(silent.address() as AddressInfo).port}`]);
  const startedAt = performance.now();
  for (let call = 0; call < 100; call++) {
    const abort = new AbortController();
    // The immediate comes after the event loop has seen the TCP connection.
    setTimeout(() => setImmediate(() => abort.abort()), 10);
    await assert.rejects(client.getQueue("a", { signal: abort.signal }), { name: "AbortError" });
  }
  // Each gives up after 10 s.
  const limit = 30 * Math.ceil((performance.now() - startedAt) / 10_000);
  assert(sockets.length > 0 && sockets.length <= limit, `${sockets.length} connections`);
});

test("calls still connect after many attempts to connect have hung", LIMIT, async (t) => {
  const node = await fakeNode(t, (_, response) => succeed(response));
  const client = connect([node.url.replace("127.0.0.1", "localhost")], { hedgeDelay: false });
  const lookup = t.mock.method(dns, "lookup", () => {});
  const hung = getQueues(client, 10);
  await eventually(() => lookup.mock.callCount() >= 4);
  await sleep(600);
  lookup.mock.restore();
  await Promise.all([hung, client.getQueue("a")]);
});

test("a hedge uses the open connections of an HTTP proxy that responds", LIMIT, async (t) => {
  const isReused = async () => {
    const sockets: Socket[] = [];
    const node = await fakeNode(t, ({ socket }, response) => {
      response.setHeader("Server", "nginx");
      if (sockets.push(socket) > 1) succeed(response);
    });
    const client = connect([node.url], { hedgeDelay: "1s" });
    const held = client.getQueue("held");
    await eventually(() => sockets.length > 0);
    await client.getQueue("a");
    await held;
    return sockets[1] === sockets[2];
  };
  // After a pause of the machine, the hedge can come before the response.
  assert((await isReused()) || (await isReused()) || (await isReused()));
});

test("a short timeout restarts after a long wait for a connection", LIMIT, async (t) => {
  const node = await fakeNode(t, (_, response) => void setTimeout(() => succeed(response), 1_200));
  const { lookup } = dns;
  t.mock.method(dns, "lookup", (...args: unknown[]) =>
    setTimeout(() => Reflect.apply(lookup, dns, args), 1_200),
  );
  const send = () => {
    const client = connect([node.url.replace("127.0.0.1", "localhost")], { hedgeDelay: false });
    return client[SEND]("GET", "/v1/queues/a", { singleAttemptTimeout: 2_000 });
  };
  // Without the restart, no attempt can succeed. With it, only a pause of the machine fails one.
  await send().catch(send).catch(send);
});

const leaseOn = (id: string) => ({
  token: "1.1",
  valid_for_ms: 3_000,
  job: { id, lease: "3s", created: 0 },
});

/** Runs a worker. The mock server holds the requests whose path matches `held`. */
function startWorker(
  t: TestContext,
  held: RegExp,
  handler: Handler,
  options?: BoomerangOptions,
): MockServer {
  const server = new MockServer({ url: TWO, ...PATIENT, hedgeDelay: "200ms", ...options });
  const seen: MockRequest[] = [];
  const acknowledge = ({ respond, body }: MockRequest) =>
    respond({ leases: [], results: body?.reports?.map(() => ({})) });
  server.handle = (request) => {
    seen.push(request);
    if (held.test(request.path)) return false;
    acknowledge(request);
    return true;
  };
  const worker = new Worker(server.client, { "": handler }, { pollWait: "10ms", logger: () => {} });
  const ended = worker.run();
  t.after(() => {
    worker.stop("0s");
    server.handle = (request) => (acknowledge(request), true);
    seen.forEach(acknowledge);
    return ended;
  });
  return server;
}

test("a worker extends its lease on another node", LIMIT, async (t) => {
  let remainingMs = () => 0;
  const server = startWorker(
    t,
    /poll$|jobs\/a\/heartbeat$/,
    (_, lease) => ((remainingMs = () => lease.remainingMs), lease.sleep("1h")),
  );
  (await server.next()).respond({ leases: [leaseOn("a")] });
  const lost = await server.next();
  const hedge = await server.next();
  assert.deepEqual([lost.host, hedge.host], ["one", "two"]);
  hedge.respond({ valid_for_ms: 3_600_000 });
  await eventually(() => remainingMs() > 3_000);
  assert(lost.signal.aborted);
});

const claimOf = ({ headers }: MockRequest) => [
  headers["Boomerang-Request-Id"],
  headers["Boomerang-Repeat"],
];

test("an overdue poll is repeated on another node, and cancelled", LIMIT, async (t) => {
  let runs = 0;
  const server = startWorker(t, /poll$/, (_, lease) => (runs++, lease.sleep("1h")));
  const overdue = await server.next();
  const repeat = await server.next();
  assert.deepEqual(claimOf(repeat), [claimOf(overdue)[0], "true"]);
  repeat.respond({ leases: [leaseOn("a")] });
  await eventually(() => runs);
  assert(overdue.signal.aborted);
});

test(
  "a claim is repeated from its first unknown outcome until it has a response",
  LIMIT,
  async (t) => {
    const server = startWorker(t, /poll$|report$/, () => {}, { hedgeDelay: false });
    const ids = new Set();
    for (const action of ["poll", "report"]) {
      let request = await server.next();
      const [id, isRepeat] = claimOf(request);
      assert(id && !ids.has(id) && !isRepeat && request.path.endsWith(action));
      ids.add(id);
      request.reject("not_leader");
      assert.deepEqual(claimOf((request = await server.next())), [id, undefined]);
      for (const code of ["maybe_done", "overloaded", "unauthorized"]) {
        request.reject(code);
        assert.deepEqual(claimOf((request = await server.next())), [id, "true"]);
      }
      request.respond({ results: [{}], leases: [leaseOn(action)] });
    }
  },
);

test("a job whose claim response is lost runs once, in its only attempt", LIMIT, async (t) => {
  const node = await startNode();
  t.after(node.stop);
  const lost = new Set<string>();
  const proxy = await fakeNode(t, async (request, response) => {
    const headers = Object.entries(request.headers).filter(([name]) =>
      /^(authorization|content-type|boomerang-)/.test(name),
    ) as string[][];
    const upstream = await fetch(node.url + request.url, {
      method: request.method,
      headers: Object.fromEntries(headers),
      body: await text(request),
    });
    const body = await upstream.text();
    if (body.includes('"token"') && !lost.has(request.url!)) lost.add(request.url!);
    else
      response
        .writeHead(upstream.status, { "Content-Type": upstream.headers.get("Content-Type") ?? "" })
        .end(body);
  });
  const admin = new Boomerang({ url: node.url, ...ADMIN });
  const ids: string[] = [];
  for (let count = 0; count < 2; count++)
    ids.push((await admin.createJob({ retry: { attempts: 1 } })).id);
  const started: string[] = [];
  const worker = new Worker(connect([proxy.url], { ...ADMIN, hedgeDelay: "400ms" }), {
    "": (job) => void started.push(job.id),
  });
  const ended = worker.run();
  try {
    for (const id of ids) assert.equal((await admin.waitForJob(id)).state, "succeeded");
  } finally {
    worker.stop();
    await ended;
  }
  assert.deepEqual(started, ids);
});

for (const url of [TWO, ["http://one"]]) {
  test(
    `with ${url.length} addresses, only a confirmed rejection ends a worker`,
    LIMIT,
    async () => {
      const server = new MockServer({ url });
      const ended = new Worker(
        server.client,
        { "": () => {} },
        { heartbeatInterval: "10ms", logger: () => {} },
      ).run();
      const hosts: string[] = [];
      server.handle = ({ path, respond }) =>
        path.endsWith("/leave")
          ? (respond({}), true)
          : path.endsWith("/poll") && Boolean(setTimeout(respond, 10, { leases: [] }));
      for (const isAccepted of url.length > 1
        ? [false, true, false, false]
        : [false, false, true, false, false, false]) {
        const request = await server.next();
        hosts.push(request.host);
        if (isAccepted) request.respond({});
        else request.reject("unauthorized");
      }
      server.handle = ({ reject }) => (reject("unauthorized"), true);
      await assert.rejects(ended, Unauthorized);
      if (url.length > 1) assert.deepEqual(hosts, ["one", "two", "two", "one"]);
    },
  );
}

test("a worker leaves a node that rejects the reports in a batch", LIMIT, async (t) => {
  const server = startWorker(t, /poll$|report$/, () => {});
  (await server.next()).respond({ leases: [leaseOn("a")] });
  (await server.next()).respond({ results: [{ problem: problem("not_leader") }], leases: [] });
  assert.equal((await server.next()).host, "two");
});
