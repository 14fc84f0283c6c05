import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../../api/client";
import type { AnswerOf } from "../../api/types";
import { t } from "../../texts";
import { closeDialog, Dialog } from "../../ui/Dialog";
import { Failure } from "../../ui/Loaded";
import { Meter } from "../../ui/Meter";
import { Facts } from "../../ui/Page";

type Verdict = AnswerOf<"post /v1/groups/{id}/verify">;

const TRIES = 5;
const PAUSE_MS = 500;

/** Asks again if no replica was looked at, as happens whenever the group's leader is just changing. */
async function verify(id: number, signal: AbortSignal): Promise<Verdict> {
  for (let tries = 1; ; tries++) {
    const verdict = await call("post /v1/groups/{id}/verify", { id }, undefined, { signal });
    if (!verdict.failed || tries === TRIES) return verdict;
    await new Promise((resolve) => setTimeout(resolve, tries * PAUSE_MS));
  }
}

/** Compares the replicas of groups, one group at a time, for as long as it is open. */
export function Verify({ ids }: { ids: number[] }) {
  const [verdicts, setVerdicts] = useState<Verdict[]>([]);
  const { error, isPending } = useQuery({
    queryKey: ["verify", ids],
    staleTime: "static",
    gcTime: 0,
    async queryFn({ signal }) {
      const done: Verdict[] = [];
      for (const id of ids) {
        done.push(await verify(id, signal));
        setVerdicts([...done]);
      }
      return done;
    },
  });
  const wrong = verdicts.filter((verdict) => !verdict.agree);
  return (
    <Dialog title={t.cluster.verify}>
      <div className="stack" aria-busy={isPending}>
        <Meter value={verdicts.length} max={ids.length} />
        {wrong.map(({ group, failed, replicas }) => (
          <div key={group} role="alert" className="notice bad">
            <strong>{t.cluster.disagree(group)}</strong>
            <p>{failed}</p>
            <Facts
              facts={replicas.map((replica) => [
                t.cluster.nodeNamed(replica.node),
                replica.failed || t.cluster.digest(replica.rows, replica.digest),
              ])}
            />
          </div>
        ))}
        {verdicts.length === ids.length && wrong.length === 0 && (
          <p role="status" className="notice good">
            {t.cluster.allReplicasAgree}
          </p>
        )}
        <Failure error={error} />
        <button onClick={closeDialog}>{t.close}</button>
      </div>
    </Dialog>
  );
}
