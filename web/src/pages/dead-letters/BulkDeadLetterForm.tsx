import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../../api/client";
import type { Api, ParamsOf } from "../../api/types";
import { millis } from "../../lib/time";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { QueryView } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";

export type DeadLetterFilter = NonNullable<ParamsOf<"get /v1/dead-letters">>;

type PageAction = (filter: Api["DeadLetterFilter"]) => Promise<{ count: number; next?: string | null }>;

const replay =
  (dry_run: boolean, signal?: AbortSignal, onKept?: (error: string) => void): PageAction =>
  async (filter) => {
    const { replayed, next } = await call("post /v1/dead-letters/replay", {}, { filter, dry_run }, { signal });
    replayed.forEach(({ error }) => error && onKept?.(error));
    return { count: replayed.filter(({ task, job }) => dry_run || task || job).length, next };
  };

const purgePage: PageAction = async (filter) => {
  const { purged, next } = await call("post /v1/dead-letters/purge", {}, { filter });
  return { count: purged, next };
};

async function applyToAllPages(filter: DeadLetterFilter, action: PageAction, onProgress?: (count: number) => void) {
  let total = 0;
  let cursor: string | null | undefined;
  do {
    const { count, next } = await action({ ...filter, cursor, limit: 1000 });
    total += count;
    cursor = next;
    onProgress?.(total);
  } while (cursor);
  return total;
}

/** Replays or purges all dead letters that match the filter, after counting them in a dry run. */
export function BulkDeadLetterForm({ filter: listFilter, purge }: { filter: DeadLetterFilter; purge?: boolean }) {
  // Cap `failed_before` at the current time. The dry run does not count later dead letters, and a
  // replayed item that fails again must not be replayed in an endless loop.
  const [filter] = useState(() => ({
    ...listFilter,
    failed_before:
      listFilter.failed_before && millis(listFilter.failed_before) < Date.now()
        ? listFilter.failed_before
        : new Date().toISOString(),
  }));
  const [processed, setProcessed] = useState(0);
  const count = useQuery({
    queryKey: ["dead-letters", filter],
    queryFn: ({ signal }) => applyToAllPages(filter, replay(true, signal)),
    staleTime: "static",
    gcTime: 0,
  });
  async function submit() {
    if (purge) return t.deadLetters.purged(await applyToAllPages(filter, purgePage, setProcessed));
    const errors: string[] = [];
    const replayPage = replay(false, undefined, (error) => errors.push(error));
    const summary = t.deadLetters.replayed(await applyToAllPages(filter, replayPage, setProcessed));
    if (errors[0]) throw new Error(`${summary} ${t.deadLetters.kept(errors.length, errors[0])}`);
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
