import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call, useIdempotencyKey } from "../../api/client";
import { usePermissions } from "../../api/session";
import type { Api, Operation } from "../../api/types";
import { humanize } from "../../lib/format";
import { navigate, link, queryString, type QueryParams } from "../../lib/route";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Meter } from "../../ui/Meter";
import { QueryView } from "../../ui/QueryView";
import { DialogButton } from "../../ui/buttons";
import { Select } from "../../ui/fields";

const VERBS = {
  tasks: ["pause", "resume", "trigger", "cancel", "retry"],
  jobs: ["cancel", "retry"],
  runs: ["cancel", "retry"],
} as const;
type Resource = keyof typeof VERBS;
type Verb = (typeof VERBS)[Resource][number];
type BulkOperation = Operation & `post /v1/${Resource}/${Verb}`;

interface Props {
  resource: Resource;
  /** The query of the resource's list, without paging. */
  filter: QueryParams & { state?: string };
}

export function BulkButton(props: Props) {
  return usePermissions().change() && <DialogButton label={t.bulk.changeAll} dialog={<BulkForm {...props} />} />;
}

/** Polls a bulk change until it ends, and throws unless it is done. An aborted `signal` stops it. */
export async function waitForEnd(change: Api["BulkChange"], signal?: AbortSignal, onProgress?: (done: number) => void) {
  while (change.state === "running") {
    onProgress?.(change.done);
    await new Promise((resolve) => setTimeout(resolve, 250));
    change = await call(signal?.aborted ? "post /v1/bulk/{id}/stop" : "get /v1/bulk/{id}", { id: change.id });
  }
  if (change.state !== "done") throw new Error(change.error ?? change.state);
  return change;
}

async function dryRun(operation: BulkOperation, request: Api["TaskBulkRequest"], signal: AbortSignal): Promise<number> {
  return (await waitForEnd(await call(operation, {}, { ...request, dry_run: true }), signal)).found;
}

/**
 * Applies an action to all matching items. Submitting is disabled until a dry run finds some.
 * `only` fixes the action, and the dialog then displays the progress itself instead of opening the
 * list of bulk changes.
 */
export function BulkForm({ resource, filter, only }: Props & { only?: "retry" }) {
  const [verb, setVerb] = useState<Verb>(
    only ?? (filter.finished || isFinished(filter) ? "retry" : VERBS[resource][0]),
  );
  const [done, setDone] = useState<number>();
  const idempotency = useIdempotencyKey();
  const operation = `post /v1/${resource}/${verb}` as BulkOperation;
  const conditions = [...new URLSearchParams(queryString(filter))];
  // The server treats `finished` alone as an empty filter.
  const request = { filter, all: conditions.every(([name]) => name === "finished") } as Api["TaskBulkRequest"];
  const count = useQuery({
    queryKey: [operation, request],
    queryFn: ({ signal }) => dryRun(operation, request, signal),
    staleTime: "static",
    gcTime: 0,
  });

  const noun = resource.slice(0, -1);
  async function submit() {
    const started = await call(operation, {}, request, idempotency);
    if (only) {
      const change = await waitForEnd(started, undefined, setDone);
      return t.bulk.retried(change.done, change.found - change.done, noun);
    }
    navigate(link("bulk"));
    return t.bulk.started;
  }
  const irreversible = verb !== "pause" && verb !== "resume";
  return (
    <FormDialog
      title={only ? t.retry : t.bulk.changeAll}
      submit={submit}
      danger={irreversible && !only}
      disabled={!count.data}
      onChange={(values) => setVerb(only ?? values.choice<Verb>("action")!)}
    >
      {!only && <Select label={t.action} name="action" options={VERBS[resource]} initial={verb} />}
      <p>{conditions.map(([name, value]) => `${humanize(name)}: ${value}`).join(" · ") || t.bulk.noFilter(noun)}</p>
      <QueryView query={count}>
        {(found) => (
          <p role="status" className="notice warn">
            {t.bulk.count(verb, found, verb === "retry" && !filter.state ? `failed ${noun}` : noun)}{" "}
            {irreversible && t.bulk.noUndo}
          </p>
        )}
      </QueryView>
      {only && <small>{t.bulk.retrySkips}</small>}
      {done !== undefined && <Meter value={done} max={count.data} />}
    </FormDialog>
  );
}
