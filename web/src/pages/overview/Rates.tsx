import { useApi } from "../../api/queries";
import { formatNumber } from "../../lib/format";
import { link, listLink } from "../../lib/route";
import { formatDuration } from "../../lib/time";
import { t } from "../../texts";
import { ErrorNotice, useLastError } from "../../ui/QueryView";
import { overdueLink } from "./Alarms";

function Sparkline({ values }: { values: number[] }) {
  const maxValue = Math.max(1, ...values);
  const lastIndex = Math.max(1, values.length - 1);
  const points = values.map((value, index) => `${index},${(29 - (27 * value) / maxValue).toFixed(1)}`).join(" ");
  return (
    <svg viewBox={`0 0 ${lastIndex} 30`} preserveAspectRatio="none" aria-hidden>
      <polygon points={`0,30 ${points} ${lastIndex},30`} />
      <polyline points={points} />
    </svg>
  );
}

/** Event rates over the last minute, and delivery lateness. */
export function Rates() {
  const query = useApi("get /v1/activity", {}, { pollMs: 2000 });
  const { data } = query;
  const formatLateness = (ms?: number | null) => (ms == null ? "–" : formatDuration(ms));
  const tiles = [
    ["registered", t.created, "busy", link("tasks")],
    ["fired", t.fired, "good", listLink("tasks", { state: "running" })],
    ["retried", t.overview.retried, "warn", listLink("tasks", { state: "retrying" })],
    ["dead", t.failed, "bad", listLink("tasks", { state: "failed" })],
  ] as const;
  return (
    <>
      <div className="tiles" aria-busy={query.isPending}>
        {tiles.map(([name, title, tone, href]) => (
          <a key={name} className={`card tile ${tone}`} href={href}>
            <h2>{title}</h2>
            <p>
              <b>{data ? formatNumber(data.per_second[name]) : "–"}</b> {t.overview.perSecond}
            </p>
            <Sparkline values={data?.seconds.map((second) => second[name]) ?? []} />
          </a>
        ))}
        <a className="card tile" href={overdueLink()}>
          <h2>{t.overview.lateness}</h2>
          <p>
            <b>{formatLateness(data?.lateness_p50_ms)}</b> {t.overview.p50}
          </p>
          <p>
            <b>{formatLateness(data?.lateness_p99_ms)}</b> {t.overview.p99}
          </p>
        </a>
      </div>
      <ErrorNotice error={useLastError(query)} />
    </>
  );
}
