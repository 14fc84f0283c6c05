import { call, useIdempotencyKey } from "../../api/client";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { navigate, link } from "../../lib/route";
import { wallTime } from "../../lib/time";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { callbackChanged, CallbackFields, callbackUrl, readCallback } from "../../ui/callback";
import { TimeField } from "../../ui/fields";
import { ItemFields, readItemFields } from "../../ui/itemForm";
import { PayloadField, readEditedPayload } from "../../ui/payload";
import { FailureFields, readFailureFields } from "./FailureFields";

export function CreateTask() {
  const idempotency = useIdempotencyKey();
  async function submit(values: FormValues) {
    const task = {
      ...readItemFields(values),
      callback: readCallback(values),
      ...readEditedPayload(values),
      ...readFailureFields(values),
    };
    const created = await call("post /v1/tasks", {}, task, idempotency);
    const { id } = created;
    navigate(link("tasks", id));
    const text = t.createdItem("task", created);
    // Cancelling would not restore the task that had the key.
    return created.duplicate || created.replaced
      ? text
      : { text, undo: () => call("post /v1/tasks/{id}/cancel", { id }) };
  }
  return (
    <FormDialog title={t.createTask} submit={submit}>
      <ItemFields delay="1m" />
      <CallbackFields hint={`${t.callbackHint} ${t.tasks.defaultCallbackHint}`} />
      <PayloadField />
      <FailureFields />
    </FormDialog>
  );
}

/** Sends only the changed fields, with If-Match so that a concurrent edit is not overwritten. */
export function EditTask({ task }: { task: Api["Task"] }) {
  const zone = viewerZone.use();
  const canEditContent = usePermissions().editContent(task.client);
  const patch = (change: Api["TaskUpdate"], version: number) =>
    call("patch /v1/tasks/{id}", { id: task.id }, change, { headers: { "If-Match": `"v${version}"` } });

  async function submit(values: FormValues) {
    const change = {
      due: values.timestamp("due"),
      callback: callbackChanged(values, task.callback) ? readCallback(values, task.callback) : undefined,
      ...readEditedPayload(values, task),
      ...readFailureFields(values, task),
    };
    // The field is less precise than the stored time, so compare what it displays.
    if (change.due && task.due && wallTime(change.due, zone) === wallTime(task.due, zone)) change.due = undefined;
    // An omitted field is unchanged, so only an empty string removes the URL.
    const deadLetters = change.dead_letters ?? "";
    change.dead_letters = canEditContent && deadLetters !== (task.dead_letters ?? "") ? deadLetters : undefined;
    if (change.retry?.attempts === task.retry?.attempts) change.retry = undefined;
    if (Object.values(change).every((value) => value === undefined)) return t.tasks.noChanges;
    const { version } = await patch(change, task.version);
    // No undo here: the credentials in the previous URLs and headers are unknown, and a retry
    // policy cannot be removed.
    if (change.callback || change.dead_letters !== undefined || (change.retry && !task.retry)) return t.saved;
    const { payload, payload_base64, content_type } = task;
    const previous = {
      due: change.due && task.due,
      retry: change.retry && task.retry,
      ...("payload_base64" in change && { payload, payload_base64, content_type }),
    };
    return { text: t.saved, undo: () => patch(previous, version) };
  }
  return (
    <FormDialog title={t.edit} submit={submit}>
      {!task.timetable && <TimeField label={t.due} name="due" initial={task.due} hint={zone} />}
      {canEditContent && !task.job && (
        <>
          {/* An update can replace a callback or a retry policy, but cannot remove it. */}
          <CallbackFields
            callback={task.callback}
            hint={t.tasks.reenterSecret}
            required={Boolean(callbackUrl(task.callback))}
          />
          <PayloadField source={task} />
        </>
      )}
      <FailureFields of={task} attemptsRequired={Boolean(task.retry)} copies={canEditContent} />
    </FormDialog>
  );
}

export function Backfill({ id }: { id: string }) {
  async function submit(values: FormValues) {
    const { occurrences } = await call(
      "post /v1/tasks/{id}/backfill",
      { id },
      { from: values.timestamp("from")!, until: values.timestamp("until")! },
    );
    return t.tasks.backfilled(occurrences);
  }
  return (
    <FormDialog title={t.tasks.backfill} submit={submit}>
      <p>{t.tasks.backfillHint}</p>
      <div className="fields">
        <TimeField label={t.tasks.from} name="from" required />
        <TimeField label={t.tasks.until} name="until" initial={Date.now()} required />
      </div>
    </FormDialog>
  );
}
