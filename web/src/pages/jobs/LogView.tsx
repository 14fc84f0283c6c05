import { useLayoutEffect, useRef, useState } from "react";
import { useApi } from "../../api/queries";
import { byteSize } from "../../lib/format";
import { t } from "../../texts";
import { Failure } from "../../ui/Loaded";
import { Card } from "../../ui/Page";
import { appended, WINDOW_BYTES } from "./log";
import { useTail } from "./useTail";

/** A window on the log of a run: its growing end, or any stretch before. Scrolling up holds it still. */
export function LogView({ id, run }: { id: string; run: number }) {
  const [place, setPlace] = useState<"end" | "held" | number>("end");
  const browsing = typeof place === "number";
  const tail = useTail(id, run, place === "end");
  const offset = browsing ? place : Math.max(0, tail.end - WINDOW_BYTES);
  const stretch = useApi(
    "get /v1/jobs/{id}/logs",
    { id, run, offset: browsing ? offset : 0, limit_bytes: WINDOW_BYTES },
    { enabled: browsing, every: false },
  );
  const pieces = browsing ? appended([], stretch.data?.chunks ?? []) : tail.pieces;
  const [from, end] = browsing
    ? [stretch.data?.offset ?? offset, stretch.data?.next_offset ?? offset]
    : [offset, tail.end];
  const ref = useRef<HTMLPreElement>(null);

  useLayoutEffect(() => {
    if (place !== "held") ref.current!.scrollTop = place === "end" ? ref.current!.scrollHeight : 0;
  }, [place, tail]);

  function onScroll() {
    const { scrollHeight, scrollTop, clientHeight } = ref.current!;
    if (place === "end" && tail.state !== "ended" && scrollHeight - scrollTop - clientHeight > 40) setPlace("held");
  }

  return (
    <Card
      title={t.jobs.logOf(run)}
      state={place === "end" ? tail.state : undefined}
      actions={
        <>
          <small>
            {byteSize(from)} – {byteSize(end)}
          </small>
          <button disabled={offset === 0} onClick={() => setPlace(0)}>
            {t.jobs.beginning}
          </button>
          <button disabled={offset === 0} onClick={() => setPlace(Math.max(0, offset - WINDOW_BYTES))}>
            {t.jobs.earlier}
          </button>
          <button disabled={!browsing || !pieces.length || stretch.data?.ended} onClick={() => setPlace(end)}>
            {t.jobs.later}
          </button>
          <button aria-pressed={place === "end"} onClick={() => setPlace(place === "end" ? "held" : "end")}>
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
        aria-busy={browsing ? stretch.isPending : tail.state === "connecting"}
        tabIndex={0}
        onScroll={onScroll}
      >
        {pieces.map(({ text, stderr }, at) => (
          <span key={at} className={stderr ? "stderr" : undefined}>
            {text}
          </span>
        ))}
      </pre>
      {browsing && <Failure error={stretch.error} />}
    </Card>
  );
}
