import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { listLink, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { EmptyState, Page } from "../../ui/Page";
import { PAGE_SIZE, Pager } from "../../ui/PagedTable";
import { QueryView } from "../../ui/QueryView";
import { Table } from "../../ui/Table";
import { ActionButton, ConfirmButton, DialogButton, PauseResumeButton } from "../../ui/buttons";
import { AllowedNetworks } from "./AllowedNetworks";
import { DestinationForm, isBroker, RotateSecrets, testDestination } from "./forms";

/** Renders each text on its own line, and skips a 0, as `count && text` yields. */
const lines = (...texts: (string | 0)[]) => texts.map((text, index) => text !== 0 && <div key={index}>{text}</div>);

export function DestinationList() {
  const can = usePermissions();
  // This endpoint has no cursor and sorts by name, so paginate locally.
  const query = useApi("get /v1/destinations", {});
  const { name = "", cursor = "" } = route.use().search;
  const remaining = (query.data?.destinations ?? []).filter((row) => row.name.includes(name) && row.name >= cursor);
  return (
    <Page
      title={t.destinationsTitle}
      actions={
        <>
          {can.manageCluster && <DialogButton label={t.destinations.allowedNetworks} dialog={<AllowedNetworks />} />}
          {can.administer && <DialogButton primary label={t.createDestination} dialog={<DestinationForm />} />}
        </>
      }
    >
      <Filters filters={[{ name: "name", label: t.nameContains }]} />
      <QueryView query={query}>
        {() => (
          <Table
            key={name + cursor}
            label={t.destinationsTitle}
            rows={remaining.slice(0, PAGE_SIZE)}
            rowKey={(row) => row.name}
            columns={[
              [
                t.destinations.destination,
                ({ name }) => <a href={listLink("tasks", { callback: `destination://${name}` })}>{name}</a>,
              ],
              [t.state, (row) => <Badge state={row.paused ? "paused" : "active"} />, 1.7],
              [
                t.destinations.url,
                (row) => (
                  <span className="wrap">
                    {row.method} {row.url}
                  </span>
                ),
                3.6,
              ],
              [
                t.destinations.limits,
                ({ rate_limit, rate_period, concurrency }) =>
                  rate_limit || concurrency ? (
                    <div className="wrap">
                      {lines(
                        rate_limit && t.destinations.rate(rate_limit, rate_period),
                        concurrency && t.destinations.inFlight(concurrency),
                      )}
                    </div>
                  ) : (
                    <span className="muted">{t.noLimit}</span>
                  ),
              ],
              [
                t.destinations.credentials,
                ({ secret_count, header_names, credential_names = [], mechanism }) => (
                  <div className="wrap">
                    {lines(
                      secret_count && t.destinations.secretCount(secret_count),
                      ...header_names,
                      ...credential_names,
                      mechanism || 0,
                    )}
                  </div>
                ),
                2.4,
              ],
              [t.destinations.allowedClients, (row) => row.allowed_clients.join(", "), 2.1],
            ]}
            actionsWidth={5.3}
            actions={can.operate && ((row) => <Actions destination={row} />)}
            empty={
              name ? (
                <EmptyState text={t.noMatches} />
              ) : (
                <EmptyState
                  text={t.destinations.none}
                  command="boomtool destination put crm --url tcp://127.0.0.1:9000"
                />
              )
            }
          />
        )}
      </QueryView>
      <Pager next={remaining[PAGE_SIZE]?.name} />
    </Page>
  );
}

function Actions({ destination }: { destination: Api["Destination"] }) {
  const { name, paused } = destination;
  const remove = () => call("delete /v1/destinations/{name}", { name }).then(() => t.deleted);
  return (
    <>
      <PauseResumeButton paused={paused} send={(verb) => call(`post /v1/destinations/{name}/${verb}`, { name })} />
      {usePermissions().administer && (
        <>
          <ActionButton label={t.destinations.test} run={() => testDestination(name)} />
          <DialogButton label={t.edit} dialog={<DestinationForm destination={destination} />} />
          {!isBroker(destination.url) && (
            <DialogButton label={t.destinations.rotateSecrets} dialog={<RotateSecrets name={name} />} />
          )}
          <ConfirmButton danger label={t.delete} question={t.destinations.deleteQuestion(name)} run={remove} />
        </>
      )}
    </>
  );
}
