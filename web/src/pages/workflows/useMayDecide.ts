import { useApi } from "../../api/queries";
import { useRights, useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { runHasEnded } from "./actions";

/** A step of a definition, or one of its templates. */
interface Written {
  id?: string;
  approval?: { approvers?: string[] };
  templates?: Record<string, Written>;
}

/** The approvals that a step may stand for: several only for a child, which does not say what its template was. */
function approvalsOf(workflow: Api["Workflow"], step: Api["WorkflowStep"]) {
  const whole = workflow.definition as { steps?: Written[]; finally?: Written };
  const written = step.finally ? whole.finally : whole.steps?.find(({ id }) => id === (step.parent ?? step.id));
  return [written, ...Object.values(written?.templates ?? {})].flatMap((work) => work?.approval ?? []);
}

/**
 * Whether a step is an open approval that this client may decide. If it names approvers, only they may, and they need
 * no right to change the run.
 */
export function useMayDecide(run: Api["WorkflowRun"], step: Api["WorkflowStep"]): boolean {
  const { client } = useSession();
  const mayChange = useRights().change(run.client);
  const isOpen = step.kind === "approval" && step.state === "running" && !step.children && !runHasEnded(run);
  const { data: workflow, isFetched } = useApi(
    "get /v1/workflows/{name}",
    { name: run.workflow, version: run.version },
    { enabled: isOpen, every: false },
  );
  if (!isOpen || !isFetched) return false;
  // A version that is newer than the run was stored after a deletion, and only has the same number.
  const isOfRun = workflow && new Date(workflow.created ?? 0) <= new Date(run.created);
  const approvals = isOfRun ? approvalsOf(workflow, step) : [];
  // Without the definition, only the node knows.
  if (approvals.length === 0) return mayChange;
  return approvals.some(({ approvers }) => approvers?.includes(client) ?? mayChange);
}
