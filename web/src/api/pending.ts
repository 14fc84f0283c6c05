// What docs/openapi.json does not describe yet. Once it does, delete this file and its two uses in types.ts.
import type { components, operations } from "../../../sdk/typescript/src/openapi";

type S = components["schemas"];
type P = PendingSchemas;
type Instant = S["Instant"];
type Span = S["Span"];
type Rates = Record<"registered" | "fired" | "retried" | "dead", number>;
type StepState = "waiting" | "running" | "succeeded" | "failed" | "skipped" | "omitted" | "cancelled";

export interface PendingSchemas {
  Session: {
    client: string;
    namespace: string;
    namespaces: string[];
    roles: string[];
    rights: Omit<S["Role"], "name"> & { steer: boolean };
    expires?: Instant | null;
  };
  Task: S["Task"] & { timetable?: P["Timetable"] | null; pause_note?: string };
  Occurrence: S["Occurrence"] & { last_due?: Instant; spread?: Span; fired?: Instant; reason?: string };
  Queue: S["Queue"] & { oldest?: Instant };
  Replica: S["Replica"] & { coming?: boolean; leaving?: boolean };
  Timetable: {
    cron?: string | string[];
    every?: { interval: Span; phase?: Span | null }[];
    at?: Instant[];
    except_cron?: string | string[];
    except_schedules?: string[];
    except_dates?: string[];
    zone?: string | null;
    dst_gap?: "shift" | "skip";
    dst_overlap?: "first" | "both";
    spread?: Span | null;
    start?: Instant | null;
    end?: Instant | null;
    count?: number | null;
    missed?: S["Missed"];
    missed_max?: number | null;
    grace?: Span | null;
    overlap?: "buffer_one" | "skip" | "buffer_all" | "allow" | "cancel_previous";
    buffer_max?: number | null;
  };
  NextTimes: {
    times: Instant[];
    instants?: {
      due: Instant;
      local: string;
      abbreviation: string;
      dst?: string;
      excluded_by?: string;
      spread?: Span;
    }[];
    explanation?: string;
    zone?: string;
  };
  WorkflowNode: { id: string; kind: string; after: string[]; when: string; fans_out: boolean; finally: boolean };
  Workflow: {
    name: string;
    version: number;
    latest_version: number;
    description: string;
    client: string;
    created: Instant;
    step_count: number;
    events: string[];
    definition?: unknown;
    graph?: P["WorkflowNode"][];
  };
  WorkflowRun: {
    id: string;
    workflow: string;
    version: number;
    state: "queued" | "running" | "paused" | "succeeded" | "failed" | "cancelled";
    reason?: string;
    client: string;
    created: Instant;
    started?: Instant;
    ended?: Instant;
    input?: unknown;
    output?: unknown;
    concurrency_key?: string;
    started_by: string;
    steps: Record<StepState, number>;
  };
  WorkflowStep: {
    id: string;
    kind: string;
    after: string[];
    parent?: string;
    state: StepState | "ready";
    reason?: string;
    started?: Instant;
    ended?: Instant;
    attempts: number;
    output?: unknown;
    task?: string;
    job?: string;
    child_run?: string;
    children: number;
    finally: boolean;
  };
}

type Op<Params, Answer = undefined, Body = undefined> = { params: Params; answer: Answer; body: Body };
type Id = { id: string };
type Name = { name: string };
type Paging = { limit?: number; cursor?: string };
type PageOf<Key extends string, Row> = Record<Key, Row[]> & { next?: string | null };
type TaskQuery = NonNullable<operations["list_tasks"]["parameters"]["query"]>;
type LetterQuery = S["Filtered"] & { callback?: string };

export interface PendingOperations {
  "get /v1/login": Op<object, { open: boolean; oidc: boolean }>;
  "get /v1/session": Op<object, P["Session"]>;
  "post /v1/session": Op<object, P["Session"], { client?: string; password?: string; key?: string }>;
  "post /v1/session/refresh": Op<object, P["Session"]>;
  "delete /v1/session": Op<object>;
  "get /v1/activity": Op<
    object,
    { seconds: (Rates & { at: Instant })[]; per_second: Rates; lateness_p50_ms?: number; lateness_p99_ms?: number }
  >;
  "get /v1/alarms": Op<
    object,
    { alarms: { kind: string; severity: string; text: string; advice: string; subject?: string }[] }
  >;
  "get /v1/tasks": Op<TaskQuery & { at?: Instant }, PageOf<"tasks", P["Task"]> & { previous?: string }>;
  "get /v1/tasks/count": Op<
    TaskQuery & { bucket?: Span; buckets?: number },
    { count: number; accuracy: string; buckets: { from: Instant; until: Instant; count: number }[] }
  >;
  "get /v1/dead-letters/groups": Op<
    LetterQuery,
    {
      groups: { class: string; callback: string; count: number; last_died: Instant; error: string }[];
      count: number;
      complete: boolean;
    }
  >;
  "post /v1/dead-letters/replay": Op<
    object,
    S["ReplayedLetters"],
    { ids?: string[]; filter?: LetterQuery; dry_run?: boolean; payload_base64?: string }
  >;
  "post /v1/nodes/{id}/drain": Op<{ id: number }>;
  "post /v1/nodes/{id}/undrain": Op<{ id: number }>;
  "post /v1/nodes/{id}/forget": Op<{ id: number }>;
  "post /v1/groups/{id}/move": Op<{ id: number }, undefined, { from: number; to: number }>;
  "post /v1/groups/{id}/verify": Op<
    { id: number },
    {
      group: number;
      agree: boolean;
      failed?: string;
      replicas: { node: number; rows: number; digest: string; failed?: string }[];
    }
  >;
  "post /v1/cluster/rebalance": Op<object, undefined, { shards: number }>;

  "put /v1/schedules/{name}": Op<Name, S["Put"], S["NewTask"] & { timetable?: P["Timetable"] }>;
  "post /v1/schedules/preview": Op<
    object,
    P["NextTimes"],
    { timetable: P["Timetable"]; name?: string; count?: number }
  >;
  "post /v1/tasks/{id}/pause": Op<Id & { note?: string }, S["Paused"]>;
  "get /v1/tasks/{id}/next-times": Op<Id & Paging, P["NextTimes"]>;
  "get /v1/tasks/{id}/history": Op<Id & Paging, PageOf<"occurrences", P["Occurrence"]>>;

  "get /v1/workflows": Op<Paging, PageOf<"workflows", P["Workflow"]>>;
  "get /v1/workflows/{name}": Op<Name & { version?: number }, P["Workflow"]>;
  "put /v1/workflows/{name}": Op<Name & { validate_only?: boolean }, P["Workflow"]>;
  "delete /v1/workflows/{name}": Op<Name>;
  "post /v1/workflows/{name}/runs": Op<Name, Id, { input?: unknown; version?: number }>;
  "get /v1/runs": Op<
    Paging & { workflow?: string; state?: P["WorkflowRun"]["state"] },
    PageOf<"runs", P["WorkflowRun"]>
  >;
  "get /v1/runs/{id}": Op<Id, P["WorkflowRun"]>;
  "get /v1/runs/{id}/steps": Op<
    Id & Paging & { state?: P["WorkflowStep"]["state"]; step?: string; outputs?: boolean },
    PageOf<"steps", P["WorkflowStep"]>
  >;
  "get /v1/runs/{id}/history": Op<
    Id & Paging,
    PageOf<"entries", { at: Instant; step?: string; what: string; reason?: string; client?: string }>
  >;
  "post /v1/runs/{id}/cancel": Op<
    Id,
    { may_be_out: string[]; not_begun_count: number; may_be_out_count: number },
    { step?: string; reason?: string }
  >;
  "post /v1/runs/{id}/pause": Op<Id, P["WorkflowRun"]>;
  "post /v1/runs/{id}/resume": Op<Id, P["WorkflowRun"]>;
  "post /v1/runs/{id}/retry": Op<Id, P["WorkflowRun"], { step?: string }>;
  "post /v1/runs/{id}/signals/{signal}": Op<Id & { signal: string }, undefined, { payload?: unknown }>;
  "post /v1/runs/{id}/steps/{step}/approve": Op<Id & { step: string }, undefined, { comment?: string }>;
  "post /v1/runs/{id}/steps/{step}/reject": Op<Id & { step: string }, undefined, { comment?: string }>;
}
