import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { listLink } from "../../lib/route";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Time } from "../../ui/Time";
import { Open } from "../../ui/buttons";
import { Check } from "../../ui/fields";
import { ClientForm } from "./ClientForm";

export function ClientList() {
  const query = useApi("get /v1/clients", usePaging());
  return (
    <Page title={t.clients} actions={<Open primary label={t.registerClient} dialog={<ClientForm />} />}>
      <Paged
        label={t.clients}
        query={query}
        rows={(page) => page.clients}
        rowKey={(client) => client.number}
        columns={[
          [t.client, ({ name }) => <a href={listLink("tasks", { client: name })}>{name}</a>, 3],
          [
            t.roles,
            (client) =>
              client.roles.map((role) => (
                <span key={role} className="chip">
                  {role}
                </span>
              )),
            4,
          ],
          [t.apiKeys, (client) => <a href={listLink("keys", { client: client.name })}>{client.api_keys}</a>, 1.5],
          [t.destination, (client) => client.callback?.url, 4],
          [t.access.since, (client) => <Time brief at={client.since} />],
        ]}
        actions={(client) => (
          <>
            <Open label={t.edit} dialog={<ClientForm client={client} />} />
            <Open label={t.access.remove} dialog={<Remove name={client.name} />} />
          </>
        )}
        empty={<Empty text={t.access.noClients} command="boomtool client --help" />}
      />
    </Page>
  );
}

function Remove({ name }: { name: string }) {
  async function submit(values: Values) {
    const tasks = values.checked("cancel") ? "cancel" : "keep";
    let more = true;
    while (more) ({ more } = await call("delete /v1/clients/{name}", { name, tasks }));
    return t.access.removed;
  }
  return (
    <FormDialog danger title={t.access.remove} submit={submit}>
      <p>{t.access.removeQuestion(name)}</p>
      <Check name="cancel" label={t.access.cancelItsTasksToo} />
    </FormDialog>
  );
}
