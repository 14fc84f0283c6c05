"""A handler's output: log, progress, result and failure. Shared by the sync and async workers."""

from __future__ import annotations

import base64
import json
import re
import traceback
from collections import deque
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

from . import _requests
from ._times import Duration, to_seconds
from .models import Retry

PROGRESS_BYTES_MAX = 4 << 10
_RESULT_BYTES_MAX = 64 << 10
_ERROR_CHARS_MAX = 2 << 10
_STACK_BYTES_MAX = 8 << 10
_TAIL_BYTES = 4 << 10
_CHUNK_BYTES = 4 << 10
_CHUNKS_PER_REQUEST = 64
_PENDING_BYTES_MAX = 4 << 20
_DROPPED_MARKER = b"[lines are missing here: they were written faster than they could be stored]\n"

StopReason = Literal["cancelled", "timeout", "lease_lost", "shutdown"]

Report = tuple[Literal["complete", "fail", "release", "suspend"], dict[str, Any]]
"""The action and body of the request that ends an attempt."""


@dataclass(frozen=True)
class LogChunk:
    """A piece of a job log. It may end in the middle of a line."""

    text: str
    """Invalid UTF-8 is replaced with U+FFFD."""
    stderr: bool


class Stopped(BaseException):
    """Raised in a handler that must stop. It is not an `Exception`: let it propagate."""

    def __init__(self, reason: StopReason) -> None:
        super().__init__(reason)
        self.reason = reason


class JobFailure(Exception):
    """Raise this in a handler to fail the attempt and control the retry.

    permanent: fail the job without further attempts.
    delay: time until the next attempt. Overrides the retry policy's backoff.
    """

    def __init__(
        self, message: str, *, permanent: bool = False, delay: Duration | None = None
    ) -> None:
        super().__init__(message)
        self.permanent = permanent
        self.delay = (
            None if delay is None else timedelta(seconds=max(0.0, to_seconds(delay, "delay")))
        )


class JobRelease(Exception):
    """Raise this in a handler to return the job to its queue without using up an attempt.

    delay: time until the job can be claimed again.
    scope: with `key`, all jobs with this job's concurrency key wait, as after a 429 response.
    """

    def __init__(
        self, message: str, *, delay: Duration, scope: Literal["job", "key"] = "job"
    ) -> None:
        if scope not in ("job", "key"):
            raise ValueError(f'scope must be "job" or "key", not {scope!r}')
        super().__init__(message)
        self.delay = timedelta(seconds=max(0.0, to_seconds(delay, "delay")))
        self.scope = scope


class Reported(BaseException):
    """Ends a handler with a report that is already complete."""

    def __init__(self, report: Report) -> None:
        super().__init__(report[0])
        self.report = report


class Suspended(Reported):
    """Ends an attempt whose job must wait. It is not an `Exception`: let it propagate."""


def encode_field(name: str, value: Any, bytes_max: int) -> dict[str, Any]:
    """Returns a copy of `value` as the JSON field `name`, or as `<name>_base64` for bytes.

    Raises if the value is too large or not serializable, because sending such a value would fail
    the whole request.
    """
    is_bytes = isinstance(value, (bytes, bytearray, memoryview))
    data = bytes(value) if is_bytes else _requests.encode(value)
    if len(data) > bytes_max:
        raise ValueError(f"{name} has {len(data)} bytes; the limit is {bytes_max}")
    return (
        {f"{name}_base64": base64.b64encode(data).decode()}
        if is_bytes
        else {name: json.loads(data)}
    )


def completion(result: Any) -> Report:
    try:
        fields = {} if result is None else encode_field("result", result, _RESULT_BYTES_MAX)
        return "complete", fields
    except (TypeError, ValueError) as error:
        # Fail permanently: a retry would redo the work and hit the same error.
        raise JobFailure(f"the result cannot be stored: {error}", permanent=True) from None


def failure(error: BaseException, stopped: StopReason | None) -> Report:
    if isinstance(error, Reported):
        return error.report
    if isinstance(error, JobRelease):
        return "release", _requests.to_wire(
            {"error": _error_text(str(error)), "delay": error.delay, "scope": error.scope}
        )
    fields: dict[str, Any] = {}
    if isinstance(error, JobFailure):
        text = str(error)
        fields = _requests.to_wire({"retryable": not error.permanent, "delay": error.delay})
    elif stopped == "shutdown":
        return "release", {}
    else:
        text = f"stopped: {stopped}" if stopped else f"{type(error).__name__}: {_message(error)}"
    return "fail", {"error": _error_text(text), "stack": stack_of(error), **fields}


def rejected(report: Report, reason: str) -> Report:
    """Returns the failure to report instead of a report that the server finds invalid."""
    _, fields = report
    text = f"the server rejected the attempt's outcome ({reason})"
    if fields.get("error"):
        text += f": {fields['error']}"
    kept: dict[str, Any] = {
        name: fields[name] for name in ("retryable", "stack", "log_tail") if name in fields
    }
    return "fail", {**kept, "error": _error_text(text)}


def step_failure(error: Exception, retry: Retry | None) -> dict[str, Any]:
    """Returns the fields of a step whose function has raised `error`."""
    message = _message(error)
    if isinstance(error, RuntimeError) and re.search("no (running|current) event loop", message):
        advice = "only an `async def` function runs on the event loop, and a lambda does not"
        return step_failure(JobFailure(f"{message} ({advice})", permanent=True), None)
    if isinstance(error, JobFailure) and error.permanent:
        retry = {"attempts": 1}
    error_type = type(error).__name__
    delay = error.delay if isinstance(error, JobFailure) else None
    return _requests.to_wire(
        {
            "error": _error_text(message or error_type),
            "error_type": error_type,
            "retry": retry,
            "delay": delay,
        }
    )


def stack_of(error: BaseException) -> str:
    return stack_tail("".join(traceback.format_exception(type(error), error, error.__traceback__)))


def stack_tail(stack: str) -> str:
    """Keeps the end of a long traceback, which has the innermost frames and the exception."""
    return stack.encode(errors="replace")[-_STACK_BYTES_MAX:].decode(errors="ignore")


def _message(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "<str() failed>"


def _error_text(text: str) -> str:
    return text[:_ERROR_CHARS_MAX].encode(errors="replace").decode()


class LogBuffer:
    """Buffers the unsent part of a job log, and keeps the log's tail for the final report."""

    def __init__(self) -> None:
        # Each has its data, and whether that is standard error.
        self._chunks: deque[tuple[bytes, bool]] = deque()
        self._written = 0
        self._sent = 0
        self._dropping = False
        self.tail = b""

    @property
    def pending_bytes(self) -> int:
        """Bytes not yet sent, including those of a request in flight."""
        return self._written - self._sent

    def write(self, line: str, stderr: bool) -> None:
        data = f"{line}\n".encode(errors="replace")
        self.tail = (self.tail + data)[-_TAIL_BYTES:]
        was_dropping = self._dropping
        self._dropping = self.pending_bytes + len(data) > _PENDING_BYTES_MAX
        if self._dropping:
            if was_dropping:
                return
            data, stderr = _DROPPED_MARKER, True
        self._written += len(data)
        if self._chunks and self._chunks[-1][1] == stderr:
            data = self._chunks.pop()[0] + data
        self._chunks.extend(
            (data[start : start + _CHUNK_BYTES], stderr)
            for start in range(0, len(data), _CHUNK_BYTES)
        )

    def take(self) -> tuple[dict[str, Any], int]:
        """Removes the next batch of chunks and returns its request body and byte count.

        Pass the count to `mark_sent` after the request.
        """
        taken = [self._chunks.popleft() for _ in range(min(len(self._chunks), _CHUNKS_PER_REQUEST))]
        chunks = [
            {"text_base64": base64.b64encode(data).decode(), "stderr": stderr}
            for data, stderr in taken
        ]
        return {"offset": self._sent, "chunks": chunks}, sum(len(data) for data, _ in taken)

    def mark_sent(self, count: int) -> None:
        self._sent += count
