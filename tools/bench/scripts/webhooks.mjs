// Webhook receiver for rest.sh. Registers tasks that are all due at once, and prints the
// connections that the node opened and the deliveries per second, from the due time to the last
// response. Each host is a loopback address.
//
// Arguments: the node's HTTP address, an API key, the protocol (http, https or h2), the number of
// hosts, their response time in milliseconds, the number of tasks, and the directory with N.pem,
// the key and certificate for 127.1.N.*.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import net from "node:net";

const [address, key, protocol] = process.argv.slice(2, 5);
const [hosts, delayMs, tasks] = process.argv.slice(5, 8).map(Number);
const certificates = process.argv[8];
const HOSTS_PER_CERTIFICATE = 250;
const BATCH = 500;
const LEAD_MS = Number(process.env.LEAD_MS ?? 5000);
const TIMEOUT_MS = 120_000;

function fail(message) {
  console.error(message);
  process.exit(1);
}

let connections = 0;
let retries = 0;
let due;
const delivered = new Set();

function receive(request, response) {
  const respond = () => {
    response.end("ok");
    if (request.headers["x-boomerang-attempt"] !== "1") retries++;
    if (delivered.add(request.headers["x-boomerang-task-id"]).size < tasks) return;
    const per_second = Math.round((tasks * 1000) / (Date.now() - due));
    console.log(JSON.stringify({ connections, retries, per_second }));
    process.exit(0);
  };
  request.resume().on("end", delayMs ? () => setTimeout(respond, delayMs) : respond);
}

function createServer(subnet) {
  const options = { keepAliveTimeout: TIMEOUT_MS };
  if (protocol === "http") return http.createServer(options, receive);
  const pem = readFileSync(`${certificates}/${subnet}.pem`);
  const tls = { ...options, key: pem, cert: pem };
  return protocol === "h2" ? http2.createSecureServer(tls, receive) : https.createServer(tls, receive);
}

const servers = [];
const origins = [];
// All hosts use one port. With 2,000 random ports, one would often equal a port of the node, which
// blocks callbacks to its own ports on any loopback address.
let port = 0;
for (let host = 0; host < hosts; host++) {
  const subnet = Math.floor(host / HOSTS_PER_CERTIFICATE);
  const server = (servers[subnet] ??= createServer(subnet));
  const listener = net.createServer({ noDelay: true }, (socket) => {
    connections++;
    server.emit("connection", socket);
  });
  const ip = `127.1.${subnet}.${(host % HOSTS_PER_CERTIFICATE) + 1}`;
  await once(listener.listen({ host: ip, port, backlog: 4096 }), "listening");
  port = listener.address().port;
  origins.push(`${protocol === "http" ? "http" : "https"}://${ip}:${port}`);
}

due = Date.now() + LEAD_MS;
const task = (number) => ({
  payload: { order: number, note: "x".repeat(1000) },
  due: new Date(due).toISOString(),
  callback: { url: `${origins[number % hosts]}/orders/${number}`, secret: "whsec_c2VjcmV0IG9mIHRoZSBzaG9w" },
  // With a key, tasks are spread over the shards, so the order of the hosts is partly random.
  idempotency_key: `order-${number}`,
});
for (let first = 0; first < tasks; first += BATCH) {
  const batch = Array.from({ length: Math.min(BATCH, tasks - first) }, (_, offset) => task(first + offset));
  const response = await fetch(`http://${address}/v1/tasks/batch`, {
    method: "POST",
    headers: { authorization: `Bearer ${key}`, "content-type": "application/json" },
    body: JSON.stringify({ tasks: batch }),
  });
  const text = await response.text();
  if (!text.includes('"rejected":0')) fail(`registration failed: ${text.slice(0, 500)}`);
}
if (Date.now() > due) fail("registration ended after the due time; raise LEAD_MS");
setTimeout(() => fail(`only ${delivered.size} of ${tasks} webhooks arrived`), TIMEOUT_MS);
