import { expect, test, vi } from "vitest";
import { MINUTE } from "../lib/time";
import { followStream } from "./stream";

function streamOf(...parts: string[]) {
  const body = new ReadableStream({
    start(stream) {
      parts.forEach((part) => stream.enqueue(new TextEncoder().encode(part)));
      stream.close();
    },
  });
  return { ok: true, body };
}

test("a stream goes on behind its last event, backs off while the node is away, and ends when told", async () => {
  vi.useFakeTimers();
  const fetch = vi
    .fn()
    .mockResolvedValueOnce(streamOf("id: 1\nda", "ta: one\n", "\n:\nid: 2\n\n"))
    .mockRejectedValue(new TypeError());
  vi.stubGlobal("fetch", fetch);
  const heard: string[] = [];
  const stop = followStream("v1/events", {
    onEvent: (data) => heard.push(data),
    onState: (state) => heard.push(state),
  });
  await vi.advanceTimersByTimeAsync(100);
  expect(heard).toEqual(["live", "one"]);

  await vi.advanceTimersByTimeAsync(MINUTE);
  expect(heard.at(-1)).toBe("lost");
  expect(fetch.mock.lastCall![1].headers["Last-Event-ID"]).toBe("2");
  expect(fetch.mock.calls.length).toBeLessThan(15);

  stop();
  fetch.mockClear();
  await vi.advanceTimersByTimeAsync(MINUTE);
  expect(fetch).not.toHaveBeenCalled();
});
