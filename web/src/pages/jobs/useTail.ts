import { useEffect, useState } from "react";
import { call, urlOf } from "../../api/client";
import { type ConnectionState, followStream } from "../../api/stream";
import type { Api } from "../../api/types";
import { appendChunks, type LogSegment, tailOffset } from "./log";

const RENDER_INTERVAL_MS = 150;

interface Tail {
  segments: LogSegment[];
  end: number;
  state: ConnectionState | "ended";
}

/** Streams the tail of an attempt's log. While `enabled` is false, returns the last value. */
export function useTail(id: string, claim: number, enabled: boolean): Tail {
  const [rendered, setRendered] = useState<Tail>({ segments: [], end: 0, state: "connecting" });
  useEffect(() => {
    if (!enabled) return;
    const controller = new AbortController();
    let tail: Tail | undefined;
    let stop = () => {};
    const hasByteAt = (offset: number) =>
      call("get /v1/jobs/{id}/logs", { id, claim, offset, limit_bytes: 1 }, undefined, {
        signal: controller.signal,
      }).then(
        (log) => log.chunks.length > 0,
        () => false,
      );
    void tailOffset(hasByteAt).then((offset) => {
      if (controller.signal.aborted) return;
      stop = followStream(urlOf("get /v1/jobs/{id}/logs", { id, claim, offset }), {
        onState: (state) => (tail = { segments: [], end: offset, ...tail, state }),
        onEvent(data) {
          const log: Api["JobLog"] = JSON.parse(data);
          tail = {
            segments: appendChunks(tail?.segments ?? [], log.chunks),
            end: log.next_offset,
            state: log.ended ? "ended" : "live",
          };
          if (log.ended) stop();
        },
      });
    });
    const timer = setInterval(() => tail && setRendered(tail), RENDER_INTERVAL_MS);
    return () => {
      controller.abort();
      stop();
      clearInterval(timer);
    };
  }, [id, claim, enabled]);
  return rendered;
}
