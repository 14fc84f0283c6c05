import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import type { Api } from "../../api/types";
import { figure } from "../../lib/format";
import { listLink, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { Loaded } from "../../ui/Loaded";
import { Empty, Page } from "../../ui/Page";
import { PAGE_ROWS, Pager } from "../../ui/Paged";
import { type Column, Table } from "../../ui/Table";
import { Time } from "../../ui/Time";
import { Confirm, Open, PauseOrResume } from "../../ui/buttons";
import { QueueForm } from "./forms";

const counted = (title: string, state: Api["JobState"]): Column<Api["Queue"]> => [
  title,
  ({ name, counts }) => <a href={listLink("jobs", { queue: name, state })}>{figure(counts[state])}</a>,
  1.7,
];

export function QueueList() {
  const may = useRights();
  // The API has no cursor here: a namespace has at most 1,000 queues.
  const query = useApi("get /v1/queues", {}, { every: 2000 });
  const { name = "", cursor = "" } = route.use().search;
  const rest: Api["Queue"][] = (query.data?.queues ?? [])
    .filter((queue) => queue.name.includes(name) && queue.name >= cursor)
    .sort((a, b) => (a.name < b.name ? -1 : 1));
  return (
    <Page title={t.queues} actions={may.operate && <Open primary label={t.createQueue} dialog={<QueueForm />} />}>
      <Filters filters={[{ name: "name", label: t.nameContains }]} />
      <Loaded query={query}>
        {() => (
          <Table
            key={name + cursor}
            label={t.queues}
            rows={rest.slice(0, PAGE_ROWS)}
            rowKey={(queue) => queue.name}
            columns={[
              [t.queue, ({ name }) => <a href={listLink("jobs", { queue: name })}>{name}</a>, 3],
              [t.state, (queue) => <Badge state={queue.settings.paused ? "paused" : "active"} />],
              counted(t.jobs.waiting, "waiting"),
              [t.jobs.oldest, (queue) => <Time brief at={queue.oldest} />],
              counted(t.jobs.running, "running"),
              counted(t.jobs.succeeded, "succeeded"),
              counted(t.jobs.failed, "failed"),
            ]}
            actions={may.operate && ((queue) => <Actions queue={queue} />)}
            empty={<Empty text={t.jobs.noQueues} command="boomtool job submit --shell 'uname -a'" />}
          />
        )}
      </Loaded>
      <Pager next={rest[PAGE_ROWS]?.name} />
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
      <PauseOrResume
        paused={Boolean(queue.settings.paused)}
        send={(verb) => call(`post /v1/queues/{name}/${verb}`, { name })}
      />
      <Open label={t.edit} dialog={<QueueForm queue={queue} />} />
      <Confirm danger label={t.jobs.purge} question={t.jobs.purgeQuestion(name, queue.counts.waiting)} run={purge} />
    </>
  );
}
