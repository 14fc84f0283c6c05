import { call } from "../api/client";
import { FormValues } from "../lib/formValues";
import { t } from "../texts";
import { FormDialog } from "./FormDialog";
import { Field, TextArea } from "./fields";

export function SendSignal({ resource, id, signal }: { resource: "jobs" | "runs"; id: string; signal?: string }) {
  const submit = async (values: FormValues) =>
    call(
      `post /v1/${resource}/{id}/signals/{signal}`,
      { id, signal: values.raw("signal") },
      { payload: values.json("payload") },
    ).then(() => t.workflows.signalSent);
  return (
    <FormDialog title={t.workflows.sendSignal} submit={submit}>
      <Field label={t.workflows.signal} name="signal" initial={signal} required />
      <TextArea label={t.payload} name="payload" hint={t.workflows.json} />
    </FormDialog>
  );
}
