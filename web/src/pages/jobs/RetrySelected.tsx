import { useState } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Meter } from "../../ui/Meter";

/** Once it has finished, the job of a step or of a parent job is retried only through its owner. */
export const isRetryable = ({ state, may_control, run, parent }: Api["Job"]) =>
  may_control && (state === "retrying" || ((state === "failed" || state === "cancelled") && !run && !parent));

/** Retries the jobs one by one, and calls `onRetried` after each success. */
export function RetrySelected({ ids, onRetried }: { ids: string[]; onRetried: (id: string) => void }) {
  // A second submission must not repeat the retries that succeeded.
  const [retried, setRetried] = useState<string[]>([]);
  async function submit() {
    const errors: Error[] = [];
    for (const id of ids.filter((id) => !retried.includes(id))) {
      try {
        await call("post /v1/jobs/{id}/retry", { id });
        setRetried((earlier) => [...earlier, id]);
        onRetried(id);
      } catch (error) {
        errors.push(error as Error);
      }
    }
    const summary = t.bulk.retried(ids.length - errors.length, errors.length, "job");
    if (errors[0]) throw new Error(`${summary} ${t.bulk.firstError(errors[0].message)}`);
    return summary;
  }
  return (
    <FormDialog title={t.retry} submit={submit}>
      <p role="status" className="notice warn">
        {t.bulk.count("retry", ids.length, "job")} {t.bulk.noUndo}
      </p>
      {retried.length > 0 && <Meter value={retried.length} max={ids.length} />}
    </FormDialog>
  );
}
