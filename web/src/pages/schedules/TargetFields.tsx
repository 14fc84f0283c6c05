import { useState } from "react";
import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { CallbackFields, readCallback } from "../../ui/callback";
import { Field, Select, TextArea } from "../../ui/fields";
import { PayloadField, readPayload } from "../../ui/payload";

const commandText = (job?: Api["JobTemplate"] | null) => [job?.command ?? []].flat().join(" ");

/** Form fields for a schedule's callback, job or workflow. */
export function TargetFields({ schedule }: { schedule?: Api["Schedule"] }) {
  const { callback, job, workflow } = schedule ?? {};
  const [target, setTarget] = useState(job ? "job" : workflow ? "workflow" : "callback");
  return (
    <>
      <div onChange={({ target }) => target instanceof HTMLSelectElement && setTarget(target.value)}>
        <Select label={t.target} name="target" options={["callback", "job", "workflow"]} initial={target} />
      </div>
      {target === "callback" && (
        <>
          <CallbackFields callback={callback} hint={t.callbackHint} required />
          {callback && <p className="notice warn">{t.schedules.reenterSecrets}</p>}
          <PayloadField source={schedule} />
        </>
      )}
      {target === "job" && (
        <>
          <div className="fields">
            <Field label={t.queue} name="job.queue" initial={job?.queue ?? "default"} />
            <Field label={t.jobs.handler} name="job.handler" initial={job?.handler} />
          </div>
          <TextArea
            label={t.jobs.command}
            name="job.command"
            rows={2}
            initial={commandText(job)}
            hint={t.jobs.commandHint}
          />
          <PayloadField source={job ?? undefined} />
        </>
      )}
      {target === "workflow" && (
        <>
          <Field label={t.workflow} name="workflow.name" initial={workflow?.name} required />
          <TextArea
            label={t.workflows.input}
            name="input"
            initial={JSON.stringify(workflow?.input, null, 2)}
            hint={t.workflows.json}
          />
        </>
      )}
    </>
  );
}

/** Reads `TargetFields`, preserving the settings of `schedule` that have no field. */
export function readTarget(values: FormValues, schedule?: Api["Schedule"]): Api["NewSchedule"] {
  const target = values.raw("target");
  if (target === "workflow")
    return { workflow: { name: values.raw("workflow.name").trim(), input: values.json("input") } };
  if (target === "callback")
    return {
      callback: readCallback(values, schedule?.callback),
      ...readPayload(values, schedule),
      correlation_id: schedule?.correlation_id,
    };
  const job = schedule?.job ?? undefined;
  return {
    job: {
      ...job,
      queue: values.text("job.queue"),
      handler: values.text("job.handler"),
      // An unchanged list of arguments must not become a shell command.
      command: values.raw("job.command") === commandText(job) ? job?.command : values.text("job.command"),
      payload: undefined,
      ...readPayload(values, job),
    },
  };
}
