import type { components } from "./openapi.js";
import { checkOptions } from "./options.js";

export interface ErrorOptions {
  advice?: string | undefined;
  status?: number | undefined;
  retryAfterMs?: number | undefined;
  cause?: unknown;
}

/** A request failed, or its outcome is unknown. Each error `code` has its own subclass. */
export class BoomerangError extends Error {
  /** Stable, machine-readable error code. */
  readonly code: string = "failed";
  /** Human-readable description of the error. */
  readonly detail: string;
  /** Suggested fix. */
  readonly advice: string | undefined;
  /** HTTP status, or `undefined` if no response was received. */
  readonly status: number | undefined;
  /** Milliseconds that the server asks the client to wait before retrying. */
  readonly retryAfterMs: number | undefined;

  constructor(detail: string, options: ErrorOptions = {}) {
    const { advice, status, retryAfterMs, cause } = checkOptions(
      options,
      "advice",
      "status",
      "retryAfterMs",
      "cause",
    );
    super(advice ? `${detail} (${advice})` : detail, { cause });
    this.name = new.target.name;
    this.detail = detail;
    this.advice = advice;
    this.status = status;
    this.retryAfterMs = retryAfterMs;
  }
}

/** The request is invalid. It was not executed, and retrying will not help. */
export class InvalidRequest extends BoomerangError {
  override readonly code = "invalid_request";

  /** Path of the invalid field in the HTTP API, such as `callback.url` or `tasks[3].delay`. */
  field: string | undefined;
}

/** The credentials are missing or invalid (`status` 401), or lack the permission (403). */
export class Unauthorized extends BoomerangError {
  override readonly code = "unauthorized";
}

/** The server no longer recognizes the caller's session. The request was not executed. */
export class SessionExpired extends BoomerangError {
  override readonly code = "session_expired";
}

/** The object does not exist, or belongs to another client. */
export class NotFound extends BoomerangError {
  override readonly code = "not_found";
}

/** The task, job or run has already started or finished. The request was not executed. */
export class TooLate extends BoomerangError {
  override readonly code = "too_late";
  /** The occurrence that may be in flight, numbered from 0. */
  occurrence: number | undefined;
  /** The attempt that may be in flight, numbered from 1. */
  attempt: number | undefined;
}

/**
 * The request conflicts with the current state, for example because its `key` is in use or the task
 * has changed. The request was not executed.
 */
export class Conflict extends BoomerangError {
  override readonly code = "conflict";
  /** The task's current version. */
  version: number | undefined;
}

/** The worker no longer holds the job's lease. The request was not executed. */
export class StaleLease extends BoomerangError {
  override readonly code = "stale_lease";
}

/** The shard has no available leader at the moment. The request was not executed. */
export class NotLeader extends BoomerangError {
  override readonly code = "not_leader";
}

/** The node is at capacity. The request was not executed. */
export class Overloaded extends BoomerangError {
  override readonly code = "overloaded";
}

/** The limit named in `detail` was reached. The request was not executed. */
export class LimitReached extends BoomerangError {
  override readonly code = "limit_reached";
}

/** The client, or its proxy, could not connect to any node. The request was not executed. */
export class Unreachable extends BoomerangError {
  override readonly code = "unreachable";
}

/**
 * The outcome is unknown: the request may have been executed, or may still be. Check the current
 * state before retrying.
 */
export class MaybeDone extends BoomerangError {
  override readonly code = "maybe_done";
}

type ErrorClass = new (detail: string, options?: ErrorOptions) => BoomerangError;

const ERROR_CLASSES: Record<string, ErrorClass> = {
  invalid_request: InvalidRequest,
  unauthorized: Unauthorized,
  session_expired: SessionExpired,
  not_found: NotFound,
  too_late: TooLate,
  conflict: Conflict,
  stale_lease: StaleLease,
  not_leader: NotLeader,
  overloaded: Overloaded,
  limit_reached: LimitReached,
  maybe_done: MaybeDone,
};

/**
 * Whether the request failed without being executed and may succeed later. Any request can be
 * retried after such an error.
 */
export function isTransientRejection(error: BoomerangError): boolean {
  return ["session_expired", "not_leader", "overloaded", "limit_reached", "unreachable"].includes(
    error.code,
  );
}

/** Whether the error suggests that the node cannot serve requests, and is not just busy. */
export function isNodeDown({ code }: { code: string }): boolean {
  return ["unreachable", "not_leader", "maybe_done"].includes(code);
}

/** Whether retrying an idempotent request may succeed. */
export function isRetryable(error: unknown): boolean {
  return (
    error instanceof MaybeDone || (error instanceof BoomerangError && isTransientRejection(error))
  );
}

export function errorFromProblem(problem: components["schemas"]["Problem"]): BoomerangError {
  const { detail, advice, status, retry_after_ms: retryAfterMs } = problem;
  const error = new (ERROR_CLASSES[problem.code] ?? BoomerangError)(detail, {
    advice,
    status,
    retryAfterMs: retryAfterMs ?? undefined,
  });
  if (error instanceof InvalidRequest) error.field = problem.field ?? undefined;
  if (error instanceof TooLate) {
    error.occurrence = problem.occurrence ?? undefined;
    error.attempt = problem.attempt ?? undefined;
  }
  if (error instanceof Conflict) error.version = problem.version ?? undefined;
  return error;
}

/** Converts an error response that has no RFC 9457 problem body, such as one from a proxy. */
export function errorFromStatus(
  status: number,
  text: string,
  retryAfterMs?: number,
): BoomerangError {
  const classes: Record<number, ErrorClass> = {
    429: Overloaded,
    503: Unreachable,
    502: MaybeDone,
    504: MaybeDone,
  };
  return new (classes[status] ?? BoomerangError)(`HTTP status ${status}: ${text.slice(0, 200)}`, {
    status,
    retryAfterMs,
  });
}
