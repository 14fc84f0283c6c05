export { Workflow } from "./builder.js";
export type { Compensation, FinallyOptions, Step, StepAction, StepOptions, WorkflowOptions } from "./builder.js";
export { Boomerang } from "./client.js";
export type {
  BoomerangOptions,
  BulkOptions,
  CallOptions,
  DeadLetterSelection,
  EventOptions,
  JobCallOptions,
  ListOptions,
  PreviewOptions,
  RunCallOptions,
} from "./client.js";
export { type DeadLetterCopy, Delivery, type Fence, Rejected } from "./delivery.js";
export type { Destination, DestinationSettings } from "./destinations.js";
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
  JobAttempt,
  JobAttemptState,
  JobFilter,
  JobState,
  JobTemplate,
  LogChunk,
  NewJob,
  Queue,
  QueueSettings,
  Resources,
} from "./jobs.js";
export type { Handler, Lease } from "./lease.js";
export { JobFailure, type StopReason, Stopped } from "./output.js";
export type { Preview, PreviewedTime } from "./preview.js";
export { type NodeRequest, type NodeResponse, Receiver, type ReceiverOptions, type ReceiverResponse } from "./receiver.js";
export type {
  EventRun,
  NewRun,
  Run,
  RunCancelled,
  RunCreated,
  RunFilter,
  RunHistoryEntry,
  RunState,
  RunStep,
  StepFilter,
  StepState,
  StoredWorkflow,
  WaitingStep,
} from "./runs.js";
export type { NewSchedule, Schedule, ScheduleStored, WorkflowTarget } from "./schedules.js";
export { type Claim, MemoryStore, type Store } from "./store.js";
export { type Duration, type DurationLike, type Instant, toMillis } from "./times.js";
export type { OpenTelemetry } from "./tracing.js";
export type { TlsOptions } from "./transport.js";
export type {
  BulkChange,
  Callback,
  CallbackDetails,
  Cancelled,
  CreateOptions,
  Created,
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
  OnConflict,
  Outcome,
  Overlap,
  Paused,
  Replayed,
  Reschedule,
  Rescheduled,
  Retried,
  Retry,
  State,
  Task,
  TaskAttempt,
  TaskFilter,
  TaskState,
  TaskUpdate,
  Timetable,
  Triggered,
  Updated,
} from "./types.js";
export { Worker, type WorkerOptions } from "./worker.js";
