import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { useRights, useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { byteSize } from "../../lib/format";
import { listLink, route } from "../../lib/route";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Loaded } from "../../ui/Loaded";
import { Meter } from "../../ui/Meter";
import { Page } from "../../ui/Page";
import { PAGE_ROWS, Pager } from "../../ui/Paged";
import { Table } from "../../ui/Table";
import { Open } from "../../ui/buttons";
import { NumberField } from "../../ui/fields";

export function QuotaList() {
  const may = useRights();
  const query = useApi("get /v1/stats", { each: may.seeAll });
  // The API has no cursor here: it answers with at most 1,000 clients, by name.
  const { cursor = "" } = route.use().search;
  const rest = (query.data?.clients ?? []).filter((usage) => usage.client! >= cursor);
  return (
    <Page title={t.quotas}>
      <Loaded query={query}>
        {({ namespace, clients, client }) => (
          <Table
            key={cursor}
            label={t.quotas}
            rows={[...(namespace ? [namespace] : []), ...(clients?.length ? rest.slice(0, PAGE_ROWS) : [client])]}
            rowKey={(usage) => usage.client ?? ""}
            columns={[
              [t.client, (usage) => usage.client ?? <strong>{t.access.wholeNamespace}</strong>, 2.8],
              [
                t.tasksTitle,
                ({ client, tasks, quota }) => (
                  <a href={listLink("tasks", { client })}>
                    <Meter value={tasks} max={quota.tasks} />
                  </a>
                ),
                4,
              ],
              [
                t.access.payloads,
                (usage) => <Meter value={usage.payload_bytes} max={usage.quota.payload_bytes} format={byteSize} />,
                3.2,
              ],
              [
                t.deadLetters,
                ({ client, dead_letters, quota }) => (
                  <a href={listLink("dead-letters", { client })}>
                    <Meter value={dead_letters} max={quota.dead_letters} />
                  </a>
                ),
                2.6,
              ],
              [t.access.registrationsASecond, (usage) => usage.quota.registrations_per_second ?? t.access.noLimit, 3],
            ]}
            actions={
              may.administer &&
              ((usage) =>
                (usage.client || may.steer) && <Open label={t.access.setQuota} dialog={<QuotaForm usage={usage} />} />)
            }
          />
        )}
      </Loaded>
      <Pager next={rest[PAGE_ROWS]?.client} />
    </Page>
  );
}

const PARTS = [
  ["tasks", t.tasksTitle],
  ["payload_bytes", t.access.payloadBytes],
  ["dead_letters", t.deadLetters],
  ["registrations_per_second", t.access.registrationsASecond],
] as const;

function QuotaForm({ usage: { client, quota } }: { usage: Api["Usage"] }) {
  const { namespace } = useSession();
  const name = client ?? namespace;
  const put = (quota: Api["Quota"]) =>
    call(client ? "put /v1/clients/{name}/quota" : "put /v1/namespaces/{name}/quota", { name }, quota);
  async function submit(values: Values) {
    await put(Object.fromEntries(PARTS.map(([part]) => [part, values.number(part)])));
    return { text: t.saved, undo: () => put(quota) };
  }
  return (
    <FormDialog title={t.access.setQuota} submit={submit}>
      <p>{t.access.quotaHint(name)}</p>
      <div className="fields">
        {PARTS.map(([part, label]) => (
          <NumberField key={part} name={part} label={label} initial={quota[part]} />
        ))}
      </div>
    </FormDialog>
  );
}
