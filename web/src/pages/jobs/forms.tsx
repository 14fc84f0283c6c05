import { call, useIdempotencyKey } from "../../api/client";
import { assertNameUnused } from "../../api/assertNameUnused";
import type { Api } from "../../api/types";
import { navigate, link, route } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, NumberField, TextArea } from "../../ui/fields";
import { ItemFields, readItemFields } from "../../ui/itemForm";
import { readEditedPayload, PayloadField } from "../../ui/payload";

export function QueueForm({ queue }: { queue?: Api["Queue"] }) {
  const original = queue?.settings;
  async function submit(values: FormValues) {
    const name = values.raw("name").trim();
    if (!queue) await assertNameUnused(name, call("get /v1/queues/{name}", { name }));
    const put = (settings: Api["QueueSettings"]) => call("put /v1/queues/{name}", { name }, settings);
    await put({
      lease: values.text("lease"),
      keep: values.text("keep"),
      // An omitted setting is unchanged, so an empty limit is sent as 0.
      rate_limit: values.number("rate_limit") ?? 0,
      rate_period: values.text("rate_period"),
      max_length: values.number("max_length") ?? 0,
      concurrency_per_key: values.number("concurrency_per_key") ?? 0,
    });
    if (!original) return t.saved;
    // Restore only the form's fields. For example, `dead_letters` is returned without credentials.
    const { lease, keep, rate_limit, rate_period, max_length, concurrency_per_key } = original;
    const undo = () => put({ lease, keep, rate_limit, rate_period, max_length, concurrency_per_key });
    return { text: t.saved, undo };
  }
  return (
    <FormDialog title={queue ? t.edit : t.createQueue} submit={submit}>
      <Field label={t.name} name="name" initial={queue?.name} readOnly={Boolean(queue)} required />
      <div className="fields">
        <Field
          label={t.jobs.lease}
          name="lease"
          initial={original?.lease}
          required={Boolean(queue)}
          hint={t.durationHint}
        />
        <Field label={t.jobs.retention} name="keep" initial={original?.keep} required={Boolean(queue)} />
        <NumberField label={t.rateLimit} name="rate_limit" initial={original?.rate_limit || ""} hint={t.noLimitHint} />
        <Field label={t.ratePeriod} name="rate_period" initial={original?.rate_period} required={Boolean(queue)} />
        <NumberField label={t.jobs.pendingJobsMax} name="max_length" initial={original?.max_length || ""} />
        <NumberField
          label={t.jobs.runningPerKeyMax}
          name="concurrency_per_key"
          initial={original?.concurrency_per_key || ""}
        />
      </div>
    </FormDialog>
  );
}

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
