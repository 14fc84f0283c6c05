import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { sum } from "../../lib/format";
import { link, linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { ItemLink } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { Meter } from "../../ui/Meter";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { itemFilters, useItemFilter } from "../../ui/itemFilter";
import { BulkButton } from "../bulk/BulkForm";
import { RunActions } from "./actions";

const FILTERS = [
  { name: "workflow", label: t.workflow },
  ...itemFilters(["scheduled", "queued", "running", "waiting", "paused"]),
];

export function RunList() {
  const can = usePermissions();
  const filter = { ...useItemFilter<Api["RunState"]>(), workflow: route.use().search.workflow };
  const query = useApi("get /v1/runs", { ...filter, ...usePaging() }, { live: true });
  return (
    <Page title={t.runs} actions={<BulkButton resource="runs" filter={filter} />}>
      <Filters filters={FILTERS} />
      <PagedTable
        label={t.runs}
        query={query}
        rows={(page) => page.runs}
        rowKey={(run) => run.id}
        columns={[
          [t.run, (run) => <ItemLink page="runs" item={run} />, 3.4],
          [t.workflow, ({ workflow }) => <a href={linkWithParams({ workflow })}>{workflow}</a>, 1.8],
          [t.state, (run) => <Badge state={run.state} />, 2.2],
          [
            t.workflows.stepsFinished,
            ({ id, steps }) => {
              const all = sum(Object.values(steps));
              return (
                <a href={link("runs", id)}>
                  <Meter value={all - steps.pending - steps.running} max={all} />
                </a>
              );
            },
            3,
          ],
          [t.labels, (run) => <Labels page="runs" labels={run.labels} />, 2],
          [t.started, (run) => <Time brief at={run.started ?? (run.ended ? null : run.due)} />, 1.9],
          [t.duration, (run) => <Elapsed {...run} />, 1.5],
        ]}
        actionsWidth={2.5}
        actions={can.change() && ((run) => <RunActions run={run} />)}
        empty={<EmptyState text={t.workflows.noRuns} command="boomtool run create --workflow order" />}
      />
    </Page>
  );
}
