import type { components } from "./openapi.js";

export interface ErrorOptions {
  advice?: string | undefined;
  status?: number | undefined;
  retryAfter?: number | undefined;
  cause?: unknown;
}

/** What was asked for was not done, or nobody knows. Each `code` has a class of its own. */
export class BoomerangError extends Error {
  /** For programs; never changes. */
  readonly code: string = "failed";
  /** What is wrong, for a person. */
  readonly detail: string;
  /** What to do about it. */
  readonly advice: string | undefined;
  /** Of the HTTP answer; `undefined` when there was none. */
  readonly status: number | undefined;
  /** Milliseconds after which the node wants to be asked again. */
  readonly retryAfter: number | undefined;

  constructor(detail: string, { advice, status, retryAfter, cause }: ErrorOptions = {}) {
    super(advice ? `${detail} (${advice})` : detail, { cause });
    this.name = new.target.name;
    this.detail = detail;
    this.advice = advice;
    this.status = status;
    this.retryAfter = retryAfter;
  }
}

/** The request is against the rules. Nothing was done, and trying again is of no use. */
export class InvalidRequest extends BoomerangError {
  override readonly code = "invalid_request";

  /** Path of the field that is wrong, as the HTTP API calls it, such as `callback.url` or `tasks[3].delay`. */
  field: string | undefined;
}

/** Whoever asks is not known (`status` 401), or may not do this (403). */
export class Unauthorized extends BoomerangError {
  override readonly code = "unauthorized";
}

/** The node has forgotten who asks; nothing was done. */
export class SessionExpired extends BoomerangError {
  override readonly code = "session_expired";
}

/** There is no such task, job or dead letter, not any more, or it is somebody else's. */
export class NotFound extends BoomerangError {
  override readonly code = "not_found";
}

/**
 * An attempt may be out. A change has changed nothing; a cancelled task has ended all the same, and nothing follows that
 * attempt.
 */
export class TooLate extends BoomerangError {
  override readonly code = "too_late";
  /** The one that may be out, counted from 0. */
  occurrence: number | undefined;
  /** Counted from 1. */
  attempt: number | undefined;
}

/** The task was changed since it was read; nothing was done. */
export class Conflict extends BoomerangError {
  override readonly code = "conflict";
  /** The one that the task has now. */
  version: number | undefined;
}

/** The job is no longer this worker's; nothing was done. */
export class StaleLease extends BoomerangError {
  override readonly code = "stale_lease";
}

/** For the moment nobody is responsible for what this is about; nothing was done. */
export class NotLeader extends BoomerangError {
  override readonly code = "not_leader";
}

/** The node has no room now; nothing was done. */
export class Overloaded extends BoomerangError {
  override readonly code = "overloaded";
}

/** A limit that the text names is reached; nothing was done. */
export class LimitReached extends BoomerangError {
  override readonly code = "limit_reached";
}

/** No node could be connected to; nothing was done. */
export class Unreachable extends BoomerangError {
  override readonly code = "unreachable";
}

/** The answer was lost: it may have been done, or may be done yet. Look before asking again. */
export class MaybeDone extends BoomerangError {
  override readonly code = "maybe_done";
}

type ErrorClass = new (detail: string, options?: ErrorOptions) => BoomerangError;

const CLASSES: Record<string, ErrorClass> = {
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

/** True of errors after which anything can be asked again. */
export function isNothingDone(error: BoomerangError): boolean {
  return ["session_expired", "not_leader", "overloaded", "limit_reached", "unreachable"].includes(error.code);
}

/** True of errors after which a request that is safe to repeat may succeed. */
export function isWorthAgain(error: unknown): boolean {
  return error instanceof MaybeDone || (error instanceof BoomerangError && isNothingDone(error));
}

export function errorOf(problem: components["schemas"]["Problem"]): BoomerangError {
  const { detail, advice, status, retry_after_ms: retryAfter } = problem;
  const error = new (CLASSES[problem.code] ?? BoomerangError)(detail, { advice, status, retryAfter: retryAfter ?? undefined });
  if (error instanceof InvalidRequest) error.field = problem.field ?? undefined;
  if (error instanceof TooLate) {
    error.occurrence = problem.occurrence ?? undefined;
    error.attempt = problem.attempt ?? undefined;
  }
  if (error instanceof Conflict) error.version = problem.version ?? undefined;
  return error;
}

/** Of an answer that is no problem of Boomerang's: something between here and the node has made it. */
export function errorOfAnswer(status: number, text: string, retryAfter?: number): BoomerangError {
  const classes: Record<number, ErrorClass> = { 429: Overloaded, 503: Overloaded, 502: MaybeDone, 504: MaybeDone };
  return new (classes[status] ?? BoomerangError)(`HTTP status ${status}: ${text.slice(0, 200)}`, { status, retryAfter });
}
