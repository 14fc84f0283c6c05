import { call, useIdempotencyKey } from "../../api/client";
import { assertNameUnused } from "../../api/assertNameUnused";
import type { Api } from "../../api/types";
import { pretty } from "../../lib/format";
import { navigate, link } from "../../lib/route";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, TextArea } from "../../ui/fields";
import { ItemFields, readItemFields } from "../../ui/itemForm";

const EXAMPLE = `steps:
  - id: wait
    sleep: 5s
  - id: greet
    after: [wait]
    command: echo hello
`;

export function WorkflowForm({ workflow }: { workflow?: Api["Workflow"] }) {
  async function submit(values: FormValues) {
    const name = values.raw("name").trim();
    const text = values.raw("definition");
    const secret = values.text("secret");
    if (!workflow) await assertNameUnused(name, call("get /v1/workflows/{name}", { name }));
    const headers = {
      "Content-Type": /^\s*\{\s*\x22/.test(text) ? "application/json" : "application/yaml",
      ...(secret && { "Boomerang-Secret": secret }),
    };
    const { version } = await call("put /v1/workflows/{name}", { name }, undefined, { text, headers });
    navigate(link("workflows", name));
    return t.workflows.savedAs(version);
  }
  return (
    <FormDialog wide title={workflow ? t.edit : t.createWorkflow} submit={submit} bodyField="definition">
      <div className="fields">
        <Field label={t.name} name="name" initial={workflow?.name} readOnly={Boolean(workflow)} required />
        <Field label={t.signingSecret} name="secret" hint={t.workflows.secretHint} />
      </div>
      <TextArea
        label={t.workflows.definition}
        name="definition"
        rows={20}
        initial={workflow ? pretty(workflow.definition) : EXAMPLE}
        hint={t.workflows.definitionHint}
        required
      />
    </FormDialog>
  );
}

export function StartRun({ workflow: { name, version } }: { workflow: Api["Workflow"] }) {
  const idempotency = useIdempotencyKey();
  async function submit(values: FormValues) {
    const run = { workflow: name, version, input: values.json("input"), ...readItemFields(values) };
    const created = await call("post /v1/runs", {}, run, idempotency);
    navigate(link("runs", created.id));
    return t.createdItem("run", created);
  }
  return (
    <FormDialog title={t.workflows.startRun} submit={submit}>
      <p>{t.workflows.nameAndVersion(name, version)}</p>
      <TextArea label={t.workflows.input} name="input" hint={t.workflows.json} />
      <ItemFields />
    </FormDialog>
  );
}
