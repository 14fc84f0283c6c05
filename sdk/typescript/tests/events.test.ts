// Tests of event stream reconnection and cancellation, using a mock `fetch`.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Boomerang, Unauthorized } from "../src/index.js";

// Contains characters that some parsers treat as line breaks.
const NAME = "a\u2028b\u0085cé";

const eventFrame = (id: string) => {
  const data = JSON.stringify({ id, event: "failed", at: 0, node: 1, count: 1, name: NAME });
  return `id: ${id}\nevent: failed\ndata: ${data}\n\n`;
};

const problemFrame = (code: string) =>
  `event: problem\ndata: ${JSON.stringify({ code, detail: "", advice: "", status: 0 })}\n\n`;

/** Streams `text`, and then closes, fails or hangs. */
function stream(text: string, end: "close" | "error" | "hang" = "close"): Response {
  const bytes = new TextEncoder().encode(text);
  // Use small chunks so that multi-byte characters are split too.
  const chunks = Array.from({ length: Math.ceil(bytes.length / 7) }, (_, n) =>
    bytes.slice(n * 7, n * 7 + 7),
  );
  return new Response(
    new ReadableStream({
      pull(controller) {
        const chunk = chunks.shift();
        if (chunk) return controller.enqueue(chunk);
        if (end === "close") controller.close();
        if (end === "error") controller.error(new TypeError("terminated"));
        return end === "hang" ? new Promise(() => {}) : undefined;
      },
    }),
  );
}

function mockClient(...replies: (Response | Error)[]) {
  const requests: { url: URL; after: string | undefined }[] = [];
  const fetch = async (url: unknown, { headers, signal }: RequestInit = {}) => {
    requests.push({
      url: new URL(String(url)),
      after: (headers as Record<string, string>)["Last-Event-ID"],
    });
    const reply = replies.shift();
    assert(reply, "the client sent an unexpected extra request");
    if (reply instanceof Error) throw reply;
    // Like the real `fetch`, abort the response body when the signal aborts.
    if (!reply.body) return reply;
    const { readable, writable } = new TransformStream<Uint8Array, Uint8Array>();
    reply.body.pipeTo(writable, signal ? { signal } : {}).catch(() => {});
    return new Response(readable, reply);
  };
  return {
    requests,
    client: new Boomerang({
      url: "http://one",
      onRetry: () => {},
      fetch: fetch as typeof globalThis.fetch,
    }),
  };
}

const cursorPage = () => Response.json({ events: [], next: "0" });

test("reconnecting neither loses nor repeats events", async () => {
  const { client, requests } = mockClient(
    cursorPage(),
    stream("retry: 500\n\n:\n\n"),
    stream(eventFrame("1") + eventFrame("2") + eventFrame("3").slice(0, 40), "error"),
    new TypeError("fetch failed"),
    stream(problemFrame("overloaded")),
    stream(eventFrame("3") + eventFrame("4") + problemFrame("unauthorized")),
  );
  const seen: unknown[] = [];
  const loop = async () => {
    for await (const { id, name } of client.events({
      event: ["failed", "retried"],
      label: "team=blue",
    }))
      seen.push([id, name]);
  };
  await assert.rejects(loop(), Unauthorized);
  assert.deepEqual(
    seen,
    ["1", "2", "3", "4"].map((id) => [id, NAME]),
  );
  assert.deepEqual(
    requests.map(({ after }) => after),
    [undefined, "0", "0", "2", "2", "2"],
  );
  assert.equal(requests[1]!.url.search, "?event=failed&event=retried&label=team%3Dblue");
});

test("a signal aborts an idle event stream", async () => {
  const { client } = mockClient(cursorPage(), stream(eventFrame("1"), "hang"));
  const controller = new AbortController();
  const events = client.events({}, { signal: controller.signal });
  assert.equal((await events.next()).value!.id, "1");
  const next = events.next();
  controller.abort(new Error("aborted by the test"));
  await assert.rejects(next, /aborted by the test/);
});
