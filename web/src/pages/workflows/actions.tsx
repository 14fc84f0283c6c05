import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { Field } from "../../ui/fields";

/** A workflow run, or one of its steps if `step` is set. */
interface Target {
  id: string;
  step?: string;
}

export const isRunFinished = (run: Api["WorkflowRun"]) => ["succeeded", "failed", "cancelled"].includes(run.state);

export function CancelRun({ id, step }: Target) {
  async function run() {
    const response = await call("post /v1/runs/{id}/cancel", { id }, { step });
    if (response.in_progress) return t.workflows.cancelling;
    return t.workflows.cancelled(response.not_started_count, response.possibly_in_flight_count, response.possibly_in_flight.slice(0, 10));
  }
  return (
    <ConfirmButton
      danger
      label={step ? t.workflows.cancelStep : t.cancel}
      question={t.workflows.cancelQuestion(step ?? id)}
      run={run}
    />
  );
}

export function RetryRun({ id, step }: Target) {
  return (
    <ConfirmButton
      label={step ? t.workflows.retryFromHere : t.retry}
      question={step ? t.workflows.retryStep(step) : t.workflows.retryRun}
      run={() => call("post /v1/runs/{id}/retry", { id }, { step }).then(() => t.workflows.retried)}
    />
  );
}

export function ApprovalButton({
  id,
  step,
  verb,
}: {
  id: string;
  step: Api["WorkflowStep"];
  verb: "approve" | "reject";
}) {
  const [label, successText] =
    verb === "approve" ? [t.workflows.approve, t.workflows.approved] : [t.workflows.reject, t.workflows.rejected];
  const submit = (values: FormValues) =>
    call(`post /v1/runs/{id}/steps/{step}/${verb}`, { id, step: step.id }, { comment: values.text("comment") }).then(
      () => successText,
    );
  return (
    <DialogButton
      label={label}
      dialog={
        <FormDialog title={label} danger={verb === "reject"} submit={submit}>
          <p>{step.reason}</p>
          <Field label={t.workflows.comment} name="comment" />
        </FormDialog>
      }
    />
  );
}

export function RunActions({ run }: { run: Api["WorkflowRun"] }) {
  const { id, state } = run;
  if (state === "succeeded") return null;
  if (isRunFinished(run)) return run.may_control && <RetryRun id={id} />;
  return (
    <>
      {run.may_control && (
        <PauseResumeButton paused={state === "paused"} send={(verb) => call(`post /v1/runs/{id}/${verb}`, { id })} />
      )}
      {run.may_cancel && <CancelRun id={id} />}
    </>
  );
}
