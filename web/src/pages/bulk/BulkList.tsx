import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { formatNumber } from "../../lib/format";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Meter } from "../../ui/Meter";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { ActionButton } from "../../ui/buttons";

/** Unknown while a running change is still counting its items. */
const total = (change: Api["BulkChange"]) => (change.state === "running" ? change.expected : change.found);

export function BulkList() {
  const query = useApi("get /v1/bulk", { cursor: usePaging().cursor }, { pollMs: 1000 });
  return (
    <Page title={t.bulkChanges}>
      <PagedTable
        label={t.bulkChanges}
        query={query}
        rows={(page) => page.changes.filter((change) => !change.dry_run)}
        rowKey={(change) => change.id}
        columns={[
          [t.action, (change) => `${change.action} ${change.resource.replace("_", " ")}`, 2.2],
          [
            t.state,
            (change) => (
              <>
                <Badge state={change.state} />
                {change.error && <small className="wrap">{change.error}</small>}
              </>
            ),
          ],
          [t.changed, (change) => <Meter value={change.done} max={total(change)} />, 3.6],
          [t.bulk.tooLate, (change) => formatNumber(change.too_late), 1.5],
          [t.bulk.notFound, (change) => formatNumber(change.not_found)],
          [t.bulk.rejected, (change) => formatNumber(change.rejected), 1.5],
          [t.client, (change) => change.client, 1.5],
          [t.started, (change) => <Time brief at={change.started} />],
        ]}
        actionsWidth={2}
        actions={({ id, state }) =>
          state === "running" && (
            <ActionButton
              label={t.bulk.stop}
              run={() => call("post /v1/bulk/{id}/stop", { id }).then(() => t.bulk.stopped)}
            />
          )
        }
        empty={<EmptyState text={t.bulk.none} />}
      />
    </Page>
  );
}
