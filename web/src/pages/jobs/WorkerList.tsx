import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import type { Api } from "../../api/types";
import { byteSize, figure } from "../../lib/format";
import { listLink } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Meter } from "../../ui/Meter";
import { Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Time } from "../../ui/Time";
import { Act, Confirm } from "../../ui/buttons";

export function WorkerList() {
  const may = useRights();
  const query = useApi("get /v1/workers", usePaging(), { every: 2000 });
  return (
    <Page title={t.workers}>
      <Paged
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
          [t.state, (worker) => <Badge state={worker.state} />],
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
            ({ load }) => t.jobs.loadOf(figure((load.cpu_millis ?? 0) / 1000), byteSize(load.memory_bytes ?? 0)),
            3,
          ],
          [t.queues, (worker) => worker.profile.queues?.join(", "), 1.8],
          [t.jobs.lastPoll, (worker) => <Time brief at={worker.last_poll} />],
          [t.jobs.lastBeat, (worker) => <Time brief at={worker.last_beat} />],
        ]}
        actions={may.operate && ((worker) => <Actions worker={worker} />)}
        empty={<Empty text={t.jobs.noWorkers} command="boomerang-worker --allow-shell" />}
      />
    </Page>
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
          <Act label={t.resume} run={resume} />
        ) : (
          <Act label={t.drain} run={async () => ({ text: await drain(false), undo: resume })} />
        )}
        <Confirm danger label={t.jobs.shutDown} question={t.jobs.shutDownQuestion(id)} run={() => drain(true)} />
      </>
    )
  );
}
