import { call } from "../../api/client";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { titleOf } from "../../ui/ItemLink";
import { TriggerTask } from "../../ui/TriggerTask";
import { ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { Field } from "../../ui/fields";

/** The fields that a schedule has too. */
type Task = Pick<Api["Task"], "id" | "name" | "key" | "client" | "state" | "schedule" | "every" | "timetable">;

export const isRecurring = (task: Task) => Boolean(task.every || task.timetable);

export function TaskActions({ task }: { task: Task }) {
  const { id } = task;
  const name = titleOf(task);
  if (!usePermissions().change(task.client)) return null;

  const retry = () => call("post /v1/tasks/{id}/retry", { id }).then(() => t.tasks.retried);
  if (isFinished(task))
    return (
      task.state === "failed" &&
      !task.schedule && <ConfirmButton label={t.retry} question={t.tasks.retryQuestion(name)} run={retry} />
    );

  async function cancel() {
    const { in_flight, attempt } = await call("post /v1/tasks/{id}/cancel", { id });
    return in_flight ? t.tasks.cancelledInFlight(attempt ?? 1) : t.tasks.cancelled;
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
      <DialogButton
        label={t.tasks.trigger}
        dialog={<TriggerTask title={t.tasks.trigger} id={id} name={name} isRecurring={isRecurring(task)} />}
      />
      <ConfirmButton danger label={t.cancel} question={t.tasks.cancelQuestion(name)} run={cancel} />
    </>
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
