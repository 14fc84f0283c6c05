"""Types for jobs and queues. Inputs are typed dictionaries, and results are dataclasses."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, Mapping, Optional, Sequence, TypedDict, Union, cast

from ._times import Duration, parse_duration, parse_timestamp
from .types import CommonFilter, CreateOptions, Retry, _decode_field, _optional_duration, _optional_timestamp

if TYPE_CHECKING:
    from . import _wire

JobState = Literal["scheduled", "queued", "running", "retrying", "succeeded", "failed", "cancelled"]
JobAttemptState = Literal["running", "succeeded", "failed", "released", "expired", "timed_out", "cancelled"]


class Resources(TypedDict, total=False):
    """A job's requirements, or a worker's capacity.

    A worker can run a job if it has enough free CPU and memory and all of the job's labels.
    """

    cpu_millis: int
    """Thousandths of a CPU core."""
    memory_bytes: int
    labels: Mapping[str, str]


class _ContainerImage(TypedDict):
    image: str


class Container(_ContainerImage, total=False):
    pull: Literal["if_missing", "always", "never"]


class _JobSettings(TypedDict, total=False):
    queue: Optional[str]
    """Created on first use. Default: `default`."""
    handler: Optional[str]
    """Name of the worker's handler function. Cannot be combined with `command` or `container`."""
    command: Union[str, Sequence[str], None]
    """For `boomerang-worker`: a command line for `sh -c`, or a program and its arguments."""
    env: Optional[Mapping[str, str]]
    """The command's complete environment. Nothing is inherited from the worker."""
    working_dir: Optional[str]
    user: Optional[str]
    container: Optional[Container]
    priority: Optional[int]
    """From 0 to the queue's `priorities` minus 1. Higher priorities run first."""
    resources: Optional[Resources]
    lease: Optional[Duration]
    """How long each claim or heartbeat leases the job. Default: the queue's `lease`."""
    timeout: Optional[Duration]
    """Time limit for one attempt."""
    concurrency_key: Optional[str]
    """Groups jobs for fair queueing: the queue serves different keys round-robin.

    The queue's `concurrency_per_key` limits how many jobs with the same key run at once.
    """
    content_type: Optional[str]
    correlation_id: Optional[str]
    """Passed to the worker and attached to the job's log and result. Default: the job's ID."""


class JobOptions(CreateOptions, _JobSettings, total=False):
    """Options for `create_job`."""

    retry: Optional[Retry]
    """Default: the queue's retry policy."""


class NewJob(JobOptions, total=False):
    """One job for `create_jobs`."""

    payload: Any
    """`str`, `bytes` or any JSON-serializable value."""


class JobTemplate(_JobSettings, total=False):
    """The job that a schedule submits at each due time."""

    name: Optional[str]
    """Default: the schedule's name."""
    labels: Optional[Mapping[str, str]]
    payload: Any


class JobFilter(CommonFilter, total=False):
    """Selects the jobs that match all given fields."""

    queue: str
    state: JobState
    worker_id: str
    """The worker of the job's last attempt."""
    idempotency_key: str
    correlation_id: str
    task: str
    """ID of the task that submitted the job."""


class QueueSettings(TypedDict, total=False):
    """A queue's configuration. A limit of 0 means unlimited."""

    partitions: int
    """Default: 1, which preserves strict order. Cannot change after the queue is created."""
    priorities: int
    """Number of priority levels. Default: 10."""
    lease: Duration
    """Lease duration for jobs. Default: 30 s. A change affects only jobs submitted afterwards."""
    retry: Retry
    """Default: three attempts. A change affects only jobs submitted afterwards."""
    rate_limit: int
    """Maximum number of claims per `rate_period`, which defaults to 1 s."""
    rate_period: Duration
    concurrency_per_key: int
    max_length: int
    """Maximum number of pending jobs."""
    paused: bool
    """A paused queue accepts jobs but does not lease them to workers."""
    keep: Duration
    """How long finished jobs are retained with their results and logs. Default: one day."""
    keep_bytes: int
    """Size limit for all finished jobs. Above it, the oldest are deleted early."""
    log_bytes: int
    """Size limit for the queue's job logs on each node. Above it, the oldest are deleted early."""


@dataclass(frozen=True)
class Queue:
    name: str
    settings: QueueSettings
    counts: dict[str, int]
    """Number of `pending`, `running`, `succeeded`, `failed` and `cancelled` jobs.

    Pending jobs are scheduled, queued or retrying. Finished jobs count while they are retained.
    """

    @classmethod
    def of(cls, wire: _wire.Queue) -> Queue:
        return cls(wire["name"], cast(QueueSettings, wire["settings"]), cast("dict[str, int]", wire["counts"]))


@dataclass(frozen=True)
class JobAttempt:
    """One worker's try to execute a job."""

    attempt: int
    """Counted from 1. If the worker releases the job, the next claim has the same number."""
    claim: int
    """Counts the job's claims from 1. Pass it to `read_job_log`."""
    state: JobAttemptState
    worker_id: str
    started: datetime
    ended: Optional[datetime]
    exit_code: Optional[int]
    error: Optional[str]
    stack: Optional[str]
    """The stack trace of the failure. Omitted in job lists, like `result` and `log_tail`."""
    result: Any
    log_tail: Optional[str]
    """The last 4 KiB of the log."""

    @classmethod
    def of(cls, wire: _wire.JobAttempt) -> JobAttempt:
        return cls(
            attempt=wire["attempt"],
            claim=wire["claim"],
            state=wire["state"],
            worker_id=wire["worker_id"],
            started=parse_timestamp(wire["started"]),
            ended=_optional_timestamp(wire.get("ended")),
            exit_code=wire.get("exit_code"),
            error=wire.get("error"),
            stack=wire.get("stack"),
            result=_decode_field(wire, "result"),
            log_tail=wire.get("log_tail"),
        )


@dataclass(frozen=True)
class Job:
    """A snapshot of a job. See `JobOptions` for the fields set at creation."""

    id: str
    queue: str
    client: str
    state: JobState
    cancelling: bool
    """True if the job was cancelled while running and its worker has not stopped yet."""
    name: Optional[str]
    labels: dict[str, str]
    handler: Optional[str]
    command: Union[str, list[str], None]
    container: Optional[Container]
    payload: Any
    content_type: Optional[str]
    correlation_id: str
    traceparent: Optional[str]
    priority: int
    resources: Resources
    created: datetime
    due: Optional[datetime]
    ended: Optional[datetime]
    attempt: int
    """The upcoming, current or final attempt, depending on `state`. Counted from 1."""
    attempts_max: int
    lease: timedelta
    timeout: Optional[timedelta]
    key: Optional[str]
    concurrency_key: Optional[str]
    task: Optional[str]
    """ID of the task that submitted the job, if any."""
    run: Optional[str]
    """ID of the workflow run whose step submitted the job, if any."""
    progress: Any
    """The progress most recently reported by any attempt."""
    last_attempt: Optional[JobAttempt]
    result: Any
    """The result of the last attempt. Omitted in lists.

    Results have no content type, so bytes that are valid JSON or UTF-8 are returned decoded.
    """

    @classmethod
    def of(cls, wire: _wire.Job) -> Job:
        attempt = wire.get("last_attempt")
        return cls(
            id=wire["id"],
            queue=wire["queue"],
            client=wire["client"],
            state=wire["state"],
            cancelling=wire["cancelling"],
            name=wire.get("name"),
            labels=wire["labels"],
            handler=wire.get("handler"),
            command=wire.get("command"),
            container=wire.get("container"),
            payload=_decode_field(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id") or wire["id"],
            traceparent=wire.get("traceparent"),
            priority=wire["priority"],
            resources=cast(Resources, wire.get("resources") or {}),
            created=parse_timestamp(wire["created"]),
            due=_optional_timestamp(wire.get("due")),
            ended=_optional_timestamp(wire.get("ended")),
            attempt=wire["attempt"],
            attempts_max=wire["attempts_max"],
            lease=parse_duration(wire["lease"]),
            timeout=_optional_duration(wire.get("timeout")),
            key=wire.get("key"),
            concurrency_key=wire.get("concurrency_key"),
            task=wire.get("task"),
            run=wire.get("run"),
            progress=_decode_field(wire, "progress"),
            last_attempt=JobAttempt.of(attempt) if attempt else None,
            result=_decode_field(attempt or {}, "result"),
        )


@dataclass(frozen=True)
class LogChunk:
    """A piece of a job log. It may end in the middle of a line."""

    text: str
    """Invalid UTF-8 is replaced with U+FFFD."""
    stderr: bool
