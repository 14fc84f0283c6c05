import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { humanize } from "../../lib/format";
import { linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { Elapsed } from "../../ui/Elapsed";
import { stepState } from "./steps";

const STATES = ["pending", "ready", "running", "waiting", "succeeded", "failed", "skipped", "omitted", "cancelled"];

export function StepLink({ step }: { step: string }) {
  return (
    <a href={linkWithParams({ step, cursor: usePaging().cursor })} onClick={() => scrollTo(0, 0)}>
      {step}
    </a>
  );
}

export function StepTable({ id }: { id: string }) {
  const state = route.use().search.state as Api["Step"]["state"];
  const query = useApi("get /v1/runs/{id}/steps", { id, state, ...usePaging() }, { live: true });
  return (
    <>
      <Filters filters={[{ name: "state", label: t.state, options: STATES }]} />
      <PagedTable
        label={t.workflows.steps}
        query={query}
        rows={(page) => page.steps}
        rowKey={(step) => step.id}
        columns={[
          [t.workflows.step, (step) => <StepLink step={step.id} />, 3],
          [t.state, (step) => <Badge state={stepState(step)} />, 2.2],
          [t.workflows.kind, (step) => humanize(step.kind)],
          [t.started, (step) => <Time at={step.started} />, 4.2],
          [t.duration, (step) => <Elapsed {...step} />, 1.5],
          [t.reason, (step) => step.last_error ?? step.reason ?? step.waiting_on?.message, 6],
        ]}
      />
    </>
  );
}

export function RunHistory({ id }: { id: string }) {
  const query = useApi("get /v1/runs/{id}/history", { id, ...usePaging() }, { live: true });
  return (
    <PagedTable
      label={t.history}
      query={query}
      rows={(page) => page.entries.map((entry, position) => ({ ...entry, position }))}
      rowKey={(entry) => entry.position}
      columns={[
        [t.time, (entry) => <Time at={entry.at} />, 4.2],
        [t.workflows.step, ({ step }) => step && <StepLink step={step} />, 3],
        [t.workflows.event, (entry) => <Badge state={entry.what} />, 2.2],
        [t.client, (entry) => entry.client],
        [t.reason, (entry) => <span className="wrap">{entry.reason}</span>, 6],
      ]}
    />
  );
}
