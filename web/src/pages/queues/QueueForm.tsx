import { assertNameUnused } from "../../api/assertNameUnused";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import type { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, NumberField } from "../../ui/fields";

const LIMITS = [
  ["max_length", t.jobs.pendingJobsMax],
  ["concurrency", t.queuePage.runningMax],
  ["concurrency_per_key", t.jobs.runningPerKeyMax],
  ["rate_limit", t.rateLimit],
  ["rate_limit_per_key", t.queuePage.rateLimitPerKey],
] as const;

const DURATIONS = [
  ["rate_period", t.ratePeriod],
  ["lease", t.jobs.lease],
  ["keep", t.jobs.retention],
] as const;

/** Sends only the settings that it displays. The server keeps the others. */
export function QueueForm({ queue }: { queue?: Api["Queue"] }) {
  const original = queue?.settings;
  async function submit(values: FormValues) {
    const name = values.raw("name").trim();
    if (!queue) await assertNameUnused(name, call("get /v1/queues/{name}", { name }));
    const put = (settings: Api["QueueSettings"]) => call("put /v1/queues/{name}", { name }, settings);
    await put({
      // An omitted setting is unchanged, so an empty limit is sent as 0.
      ...Object.fromEntries(LIMITS.map(([field]) => [field, values.number(field) ?? 0])),
      ...Object.fromEntries(DURATIONS.map(([field]) => [field, values.text(field)])),
    });
    if (!original) return t.saved;
    // Restore only the form's fields. For example, `dead_letters` is returned without credentials.
    const undo = () => put(Object.fromEntries([...LIMITS, ...DURATIONS].map(([field]) => [field, original[field]])));
    return { text: t.saved, undo };
  }
  return (
    <FormDialog title={queue ? t.edit : t.createQueue} submit={submit}>
      <Field label={t.name} name="name" initial={queue?.name} readOnly={Boolean(queue)} required />
      <div className="fields">
        {LIMITS.map(([field, label]) => (
          <NumberField key={field} label={label} name={field} initial={original?.[field] || ""} hint={t.noLimitHint} />
        ))}
        {DURATIONS.map(([field, label]) => (
          <Field
            key={field}
            label={label}
            name={field}
            initial={original?.[field]}
            required={Boolean(queue)}
            hint={t.durationHint}
          />
        ))}
      </div>
    </FormDialog>
  );
}
