import { call, useOnce } from "../../api/client";
import { mustBeNew } from "../../api/mustBeNew";
import type { Api } from "../../api/types";
import { go, link, route } from "../../lib/route";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, NumberField, TextArea } from "../../ui/fields";
import { editedPayload, PayloadField } from "../../ui/payload";

export function QueueForm({ queue }: { queue?: Api["Queue"] }) {
  const before = queue?.settings;
  async function submit(values: Values) {
    const name = values.raw("name").trim();
    if (!queue) await mustBeNew(name, call("get /v1/queues/{name}", { name }));
    const put = (settings: Api["QueueSettings"]) => call("put /v1/queues/{name}", { name }, settings);
    await put({
      ...before,
      lease: values.text("lease"),
      keep: values.text("keep"),
      rate_limit: values.number("rate_limit"),
      rate_period: values.text("rate_period"),
      max_length: values.number("max_length"),
      concurrency_per_key: values.number("concurrency_per_key"),
    });
    return before ? { text: t.saved, undo: () => put(before) } : t.saved;
  }
  return (
    <FormDialog title={queue ? t.edit : t.createQueue} submit={submit}>
      <Field label={t.name} name="name" initial={queue?.name} readOnly={Boolean(queue)} required />
      <div className="fields">
        <Field label={t.jobs.lease} name="lease" initial={before?.lease} hint={t.spanHint} />
        <Field label={t.jobs.keepEndedJobs} name="keep" initial={before?.keep} />
        <NumberField label={t.jobs.rateLimit} name="rate_limit" initial={before?.rate_limit} hint={t.jobs.zeroHint} />
        <Field label={t.jobs.ratePeriod} name="rate_period" initial={before?.rate_period} />
        <NumberField label={t.jobs.mostWaitingJobs} name="max_length" initial={before?.max_length} />
        <NumberField
          label={t.jobs.mostRunningPerKey}
          name="concurrency_per_key"
          initial={before?.concurrency_per_key}
        />
      </div>
    </FormDialog>
  );
}

export function SubmitJob() {
  const once = useOnce();
  async function submit(values: Values) {
    const { id } = await call(
      "post /v1/jobs",
      {},
      {
        name: values.text("name"),
        queue: values.text("queue"),
        command: values.text("command"),
        handler: values.text("handler"),
        delay: values.text("delay"),
        priority: values.number("priority"),
        labels: values.labels("labels"),
        ...editedPayload(values),
      },
      once,
    );
    go(link("jobs", id ?? ""));
    return t.jobs.jobSubmitted;
  }
  return (
    <FormDialog title={t.submitJob} submit={submit}>
      <TextArea label={t.jobs.command} name="command" rows={2} hint={t.jobs.commandHint} />
      <div className="fields">
        <Field label={t.jobs.handler} name="handler" />
        <Field label={t.queue} name="queue" initial={route.get().search.queue ?? "default"} />
        <Field label={t.name} name="name" />
        <Field label={t.labels} name="labels" placeholder={t.labelExample} />
        <Field label={t.delay} name="delay" />
        <NumberField label={t.jobs.priority} name="priority" />
      </div>
      <PayloadField />
    </FormDialog>
  );
}
