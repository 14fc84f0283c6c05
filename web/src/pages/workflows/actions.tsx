import type { ReactNode } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { titleOf } from "../../ui/ItemLink";
import { ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { Field } from "../../ui/fields";

/** A workflow run, or one of its steps if `step` is set. */
interface Target {
  id: string;
  step?: string;
}

export function CancelRun({ id, step, name = id }: Target & { name?: string }) {
  async function run() {
    const response = await call("post /v1/runs/{id}/cancel", { id }, { step });
    if (response.in_progress) return t.workflows.cancelling;
    return t.workflows.cancelled(
      response.not_started_count,
      response.possibly_in_flight_count,
      response.possibly_in_flight.slice(0, 10),
    );
  }
  return (
    <ConfirmButton
      danger
      label={step ? t.workflows.cancelStep : t.cancel}
      question={t.workflows.cancelQuestion(step ?? name)}
      run={run}
    />
  );
}

export function RetryRun({ id, step, compensates }: Target & { compensates?: string }) {
  return (
    <ConfirmButton
      label={step ? t.workflows.retryFromHere : t.retry}
      question={
        compensates
          ? t.workflows.retryCompensation(compensates)
          : step
            ? t.workflows.retryStep(step)
            : t.workflows.retryRun
      }
      run={() => call("post /v1/runs/{id}/retry", { id }, { step }).then(() => t.workflows.retried)}
    />
  );
}

/** Approves or rejects a step. `context` describes the decision in the dialog. */
export function ApprovalButtons({ id, step, context }: Required<Target> & { context: ReactNode }) {
  return (["approve", "reject"] as const).map((verb) => {
    const submit = (values: FormValues) =>
      call(`post /v1/runs/{id}/steps/{step}/${verb}`, { id, step }, { comment: values.text("comment") }).then(() =>
        verb === "approve" ? t.workflows.approved : t.workflows.rejected,
      );
    return (
      <DialogButton
        key={verb}
        label={t.workflows[verb]}
        dialog={
          <FormDialog title={t.workflows[verb]} danger={verb === "reject"} submit={submit}>
            {context}
            <Field label={t.workflows.comment} name="comment" />
          </FormDialog>
        }
      />
    );
  });
}

export function RunActions({ run }: { run: Api["Run"] }) {
  const { id, state } = run;
  if (state === "succeeded") return null;
  if (isFinished(run)) return run.may_control && <RetryRun id={id} />;
  return (
    <>
      {run.may_control && (
        <PauseResumeButton paused={state === "paused"} send={(verb) => call(`post /v1/runs/{id}/${verb}`, { id })} />
      )}
      {run.may_cancel && <CancelRun id={id} name={titleOf(run)} />}
    </>
  );
}
