import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { link, route } from "../../lib/route";
import { t } from "../../texts";
import { Filters } from "../../ui/Filters";
import { ItemLink, titleOf } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { Card, DetailList, EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Table } from "../../ui/Table";
import { Time } from "../../ui/Time";
import { itemFilters, useItemFilter } from "../../ui/itemFilter";
import { ApprovalButtons } from "./actions";
import { StepLink } from "./tables";

type Approval = Partial<Api["WaitingStep"]> & { run: Api["Run"] };

const FILTERS = [{ name: "workflow", label: t.workflow }, ...itemFilters([]).filter(({ name }) => name !== "state")];

/**
 * A run reports only its first waiting steps. If none of those is an approval, its row has no
 * `step`.
 */
function approvalsOf(run: Api["Run"]): Approval[] {
  const approvals = run.waiting_for.filter(({ kind }) => kind === "approval");
  return approvals.length ? approvals.map((approval) => ({ ...approval, run })) : [{ run }];
}

/** The number of approvals that the user may decide, as text. Empty if there are none. */
export function useApprovalCount(enabled = true): string | undefined {
  // Not `live`, because the sidebar displays the count on every page.
  const { data } = useApi("get /v1/runs", { awaiting_approval: true, limit: 100 }, { enabled, pollMs: 10_000 });
  if (!data) return undefined;
  const count = data.runs.flatMap(approvalsOf).filter((approval) => approval.may_decide).length;
  return count ? `${count}${data.next ? "+" : ""}` : "";
}

function Prompt({ run, step }: Approval) {
  const { data } = useApi("get /v1/runs/{id}/steps", { id: run.id, step }, { enabled: Boolean(step), pollMs: false });
  return <span className="wrap">{data?.steps[0]?.reason}</span>;
}

function Decide(approval: Approval) {
  const { run, step, kind, may_decide } = approval;
  if (!step || kind !== "approval") return null;
  if (!may_decide) return <small>{t.workflows.notApprover}</small>;
  const context = (
    <>
      <Prompt {...approval} />
      <DetailList
        items={[
          [t.run, titleOf(run)],
          [t.workflow, run.workflow],
          [t.workflows.step, step],
        ]}
      />
    </>
  );
  return (
    <span className="decision">
      <ApprovalButtons id={run.id} step={step} context={context} />
    </span>
  );
}

export function ApprovalList() {
  const filter = { ...useItemFilter<never>(), workflow: route.use().search.workflow, awaiting_approval: true };
  const query = useApi("get /v1/runs", { ...filter, ...usePaging() }, { live: true });
  return (
    <Page title={t.approvals}>
      <Filters filters={FILTERS} />
      <PagedTable
        label={t.approvals}
        query={query}
        rows={(page) => page.runs.flatMap(approvalsOf)}
        rowKey={({ run, step }) => `${run.id} ${step}`}
        columns={[
          [t.run, ({ run }) => <ItemLink page="runs" item={run} />, 3.2],
          [t.workflow, ({ run }) => run.workflow],
          [
            t.workflows.step,
            ({ run, step }) => (
              <a href={link("runs", run.id, step ? { step } : { state: "waiting" })}>{step ?? t.workflows.allSteps}</a>
            ),
          ],
          [t.workflows.prompt, (approval) => <Prompt {...approval} />, 4.5],
          [t.labels, ({ run }) => <Labels page="approvals" labels={run.labels} />, 2.3],
          [t.workflows.since, ({ since }) => <Time brief at={since} />],
        ]}
        actionsWidth={3}
        actions={(approval) => <Decide {...approval} />}
        empty={<EmptyState text={t.workflows.noApprovals} />}
      />
    </Page>
  );
}

/** Uses `waiting_for`, because an approver may lack the permission to list the run's steps. */
export function PendingApprovals({ run }: { run: Api["Run"] }) {
  const approvals = run.waiting_for.filter(({ kind }) => kind === "approval");
  if (approvals.length === 0) return null;
  return (
    <Card title={t.approvals}>
      <Table
        label={t.approvals}
        rows={approvals}
        rowKey={({ step }) => step}
        columns={[
          [t.workflows.step, ({ step }) => <StepLink step={step} />, 3],
          [t.workflows.prompt, (approval) => <Prompt run={run} {...approval} />, 7],
          [t.workflows.since, ({ since }) => <Time brief at={since} />],
        ]}
        actionsWidth={3}
        actions={(approval) => <Decide run={run} {...approval} />}
      />
    </Card>
  );
}
