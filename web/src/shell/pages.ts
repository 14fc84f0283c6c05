import type { ComponentType } from "react";
import type { Permissions } from "../api/session";
import { AuditLog } from "../pages/access/AuditLog";
import { ClientList } from "../pages/access/ClientList";
import { KeyList } from "../pages/access/KeyList";
import { QuotaList } from "../pages/access/QuotaList";
import { RoleList } from "../pages/access/RoleList";
import { ClusterPage } from "../pages/cluster/ClusterPage";
import { FailurePage } from "../pages/jobs/Failures";
import { JobList } from "../pages/jobs/JobList";
import { JobPage } from "../pages/jobs/JobPage";
import { WorkerList } from "../pages/jobs/WorkerList";
import { DeadLetterList } from "../pages/dead-letters/DeadLetterList";
import { DeadLetterPage } from "../pages/dead-letters/DeadLetterPage";
import { DestinationList } from "../pages/destinations/DestinationList";
import { Overview } from "../pages/overview/Overview";
import { QueueList } from "../pages/queues/QueueList";
import { QueuePage } from "../pages/queues/QueuePage";
import { ScheduleList, SchedulePage } from "../pages/schedules/ScheduleList";
import { SearchPage } from "../pages/search/SearchPage";
import { BulkList } from "../pages/bulk/BulkList";
import { TaskList } from "../pages/tasks/TaskList";
import { TaskPage } from "../pages/tasks/TaskPage";
import { RunList } from "../pages/workflows/RunList";
import { RunPage } from "../pages/workflows/RunPage";
import { WorkflowList } from "../pages/workflows/WorkflowList";
import { WorkflowPage } from "../pages/workflows/WorkflowPage";
import { ApprovalList } from "../pages/workflows/approvals";
import { t } from "../texts";

interface PageDefinition {
  page: string;
  title: string;
  section: string;
  /** SVG path data for a 16×16 view box. */
  icon: string;
  allowed: (can: Permissions) => boolean;
  List: ComponentType;
  Detail?: ComponentType<{ id: string }>;
}

const always = () => true;
const canView = (can: Permissions) => can.view;
const canAdminister = (can: Permissions) => can.administer;

/** All pages, in sidebar order. */
export const PAGES: PageDefinition[] = [
  { page: "", title: t.overviewTitle, section: "", icon: "M1 8h3l2-5 4 10 2-5h3", allowed: always, List: Overview },
  {
    page: "search",
    title: t.search.title,
    section: "",
    icon: "M7 2a5 5 0 1 0 .01 0M11 11l3 3",
    allowed: canView,
    List: SearchPage,
  },
  {
    page: "tasks",
    title: t.tasksTitle,
    section: t.shell.scheduling,
    icon: "M8 2a6 6 0 1 0 .01 0M8 5v3l2 2",
    allowed: canView,
    List: TaskList,
    Detail: TaskPage,
  },
  {
    page: "schedules",
    title: t.schedulesTitle,
    section: t.shell.scheduling,
    icon: "M2 3h12v11H2zM2 7h12M5 1v3M11 1v3",
    allowed: canView,
    List: ScheduleList,
    Detail: SchedulePage,
  },
  {
    page: "destinations",
    title: t.destinationsTitle,
    section: t.shell.scheduling,
    icon: "M1 8h9M7 5l3 3-3 3M10 2h4v12h-4",
    allowed: canView,
    List: DestinationList,
  },
  {
    page: "dead-letters",
    title: t.deadLettersTitle,
    section: t.shell.scheduling,
    icon: "M2 3h12v10H2zM2 4l6 5 6-5",
    allowed: canView,
    List: DeadLetterList,
    Detail: DeadLetterPage,
  },
  {
    page: "bulk",
    title: t.bulkChanges,
    section: t.shell.scheduling,
    icon: "M8 2l6 4-6 4-6-4zM2 10l6 4 6-4",
    allowed: (can) => can.change(),
    List: BulkList,
  },
  {
    page: "queues",
    title: t.queues,
    section: t.work,
    icon: "M2 4h12M2 8h12M2 12h7",
    allowed: canView,
    List: QueueList,
    Detail: QueuePage,
  },
  {
    page: "jobs",
    title: t.jobsTitle,
    section: t.work,
    icon: "M2 4l4 4-4 4M8 12h6",
    allowed: canView,
    List: JobList,
    Detail: JobPage,
  },
  {
    page: "failures",
    title: t.failuresTitle,
    section: t.work,
    icon: "M8 2l6 11H2zM8 6v3M8 11v.01",
    allowed: canView,
    List: FailurePage,
  },
  {
    page: "workers",
    title: t.workers,
    section: t.work,
    icon: "M4 4h8v8H4zM6 1v3M10 1v3M6 12v3M10 12v3M1 8h3M12 8h3",
    allowed: canView,
    List: WorkerList,
  },
  {
    page: "workflows",
    title: t.workflowsTitle,
    section: t.work,
    icon: "M2 2h5v5H2zM9 9h5v5H9zM4 7v5h5",
    allowed: canView,
    List: WorkflowList,
    Detail: WorkflowPage,
  },
  {
    page: "runs",
    title: t.runs,
    section: t.work,
    icon: "M4 2l9 6-9 6z",
    allowed: canView,
    List: RunList,
    Detail: RunPage,
  },
  {
    page: "approvals",
    title: t.approvals,
    section: t.work,
    icon: "M2 2h12v12H2zM5 8l2 2 4-4",
    allowed: canView,
    List: ApprovalList,
  },
  {
    page: "clients",
    title: t.clients,
    section: t.shell.administration,
    icon: "M8 2a3 3 0 1 0 .01 0M2 14c1-5 11-5 12 0",
    allowed: canAdminister,
    List: ClientList,
  },
  {
    page: "keys",
    title: t.apiKeys,
    section: t.shell.administration,
    icon: "M5 8a3 3 0 1 0 .01 0M7 9l7-7M11 5l2 2",
    allowed: canAdminister,
    List: KeyList,
  },
  {
    page: "roles",
    title: t.roles,
    section: t.shell.administration,
    icon: "M8 2l5 2c0 5-1 8-5 10-4-2-5-5-5-10z",
    allowed: always,
    List: RoleList,
  },
  {
    page: "quotas",
    title: t.quotas,
    section: t.shell.administration,
    icon: "M3 13a6 6 0 1 1 10 0M8 10l2-3",
    allowed: canView,
    List: QuotaList,
  },
  {
    page: "audit",
    title: t.audit,
    section: t.shell.administration,
    icon: "M3 2h10v12H3zM6 6h4M6 9h4",
    allowed: canAdminister,
    List: AuditLog,
  },
  {
    page: "cluster",
    title: t.clusterTitle,
    section: t.shell.administration,
    icon: "M2 2h12v5H2zM2 9h12v5H2z",
    allowed: (can) => can.manageCluster,
    List: ClusterPage,
  },
];
