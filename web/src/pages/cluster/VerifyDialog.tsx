import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../../api/client";
import type { ResponseOf } from "../../api/types";
import { t } from "../../texts";
import { closeDialog, Dialog } from "../../ui/Dialog";
import { ErrorNotice } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";
import { DetailList } from "../../ui/Page";
import { shardName } from "./shardName";

type Verdict = ResponseOf<"post /v1/groups/{shard}/verify">;

const ATTEMPTS_MAX = 5;
const BACKOFF_STEP_MS = 500;

/** Retries if the comparison could not start, which happens during a leader change. */
async function verifyRange(shard: string, cursor: string | undefined, signal: AbortSignal): Promise<Verdict> {
  for (let attempt = 1; ; attempt++) {
    const verdict = await call("post /v1/groups/{shard}/verify", { shard, cursor }, undefined, { signal });
    if (!verdict.failed || attempt === ATTEMPTS_MAX) return verdict;
    await new Promise((resolve) => setTimeout(resolve, attempt * BACKOFF_STEP_MS));
  }
}

/** Returns the verdict on the last range, or on the first that the replicas do not agree on. */
async function verify(shard: string, signal: AbortSignal): Promise<Verdict> {
  let verdict = await verifyRange(shard, undefined, signal);
  while (verdict.next) verdict = await verifyRange(shard, verdict.next, signal);
  return verdict;
}

/** Compares the replicas of each shard, one shard at a time. Closing the dialog stops it. */
export function VerifyDialog({ shards }: { shards: string[] }) {
  const [verdicts, setVerdicts] = useState<Verdict[]>([]);
  const { error, isPending } = useQuery({
    queryKey: ["verify", shards],
    staleTime: "static",
    gcTime: 0,
    async queryFn({ signal }) {
      const results: Verdict[] = [];
      for (const shard of shards) {
        results.push(await verify(shard, signal));
        setVerdicts([...results]);
      }
      return results;
    },
  });
  const unverified = verdicts.filter((verdict) => !verdict.agree);
  return (
    <Dialog title={t.cluster.verify}>
      <div className="stack" aria-busy={isPending}>
        <Meter value={verdicts.length} max={shards.length} />
        {unverified.map(({ shard, failed, replicas }) => (
          <div key={shardName({ shard })} role="alert" className="notice bad">
            <strong>{t.cluster.notVerified(shardName({ shard }))}</strong>
            <p>{failed}</p>
            <DetailList
              items={replicas.map((replica) => [
                t.cluster.nodeName(replica.node),
                replica.failed || t.cluster.digest(replica.rows, replica.digest),
              ])}
            />
          </div>
        ))}
        {verdicts.length === shards.length && unverified.length === 0 && (
          <p role="status" className="notice good">
            {t.cluster.allReplicasAgree}
          </p>
        )}
        <ErrorNotice error={error} />
        <button onClick={closeDialog}>{t.close}</button>
      </div>
    </Dialog>
  );
}
