// The receiver of callbacks, and the proxy through which the browser sees the panel under a path prefix.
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

/** The different payloads that have arrived. */
export const received = new Set();

const [receiver, RECEIVER] = await listen(async (request, response) => {
  const payload = await text(request).catch(() => "");
  received.add(payload);
  if (payload !== "hang") response.writeHead(payload.includes("broken") ? 500 : 200).end();
});

let node = 1;
const [proxy, origin] = await listen((request, response) => {
  const { url, method, headers } = request;
  if (!node) return response.destroy();
  if (!url.startsWith(`${PREFIX}/`)) return response.writeHead(404).end();
  const onward = http.request(nodeUrl(node) + url.slice(PREFIX.length), { method, headers }, (answer) => {
    response.writeHead(answer.statusCode, answer.headers).flushHeaders();
    pipeline(answer, response, () => {});
  });
  request.pipe(onward).on("error", () => response.destroy());
});

export { RECEIVER };
export const PANEL = `${origin}${PREFIX}/`;

/** Breaks the browser's connections, and sends new ones to this node, or nowhere. */
export function routeTo(next) {
  node = next;
  proxy.closeAllConnections();
}

export const stopServers = () => [receiver, proxy].forEach((server) => server.close().closeAllConnections());
