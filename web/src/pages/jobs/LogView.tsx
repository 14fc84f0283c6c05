import { useLayoutEffect, useRef, useState } from "react";
import { useApi } from "../../api/queries";
import { formatBytes } from "../../lib/format";
import { t } from "../../texts";
import { ErrorNotice } from "../../ui/QueryView";
import { Card } from "../../ui/Page";
import { appendChunks, WINDOW_BYTES } from "./log";
import { useTail } from "./useTail";

/**
 * Displays up to `WINDOW_BYTES` of an attempt's log: either the live tail or an earlier range.
 * Scrolling up pauses the tail.
 */
export function LogView({ id, claim, attempt }: { id: string; claim: number; attempt: number }) {
  const [position, setPosition] = useState<"end" | "paused" | number>("end");
  const browsing = typeof position === "number";
  const tail = useTail(id, claim, position === "end");
  const offset = browsing ? position : Math.max(0, tail.end - WINDOW_BYTES);
  const range = useApi(
    "get /v1/jobs/{id}/logs",
    { id, claim, offset: browsing ? offset : 0, limit_bytes: WINDOW_BYTES },
    { enabled: browsing, pollMs: false },
  );
  const segments = browsing ? appendChunks([], range.data?.chunks ?? []) : tail.segments;
  const [from, end] = browsing ? [range.data?.offset ?? offset, range.data?.next_offset ?? offset] : [offset, tail.end];
  const ref = useRef<HTMLPreElement>(null);

  useLayoutEffect(() => {
    if (position !== "paused") ref.current!.scrollTop = position === "end" ? ref.current!.scrollHeight : 0;
  }, [position, tail]);

  function onScroll() {
    const { scrollHeight, scrollTop, clientHeight } = ref.current!;
    if (position === "end" && tail.state !== "ended" && scrollHeight - scrollTop - clientHeight > 40)
      setPosition("paused");
  }

  return (
    <Card
      title={t.jobs.logOf(attempt)}
      state={position === "end" ? tail.state : undefined}
      actions={
        <>
          <small>
            {formatBytes(from)} – {formatBytes(end)}
          </small>
          <button disabled={offset === 0} onClick={() => setPosition(0)}>
            {t.jobs.beginning}
          </button>
          <button disabled={offset === 0} onClick={() => setPosition(Math.max(0, offset - WINDOW_BYTES))}>
            {t.jobs.earlier}
          </button>
          <button disabled={!browsing || !segments.length || range.data?.ended} onClick={() => setPosition(end)}>
            {t.jobs.later}
          </button>
          <button aria-pressed={position === "end"} onClick={() => setPosition(position === "end" ? "paused" : "end")}>
            {t.jobs.follow}
          </button>
        </>
      }
    >
      <pre
        ref={ref}
        className="log"
        role="log"
        aria-label={t.jobs.log}
        aria-live="off"
        aria-busy={browsing ? range.isPending : tail.state === "connecting"}
        tabIndex={0}
        onScroll={onScroll}
      >
        {segments.map(({ text, stderr }, index) => (
          <span key={index} className={stderr ? "stderr" : undefined}>
            {text}
          </span>
        ))}
      </pre>
      {browsing && <ErrorNotice error={range.error} />}
    </Card>
  );
}
