import { useApi } from "../../api/queries";
import { figure } from "../../lib/format";
import { link, listLink } from "../../lib/route";
import { duration } from "../../lib/time";
import { t } from "../../texts";
import { Failure, useLastError } from "../../ui/Loaded";
import { overdueLink } from "./Alarms";

function Sparkline({ values }: { values: number[] }) {
  const top = Math.max(1, ...values);
  const last = Math.max(1, values.length - 1);
  const points = values.map((value, at) => `${at},${(29 - (27 * value) / top).toFixed(1)}`).join(" ");
  return (
    <svg viewBox={`0 0 ${last} 30`} preserveAspectRatio="none" aria-hidden>
      <polygon points={`0,30 ${points} ${last},30`} />
      <polyline points={points} />
    </svg>
  );
}

/** Events a second over the last minute, and how late deliveries are. */
export function Rates() {
  const query = useApi("get /v1/activity", {}, { every: 2000 });
  const { data } = query;
  const late = (ms?: number | null) => (ms == null ? "–" : duration(ms));
  const tiles = [
    ["registered", t.overview.registered, "busy", link("tasks")],
    ["fired", t.fired, "good", listLink("tasks", { state: "out" })],
    ["retried", t.overview.retried, "warn", listLink("tasks", { state: "retrying" })],
    ["dead", t.overview.dead, "bad", link("dead-letters")],
  ] as const;
  return (
    <>
      <div className="tiles" aria-busy={query.isPending}>
        {tiles.map(([name, title, tone, href]) => (
          <a key={name} className={`card tile ${tone}`} href={href}>
            <h2>{title}</h2>
            <p>
              <b>{data ? figure(data.per_second[name]) : "–"}</b> {t.overview.perSecond}
            </p>
            <Sparkline values={data?.seconds.map((second) => second[name]) ?? []} />
          </a>
        ))}
        <a className="card tile" href={overdueLink()}>
          <h2>{t.overview.lateness}</h2>
          <p>
            <b>{late(data?.lateness_p50_ms)}</b> {t.overview.p50}
          </p>
          <p>
            <b>{late(data?.lateness_p99_ms)}</b> {t.overview.p99}
          </p>
        </a>
      </div>
      <Failure error={useLastError(query)} />
    </>
  );
}
