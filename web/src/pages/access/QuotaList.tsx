import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions, useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { formatBytes } from "../../lib/format";
import { listLink, route } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { QueryView } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";
import { Page } from "../../ui/Page";
import { PAGE_SIZE, Pager } from "../../ui/PagedTable";
import { Table } from "../../ui/Table";
import { DialogButton } from "../../ui/buttons";
import { NumberField } from "../../ui/fields";

export function QuotaList() {
  const can = usePermissions();
  const query = useApi("get /v1/stats", { each: can.viewAll });
  // This endpoint has no cursor and returns at most 1,000 clients by name, so paginate locally.
  const { cursor = "" } = route.use().search;
  const remaining = (query.data?.clients ?? []).filter((usage) => usage.client! >= cursor);
  return (
    <Page title={t.quotas}>
      <QueryView query={query}>
        {({ namespace, clients, client }) => (
          <Table
            key={cursor}
            label={t.quotas}
            rows={[...(namespace ? [namespace] : []), ...(clients?.length ? remaining.slice(0, PAGE_SIZE) : [client])]}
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
                (usage) => <Meter value={usage.payload_bytes} max={usage.quota.payload_bytes} format={formatBytes} />,
                3.2,
              ],
              [
                t.deadLettersTitle,
                ({ client, dead_letters, quota }) => (
                  <a href={listLink("dead-letters", { client })}>
                    <Meter value={dead_letters} max={quota.dead_letters} />
                  </a>
                ),
                2.6,
              ],
              [t.access.registrationsPerSecond, (usage) => usage.quota.registrations_per_second ?? t.noLimit, 3],
            ]}
            actions={
              can.administer &&
              ((usage) =>
                (usage.client || can.manageCluster) && (
                  <DialogButton label={t.access.setQuota} dialog={<QuotaForm usage={usage} />} />
                ))
            }
          />
        )}
      </QueryView>
      <Pager next={remaining[PAGE_SIZE]?.client} />
    </Page>
  );
}

const QUOTA_FIELDS = [
  ["tasks", t.tasksTitle],
  ["payload_bytes", t.access.payloadBytes],
  ["dead_letters", t.deadLettersTitle],
  ["registrations_per_second", t.access.registrationsPerSecond],
  ["queues", t.queues],
  ["clients", t.clients],
] as const;

function QuotaForm({ usage: { client, quota } }: { usage: Api["Usage"] }) {
  const { namespace } = useSession();
  const name = client ?? namespace;
  const fields = QUOTA_FIELDS.filter(([field]) => field !== "clients" || !client);
  const put = (quota: Api["Quota"]) =>
    call(client ? "put /v1/clients/{name}/quota" : "put /v1/namespaces/{name}/quota", { name }, quota);
  async function submit(values: FormValues) {
    await put(Object.fromEntries(fields.map(([field]) => [field, values.number(field)])));
    return { text: t.saved, undo: () => put(quota) };
  }
  return (
    <FormDialog title={t.access.setQuota} submit={submit}>
      <p>{t.access.quotaHint(name)}</p>
      <div className="fields">
        {fields.map(([field, label]) => (
          <NumberField key={field} name={field} label={label} initial={quota[field]} />
        ))}
      </div>
    </FormDialog>
  );
}
