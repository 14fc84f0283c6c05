import type { ReactNode } from "react";
import { call } from "../api/client";
import type { Permissions } from "../api/session";
import type { Operation, ParamsOf } from "../api/types";
import { link, listLink } from "../lib/route";
import { ClientForm } from "../pages/access/ClientForm";
import { KeyForm } from "../pages/access/KeyList";
import { DestinationForm } from "../pages/destinations/forms";
import { QueueForm, CreateJob } from "../pages/jobs/forms";
import { ScheduleForm } from "../pages/schedules/ScheduleForm";
import { CreateTask } from "../pages/tasks/forms";
import { WorkflowForm } from "../pages/workflows/forms";
import { t } from "../texts";
import { titleOf } from "../ui/ItemLink";
import { PAGES } from "./pages";

export type SearchResult = { kind: string; title: string; detail?: string; state?: string } & (
  { href: string } | { dialog: ReactNode }
);

const LIMIT = 5;
const contains = (title: string, text: string) => title.toLowerCase().includes(text.toLowerCase());

/** Searches the pages and actions that the user has permission for. */
export function searchLocal(text: string, can: Permissions): SearchResult[] {
  const actions: [boolean, string, ReactNode][] = [
    [can.create, t.createTask, <CreateTask />],
    [can.create, t.createSchedule, <ScheduleForm />],
    [can.create, t.createJob, <CreateJob />],
    [can.create, t.createWorkflow, <WorkflowForm />],
    [can.operate, t.createQueue, <QueueForm />],
    [can.administer, t.createDestination, <DestinationForm />],
    [can.administer, t.registerClient, <ClientForm />],
    [can.administer, t.createKey, <KeyForm />],
  ];
  return [
    ...PAGES.filter((definition) => definition.allowed(can)).map(({ page, title }) => ({
      kind: t.shell.page,
      title,
      href: link(page),
    })),
    ...actions.filter(([allowed]) => allowed).map(([, title, dialog]) => ({ kind: t.action, title, dialog })),
  ].filter(({ title }) => contains(title, text));
}

interface Item {
  id: string;
  name?: string;
  key?: string;
  state?: string;
  schedule?: boolean;
}

const toResult = (kind: string, page: string) => (item: Item) => ({
  kind: item.schedule ? t.schedule : kind,
  title: titleOf(item),
  detail: item.name && item.key,
  state: item.state,
  href: link(page, item.id),
});

/**
 * Searches the server by ID, key, name and label, including finished items. Exact matches come
 * first. Failed lookups are ignored, because most endpoints either find nothing or reject the text
 * as invalid.
 */
export async function searchRemote(text: string, signal: AbortSignal): Promise<SearchResult[]> {
  const get = <O extends Operation>(operation: O, params: ParamsOf<O>) =>
    call(operation, params, undefined, { signal });
  const [task, job, run] = [toResult(t.task, "tasks"), toResult(t.job, "jobs"), toResult(t.run, "runs")];
  const byFilter = (filter: { key?: string; name?: string; name_prefix?: string; label?: string[] }) => [
    get("get /v1/tasks", { ...filter, limit: LIMIT }).then(({ tasks }) => tasks.map(task)),
    get("get /v1/jobs", { ...filter, limit: LIMIT }).then(({ jobs }) => jobs.map(job)),
    get("get /v1/runs", { ...filter, limit: LIMIT }).then(({ runs }) => runs.map(run)),
  ];
  const byId = () => [
    get("get /v1/tasks/{id}", { id: text })
      .catch(() => get("get /v1/tasks/{id}/history", { id: text }))
      .then((found) => task({ id: text, ...found })),
    get("get /v1/jobs/{id}", { id: text }).then(job),
    get("get /v1/runs/{id}", { id: text }).then(run),
    get("get /v1/dead-letters/{id}", { id: text }).then(toResult(t.deadLetter, "dead-letters")),
  ];
  const matchingNames = (kind: string, items: { name: string }[], href: (name: string) => string) =>
    items
      .filter(({ name }) => contains(name, text))
      .slice(0, LIMIT)
      .map(({ name }) => ({ kind, title: name, href: href(name) }));

  const lookups = await Promise.allSettled<SearchResult | SearchResult[]>([
    ...(/^[\da-f]{8}-\S{27,}$/i.test(text) ? byId() : []),
    ...byFilter({ key: text.replace(/^key:(?=.)/, "") }),
    // Finished tasks are indexed by their exact name only.
    get("get /v1/tasks", { name: text, limit: LIMIT }).then(({ tasks }) => tasks.map(task)),
    ...(/.=./.test(text) ? byFilter({ label: [text] }) : []),
    ...byFilter({ name_prefix: text }),
    get("get /v1/labels", { prefix: text, limit: LIMIT }).then(({ labels }) =>
      labels.map(({ label }) => ({ kind: t.label, title: label, href: listLink("tasks", { label }) })),
    ),
    get("get /v1/queues", {}).then(({ queues }) =>
      matchingNames(t.queue, queues, (queue) => listLink("jobs", { queue })),
    ),
    get("get /v1/workflows", { limit: 1000 }).then(({ workflows }) =>
      matchingNames(t.workflow, workflows, (name) => link("workflows", name)),
    ),
    get("get /v1/destinations", {}).then(({ destinations }) =>
      matchingNames(t.destinations.destination, destinations, (name) => listLink("destinations", { name })),
    ),
  ]);
  const found = lookups.flatMap((lookup) => (lookup.status === "fulfilled" ? lookup.value : []));
  return [
    ...new Map(found.map((result) => ["href" in result && result.href, result])).values(),
    { kind: t.filter, title: t.shell.nameContainsSearch(text), href: listLink("tasks", { name_part: text }) },
  ];
}
