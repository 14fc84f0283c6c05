// Compile-time check that the handwritten types have the same fields as docs/openapi.json.
import type { components, operations } from "../src/openapi.js";
import type {
  Callback,
  DeadLetterFilter,
  DestinationSettings,
  EventFilter,
  JobFilter,
  JobTemplate,
  NewJob,
  NewRun,
  NewSchedule,
  NewTask,
  QueueSettings,
  Resources,
  Retry,
  RunFilter,
  TaskFilter,
  TaskUpdate,
  Timetable,
} from "../src/index.js";
import type { TIMING_FIELDS } from "../src/schedules.js";

type Wire = components["schemas"];

type Snake<Name> = Name extends `${infer First}${infer Rest}`
  ? `${First extends Lowercase<First> ? First : `_${Lowercase<First>}`}${Snake<Rest>}`
  : Name;

/** The fields that only one of the two types has. */
type Difference<Sdk, Api> =
  | Exclude<Snake<keyof Sdk>, keyof Api | "payload">
  | Exclude<keyof Api, Snake<keyof Sdk> | "payload_base64" | "namespace" | "limit" | "cursor">;

type Query<Name extends keyof operations> = NonNullable<operations[Name]["parameters"]["query"]>;

function assertNever<T extends never>(): T | void {}

assertNever<Difference<NewTask, Wire["NewTask"]>>();
assertNever<Difference<TaskUpdate, Wire["TaskUpdate"]>>();
assertNever<Difference<Callback, Wire["Callback"]>>();
assertNever<Difference<Retry, Wire["RetryPolicy"]>>();
assertNever<Difference<Timetable, Wire["Timetable"]>>();
assertNever<Difference<TaskFilter, Query<"list_tasks">>>();
assertNever<Difference<TaskFilter, Query<"list_schedules">>>();
assertNever<Difference<DeadLetterFilter, Query<"list_dead_letters">>>();
assertNever<Difference<EventFilter, Query<"list_events">>>();
assertNever<Difference<Omit<NewJob, "traceparent">, Wire["NewJob"]>>();
assertNever<Difference<JobTemplate, Wire["JobTemplate"]>>();
assertNever<Difference<Resources, Wire["Resources"]>>();
assertNever<Difference<QueueSettings, Wire["QueueSettings"]>>();
assertNever<Difference<JobFilter, Query<"list_jobs">>>();
assertNever<Difference<NewRun, Wire["NewRun"]>>();
assertNever<Difference<RunFilter, Query<"list_runs">>>();
assertNever<Difference<NewSchedule, Wire["NewSchedule"]>>();
assertNever<Difference<DestinationSettings, Wire["NewDestination"]>>();
assertNever<Exclude<keyof Wire["Timetable"], (typeof TIMING_FIELDS)[number]>>();
