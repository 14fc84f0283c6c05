import { call, useIdempotencyKey } from "../api/client";
import { t } from "../texts";
import { FormDialog } from "./FormDialog";

interface Props {
  title: string;
  id: string;
  name: string;
  isRecurring?: boolean;
}

export function TriggerTask({ title, id, name, isRecurring }: Props) {
  const idempotency = useIdempotencyKey();
  const submit = () => call("post /v1/tasks/{id}/trigger", { id }, undefined, idempotency).then(() => t.tasks.dueNow);
  return (
    <FormDialog title={title} submit={submit}>
      <p>{isRecurring ? t.tasks.triggerExtra(name) : t.tasks.triggerEarly(name)}</p>
    </FormDialog>
  );
}
