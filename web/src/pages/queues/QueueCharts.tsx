import { useApi } from "../../api/queries";
import type { ResponseOf } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { formatNumber, sum } from "../../lib/format";
import { DAY, formatDuration, HOUR, parseDuration, relativeTime, wallTime } from "../../lib/time";
import { t } from "../../texts";
import { BarChart } from "../../ui/BarChart";
import { Card } from "../../ui/Page";
import { PeriodLinks, usePeriod } from "../../ui/PeriodLinks";
import { ErrorNotice, useLastError } from "../../ui/QueryView";

type Point = ResponseOf<"get /v1/queues/{name}/history">["points"][number];

interface Chart {
  title: string;
  tone?: string;
  value: (point: Point) => number;
  format?: (value: number) => string;
  /** Describes one point, or the whole period. */
  describe: (points: Point[]) => string;
}

const PERIODS = ["hour", "day"] as const;
const waitMs = (point: Point) => parseDuration(point.wait_mean ?? 0);
const total = (points: Point[], field: "submitted" | "started" | "succeeded" | "failed" | "failed_attempts") =>
  sum(points.map((point) => point[field]));

const CHARTS: Chart[] = [
  {
    title: t.queuePage.backlog,
    tone: "busy",
    value: (point) => point.due,
    describe(points) {
      const { due, pending } = points.at(-1)!;
      return t.queuePage.backlogOf(due, Math.max(0, pending - due));
    },
  },
  {
    title: t.queuePage.throughput,
    value: (point) => point.succeeded,
    describe: (points) => t.queuePage.throughputOf(total(points, "succeeded"), total(points, "submitted")),
  },
  {
    title: t.failuresTitle,
    tone: "bad",
    // A job can fail without an attempt, for example when it expires.
    value: (point) => Math.max(point.failed_attempts, point.failed),
    describe: (points) => t.queuePage.failuresOf(total(points, "failed_attempts"), total(points, "failed")),
  },
  {
    title: t.queuePage.waitingTime,
    tone: "warn",
    value: waitMs,
    format: formatDuration,
    describe(points) {
      const started = total(points, "started");
      const waitedMs = sum(points.map((point) => point.started * waitMs(point)));
      return started ? t.queuePage.meanWait(formatDuration(waitedMs / started)) : t.queuePage.noneStarted;
    },
  },
];

export function QueueCharts({ name }: { name: string }) {
  const period = usePeriod("period", PERIODS);
  const query = useApi("get /v1/queues/{name}/history", { name, period }, { pollMs: 10_000 });
  const zone = viewerZone.use();
  const points = query.data?.points ?? [];
  const interval = formatDuration(parseDuration(query.data?.interval ?? 0));
  const axis = [-1, -0.5, 0].map((fraction) => relativeTime(fraction * (period === "hour" ? HOUR : DAY), 0));
  return (
    <>
      <div className="heading">
        <PeriodLinks name="period" periods={PERIODS} />
        {query.data && <small>{t.queuePage.barWidth(interval)}</small>}
      </div>
      <div className="columns history">
        {CHARTS.map(({ title, tone, value, format = formatNumber, describe }) => (
          <Card key={title} title={title} actions={points.length > 0 && <small>{describe(points)}</small>}>
            <BarChart
              tone={tone}
              axis={axis}
              loading={query.isPending}
              bars={points.map((point) => ({
                value: value(point),
                label: `${wallTime(point.at, zone).slice(11, 16)} · ${describe([point])}`,
              }))}
            >
              {points.some(value) && <small>{t.queuePage.peak(format(Math.max(...points.map(value))))}</small>}
            </BarChart>
          </Card>
        ))}
      </div>
      <ErrorNotice error={useLastError(query)} />
    </>
  );
}
