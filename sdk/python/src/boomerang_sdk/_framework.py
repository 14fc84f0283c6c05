"""The job framework's options, errors and logging. Shared by the sync and async versions."""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import (
    Any,
    Generic,
    Protocol,
    TypedDict,
    TypeVar,
    runtime_checkable,
)

from . import _values
from ._output import JobFailure
from ._retries import log
from ._times import Duration, Instant
from .errors import BoomerangError
from .models import Job, NewJob, OnConflict, Resources, Retry

T = TypeVar("T")

JsonValue = None | bool | int | float | str | list[Any] | dict[str, Any]
# sdk/generate removes `Awaitable` from blocking modules, but keeps this.
Deferred = Awaitable[T]


@runtime_checkable
class Codec(Protocol):
    """Transforms JSON values before they are stored, for example to encrypt them.

    The methods may do I/O, and may be `async`. They are not called for `None`. On a worker, an
    exception is treated as transient, unless it is a permanent `JobFailure`.
    """

    def encode(self, value: Any, /) -> Any: ...

    def decode(self, value: Any, /) -> Any:
        """Also gets values that were never encoded, and should return those unchanged."""


class _CommonOptions(TypedDict, total=False):
    queue: str
    labels: Mapping[str, str]
    priority: int
    resources: Resources
    retry: Retry
    lease: Duration
    timeout: Duration
    expires_after: Duration


class JobDefaults(_CommonOptions, total=False):
    """The options that a job's declaration can set. `JobOptions` describes them."""

    on_conflict: OnConflict
    dead_letters: str


class CallOptions(_CommonOptions, total=False):
    """The options of a child job. `JobOptions` describes them."""

    delay: Duration
    due: Instant
    concurrency_key: str
    correlation_id: str


class EnqueueOptions(CallOptions, total=False):
    """Overrides a declaration's defaults. Labels are merged. `JobOptions` describes them."""

    key: str
    idempotency_key: str
    on_conflict: OnConflict
    dead_letters: str


class WorkerOptions(TypedDict, total=False):
    """`Worker` describes these. `queues` defaults to the queues of the app's jobs."""

    queues: str | Sequence[str]
    concurrency: int
    prefetch: int
    id: str
    capacity: Resources
    load_max: int
    version: str
    heartbeat_interval: Duration
    poll_wait: Duration


@dataclass(frozen=True)
class Signal(Generic[T]):
    """A signal that has arrived."""

    payload: T


class SignalDefinition(Generic[T]):
    """A declared signal, with the payload type `T`."""

    def __init__(self, name: str, payload: Any) -> None:
        self.name = name
        self._payload = _values.converter(payload)

    @staticmethod
    def _of(signal: SignalDefinition[Any] | str) -> SignalDefinition[Any]:
        return signal if isinstance(signal, SignalDefinition) else SignalDefinition(signal, Any)


class JobFailed(Exception):
    """Raised by `result` if the job has failed or was cancelled."""

    def __init__(self, job: Job) -> None:
        super().__init__(
            f"job {job.id} failed: {job.failure.error}"
            if job.failure
            else f"job {job.id} was {job.state}"
        )
        self.job = job


class StepFailed(JobFailure):
    """A step has failed for the last time. If uncaught, it fails the job permanently."""

    def __init__(self, step: Mapping[str, Any]) -> None:
        # The steps that a retry of the job reopens if this error ends it.
        self._steps = [{field: step[field] for field in ("kind", "name", "occurrence")}]
        self.name: str = step["name"]
        self.error_type: str = step.get("error_type", "")
        """The name of the class of the function's error."""
        self.message: str = step.get("error", "")
        number = f" #{step['occurrence']}" if step["occurrence"] > 1 else ""
        what = f"{'call' if step['kind'] == 'call' else 'step'} {self.name!r}{number}"
        super().__init__(
            ": ".join(filter(None, [f"{what} failed", self.error_type, self.message])),
            permanent=True,
        )


class ChildFailed(StepFailed):
    """A child job has failed or was cancelled."""

    def __init__(self, step: Mapping[str, Any]) -> None:
        super().__init__(step)
        self.child: str | None = step.get("child")
        """The child's job ID."""


class InvalidSignal(JobFailure):
    """A signal's payload does not fit its type. If uncaught, it fails the job permanently.

    The signal has ended its wait, so another wait gets the next one.
    """

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"signal {name!r} does not fit its type: {problem}", permanent=True)
        self.name = name


class EnqueueFailed(BoomerangError):
    """`enqueue_many` could not confirm that every job was stored."""

    def __init__(self, results: list[Any], errors: list[BoomerangError]) -> None:
        super().__init__(
            f"{len(errors)} of {len(results)} jobs failed to enqueue; the first error: {errors[0]}"
        )
        self.results = results
        """A handle or a `BoomerangError` for each payload, in input order."""


def derive_idempotency_keys(key: str, jobs: list[NewJob]) -> None:
    """Gives each job its own key, from its handler, its payload and the equal payloads before it.

    Its position would not do: a repeated call may have other payloads, or another order.
    """
    counts: Counter[str] = Counter()
    for job in jobs:
        text = json.dumps([job.get("handler"), job.get("payload")], sort_keys=True)
        digest = hashlib.sha256(text.encode()).hexdigest()[:32]
        counts[digest] += 1
        job["idempotency_key"] = f"{key}:{digest}:{counts[digest]}"


def first_error(error: BaseException) -> BaseException:
    """Unwraps a `TaskGroup`'s exceptions, so that a failure keeps its options and is not hidden."""
    if isinstance(error, BaseExceptionGroup) and (failures := error.subgroup(Exception)):
        return first_error(failures.exceptions[0])
    return error


def client_options_from_environment() -> dict[str, Any]:
    variables = {
        "client": "CLIENT",
        "password": "PASSWORD",
        "key": "TOKEN",
        "namespace": "NAMESPACE",
    }
    options: dict[str, Any] = {
        option: os.environ.get(f"BOOMERANG_{name}") or None for option, name in variables.items()
    }
    if options["key"]:
        options.update(client=None, password=None)
    if urls := os.environ.get("BOOMERANG_URL"):
        options["url"] = [url.strip() for url in urls.split(",")]
    return options


job_log: ContextVar[Callable[..., None] | None] = ContextVar("job_log", default=None)
"""Appends a line to the log of the job whose handler is running."""

current_step: ContextVar[str | None] = ContextVar("current_step", default=None)
"""The name of the step whose function is running."""


class _JobLogHandler(logging.Handler):
    def handle(self, record: logging.LogRecord) -> bool:
        """Unlike `emit`, this runs without the handler's lock. `write` takes the worker's locks."""
        # Python prints warnings by default only while there is no handler at all.
        if (
            logging.root.handlers == [self]
            and logging.lastResort
            and record.levelno >= logging.lastResort.level
        ):
            logging.lastResort.handle(record)
        write = job_log.get()
        if write and record.name != log.name:
            try:
                write(self.format(record), stderr=record.levelno >= logging.WARNING)
            except Exception:
                self.handleError(record)
        return True


JOB_LOG_HANDLER = _JobLogHandler()
JOB_LOG_HANDLER.setFormatter(logging.Formatter("%(levelname)s %(name)s: %(message)s"))
