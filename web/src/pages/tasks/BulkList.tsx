import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { figure } from "../../lib/format";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Meter } from "../../ui/Meter";
import { Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Time } from "../../ui/Time";
import { Act } from "../../ui/buttons";

export function BulkList() {
  const query = useApi("get /v1/bulk", { cursor: usePaging().cursor }, { every: 1000 });
  return (
    <Page title={t.bulkChanges}>
      <Paged
        label={t.bulkChanges}
        query={query}
        rows={(page) => page.changes.filter((change) => !change.dry_run)}
        rowKey={(change) => change.id}
        columns={[
          [t.action, (change) => change.action, 1.5],
          [
            t.state,
            (change) => (
              <>
                <Badge state={change.state} />
                {change.problem && <small className="wrap">{change.problem}</small>}
              </>
            ),
          ],
          [t.changed, (change) => <Meter value={change.done} max={change.found} />, 3.6],
          [t.tasks.lateCount, (change) => figure(change.too_late), 1.5],
          [t.tasks.alreadyGone, (change) => figure(change.not_found)],
          [t.tasks.refused, (change) => figure(change.refused), 1.5],
          [t.client, (change) => change.client, 1.5],
          [t.started, (change) => <Time brief at={change.started} />],
        ]}
        actions={({ id, state }) =>
          state === "running" && (
            <Act label={t.tasks.stop} run={() => call("post /v1/bulk/{id}/stop", { id }).then(() => t.tasks.stopped)} />
          )
        }
        empty={<Empty text={t.tasks.noBulk} />}
      />
    </Page>
  );
}
