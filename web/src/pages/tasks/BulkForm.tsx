import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call, useOnce } from "../../api/client";
import type { Api } from "../../api/types";
import { inWords } from "../../lib/format";
import { go, link, queryString } from "../../lib/route";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Loaded } from "../../ui/Loaded";
import { Select } from "../../ui/fields";
import { useTaskFilter } from "./filter";

const VERBS = ["pause", "resume", "trigger", "cancel"] as const;
type Verb = (typeof VERBS)[number];

async function dryRun(verb: Verb, filter: Api["TaskFilter"], signal: AbortSignal): Promise<number> {
  let change = await call(`post /v1/tasks/${verb}`, {}, { filter, dry_run: true });
  while (change.state === "running") {
    await new Promise((wake) => setTimeout(wake, 250));
    change = await call(signal.aborted ? "post /v1/bulk/{id}/stop" : "get /v1/bulk/{id}", { id: change.id });
  }
  if (change.state !== "done") throw new Error(change.problem ?? change.state);
  return change.found;
}

/** A change of all tasks that match. It cannot be started before a dry run has counted them. */
export function BulkForm({ filter: shown }: { filter: ReturnType<typeof useTaskFilter> }) {
  const [verb, setVerb] = useState<Verb>("pause");
  const once = useOnce();
  const { label, ...rest } = shown;
  const conditions = [...new URLSearchParams(queryString(shown))].map(([name, value]) => `${inWords(name)}: ${value}`);
  // The generator takes fields with a default for required ones.
  const filter = (conditions.length ? { ...rest, labels: label } : { all: true }) as Api["TaskFilter"];
  const count = useQuery({
    queryKey: ["bulk", verb, filter],
    queryFn: ({ signal }) => dryRun(verb, filter, signal),
    staleTime: "static",
    gcTime: 0,
  });

  async function submit() {
    await call(`post /v1/tasks/${verb}`, {}, { filter }, once);
    go(link("bulk"));
    return t.tasks.bulkStarted;
  }
  const final = verb === "cancel" || verb === "trigger";
  return (
    <FormDialog
      title={t.tasks.changeAll}
      submit={submit}
      danger={final}
      disabled={!count.data}
      onChange={(values) => setVerb(values.choice<Verb>("action")!)}
    >
      <Select label={t.action} name="action" options={VERBS} />
      <p>{conditions.join(" · ") || t.tasks.noFilter}</p>
      <Loaded query={count}>
        {(found) => (
          <p role="status" className="notice warn">
            {t.tasks.bulkCount(verb, found)} {final && t.tasks.noUndo}
          </p>
        )}
      </Loaded>
    </FormDialog>
  );
}
