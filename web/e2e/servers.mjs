// A callback receiver, and a reverse proxy that serves the panel under a path prefix.
import { once } from "node:events";
import http from "node:http";
import { pipeline } from "node:stream";
import { text } from "node:stream/consumers";
import { nodeUrl } from "./cluster.mjs";

const PREFIX = "/ops/boomerang";

async function listen(handle) {
  const server = http.createServer(handle).listen(0, "127.0.0.1");
  await once(server, "listening");
  return [server, `http://127.0.0.1:${server.address().port}`];
}

/** The last request with each payload. */
export const received = new Map();

const [receiver, RECEIVER] = await listen(async (request, response) => {
  const payload = await text(request).catch(() => "");
  received.set(payload, { method: request.method, url: request.url, headers: request.headers });
  const status = payload.includes("gateway") ? 502 : 500;
  if (payload.includes("broken")) response.writeHead(status).end('{"error": "the database is read-only"}');
  else if (payload !== "hang") response.end();
});

let node = 1;
const [proxy, origin] = await listen((request, response) => {
  const { url, method, headers } = request;
  if (!node) return response.destroy();
  if (!url.startsWith(`${PREFIX}/`)) return response.writeHead(404).end();
  const upstreamRequest = http.request(
    (typeof node === "string" ? node : nodeUrl(node)) + url.slice(PREFIX.length),
    { method, headers },
    (upstreamResponse) => {
      if (response.destroyed) return upstreamResponse.destroy();
      response.writeHead(upstreamResponse.statusCode, upstreamResponse.headers).flushHeaders();
      pipeline(upstreamResponse, response, () => {});
    },
  );
  request.pipe(upstreamRequest).on("error", () => response.destroy());
});

export { RECEIVER };
export const PANEL = `${origin}${PREFIX}/`;

/**
 * Drops the browser's connections and routes new ones to `next`, which is a node's ID or URL. Null
 * drops those too.
 */
export function routeTo(next) {
  node = next;
  proxy.closeAllConnections();
}

export const stopServers = () => [receiver, proxy].forEach((server) => server.close().closeAllConnections());
