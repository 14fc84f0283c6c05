import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { clock, viewerZone } from "../../lib/clock";
import { millis, relativeTime, wallTime } from "../../lib/time";
import { t } from "../../texts";
import { QueryView } from "../../ui/QueryView";
import { Card, EmptyState } from "../../ui/Page";
import { Table } from "../../ui/Table";
import { Time } from "../../ui/Time";

type DueTime = { due: Api["Timestamp"] } & Partial<NonNullable<Api["NextTimes"]["instants"]>[number]>;

export function NextDueTimes({ id }: { id: string }) {
  const query = useApi("get /v1/tasks/{id}/next-times", { id, limit: 10 });
  return (
    <QueryView query={query}>
      {(preview) => (
        <Card title={t.schedules.nextDueTimes}>
          <DueTimes preview={preview} />
        </Card>
      )}
    </QueryView>
  );
}

function Timeline({ times }: { times: DueTime[] }) {
  const now = clock.use();
  const end = Math.max(now + 1, millis(times.at(-1)!.due));
  return (
    <div aria-hidden>
      <div className="timeline">
        {times.map(({ due, dst, excluded_by }) => (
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

/**
 * Displays a timetable's explanation and its next due times, both on a timeline and in a table with
 * the schedule's and the viewer's time zones.
 */
export function DueTimes({ preview }: { preview: Api["NextTimes"] }) {
  const zone = viewerZone.use();
  const times: DueTime[] = preview.instants?.length ? preview.instants : preview.times.map((due) => ({ due }));
  if (times.length === 0) return <EmptyState text={t.schedules.noDueTimes} />;
  return (
    <>
      <p role="status">{preview.explanation}</p>
      <Timeline times={times} />
      <Table
        key={times.map((time) => time.due).join()}
        label={t.schedules.nextDueTimes}
        rows={times}
        rowKey={(time) => time.due}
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
          [t.schedules.yourTime(zone), (time) => <Time at={time.due} />, 4.2],
        ]}
      />
    </>
  );
}
