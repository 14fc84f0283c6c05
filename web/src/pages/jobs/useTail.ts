import { useEffect, useState } from "react";
import { call, urlOf } from "../../api/client";
import { type ConnectionState, followStream } from "../../api/stream";
import type { Api } from "../../api/types";
import { appended, type Piece, tailOffset } from "./log";

const PAINT_EVERY_MS = 150;

interface Tail {
  pieces: Piece[];
  end: number;
  state: ConnectionState | "ended";
}

/** The end of a log as it grows. While not `enabled` it stays as it is. */
export function useTail(id: string, run: number, enabled: boolean): Tail {
  const [shown, setShown] = useState<Tail>({ pieces: [], end: 0, state: "connecting" });
  useEffect(() => {
    if (!enabled) return;
    const leaving = new AbortController();
    let tail: Tail | undefined;
    let stop = () => {};
    const hasByteAt = (offset: number) =>
      call("get /v1/jobs/{id}/logs", { id, run, offset, limit_bytes: 1 }, undefined, { signal: leaving.signal }).then(
        (part) => part.chunks.length > 0,
        () => false,
      );
    void tailOffset(hasByteAt).then((offset) => {
      if (leaving.signal.aborted) return;
      stop = followStream(urlOf("get /v1/jobs/{id}/logs", { id, run, offset }), {
        onState: (state) => (tail = { pieces: [], end: offset, ...tail, state }),
        onEvent(data) {
          const part: Api["Log"] = JSON.parse(data);
          tail = {
            pieces: appended(tail?.pieces ?? [], part.chunks),
            end: part.next_offset,
            state: part.ended ? "ended" : "live",
          };
          if (part.ended) stop();
        },
      });
    });
    const timer = setInterval(() => tail && setShown(tail), PAINT_EVERY_MS);
    return () => {
      leaving.abort();
      stop();
      clearInterval(timer);
    };
  }, [id, run, enabled]);
  return shown;
}
