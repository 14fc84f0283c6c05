import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { link, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { QueryView } from "../../ui/QueryView";
import { EmptyState, Page } from "../../ui/Page";
import { PAGE_SIZE, Pager } from "../../ui/PagedTable";
import { type Column, Table } from "../../ui/Table";
import { Time } from "../../ui/Time";
import { ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { QueueForm } from "./QueueForm";
import { countLink, formatCount, JOB_COUNTS, type JobCount, queueState } from "./counts";

const countColumn = (count: JobCount): Column<Api["Queue"]> => [
  count.title,
  (queue) => <a href={countLink(count, queue.name)}>{formatCount(count, [queue])}</a>,
  1.55,
];

export const QUEUE_COLUMNS: Column<Api["Queue"]>[] = [
  [t.queue, ({ name }) => <a href={link("queues", name)}>{name}</a>, 2.4],
  [t.state, (queue) => <Badge state={queueState(queue)} />, 2.1],
  countColumn(JOB_COUNTS.backlog),
  [t.jobs.oldest, (queue) => <Time brief at={queue.oldest} />, 1.9],
  countColumn(JOB_COUNTS.notDue),
  countColumn(JOB_COUNTS.running),
  countColumn(JOB_COUNTS.succeeded),
  countColumn(JOB_COUNTS.failed),
  [t.workers, (queue) => queue.workers, 1.4],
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
            actionsWidth={3}
            actions={can.operate && ((queue) => <QueueActions queue={queue} />)}
            empty={<EmptyState text={t.jobs.noQueues} command="boomtool job create --shell 'uname -a'" />}
          />
        )}
      </QueryView>
      <Pager next={remaining[PAGE_SIZE]?.name} />
    </Page>
  );
}

export function QueueActions({ queue }: { queue: Api["Queue"] }) {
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
