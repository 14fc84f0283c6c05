"""Exceptions raised by the client: one subclass of `BoomerangError` per API error code.

An error documented as "not executed" is always safe to retry. The client raises it only after its
own retries have used up its `timeout`.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from . import _wire


class BoomerangError(Exception):
    """Base class of all API errors: the request failed, or its outcome is unknown."""

    code: ClassVar[str] = "failed"
    """Stable, machine-readable error code."""
    _url: str | None = None
    """The address of the node that rejected the request."""

    def __init__(
        self,
        detail: str,
        *,
        advice: str | None = None,
        status: int | None = None,
        retry_after: timedelta | None = None,
    ) -> None:
        super().__init__(f"{detail} ({advice})" if advice else detail)
        self.detail = detail
        """Human-readable description of the error."""
        self.advice = advice
        """Suggested fix."""
        self.status = status
        """HTTP status, or `None` if there was no response."""
        self.retry_after = retry_after
        """How long the node asks the client to wait before retrying."""


class InvalidRequest(BoomerangError):
    """The request failed validation and had no effect. Retrying will not help."""

    code = "invalid_request"
    field: str | None = None
    """Path of the invalid field in the HTTP API, such as `callback.url` or `tasks[3].delay`."""


class Unauthorized(BoomerangError):
    """The credentials are missing or invalid (`status` 401), or lack permission (403)."""

    code = "unauthorized"


class SessionExpired(BoomerangError):
    """The caller's session has expired. The request was not executed."""

    code = "session_expired"


class NotFound(BoomerangError):
    """The object does not exist, or belongs to another client."""

    code = "not_found"


class TooLate(BoomerangError):
    """The task, job or run has already started or finished, so the request had no effect."""

    code = "too_late"
    occurrence: int | None = None
    """The occurrence that may be in flight, counted from 0."""
    attempt: int | None = None
    """The attempt that may be in flight, counted from 1."""


class Conflict(BoomerangError):
    """The request conflicts with the current state, such as a `key` in use. It had no effect."""

    code = "conflict"
    version: int | None = None
    """The task's current version."""


class StaleLease(BoomerangError):
    """The worker no longer holds the job's lease. The request had no effect."""

    code = "stale_lease"


class NotLeader(BoomerangError):
    """The shard has no reachable leader right now. The request was not executed."""

    code = "not_leader"


class Overloaded(BoomerangError):
    """The node is at capacity. The request was not executed."""

    code = "overloaded"


class LimitReached(BoomerangError):
    """The limit named in `detail` was reached. The request was not executed."""

    code = "limit_reached"


class Unreachable(BoomerangError):
    """The client, or its proxy, could not connect to any node. The request was not executed."""

    code = "unreachable"


class MaybeDone(BoomerangError):
    """The outcome is unknown: the request may have been executed, or may still be.

    Check the current state before retrying.
    """

    code = "maybe_done"


NOT_EXECUTED = (SessionExpired, NotLeader, Overloaded, LimitReached, Unreachable)
"""Errors that are safe to retry even if the request is not idempotent."""

_CLASSES: dict[str, type[BoomerangError]] = {
    cls.code: cls
    for cls in (
        InvalidRequest, Unauthorized, SessionExpired, NotFound, TooLate, Conflict, StaleLease,
        NotLeader, Overloaded, LimitReached, MaybeDone,
    )
}  # fmt: skip


def error_from_problem(problem: _wire.Problem) -> BoomerangError:
    error_class = _CLASSES.get(problem["code"], BoomerangError)
    retry_after_ms = problem.get("retry_after_ms")
    retry_after = None if retry_after_ms is None else timedelta(milliseconds=retry_after_ms)
    error = error_class(
        problem["detail"],
        advice=problem["advice"],
        status=problem["status"],
        retry_after=retry_after,
    )
    if isinstance(error, InvalidRequest):
        error.field = problem.get("field")
    if isinstance(error, TooLate):
        error.occurrence, error.attempt = problem.get("occurrence"), problem.get("attempt")
    if isinstance(error, Conflict):
        error.version = problem.get("version")
    return error


def error_from_status(status: int, text: str, retry_after: timedelta | None) -> BoomerangError:
    """Converts an error response that has no RFC 9457 problem body, such as one from a proxy."""
    error_class = {429: Overloaded, 503: Unreachable, 502: MaybeDone, 504: MaybeDone}.get(
        status, BoomerangError
    )
    return error_class(
        f"HTTP status {status}: {text[:200]}", status=status, retry_after=retry_after
    )
