import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { sum } from "../../lib/format";
import { listLink } from "../../lib/route";
import { relativeTime, wallTime } from "../../lib/time";
import { t } from "../../texts";
import { Failure, useLastError } from "../../ui/Loaded";
import { Card } from "../../ui/Page";

/** Pending tasks by when they are due, in buckets of `bucket` milliseconds. Each bar opens its list. */
export function Histogram({ title, bucket, buckets }: { title: string; bucket: number; buckets: number }) {
  const query = useApi("get /v1/tasks/count", { bucket, buckets }, { every: 15_000 });
  const error = useLastError(query);
  const zone = viewerZone.use();
  const bars = query.data?.buckets ?? [];
  const counts = bars.map((bar) => bar.count);
  const top = Math.max(1, ...counts);
  const counted = (count: number) => t.taskCount(t.accuracy[query.data!.accuracy] ?? "", count);
  const between = (due_after?: Api["Instant"], due_before?: Api["Instant"]) =>
    listLink("tasks", { due_after, due_before });

  return (
    <Card
      title={title}
      actions={query.data && <a href={between(bars[0]?.from, bars.at(-1)?.until)}>{counted(sum(counts))}</a>}
    >
      <div
        className="bars"
        aria-busy={query.isPending}
        onKeyDown={(event) => {
          const { previousSibling, nextSibling } = event.target as HTMLElement;
          (({ ArrowLeft: previousSibling, ArrowRight: nextSibling })[event.key] as HTMLElement | null)?.focus();
        }}
      >
        {bars.map(({ from, until, count }, at) => (
          <a
            key={at}
            href={between(from, until)}
            tabIndex={at ? -1 : 0}
            aria-label={`${wallTime(from, zone).slice(0, 16)} · ${counted(count)}`}
          >
            <i style={{ scale: `1 ${count && Math.max(0.015, count / top)}` }} />
          </a>
        ))}
        {!query.data && <Failure error={error} />}
      </div>
      <div className="axis">
        <small>{t.now}</small>
        {[0.5, 1].map((part) => (
          <small key={part}>{relativeTime(part * bucket * buckets, 0)}</small>
        ))}
      </div>
    </Card>
  );
}
