import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { navigate, link, route } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { QueryView } from "../../ui/QueryView";
import { ConfirmButton, DialogButton } from "../../ui/buttons";
import { readEditedPayload, PayloadField } from "../../ui/payload";

/** Navigates to the list if the detail page is open, because its dead letter no longer exists. */
const returnToList = () => route.get().id && navigate(link("dead-letters"));

export function DeadLetterActions({ deadLetter }: { deadLetter: Api["DeadLetter"] }) {
  const { id, name, client, job_template } = deadLetter;
  async function purge() {
    await call("delete /v1/dead-letters/{id}", { id });
    returnToList();
    return t.deadLetters.purged(1);
  }
  const can = usePermissions();
  return (
    can.change(client) && (
      <>
        <DialogButton
          label={t.deadLetters.replay}
          dialog={<Replay id={id} canEdit={can.editContent(client) && !job_template} />}
        />
        <ConfirmButton danger label={t.purge} question={t.deadLetters.purgeQuestion(name || id)} run={purge} />
      </>
    )
  );
}

function Replay({ id, canEdit }: { id: string; canEdit: boolean }) {
  const query = useApi("get /v1/dead-letters/{id}", { id }, { enabled: canEdit, pollMs: false });
  async function submit(values: FormValues) {
    const payload_base64 = readEditedPayload(values, query.data)?.payload_base64;
    await call("post /v1/dead-letters/{id}/replay", { id }, { payload_base64 });
    returnToList();
    return t.deadLetters.replayed(1);
  }
  return (
    <FormDialog title={t.deadLetters.replay} submit={submit} disabled={canEdit && !query.isSuccess}>
      <p>{canEdit ? t.deadLetters.editHint : t.deadLetters.dueImmediately}</p>
      {canEdit && <QueryView query={query}>{(deadLetter) => <PayloadField source={deadLetter} />}</QueryView>}
    </FormDialog>
  );
}
