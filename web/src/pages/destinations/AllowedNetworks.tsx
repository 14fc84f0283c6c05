import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { useSession } from "../../api/session";
import { splitList } from "../../lib/format";
import type { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { QueryView } from "../../ui/QueryView";
import { TextArea } from "../../ui/fields";

/** Edits `callback_allow` of the current namespace. The server keeps its other settings. */
export function AllowedNetworks() {
  const { namespace: name } = useSession();
  const query = useApi("get /v1/namespaces", {});
  const stored = query.data?.namespaces.find((namespace) => namespace.name === name)?.callback_allow ?? [];
  const put = (callback_allow: string[]) => call("put /v1/namespaces/{name}", { name }, { callback_allow });
  async function submit(values: FormValues) {
    await put(splitList(values.raw("callback_allow"), "\n"));
    return { text: t.saved, undo: () => put(stored) };
  }
  return (
    <FormDialog title={t.destinations.allowedNetworks} submitLabel={t.save} submit={submit} disabled={!query.data}>
      <p>{t.destinations.allowedNetworksHint(name)}</p>
      <QueryView query={query}>
        {() => (
          <TextArea
            label={t.destinations.networks}
            name="callback_allow"
            initial={stored.join("\n")}
            hint={t.destinations.networksHint}
          />
        )}
      </QueryView>
    </FormDialog>
  );
}
