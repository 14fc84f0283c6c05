import type { ReactNode } from "react";
import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { formatBytes, formatNumber } from "../../lib/format";
import { listLink } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Meter } from "../../ui/Meter";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { ActionButton, ConfirmButton } from "../../ui/buttons";

export function WorkerList() {
  return (
    <Page title={t.workers}>
      <WorkerTable empty={<EmptyState text={t.jobs.noWorkers} command="boomerang-worker --allow-shell" />} />
    </Page>
  );
}

/** All workers, or those that poll `queue`. */
export function WorkerTable({ queue, empty }: { queue?: string; empty: ReactNode }) {
  const can = usePermissions();
  const query = useApi("get /v1/workers", { queue, ...usePaging() }, { pollMs: 2000 });
  return (
    <PagedTable
      label={t.workers}
      query={query}
      rows={(page) => page.workers}
      rowKey={(worker) => worker.id}
      columns={[
        [
          t.jobs.worker,
          ({ id, profile }) => (
            <a title={profile.host} href={listLink("jobs", { worker_id: id })}>
              {id}
            </a>
          ),
          2.3,
        ],
        [t.state, (worker) => <Badge state={worker.state} />, 1.8],
        [t.version, (worker) => worker.profile.version, 1.4],
        [
          t.jobs.running,
          ({ id, load, profile }) => (
            <a href={listLink("jobs", { worker_id: id, state: "running" })}>
              <Meter value={load.jobs?.length ?? 0} max={profile.slots} />
            </a>
          ),
          2.4,
        ],
        [
          t.jobs.load,
          ({ load }) => t.jobs.loadOf(formatNumber((load.cpu_millis ?? 0) / 1000), formatBytes(load.memory_bytes ?? 0)),
          2.9,
        ],
        [t.queues, (worker) => worker.profile.queues?.join(", "), 1.8],
        [t.jobs.lastPoll, (worker) => <Time brief at={worker.last_poll} />, 1.8],
        [t.jobs.lastHeartbeat, (worker) => <Time brief at={worker.last_heartbeat} />],
      ]}
      actionsWidth={2.7}
      actions={can.operate && ((worker) => <Actions worker={worker} />)}
      empty={empty}
    />
  );
}

function Actions({ worker: { id, state } }: { worker: Api["Worker"] }) {
  const resume = () => call("post /v1/workers/{id}/resume", { id }).then(() => t.resumed);
  const drain = (terminate: boolean) =>
    call("post /v1/workers/{id}/drain", { id, terminate }).then(() => t.jobs.draining);
  return (
    state !== "dead" && (
      <>
        {state === "draining" ? (
          <ActionButton label={t.resume} run={resume} />
        ) : (
          <ActionButton label={t.drain} run={async () => ({ text: await drain(false), undo: resume })} />
        )}
        <ConfirmButton danger label={t.jobs.shutDown} question={t.jobs.shutDownQuestion(id)} run={() => drain(true)} />
      </>
    )
  );
}
