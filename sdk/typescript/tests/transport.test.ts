// Tests of the HTTP client for Node.js.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createServer } from "node:https";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import type { TLSSocket } from "node:tls";
import { promisify } from "node:util";

import { Boomerang, InvalidRequest, MaybeDone, Unreachable } from "../src/node/index.js";
import { ResponseParser } from "../src/node/response.js";
import { ADMIN, CLIENT_OPTIONS, eventually, listen, startNode } from "./servers.js";

const run = promisify(execFile);
const QUEUE = JSON.stringify({ name: "é", settings: {}, counts: {} });
const noRetries = { ...CLIENT_OPTIONS, onRetry: () => assert.fail("unexpected retry") };

/** Parses a response that arrives in pieces of `size` bytes, all through the same buffer. */
function parse(response: string, size: number): ResponseParser {
  const parser = new ResponseParser();
  const bytes = Buffer.from(response);
  const buffer = Buffer.alloc(size);
  for (let start = 0; start < bytes.length; start += size) {
    if (parser.read(buffer.subarray(0, bytes.copy(buffer, 0, start)))) return parser;
  }
  assert(parser.end(), "the response is incomplete");
  return parser;
}

test("responses are parsed however they are split", () => {
  for (const [response, ...expected] of [
    ["HTTP/1.1 200 OK\r\nX-Content-Length: 1\r\ncontent-length: 4\r\n\r\na€", 200, "a€", true],
    [
      "HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n1;a=b\r\na\r\nA\r\n€1234567\r\n" +
        "0\r\nA: b\r\n\r\n",
      200,
      "a€1234567",
      true,
    ],
    ["HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", 204, "", true],
    ["HTTP/1.1 503\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", 503, "", false],
    ["HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\na", 200, "a", false],
    ["HTTP/1.1 502 Bad Gateway\r\n\r\nuntil the end", 502, "until the end", false],
  ] as const) {
    for (let size = 1; size < 2 * response.length; size++) {
      const { status, text, keepAlive } = parse(response, size);
      assert.deepEqual(
        [status, text, keepAlive],
        expected,
        `${JSON.stringify(response)} in pieces of ${size}`,
      );
    }
  }
  assert(
    !parse("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nab", 100).keepAlive,
    "surplus bytes end the connection",
  );
});

test("malformed and truncated responses are rejected", () => {
  for (const [response, error] of [
    ["SSH-2.0\r\n\r\n", /not HTTP/],
    ["HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n", /Content-Length/],
    ["HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab", /Content-Length/],
    ["HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na", /incomplete/],
    ["HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n", /Transfer-Encoding/],
    ["HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n", /chunk size/],
    ["HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nab\r\n", /longer/],
    ["HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n", /incomplete/],
    [`HTTP/1.1 200 OK\r\nA: ${"a".repeat(70_000)}`, /too large/],
  ] as const) {
    assert.throws(() => parse(response, 1_000), error);
  }
});

test("an endless body is rejected", () => {
  const parser = new ResponseParser();
  const mebibyte = Buffer.alloc(1 << 20);
  parser.read(Buffer.from("HTTP/1.1 200 OK\r\n\r\n"));
  for (let count = 0; count < 256; count++) parser.read(mebibyte);
  assert.throws(() => parser.read(mebibyte), /larger than 256 MiB/);
});

test("credentials in an address are rejected without being shown", () => {
  assert.throws(
    () => new Boomerang({ url: "https://admin:secret@node" }),
    /^TypeError: url must not contain credentials; set/,
  );
});

test("a connection is reused, but never behind a waiting request", async (t) => {
  const ports: (number | undefined)[] = [];
  const server = await listen((request, response) => {
    ports.push(request.socket.remotePort);
    if (request.url === "/prefix/v1/queues/%C3%A9") response.end(QUEUE);
  });
  t.after(server.stop);
  const client = new Boomerang({ url: `${server.url}/prefix/`, ...noRetries });
  assert.equal((await client.getQueue("é")).name, "é");
  const controller = new AbortController();
  const waiting = client.getQueue("slow", { signal: controller.signal });
  await eventually(() => ports.length === 2);
  await client.getQueue("é");
  assert.deepEqual(
    ports.map((port) => port === ports[0]),
    [true, true, false],
  );
  controller.abort(new Error("aborted by the test"));
  await assert.rejects(waiting, /aborted by the test/);
});

test("only an idempotent request is resent if a reused connection closes", async (t) => {
  const used = new Set<unknown>();
  let count = 0;
  const server = await listen(({ socket }, response) => {
    count++;
    if (used.has(socket)) socket.destroy();
    else response.end(QUEUE);
    used.add(socket);
  });
  t.after(server.stop);
  const client = new Boomerang({ url: server.url, ...noRetries });
  await client.getQueue("a");
  await client.getQueue("a");
  assert.equal(count, 3);
  await assert.rejects(client.replayDeadLetter("d"), MaybeDone);
  assert.equal(count, 4);
});

test("a request fails with Unreachable only if it was not sent", async () => {
  const server = await listen(() => {});
  const client = new Boomerang({
    url: server.url,
    attemptTimeout: "300ms",
    timeout: "1s",
    onRetry: () => {},
  });
  await assert.rejects(
    client.deleteQueue("a"),
    (error) => error instanceof MaybeDone && /timed out/.test(error.detail),
  );
  await server.stop();
  await assert.rejects(client.deleteQueue("a"), Unreachable);
});

test("a redirect leads to the leader", async (t) => {
  const leader = await listen((_, response) => response.end(QUEUE));
  const follower = await listen((request, response) =>
    response.writeHead(307, { Location: leader.url + request.url }).end(),
  );
  t.after(() => Promise.all([leader.stop(), follower.stop()]));
  assert.equal(
    (
      await new Boomerang({
        url: [follower.url, leader.url],
        redirects: true,
        ...noRetries,
      }).getQueue("a")
    ).name,
    "é",
  );
});

test("a header value cannot inject a line", async () => {
  await assert.rejects(
    new Boomerang().createJob({ traceparent: "a\r\nB: c" }),
    /TypeError: the value of the traceparent header/,
  );
});

test("large bodies arrive intact, and an oversized one is rejected", async (t) => {
  const node = await startNode();
  t.after(node.stop);
  const client = new Boomerang({ url: node.url, ...ADMIN });
  const payload = "€".repeat(150_000);
  assert((await client.getJob((await client.createJob({ payload })).id)).payload === payload);
  await assert.rejects(client.createJob({ payload: payload.repeat(3) }), InvalidRequest);
});

test("HTTPS verifies the server and presents the client certificate", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "boomerang-"));
  t.after(() => rm(directory, { recursive: true }));
  const flags =
    "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext " +
    "subjectAltName=DNS:localhost";
  await run("openssl", ["req", ...flags.split(" "), "-keyout", "key", "-out", "cert"], {
    cwd: directory,
  });
  const [key, cert] = await Promise.all([
    readFile(join(directory, "key"), "utf8"),
    readFile(join(directory, "cert"), "utf8"),
  ]);
  const serverNames: unknown[] = [];
  const server = createServer({ key, cert, ca: cert, requestCert: true }, (request, response) => {
    serverNames.push((request.socket as TLSSocket & { servername: string }).servername);
    const isStream = request.headers.accept === "text/event-stream";
    if (isStream) response.write(`data: ${JSON.stringify({ id: "2", at: 0 })}\n\n`);
    else response.end(QUEUE);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => (server.close(), server.closeAllConnections()));
  const { port } = server.address() as AddressInfo;
  const tls = { ca: cert, cert, key };

  const client = new Boomerang({ url: `https://localhost:${port}`, tls, ...noRetries });
  for (const name of ["a", "b"]) assert.equal((await client.getQueue(name)).name, "é");
  for await (const { id } of client.events({}, { after: "1" })) if (id === "2") break;
  for (const options of [
    { url: `https://localhost:${port}` },
    { url: `https://127.0.0.1:${port}`, tls },
  ]) {
    const onRetry = (error: Error) => assert.fail(error);
    await assert.rejects(
      new Boomerang({ ...CLIENT_OPTIONS, ...options, onRetry }).deleteQueue("a"),
      /Unreachable: .*certificate/,
    );
  }
  assert.deepEqual(serverNames, ["localhost", "localhost", "localhost"]);
  assert.throws(() => new Boomerang({ tls, fetch }), /tls requires Node.js and no fetch option/);
});

test("a request keeps the process alive, and an idle connection does not", async (t) => {
  const server = await listen((_, response) => setTimeout(() => response.end(QUEUE), 20));
  t.after(server.stop);
  const script = `
    const { Boomerang } = await import("${new URL("../src/node/index.js", import.meta.url)}");
    const client = new Boomerang({ url: "${server.url}" });
    await client.getQueue("a");
    await client.getQueue("a");
    console.log(process.getActiveResourcesInfo().join());`;
  const { stdout } = await run(process.execPath, ["--input-type=module", "--eval", script]);
  assert.doesNotMatch(stdout, /TCP|Timeout/);
});
