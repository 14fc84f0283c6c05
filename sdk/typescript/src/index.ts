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
  LogChunk,
  PreviewOptions,
  Reschedule,
  RunCallOptions,
} from "./client.js";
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
export * from "./models.js";
export { JobFailure, JobRelease, type StopReason, Stopped } from "./output.js";
export { type NodeRequest, type NodeResponse, Receiver, type ReceiverOptions, type ReceiverResponse } from "./receiver.js";
export { type Claim, MemoryStore, type Store } from "./store.js";
export { type Duration, type DurationLike, type Instant, toMillis } from "./times.js";
export type { OpenTelemetry } from "./tracing.js";
export type { TlsOptions } from "./transport.js";
export { Worker, type WorkerOptions } from "./worker.js";
