import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { sum } from "../../lib/format";
import { listLink } from "../../lib/route";
import { relativeTime, wallTime } from "../../lib/time";
import { t } from "../../texts";
import { ErrorNotice, useLastError } from "../../ui/QueryView";
import { Card } from "../../ui/Page";

/**
 * Histogram of unfinished tasks by due time. `bucket` is the width of a bar in milliseconds. Each
 * bar links to its tasks.
 */
export function Histogram({ title, bucket, buckets }: { title: string; bucket: number; buckets: number }) {
  const query = useApi("get /v1/tasks/count", { bucket: `${bucket}ms`, buckets }, { pollMs: 15_000 });
  const error = useLastError(query);
  const zone = viewerZone.use();
  const bars = query.data?.buckets ?? [];
  const counts = bars.map((bar) => bar.count);
  const maxCount = Math.max(1, ...counts);
  const formatCount = (count: number) => t.taskCount(t.accuracy[query.data!.accuracy] ?? "", count);
  const rangeLink = (due_after?: Api["Timestamp"], due_before?: Api["Timestamp"]) =>
    listLink("tasks", { state: "unfinished", due_after, due_before });

  return (
    <Card
      title={title}
      actions={query.data && <a href={rangeLink(bars[0]?.from, bars.at(-1)?.until)}>{formatCount(sum(counts))}</a>}
    >
      <div
        className="bars"
        aria-busy={query.isPending}
        onKeyDown={(event) => {
          const { previousSibling, nextSibling } = event.target as HTMLElement;
          (({ ArrowLeft: previousSibling, ArrowRight: nextSibling })[event.key] as HTMLElement | null)?.focus();
        }}
      >
        {bars.map(({ from, until, count }, index) => (
          <a
            key={index}
            href={rangeLink(from, until)}
            tabIndex={index ? -1 : 0}
            aria-label={`${wallTime(from, zone).slice(0, 16)} · ${formatCount(count)}`}
          >
            <i style={{ scale: `1 ${count && Math.max(0.015, count / maxCount)}` }} />
          </a>
        ))}
        {!query.data && <ErrorNotice error={error} />}
      </div>
      <div className="axis">
        <small>{t.now}</small>
        {[0.5, 1].map((fraction) => (
          <small key={fraction}>{relativeTime(fraction * bucket * buckets, 0)}</small>
        ))}
      </div>
    </Card>
  );
}
