import type { ReactNode } from "react";
import { call } from "../api/client";
import type { Rights } from "../api/session";
import type { Operation, ParamsOf } from "../api/types";
import { link, listLink } from "../lib/route";
import { ClientForm } from "../pages/access/ClientForm";
import { KeyForm } from "../pages/access/KeyList";
import { QueueForm, SubmitJob } from "../pages/jobs/forms";
import { ScheduleForm } from "../pages/schedules/ScheduleForm";
import { RegisterTask } from "../pages/tasks/forms";
import { WorkflowForm } from "../pages/workflows/forms";
import { t } from "../texts";
import { PLACES } from "./places";

export type Hit = { kind: string; title: string } & ({ href: string } | { dialog: ReactNode });

const LIMIT = 5;
const contains = (title: string, text: string) => title.toLowerCase().includes(text.toLowerCase());

/** Pages and actions. */
export function localHits(text: string, may: Rights): Hit[] {
  const actions: [boolean, string, ReactNode][] = [
    [may.register, t.registerTask, <RegisterTask />],
    [may.register, t.createSchedule, <ScheduleForm />],
    [may.register, t.submitJob, <SubmitJob />],
    [may.register, t.createWorkflow, <WorkflowForm />],
    [may.operate, t.createQueue, <QueueForm />],
    [may.administer, t.registerClient, <ClientForm />],
    [may.administer, t.createKey, <KeyForm />],
  ];
  return [
    ...PLACES.filter((place) => place.allowed(may)).map(({ page, title }) => ({
      kind: t.shell.page,
      title,
      href: link(page),
    })),
    ...actions.filter(([allowed]) => allowed).map(([, title, dialog]) => ({ kind: t.action, title, dialog })),
  ].filter(({ title }) => contains(title, text));
}

/** What the node has by this id, name or label. Most kinds have nothing or refuse the text, which is no error. */
export async function remoteHits(text: string, signal: AbortSignal): Promise<Hit[]> {
  const get = <O extends Operation>(operation: O, params: ParamsOf<O>) =>
    call(operation, params, undefined, { signal });
  const hit =
    (kind: string, page: string) =>
    ({ id, name }: { id: string; name?: string }) => ({ kind, title: name || id, href: link(page, id) });
  const named = (things: { name: string }[]) =>
    things
      .map(({ name }) => name)
      .filter((name) => contains(name, text))
      .slice(0, LIMIT);
  const byId = () => [
    get("get /v1/tasks/{id}", { id: text })
      .catch(() => get("get /v1/tasks/{id}/history", { id: text }))
      .then((task) => hit(t.task, "tasks")({ id: text, ...task })),
    get("get /v1/jobs/{id}", { id: text }).then(hit(t.job, "jobs")),
    get("get /v1/runs/{id}", { id: text }).then(hit(t.run, "runs")),
    get("get /v1/dead-letters/{id}", { id: text }).then(hit(t.deadLetter, "dead-letters")),
  ];
  const answers = await Promise.allSettled<Hit | Hit[]>([
    ...(/^\S{16,}$/.test(text) ? byId() : []),
    get("get /v1/tasks", { name: text, limit: LIMIT }).then(({ tasks }) =>
      tasks.map((task) => hit(task.schedule ? t.schedule : t.task, "tasks")(task)),
    ),
    get("get /v1/labels", { prefix: text, limit: LIMIT }).then(({ labels }) =>
      labels.map(({ label }) => ({ kind: t.label, title: label, href: listLink("tasks", { label }) })),
    ),
    get("get /v1/jobs", { name: text, limit: LIMIT }).then(({ jobs }) => jobs.map(hit(t.job, "jobs"))),
    get("get /v1/queues", {}).then(({ queues }) =>
      named(queues).map((queue) => ({ kind: t.queue, title: queue, href: listLink("jobs", { queue }) })),
    ),
    get("get /v1/workflows", { limit: 1000 }).then(({ workflows }) =>
      named(workflows).map((id) => hit(t.workflow, "workflows")({ id })),
    ),
  ]);
  return [
    ...answers.flatMap((answer) => (answer.status === "fulfilled" ? answer.value : [])),
    { kind: t.filter, title: t.shell.containing(text), href: listLink("tasks", { name_part: text }) },
  ];
}
