import { call } from "../../api/client";
import { assertNameUnused } from "../../api/assertNameUnused";
import type { Api } from "../../api/types";
import { splitList } from "../../lib/format";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { CallbackFields, readCallback } from "../../ui/callback";
import { Field } from "../../ui/fields";

async function isRegistered(name: string, cursor?: string): Promise<boolean> {
  const { clients, next } = await call("get /v1/clients", { cursor, limit: 1000 });
  return clients.some((client) => client.name === name) || (next ? isRegistered(name, next) : false);
}

export function ClientForm({ client }: { client?: Api["ClientAccount"] }) {
  async function submit(values: FormValues) {
    const name = values.raw("name").trim();
    if (!client) await assertNameUnused(name, isRegistered(name));
    await call("put /v1/clients/{name}", { name }, {
      password: values.raw("password"),
      roles: splitList(values.raw("roles")),
      callback: readCallback(values, client?.callback),
      limits: client?.limits,
      retry: client?.retry,
      dead_letters: values.text("dead_letters"),
    } satisfies Record<keyof Api["ClientSettings"], unknown>);
    return t.saved;
  }
  return (
    <FormDialog title={client ? t.edit : t.registerClient} submit={submit}>
      <div className="fields">
        <Field label={t.name} name="name" initial={client?.name} readOnly={Boolean(client)} required />
        <Field label={t.password} name="password" type="password" autoComplete="new-password" required />
      </div>
      <Field
        label={t.roles}
        name="roles"
        initial={client?.roles.join(", ") ?? "producer"}
        hint={t.access.rolesHint}
        required
      />
      <CallbackFields callback={client?.callback} hint={t.access.callbackHint} />
      <Field
        label={t.tasks.deadLetterCopies}
        name="dead_letters"
        initial={client?.dead_letters}
        hint={t.access.deadLetterCopiesHint}
      />
      {client && <p className="notice warn">{t.access.editHint}</p>}
    </FormDialog>
  );
}
