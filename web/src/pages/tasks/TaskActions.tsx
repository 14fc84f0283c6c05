import { ApiError, call, useIdempotencyKey } from "../../api/client";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { closeDialog } from "../../ui/Dialog";
import { FormDialog } from "../../ui/FormDialog";
import { ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { Field } from "../../ui/fields";

export const isRecurring = (task: Api["Task"]) => Boolean(task.every || task.timetable);

export function TaskActions({ task }: { task: Api["Task"] }) {
  const { id } = task;
  const name = task.name || id;
  if (!usePermissions().change(task.client)) return null;

  async function cancel() {
    try {
      await call("delete /v1/tasks/{id}", { id });
      return t.tasks.cancelled;
    } catch (error) {
      // `too_late` still cancels the task, so close the dialog instead of offering a retry.
      if (error instanceof ApiError && error.problem.code === "too_late") closeDialog();
      throw error;
    }
  }

  return (
    <>
      {task.schedule && task.state !== "paused" ? (
        <DialogButton label={t.pause} dialog={<PauseWithNote id={id} />} />
      ) : (
        <PauseResumeButton
          paused={task.state === "paused"}
          send={(verb) => call(`post /v1/tasks/{id}/${verb}`, { id })}
        />
      )}
      <DialogButton label={t.tasks.runNow} dialog={<RunNow task={task} />} />
      <ConfirmButton danger label={t.cancel} question={t.tasks.cancelQuestion(name)} run={cancel} />
    </>
  );
}

function RunNow({ task }: { task: Api["Task"] }) {
  const idempotency = useIdempotencyKey();
  const name = task.name || task.id;
  const submit = () =>
    call("post /v1/tasks/{id}/trigger", { id: task.id }, undefined, idempotency).then(() => t.tasks.dueNow);
  return (
    <FormDialog title={t.tasks.runNow} submit={submit}>
      <p>{isRecurring(task) ? t.tasks.runExtra(name) : t.tasks.runEarly(name)}</p>
    </FormDialog>
  );
}

function PauseWithNote({ id }: { id: string }) {
  async function submit(values: FormValues) {
    const response = await call("post /v1/tasks/{id}/pause", { id, note: values.text("note") });
    return { text: t.paused(response.attempt_in_flight), undo: () => call("post /v1/tasks/{id}/resume", { id }) };
  }
  return (
    <FormDialog title={t.pause} submit={submit}>
      <Field label={t.note} name="note" hint={t.tasks.noteHint} />
    </FormDialog>
  );
}
