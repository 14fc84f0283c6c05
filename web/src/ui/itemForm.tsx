import { call } from "../api/client";
import type { Api } from "../api/types";
import { viewerZone } from "../lib/clock";
import { FormValues } from "../lib/formValues";
import { t } from "../texts";
import { FormDialog } from "./FormDialog";
import { DialogButton } from "./buttons";
import { Field, Select, TimeField } from "./fields";

/** The fields that every new task, job and run has. */
export function ItemFields({ delay }: { delay?: string }) {
  return (
    <div className="fields">
      <Field label={t.name} name="name" />
      <Field label={t.labels} name="labels" placeholder={t.labelExample} />
      <DueFields delay={delay} />
      <Field label={t.key} name="key" hint={t.keyHint} />
      <Select label={t.onConflict} name="on_conflict" options={["keep", "replace", "reject"]} hint={t.onConflictHint} />
    </div>
  );
}

export function readItemFields(values: FormValues) {
  const key = values.text("key");
  return {
    name: values.text("name"),
    labels: values.labels("labels"),
    ...readDue(values),
    key,
    on_conflict: key ? values.choice<Api["OnConflict"]>("on_conflict") : undefined,
  };
}

function DueFields({ delay }: { delay?: string }) {
  return (
    <>
      <Field label={t.delay} name="delay" initial={delay} hint={t.durationHint} />
      <TimeField label={t.orDueAt} name="due" hint={viewerZone.use()} />
    </>
  );
}

function readDue(values: FormValues) {
  const due = values.timestamp("due");
  return { due, delay: due ? undefined : values.text("delay") };
}

export function RescheduleButton({ resource, id }: { resource: "jobs" | "runs"; id: string }) {
  const submit = async (values: FormValues) =>
    call(`patch /v1/${resource}/{id}`, { id }, readDue(values)).then(() => t.saved);
  return (
    <DialogButton
      label={t.reschedule}
      dialog={
        <FormDialog title={t.reschedule} submit={submit}>
          <div className="fields">
            <DueFields delay="1h" />
          </div>
        </FormDialog>
      }
    />
  );
}
