import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { millis } from "../../lib/time";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Loaded } from "../../ui/Loaded";
import { Meter } from "../../ui/Meter";

export type LetterFilter = Record<string, string | undefined>;

type Step = (filter: Api["Filtered"]) => Promise<{ count: number; next?: string | null }>;

const replay =
  (dry_run: boolean, signal?: AbortSignal): Step =>
  async (filter) => {
    const { replayed, next } = await call("post /v1/dead-letters/replay", {}, { filter, dry_run }, { signal });
    return { count: replayed.filter((letter) => dry_run || letter.task).length, next };
  };

const purge: Step = async (filter) => {
  const { purged, next } = await call("post /v1/dead-letters/purge", {}, { filter });
  return { count: purged, next };
};

async function throughPages(filter: LetterFilter, step: Step, onProgress?: (count: number) => void) {
  let total = 0;
  let cursor: string | null | undefined;
  do {
    const { count, next } = await step({ ...filter, cursor, limit: 1000 });
    total += count;
    cursor = next;
    onProgress?.(total);
  } while (cursor);
  return total;
}

/** Replays or discards all that match, after a dry run. */
export function AllLetters({ filter: shown, discard }: { filter: LetterFilter; discard?: boolean }) {
  // What dies from now on was not counted, and a letter that dies again must not be replayed for ever.
  const [filter] = useState(() => ({
    ...shown,
    died_before:
      shown.died_before && millis(shown.died_before) < Date.now() ? shown.died_before : new Date().toISOString(),
  }));
  const [done, setDone] = useState(0);
  const count = useQuery({
    queryKey: ["letters", filter],
    queryFn: ({ signal }) => throughPages(filter, replay(true, signal)),
    staleTime: "static",
    gcTime: 0,
  });
  const submit = async () =>
    discard
      ? t.letters.discarded(await throughPages(filter, purge, setDone))
      : t.letters.replayed(await throughPages(filter, replay(false), setDone));
  return (
    <FormDialog
      title={discard ? t.letters.discardAll : t.letters.replayAll}
      danger={discard}
      disabled={!count.data}
      submit={submit}
    >
      <Loaded query={count}>
        {(found) => (
          <p role="status" className="notice warn">
            {t.letters.dryRun(found)} {discard ? t.letters.discardHint : t.letters.replayHint}
          </p>
        )}
      </Loaded>
      {done > 0 && <Meter value={done} max={count.data} />}
    </FormDialog>
  );
}
