export { App, EnqueueFailed, JobFailed, ResultTimeout } from "./app.js";
export type {
  AppOptions,
  AppWorkerOptions,
  Execution,
  JobHandle,
  JobHandler,
  Middleware,
  ScheduleOptions,
} from "./app.js";
export { Workflow } from "./builder.js";
export type {
  Compensation,
  FinallyOptions,
  Step,
  StepAction,
  StepOptions,
  WorkflowOptions,
} from "./builder.js";
export { Boomerang } from "./client.js";
export type {
  BoomerangOptions,
  BulkOptions,
  RetryJobOptions,
  CallOptions,
  EventOptions,
  JobCallOptions,
  ListOptions,
  LogChunk,
  PreviewOptions,
  Reschedule,
  RunCallOptions,
} from "./client.js";
export { type Codec, CodecError } from "./codec.js";
export { type CallStepOptions, type JobContext, type WaitOptions } from "./context.js";
export { ChildFailed, InvalidSignal, StepFailed } from "./step-errors.js";
export type { KeyProvider, ProvidedKey } from "./credentials.js";
export {
  type ChildOptions,
  type EnqueueOptions,
  type JobDefinition,
  type JobOptions,
  type JobSettings,
  type SignalDefinition,
  defineJob,
  defineSignal,
} from "./definition.js";
export { type DeadLetterCopy, Delivery, type Fence, Rejected } from "./delivery.js";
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
export type { Handler, Lease } from "./lease.js";
export { type LogEntry, type Logger, consoleLogger } from "./log.js";
export * from "./models.js";
export { JobFailure, JobRelease, type StopReason, Stopped, Suspended } from "./output.js";
export {
  type NodeRequest,
  type NodeResponse,
  Receiver,
  type ReceiverOptions,
  type ReceiverResponse,
} from "./receiver.js";
export type { Received, Schema } from "./schema.js";
export { type Claim, MemoryStore, type Store } from "./store.js";
export { type Duration, type DurationLike, type Instant, toMillis } from "./times.js";
export type { OpenTelemetry } from "./tracing.js";
export type { TlsOptions } from "./transport.js";
export { Worker, type WorkerOptions } from "./worker.js";
