import type { Api } from "../api/types";
import { FormValues } from "../lib/formValues";
import { link, listLink } from "../lib/route";
import { t } from "../texts";
import { Field, Select, TextArea } from "./fields";

type Callback = Api["CallbackDetails"];

export const callbackUrl = (callback?: Callback | null) =>
  callback?.destination ? `destination://${callback.destination}${callback.path ?? ""}` : (callback?.url ?? undefined);

/** Displays what a task or schedule does when it is due: a callback, a job or a workflow run. */
export function Target({
  of: { callback, job, workflow },
}: {
  of: Pick<Api["Schedule"], "callback" | "job" | "workflow">;
}) {
  const workflowName = workflow?.name ?? /^workflow:\/\/(.+)/.exec(callback?.url ?? "")?.[1];
  if (workflowName) return <a href={link("workflows", workflowName)}>{t.workflowTarget(workflowName)}</a>;
  if (job) {
    const queue = job.queue ?? "default";
    return <a href={listLink("jobs", { queue })}>{t.jobTarget(job.handler, queue)}</a>;
  }
  const text = [callback?.method, callbackUrl(callback)].filter(Boolean).join(" ");
  return callback?.destination ? <a href={listLink("destinations", { name: callback.destination })}>{text}</a> : text;
}

export function MethodField({ name, initial }: { name: string; initial?: string | null }) {
  const options = ["", "POST", "PUT", "PATCH", "DELETE", "GET"];
  return <Select label={t.method} name={name} initial={initial} options={options} emptyLabel={t.default} />;
}

/** The server returns only the names of stored headers, so their lines start without a value. */
const headerLines = (names: string[] = []) => names.map((name) => `${name}: `).join("\n");

export function HeadersField({ name, stored }: { name: string; stored?: string[] }) {
  const hint = stored?.length ? t.storedHeadersHint : t.headersHint;
  return <TextArea label={t.headers} name={name} rows={2} initial={headerLines(stored)} hint={hint} />;
}

export const headersChanged = (values: FormValues, name: string, stored?: string[]) =>
  values.raw(name).trim() !== headerLines(stored).trim();

export function CallbackFields({
  callback,
  hint,
  required,
}: {
  callback?: Callback | null;
  hint: string;
  required?: boolean;
}) {
  return (
    <>
      <Field label={t.callback} name="callback.url" initial={callbackUrl(callback)} hint={hint} required={required} />
      <details open={Boolean(callback?.method || callback?.header_names?.length)}>
        <summary>{t.httpOptions}</summary>
        <div className="stack">
          <div className="fields">
            <MethodField name="callback.method" initial={callback?.method} />
            <Field label={t.signingSecret} name="callback.secret" />
          </div>
          <HeadersField name="callback.headers" stored={callback?.header_names} />
        </div>
      </details>
    </>
  );
}

export const callbackChanged = (values: FormValues, original?: Callback | null) =>
  values.has("callback.url") &&
  (values.text("callback.url") !== callbackUrl(original) ||
    values.raw("callback.method") !== (original?.method ?? "") ||
    values.text("callback.secret") !== undefined ||
    headersChanged(values, "callback.headers", original?.header_names));

/** Reads `CallbackFields`, preserving the settings of `original` that have no field. */
export function readCallback(values: FormValues, original?: Callback | null): Api["Callback"] | undefined {
  const url = values.text("callback.url");
  if (!url) return undefined;
  const { timeout, acknowledge, http2, follow_redirects } = original ?? {};
  return {
    url,
    method: values.text("callback.method"),
    headers: values.headers("callback.headers"),
    secret: values.text("callback.secret"),
    timeout,
    acknowledge,
    http2,
    follow_redirects,
  };
}
