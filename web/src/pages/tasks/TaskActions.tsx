import { ApiError, call, useOnce } from "../../api/client";
import { useRights } from "../../api/session";
import type { Api } from "../../api/types";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { closeDialog } from "../../ui/Dialog";
import { FormDialog } from "../../ui/FormDialog";
import { Confirm, Open, PauseOrResume } from "../../ui/buttons";
import { Field } from "../../ui/fields";

export const isRecurring = (task: Api["Task"]) => Boolean(task.every || task.timetable);

export function TaskActions({ task }: { task: Api["Task"] }) {
  const { id } = task;
  const name = task.name || id;
  if (!useRights().change(task.client)) return null;

  async function cancel() {
    try {
      await call("delete /v1/tasks/{id}", { id });
      return t.tasks.cancelled;
    } catch (error) {
      // The task has ended all the same: this is an answer, and nothing to try again.
      if (error instanceof ApiError && error.problem.code === "too_late") closeDialog();
      throw error;
    }
  }

  return (
    <>
      {task.schedule && task.state !== "paused" ? (
        <Open label={t.pause} dialog={<PauseWithNote id={id} />} />
      ) : (
        <PauseOrResume paused={task.state === "paused"} send={(verb) => call(`post /v1/tasks/{id}/${verb}`, { id })} />
      )}
      <Open label={t.tasks.runNow} dialog={<RunNow task={task} />} />
      <Confirm danger label={t.cancel} question={t.tasks.cancelQuestion(name)} run={cancel} />
    </>
  );
}

function RunNow({ task }: { task: Api["Task"] }) {
  const once = useOnce();
  const name = task.name || task.id;
  const submit = () =>
    call("post /v1/tasks/{id}/trigger", { id: task.id }, undefined, once).then(() => t.tasks.itIsDueNow);
  return (
    <FormDialog title={t.tasks.runNow} submit={submit}>
      <p>{isRecurring(task) ? t.tasks.runExtra(name) : t.tasks.runEarly(name)}</p>
    </FormDialog>
  );
}

function PauseWithNote({ id }: { id: string }) {
  async function submit(values: Values) {
    const answer = await call("post /v1/tasks/{id}/pause", { id, note: values.text("note") });
    return { text: t.paused(answer.attempt_out), undo: () => call("post /v1/tasks/{id}/resume", { id }) };
  }
  return (
    <FormDialog title={t.pause} submit={submit}>
      <Field label={t.note} name="note" hint={t.tasks.noteHint} />
    </FormDialog>
  );
}
