import { call, useIdempotencyKey } from "../../api/client";
import { navigate, link, route } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, NumberField, TextArea } from "../../ui/fields";
import { ItemFields, readItemFields } from "../../ui/itemForm";
import { readEditedPayload, PayloadField } from "../../ui/payload";

export function CreateJob() {
  const idempotency = useIdempotencyKey();
  async function submit(values: FormValues) {
    const created = await call(
      "post /v1/jobs",
      {},
      {
        ...readItemFields(values),
        queue: values.text("queue"),
        command: values.text("command"),
        handler: values.text("handler"),
        priority: values.number("priority"),
        ...readEditedPayload(values),
      },
      idempotency,
    );
    navigate(link("jobs", created.id));
    return t.createdItem("job", created);
  }
  return (
    <FormDialog title={t.createJob} submit={submit}>
      <TextArea label={t.jobs.command} name="command" rows={2} hint={t.jobs.commandHint} />
      <div className="fields">
        <Field label={t.jobs.handler} name="handler" />
        <Field label={t.queue} name="queue" initial={route.get().search.queue ?? "default"} />
      </div>
      <PayloadField />
      <ItemFields />
      <NumberField label={t.jobs.priority} name="priority" />
    </FormDialog>
  );
}
