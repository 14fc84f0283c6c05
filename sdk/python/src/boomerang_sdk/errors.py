"""What can go wrong: a class for each `code` of a problem, so that it can be caught by name.

`BoomerangError` is all of them. Those that say "nothing was done" can be tried again without a second thought; the client has done so
already, until its `timeout`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Optional

if TYPE_CHECKING:
    from . import _wire


class BoomerangError(Exception):
    """What was asked for was not done, or nobody knows."""

    code: ClassVar[str] = "failed"
    """For programs; never changes."""

    def __init__(
        self,
        detail: str,
        *,
        advice: Optional[str] = None,
        status: Optional[int] = None,
        retry_after: Optional[float] = None,
    ) -> None:
        super().__init__(f"{detail} ({advice})" if advice else detail)
        self.detail = detail
        """What is wrong, for a person."""
        self.advice = advice
        """What to do about it."""
        self.status = status
        """Of the HTTP answer; `None` when there was none."""
        self.retry_after = retry_after
        """Seconds after which the node wants to be asked again."""


class InvalidRequest(BoomerangError):
    """The request is against the rules. Nothing was done, and trying again is of no use."""

    code = "invalid_request"
    field: Optional[str] = None
    """Path of the field that is wrong, as the HTTP API calls it, such as `callback.url` or `tasks[3].delay`."""


class Unauthorized(BoomerangError):
    """Whoever asks is not known (`status` 401), or may not do this (403)."""

    code = "unauthorized"


class SessionExpired(BoomerangError):
    """The node has forgotten who asks; nothing was done."""

    code = "session_expired"


class NotFound(BoomerangError):
    """There is no such task, job or dead letter, not any more, or it is somebody else's."""

    code = "not_found"


class TooLate(BoomerangError):
    """An attempt may be out. A change has changed nothing; a cancelled task has ended all the same, and nothing follows that attempt."""

    code = "too_late"
    occurrence: Optional[int] = None
    """The one that may be out, counted from 0."""
    attempt: Optional[int] = None
    """Counted from 1."""


class Conflict(BoomerangError):
    """The task was changed since it was read; nothing was done."""

    code = "conflict"
    version: Optional[int] = None
    """The one that the task has now."""


class StaleLease(BoomerangError):
    """The job is no longer this worker's; nothing was done."""

    code = "stale_lease"


class NotLeader(BoomerangError):
    """For the moment nobody is responsible for what this is about; nothing was done."""

    code = "not_leader"


class Overloaded(BoomerangError):
    """The node has no room now; nothing was done."""

    code = "overloaded"


class LimitReached(BoomerangError):
    """A limit that the text names is reached; nothing was done."""

    code = "limit_reached"


class Unreachable(BoomerangError):
    """No node could be connected to; nothing was done."""

    code = "unreachable"


class MaybeDone(BoomerangError):
    """The answer was lost: it may have been done, or may be done yet. Look before asking again."""

    code = "maybe_done"


NOTHING_DONE = (SessionExpired, NotLeader, Overloaded, LimitReached, Unreachable)
"""What can be tried again whatever was asked for."""

_CLASSES: dict[str, type[BoomerangError]] = {
    one.code: one
    for one in (
        InvalidRequest, Unauthorized, SessionExpired, NotFound, TooLate, Conflict, StaleLease,
        NotLeader, Overloaded, LimitReached, MaybeDone,
    )
}  # fmt: skip


def error_of(problem: _wire.Problem) -> BoomerangError:
    kind = _CLASSES.get(problem["code"], BoomerangError)
    retry_after_ms = problem.get("retry_after_ms")
    retry_after = None if retry_after_ms is None else retry_after_ms / 1_000
    error = kind(problem["detail"], advice=problem["advice"], status=problem["status"], retry_after=retry_after)
    if isinstance(error, InvalidRequest):
        error.field = problem.get("field")
    if isinstance(error, TooLate):
        error.occurrence, error.attempt = problem.get("occurrence"), problem.get("attempt")
    if isinstance(error, Conflict):
        error.version = problem.get("version")
    return error


def error_of_answer(status: int, text: str, retry_after: Optional[float]) -> BoomerangError:
    """Of an answer that is no problem of Boomerang's: something between here and the node has made it."""
    kind = {429: Overloaded, 503: Overloaded, 502: MaybeDone, 504: MaybeDone}.get(status, BoomerangError)
    return kind(f"HTTP status {status}: {text[:200]}", status=status, retry_after=retry_after)
