import { changeKeyOverrides } from "../../api/changeKeyOverrides";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { formatNumber } from "../../lib/format";
import type { FormValues } from "../../lib/formValues";
import { listLink } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { FormDialog } from "../../ui/FormDialog";
import { Meter } from "../../ui/Meter";
import { Card, EmptyState } from "../../ui/Page";
import { ErrorNotice, QueryView } from "../../ui/QueryView";
import { Table } from "../../ui/Table";
import { DialogButton, PauseResumeButton } from "../../ui/buttons";
import { NumberField } from "../../ui/fields";

const BUSIEST_KEYS_MAX = 8;

/** The concurrency keys with the most pending jobs, followed by the other keys with overrides. */
export function QueueKeys({ queue }: { queue: Api["Queue"] }) {
  const { name, counts, settings } = queue;
  const can = usePermissions();
  const busiest = useApi("get /v1/queues/{name}/keys", { name, limit: BUSIEST_KEYS_MAX });
  const overridden = useApi("get /v1/queues/{name}/keys", { name, overridden: true });
  const withOverridden = (keys: Api["QueueKey"][]) => [
    ...keys,
    ...(overridden.data?.keys ?? []).filter((other) => !keys.some(({ key }) => key === other.key)),
  ];
  function describeOverrides({ overrides }: Api["QueueKey"]) {
    const { concurrency, rate_limit } = overrides ?? {};
    const limits = [
      concurrency != null && t.queuePage.runningLimit(concurrency),
      rate_limit != null && t.queuePage.rateLimit(rate_limit, settings.rate_period),
    ];
    return limits.filter(Boolean).join(", ");
  }
  return (
    <Card title={t.queuePage.busiestKeys}>
      <QueryView query={busiest}>
        {({ keys }) => (
          <Table
            label={t.queuePage.busiestKeys}
            rows={withOverridden(keys)}
            rowKey={(row) => row.key}
            columns={[
              [
                t.workflows.concurrencyKey,
                ({ key }) => <a href={listLink("jobs", { queue: name, concurrency_key: key })}>{key}</a>,
                3,
              ],
              [t.jobs.pending, (row) => <Meter value={row.pending} max={Math.max(row.pending, counts.pending)} />, 3.8],
              [t.jobs.running, (row) => formatNumber(row.running), 1.4],
              [
                t.workflows.waitingFor,
                ({ overrides, waiting_on }) =>
                  overrides?.paused ? <Badge state="paused" /> : <span className="wrap">{waiting_on?.message}</span>,
                4.5,
              ],
              [t.queuePage.overrides, (row) => <span className="wrap">{describeOverrides(row)}</span>, 3],
            ]}
            actionsWidth={2.8}
            actions={
              can.operate &&
              ((row) => (
                <>
                  <PauseResumeButton
                    paused={Boolean(row.overrides?.paused)}
                    send={(verb) => changeKeyOverrides(name, row.key, { paused: verb === "pause" })}
                  />
                  <DialogButton label={t.queuePage.override} dialog={<OverrideForm queue={queue} row={row} />} />
                </>
              ))
            }
            empty={<EmptyState text={t.queuePage.noKeys} />}
          />
        )}
      </QueryView>
      {!busiest.error && <ErrorNotice error={overridden.error} />}
    </Card>
  );
}

function OverrideForm({ queue, row: { key, overrides } }: { queue: Api["Queue"]; row: Api["QueueKey"] }) {
  const { concurrency_per_key, rate_limit_per_key, rate_period } = queue.settings;
  async function submit(values: FormValues) {
    const put = (concurrency?: number | null, rate_limit?: number | null) =>
      changeKeyOverrides(queue.name, key, { concurrency, rate_limit });
    await put(values.number("concurrency"), values.number("rate_limit"));
    return { text: t.saved, undo: () => put(overrides?.concurrency, overrides?.rate_limit) };
  }
  return (
    <FormDialog title={t.queuePage.override} submitLabel={t.save} submit={submit}>
      <p>{t.queuePage.overrideHint(key)}</p>
      <div className="fields">
        <NumberField
          label={t.queuePage.runningMax}
          name="concurrency"
          initial={overrides?.concurrency}
          hint={t.queuePage.queueDefault(t.queuePage.runningLimit(concurrency_per_key))}
        />
        <NumberField
          label={t.rateLimit}
          name="rate_limit"
          initial={overrides?.rate_limit}
          hint={t.queuePage.queueDefault(t.queuePage.rateLimit(rate_limit_per_key, rate_period))}
        />
      </div>
    </FormDialog>
  );
}
