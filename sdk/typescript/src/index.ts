export { type FinallyOptions, type Step, type StepOptions, type Work, Workflow, type WorkflowOptions } from "./builder.js";
export { Boomerang } from "./client.js";
export type { BoomerangOptions, CallOptions, Choice, EventOptions, ListOptions, PreviewOptions, StartOptions } from "./client.js";
export { type DeadLetterCopy, Delivery, type Fence, Refused } from "./delivery.js";
export {
  BoomerangError,
  Conflict,
  InvalidRequest,
  LimitReached,
  MaybeDone,
  NotFound,
  NotLeader,
  Overloaded,
  SessionExpired,
  StaleLease,
  TooLate,
  Unauthorized,
  Unreachable,
} from "./errors.js";
export type {
  Container,
  Job,
  JobFilter,
  JobOptions,
  JobSchedule,
  JobState,
  LogChunk,
  Queue,
  QueueSettings,
  Resources,
  Run,
  RunStatus,
  Submitted,
} from "./jobs.js";
export type { Handler, Lease } from "./lease.js";
export { JobFailure, type StopReason, Stopped } from "./output.js";
export type { Preview, PreviewedInstant } from "./preview.js";
export { type Answer, type NodeRequest, type NodeResponse, Receiver, type ReceiverOptions } from "./receiver.js";
export type {
  CancelledRun,
  EventRun,
  RunEntry,
  RunFilter,
  RunState,
  RunStep,
  StartedRun,
  StepFilter,
  StepState,
  StoredWorkflow,
  WorkflowRun,
} from "./runs.js";
export { type Claim, MemoryStore, type Store } from "./store.js";
export type { Duration, Instant } from "./times.js";
export type { OpenTelemetry } from "./tracing.js";
export type {
  Callback,
  Changed,
  DeadLetter,
  DeadLetterFilter,
  Event,
  EventFilter,
  EventKind,
  EventPage,
  Failure,
  Missed,
  NewTask,
  Occurrence,
  Outcome,
  Paused,
  Replayed,
  Retry,
  ScheduleOptions,
  SchedulePut,
  Scheduled,
  State,
  Task,
  TaskChange,
  TaskFilter,
  TaskOptions,
  Timetable,
  Triggered,
} from "./types.js";
export { Worker, type WorkerOptions } from "./worker.js";
