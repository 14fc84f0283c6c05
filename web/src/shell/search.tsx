import type { ReactNode } from "react";
import { call } from "../api/client";
import type { Permissions } from "../api/session";
import type { Operation, ParamsOf } from "../api/types";
import { link, listLink } from "../lib/route";
import { ClientForm } from "../pages/access/ClientForm";
import { KeyForm } from "../pages/access/KeyList";
import { DestinationForm } from "../pages/destinations/forms";
import { CreateJob } from "../pages/jobs/forms";
import { QueueForm } from "../pages/queues/QueueForm";
import { ScheduleForm } from "../pages/schedules/ScheduleForm";
import { describeGap, PAGE_OF_KIND } from "../pages/search/results";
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

/** Looks up the labels, queues, workflows and destinations whose names match. */
function lookUpNames(text: string, signal: AbortSignal): [source: string, Promise<SearchResult[]>][] {
  const get = <O extends Operation>(operation: O, params: ParamsOf<O>) =>
    call(operation, params, undefined, { signal });
  const matching = (kind: string, items: { name: string }[], href: (name: string) => string) =>
    items
      .filter(({ name }) => contains(name, text))
      .slice(0, LIMIT)
      .map(({ name }) => ({ kind, title: name, href: href(name) }));
  const labels = get("get /v1/labels", { prefix: text, limit: LIMIT }).then(({ labels }) =>
    labels.map(({ label }) => ({ kind: t.label, title: label, href: listLink("search", { q: label }) })),
  );
  const queues = get("get /v1/queues", {}).then(({ queues }) =>
    matching(t.queue, queues, (name) => link("queues", name)),
  );
  const workflows = get("get /v1/workflows", { limit: 1000 }).then(({ workflows }) =>
    matching(t.workflow, workflows, (name) => link("workflows", name)),
  );
  const destinations = get("get /v1/destinations", {}).then(({ destinations }) =>
    matching(t.destinations.destination, destinations, (name) => listLink("destinations", { name })),
  );
  return [
    [t.labels, labels],
    [t.queues, queues],
    [t.workflowsTitle, workflows],
    [t.destinationsTitle, destinations],
  ];
}

/** Searches the server. `gaps` describes each source that failed or was not read in full. */
export async function searchRemote(text: string, signal: AbortSignal) {
  const gaps: string[] = [];
  const items = call("get /v1/search", { q: text }, undefined, { signal }).then(({ results, incomplete }) => {
    gaps.push(...incomplete.map(describeGap));
    const first = results.slice(0, LIMIT).map((result) => ({
      kind: t.search.kinds[result.kind],
      title: titleOf(result),
      detail: result.name && result.key,
      state: result.state,
      href: link(PAGE_OF_KIND[result.kind], result.id),
    }));
    const all = { kind: t.search.title, title: t.search.showAll(text), href: listLink("search", { q: text }) };
    return results.length > 1 ? [all, ...first] : first;
  });
  const found = await Promise.all(
    [[t.search.items, items] as const, ...lookUpNames(text, signal)].map(([source, lookup]) =>
      lookup.catch((error: Error) => {
        gaps.push(`${source}: ${error.message}`);
        return [];
      }),
    ),
  );
  const namePrefix = `${text}*`;
  const results: SearchResult[] = [
    ...found.flat(),
    { kind: t.filter, title: t.shell.nameContainsSearch(text), href: listLink("tasks", { name_part: text }) },
    {
      kind: t.filter,
      title: t.shell.nameStartsSearch(t.jobsTitle, text),
      href: listLink("jobs", { name: namePrefix }),
    },
    { kind: t.filter, title: t.shell.nameStartsSearch(t.runs, text), href: listLink("runs", { name: namePrefix }) },
  ];
  return { results, gaps };
}
