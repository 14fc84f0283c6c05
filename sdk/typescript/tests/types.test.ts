// What is written by hand can say all that docs/openapi.json takes, and no more: else this does not compile.
import type { JobFilter, JobOptions, JobSchedule, QueueSettings, Resources } from "../src/jobs.js";
import type { components, operations } from "../src/openapi.js";
import type { Callback, DeadLetterFilter, EventFilter, NewTask, Retry, ScheduleOptions, TaskChange, TaskFilter, TaskOptions } from "../src/index.js";

type Wire = components["schemas"];

type Snake<Name> = Name extends `${infer First}${infer Rest}`
  ? `${First extends Lowercase<First> ? First : `_${Lowercase<First>}`}${Snake<Rest>}`
  : Name;

/** Members that only one of them has. */
type Difference<Ours, Theirs> =
  | Exclude<Snake<keyof Ours>, keyof Theirs | "payload">
  | Exclude<keyof Theirs, Snake<keyof Ours> | "payload_base64" | "namespace" | "limit" | "cursor">;

type Query<Name extends keyof operations> = NonNullable<operations[Name]["parameters"]["query"]>;

function isNever<T extends never>(): T | void {}

isNever<Difference<NewTask, Wire["NewTask"]>>();
isNever<Difference<TaskChange, Wire["TaskChange"]>>();
isNever<Difference<Callback, Wire["Callback"]>>();
isNever<Difference<Retry, Wire["Retry"]>>();
isNever<Difference<NonNullable<NewTask["timetable"]>, Wire["Timetable"]>>();
isNever<Difference<TaskFilter, Query<"list_tasks">>>();
isNever<Difference<TaskFilter, Query<"list_schedules">>>();
isNever<Difference<DeadLetterFilter, Query<"list_dead_letters">>>();
isNever<Difference<EventFilter, Query<"list_events">>>();
isNever<Difference<Omit<JobOptions, "traceparent">, Omit<Wire["NewJob"], "payload">>>();
isNever<Difference<JobSchedule, Wire["JobSchedule"]>>();
isNever<Difference<Resources, Wire["Resources"]>>();
isNever<Difference<QueueSettings, Wire["QueueSettings"]>>();
isNever<Difference<JobFilter, Query<"list_jobs">>>();
// The name of a schedule stands for these.
isNever<Exclude<keyof TaskOptions, keyof ScheduleOptions | "name" | "idempotencyKey" | "idempotencyTtl">>();
