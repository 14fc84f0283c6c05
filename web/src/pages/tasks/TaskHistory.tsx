import { useApi } from "../../api/queries";
import { humanize } from "../../lib/format";
import { listLink } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Card, EmptyState } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { ResponseBody } from "./TaskAttempts";

/** Backfilled occurrences are numbered starting at this value. */
const FIRST_BACKFILL_OCCURRENCE = 2 ** 52;

/** Lists the outcome of each occurrence of a task. */
export function TaskHistory({ id }: { id: string }) {
  const query = useApi("get /v1/tasks/{id}/history", { id, ...usePaging() }, { live: true });
  return (
    <Card title={t.history}>
      <PagedTable
        label={t.history}
        query={query}
        rows={(page) => page.occurrences}
        rowKey={(row) => `${row.task} ${row.occurrence} ${row.ended}`}
        columns={[
          [
            t.tasks.occurrence,
            ({ occurrence, count }) =>
              occurrence >= FIRST_BACKFILL_OCCURRENCE
                ? t.tasks.backfill
                : count > 1
                  ? `${occurrence}–${occurrence + count - 1}`
                  : occurrence,
          ],
          [
            t.tasks.outcome,
            ({ outcome }) =>
              outcome === "unknown" ? (
                <span className="badge warn">{t.tasks.notRecorded}</span>
              ) : (
                <a href={outcome === "failed" ? listLink("dead-letters", { task: id }) : undefined}>
                  <Badge state={outcome} />
                </a>
              ),
            2.6,
          ],
          [t.due, (row) => <Time at={row.due} />, 4.2],
          [t.spread, (row) => row.spread, 1.5],
          [t.fired, (row) => <Time brief at={row.fired} />],
          [t.attempts, (row) => row.attempts, 1.5],
          [t.reason, (row) => <span className="wrap">{row.failure?.error ?? humanize(row.reason ?? "")}</span>, 5],
        ]}
        expansion={({ failure }) => failure?.response_body && <ResponseBody {...failure} />}
        empty={<EmptyState text={t.tasks.noHistory} />}
      />
    </Card>
  );
}
