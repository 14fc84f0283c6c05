import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { listLink } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { DialogButton } from "../../ui/buttons";
import { Target } from "../../ui/callback";
import { Checkbox } from "../../ui/fields";
import { ClientForm } from "./ClientForm";

export function ClientList() {
  const query = useApi("get /v1/clients", usePaging());
  return (
    <Page title={t.clients} actions={<DialogButton primary label={t.registerClient} dialog={<ClientForm />} />}>
      <PagedTable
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
          [t.callback, (client) => <Target of={client} />, 4],
          [t.created, (client) => <Time brief at={client.since} />],
        ]}
        actions={(client) => (
          <>
            <DialogButton label={t.edit} dialog={<ClientForm client={client} />} />
            <DialogButton label={t.access.remove} dialog={<RemoveClient name={client.name} />} />
          </>
        )}
        empty={<EmptyState text={t.access.noClients} command="boomtool client --help" />}
      />
    </Page>
  );
}

function RemoveClient({ name }: { name: string }) {
  async function submit(values: FormValues) {
    const tasks = values.checked("cancel") ? "cancel" : "keep";
    let more = true;
    while (more) ({ more } = await call("delete /v1/clients/{name}", { name, tasks }));
    return t.access.removed;
  }
  return (
    <FormDialog danger title={t.access.remove} submit={submit}>
      <p>{t.access.removeQuestion(name)}</p>
      <Checkbox name="cancel" label={t.access.alsoCancelTasks} />
    </FormDialog>
  );
}
