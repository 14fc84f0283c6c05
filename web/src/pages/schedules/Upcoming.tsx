import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { clock, viewerZone } from "../../lib/clock";
import { millis, relativeTime, wallTime } from "../../lib/time";
import { t } from "../../texts";
import { Loaded } from "../../ui/Loaded";
import { Card, Empty } from "../../ui/Page";
import { Table } from "../../ui/Table";
import { Time } from "../../ui/Time";

type Due = { due: Api["Instant"] } & Partial<NonNullable<Api["NextTimes"]["instants"]>[number]>;

export function NextRuns({ id }: { id: string }) {
  const query = useApi("get /v1/tasks/{id}/next-times", { id, limit: 10 });
  return (
    <Loaded query={query}>
      {(preview) => (
        <Card title={t.schedules.nextRuns}>
          <Upcoming preview={preview} />
        </Card>
      )}
    </Loaded>
  );
}

function TimeLine({ runs }: { runs: Due[] }) {
  const now = clock.use();
  const end = Math.max(now + 1, millis(runs.at(-1)!.due));
  return (
    <div aria-hidden>
      <div className="time-line">
        {runs.map(({ due, dst, excluded_by }) => (
          <i
            key={due}
            className={excluded_by ? "plain" : dst ? "warn" : undefined}
            style={{ left: `${Math.max(0, (100 * (millis(due) - now)) / (end - now))}%` }}
          />
        ))}
      </div>
      <div className="axis">
        <small>{t.now}</small>
        <small>{relativeTime(end, now)}</small>
      </div>
    </div>
  );
}

/** The next runs in words, on a time line, and in the schedule's zone beside the viewer's. */
export function Upcoming({ preview }: { preview: Api["NextTimes"] }) {
  const zone = viewerZone.use();
  const runs: Due[] = preview.instants?.length ? preview.instants : preview.times.map((due) => ({ due }));
  if (runs.length === 0) return <Empty text={t.schedules.noRuns} />;
  return (
    <>
      <p role="status">{preview.explanation}</p>
      <TimeLine runs={runs} />
      <Table
        key={runs.map((run) => run.due).join()}
        label={t.schedules.nextRuns}
        rows={runs}
        rowKey={(run) => run.due}
        columns={[
          [
            preview.zone || "UTC",
            ({ due, local, abbreviation, dst, excluded_by }) => (
              <span className="wrap">
                {local?.slice(0, 19).replace("T", " ") ?? wallTime(due, "UTC")} <small>{abbreviation}</small>{" "}
                {dst && <span className="badge warn">{t.dst[dst]}</span>}
                {excluded_by && <span className="badge plain">{t.schedules.excluded(excluded_by)}</span>}
              </span>
            ),
            4,
          ],
          [t.schedules.yours(zone), (run) => <Time at={run.due} />, 4.2],
        ]}
      />
    </>
  );
}
