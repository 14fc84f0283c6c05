import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { route } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { closeDialog, Dialog, openDialog } from "../../ui/Dialog";
import { Filters } from "../../ui/Filters";
import { FormDialog } from "../../ui/FormDialog";
import { EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { ConfirmButton, DialogButton } from "../../ui/buttons";
import { Field } from "../../ui/fields";

export function KeyList() {
  const query = useApi("get /v1/keys", { client: route.use().search.client, ...usePaging() });
  return (
    <Page title={t.apiKeys} actions={<DialogButton primary label={t.createKey} dialog={<KeyForm />} />}>
      <Filters filters={[{ name: "client", label: t.client }]} />
      <PagedTable
        label={t.apiKeys}
        query={query}
        rows={(page) => page.keys}
        rowKey={(key) => key.id}
        columns={[
          [t.id, (key) => <code>{key.id}</code>, 3],
          [t.client, (key) => key.client],
          [t.label, (key) => key.label, 3],
          [t.created, (key) => <Time brief at={key.since} />],
          [t.access.lastUsed, (key) => <Time brief at={key.used} />],
          [t.access.expires, (key) => <Time brief at={key.expires} />],
        ]}
        actions={(key) => (
          <>
            <DialogButton label={t.access.rotate} dialog={<KeyForm replaces={key} />} />
            <ConfirmButton
              danger
              label={t.access.revoke}
              question={t.access.revokeQuestion(key.label || key.id)}
              run={() => call("delete /v1/keys/{id}", { id: key.id }).then(() => t.access.revoked)}
            />
          </>
        )}
        empty={<EmptyState text={t.access.noKeys} command="Authorization: Bearer KEY" />}
      />
    </Page>
  );
}

export function KeyForm({ replaces }: { replaces?: Api["ApiKey"] }) {
  async function submit(values: FormValues) {
    const { key } = await call(
      "post /v1/keys",
      {},
      {
        client: values.text("client"),
        label: values.text("label"),
        valid_for: values.text("valid_for"),
        replaces: replaces?.id,
        overlap: values.text("overlap"),
      },
    );
    openDialog(
      <Dialog title={t.access.yourNewKey}>
        <div className="stack">
          <Field
            label={t.apiKey}
            name="key"
            initial={key}
            hint={t.access.shownOnce}
            readOnly
            onFocus={(event) => event.target.select()}
          />
          <button onClick={closeDialog}>{t.close}</button>
        </div>
      </Dialog>,
    );
  }
  return (
    <FormDialog title={replaces ? t.access.rotate : t.createKey} submit={submit}>
      {replaces ? (
        <Field label={t.access.overlap} name="overlap" initial="1h" />
      ) : (
        <Field label={t.client} name="client" initial={route.get().search.client} required />
      )}
      <div className="fields">
        {!replaces && <Field label={t.label} name="label" />}
        <Field label={t.access.validFor} name="valid_for" hint={t.durationHint} />
      </div>
    </FormDialog>
  );
}
