import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { formatNumber } from "../../lib/format";
import { listLink, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { QueryView } from "../../ui/QueryView";
import { EmptyState, Page } from "../../ui/Page";
import { PAGE_SIZE, Pager } from "../../ui/PagedTable";
import { type Column, Table } from "../../ui/Table";
import { Time } from "../../ui/Time";
import { ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { QueueForm } from "./forms";

const countColumn = (title: string, count: keyof Api["QueueCounts"], state: string = count): Column<Api["Queue"]> => [
  title,
  ({ name, counts }) => <a href={listLink("jobs", { queue: name, state })}>{formatNumber(counts[count])}</a>,
  1.7,
];

export const QUEUE_COLUMNS: Column<Api["Queue"]>[] = [
  [t.queue, ({ name }) => <a href={listLink("jobs", { queue: name })}>{name}</a>, 3],
  [t.state, (queue) => <Badge state={queue.settings.paused ? "paused" : "active"} />],
  countColumn(t.jobs.pending, "pending", "unfinished"),
  [t.jobs.oldest, (queue) => <Time brief at={queue.oldest} />],
  countColumn(t.jobs.running, "running"),
  countColumn(t.jobs.succeeded, "succeeded"),
  countColumn(t.failed, "failed"),
];

export function QueueList() {
  const can = usePermissions();
  // This endpoint has no cursor (a namespace has at most 1,000 queues), so paginate locally.
  const query = useApi("get /v1/queues", {}, { pollMs: 2000 });
  const { name = "", cursor = "" } = route.use().search;
  const remaining: Api["Queue"][] = (query.data?.queues ?? [])
    .filter((queue) => queue.name.includes(name) && queue.name >= cursor)
    .sort((a, b) => (a.name < b.name ? -1 : 1));
  return (
    <Page
      title={t.queues}
      actions={can.operate && <DialogButton primary label={t.createQueue} dialog={<QueueForm />} />}
    >
      <Filters filters={[{ name: "name", label: t.nameContains }]} />
      <QueryView query={query}>
        {() => (
          <Table
            key={name + cursor}
            label={t.queues}
            rows={remaining.slice(0, PAGE_SIZE)}
            rowKey={(queue) => queue.name}
            columns={QUEUE_COLUMNS}
            actions={can.operate && ((queue) => <Actions queue={queue} />)}
            empty={<EmptyState text={t.jobs.noQueues} command="boomtool job create --shell 'uname -a'" />}
          />
        )}
      </QueryView>
      <Pager next={remaining[PAGE_SIZE]?.name} />
    </Page>
  );
}

function Actions({ queue }: { queue: Api["Queue"] }) {
  const { name } = queue;
  async function purge() {
    const { purged, more } = await call("post /v1/queues/{name}/purge", { name });
    return t.jobs.purged(purged, more);
  }
  return (
    <>
      <PauseResumeButton
        paused={Boolean(queue.settings.paused)}
        send={(verb) => call(`post /v1/queues/{name}/${verb}`, { name })}
      />
      <DialogButton label={t.edit} dialog={<QueueForm queue={queue} />} />
      <ConfirmButton danger label={t.purge} question={t.jobs.purgeQuestion(name, queue.counts.pending)} run={purge} />
    </>
  );
}
