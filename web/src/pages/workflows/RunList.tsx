import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import type { Api } from "../../api/types";
import { sum } from "../../lib/format";
import { link, refined, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { Meter } from "../../ui/Meter";
import { Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Time } from "../../ui/Time";
import { Took } from "../../ui/Took";
import { RunActions } from "./actions";

export function RunList() {
  const may = useRights();
  const { workflow, state } = route.use().search;
  const query = useApi(
    "get /v1/runs",
    { workflow, state: state as Api["WorkflowRun"]["state"], ...usePaging() },
    { live: true },
  );
  return (
    <Page title={t.runs}>
      <Filters
        filters={[
          { name: "workflow", label: t.workflow },
          {
            name: "state",
            label: t.state,
            options: ["queued", "running", "paused", "succeeded", "failed", "cancelled"],
          },
        ]}
      />
      <Paged
        label={t.runs}
        query={query}
        rows={(page) => page.runs}
        rowKey={(run) => run.id}
        columns={[
          [
            t.run,
            ({ id }) => (
              <a href={link("runs", id)}>
                <code>{id}</code>
              </a>
            ),
            3.5,
          ],
          [t.workflow, ({ workflow }) => <a href={refined({ workflow })}>{workflow}</a>, 2.5],
          [t.state, (run) => <Badge state={run.state} />, 2.2],
          [
            t.workflows.stepsEnded,
            ({ id, steps }) => {
              const all = sum(Object.values(steps));
              return (
                <a href={link("runs", id)}>
                  <Meter value={all - steps.waiting - steps.running} max={all} />
                </a>
              );
            },
            3.3,
          ],
          [t.started, (run) => <Time brief at={run.started} />],
          [t.took, (run) => <Took {...run} />, 1.5],
        ]}
        actions={may.change() && ((run) => <RunActions run={run} />)}
        empty={<Empty text={t.workflows.noRuns} command="boomtool workflow run order" />}
      />
    </Page>
  );
}
