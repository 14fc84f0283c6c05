import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { sum } from "../../lib/format";
import { listLink } from "../../lib/route";
import { relativeTime, wallTime } from "../../lib/time";
import { t } from "../../texts";
import { BarChart } from "../../ui/BarChart";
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
  const formatCount = (count: number) => t.taskCount(t.accuracy[query.data!.accuracy] ?? "", count);
  const rangeLink = (due_after?: Api["Timestamp"], due_before?: Api["Timestamp"]) =>
    listLink("tasks", { state: "unfinished", due_after, due_before });

  return (
    <Card
      title={title}
      actions={query.data && <a href={rangeLink(bars[0]?.from, bars.at(-1)?.until)}>{formatCount(sum(counts))}</a>}
    >
      <BarChart
        loading={query.isPending}
        axis={[0, 0.5, 1].map((fraction) => relativeTime(fraction * bucket * buckets, 0))}
        bars={bars.map(({ from, until, count }) => ({
          value: count,
          label: `${wallTime(from, zone).slice(0, 16)} · ${formatCount(count)}`,
          href: rangeLink(from, until),
        }))}
      >
        {!query.data && <ErrorNotice error={error} />}
      </BarChart>
    </Card>
  );
}
