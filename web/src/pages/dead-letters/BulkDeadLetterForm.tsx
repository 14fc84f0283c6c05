import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call, useIdempotencyKey } from "../../api/client";
import type { ParamsOf } from "../../api/types";
import { millis } from "../../lib/time";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { QueryView } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";
import { waitForEnd } from "../bulk/BulkForm";

export type DeadLetterFilter = NonNullable<ParamsOf<"get /v1/dead-letters">>;

/** Replays or purges all dead letters that match the filter, after counting them in a dry run. */
export function BulkDeadLetterForm({ filter: listFilter, purge }: { filter: DeadLetterFilter; purge?: boolean }) {
  // Cap `failed_before` at the current time, because the dry run does not count later dead letters.
  const [filter] = useState(() => ({
    ...listFilter,
    failed_before:
      listFilter.failed_before && millis(listFilter.failed_before) < Date.now()
        ? listFilter.failed_before
        : new Date().toISOString(),
  }));
  const [processed, setProcessed] = useState(0);
  const idempotency = useIdempotencyKey();
  const operation = purge ? "post /v1/dead-letters/purge" : "post /v1/dead-letters/replay";
  const count = useQuery({
    queryKey: [operation, filter],
    queryFn: async ({ signal }) =>
      (await waitForEnd(await call(operation, {}, { filter, dry_run: true }), signal)).found,
    staleTime: "static",
    gcTime: 0,
  });
  async function submit() {
    const started = await call(operation, {}, { filter }, idempotency);
    const { done, rejected } = await waitForEnd(started, undefined, setProcessed);
    const summary = purge ? t.deadLetters.purged(done) : t.deadLetters.replayed(done);
    if (rejected) throw new Error(`${summary} ${t.deadLetters.kept(rejected)}`);
    return summary;
  }
  return (
    <FormDialog
      title={purge ? t.deadLetters.purgeAll : t.deadLetters.replayAll}
      danger={purge}
      disabled={!count.data}
      submit={submit}
    >
      <QueryView query={count}>
        {(found) => (
          <p role="status" className="notice warn">
            {t.deadLetters.dryRun(found)} {purge ? t.deadLetters.purgeHint : t.deadLetters.replayHint}
          </p>
        )}
      </QueryView>
      {processed > 0 && <Meter value={processed} max={count.data} />}
    </FormDialog>
  );
}
