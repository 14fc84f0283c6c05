"""Jobs and queues: what the client is given, as dictionaries, and what it answers, as objects."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, Mapping, Optional, Sequence, TypedDict, Union, cast

from ._times import Duration, Instant, instant_of, span_of
from .types import Missed, Retry, Timetable, _instant, _span, _value

if TYPE_CHECKING:
    from . import _wire

JobState = Literal["waiting", "running", "succeeded", "failed", "cancelled"]
RunStatus = Literal["running", "succeeded", "failed", "released", "expired", "timed_out", "cancelled"]


class Resources(TypedDict, total=False):
    """What a job needs, or a worker has. A job fits if the worker has at least as much free, and each of the job's labels."""

    cpu_millis: int
    """Thousandths of a core."""
    memory_bytes: int
    labels: Mapping[str, str]


class _ContainerImage(TypedDict):
    image: str


class Container(_ContainerImage, total=False):
    pull: Literal["if_missing", "always", "never"]


class JobSchedule(TypedDict, total=False):
    """The recurrence of a job; `ScheduleOptions` explains the fields."""

    every: Duration
    cron: str
    zone: str
    timetable: Timetable
    count: int
    until: Instant
    missed: Missed
    missed_max: int
    overlap: bool


class JobOptions(TypedDict, total=False):
    """What a job does, when, and where. `None` is the same as to leave it out."""

    queue: Optional[str]
    """Made on first use; `default` unless given."""
    handler: Optional[str]
    """Name of a function that the worker has; not together with a command or a container."""
    command: Union[str, Sequence[str], None]
    """For `boomerang-worker`: a line for `sh -c`, or a program and its arguments."""
    env: Optional[Mapping[str, str]]
    """The whole environment of the command."""
    working_dir: Optional[str]
    user: Optional[str]
    container: Optional[Container]
    name: Optional[str]
    """For people, and to find it again; need not be unique."""
    labels: Optional[Mapping[str, str]]
    delay: Optional[Duration]
    """Due so long from now; at once, if nothing says when."""
    due: Optional[Instant]
    schedule: Optional[JobSchedule]
    """Makes a recurring task instead, which submits the job at each occurrence."""
    priority: Optional[int]
    """From 0 to one less than the queue's `priorities`; higher goes first."""
    resources: Optional[Resources]
    retry: Optional[Retry]
    """The queue's unless given."""
    lease: Optional[Duration]
    """Time for which a claim or a heartbeat holds the job; the queue's unless given."""
    timeout: Optional[Duration]
    """Longest time of one run."""
    idempotency_key: Optional[str]
    """The same key gives the same job for as long as the queue keeps it. The client makes up one for each call."""
    unique_key: Optional[str]
    """The same key gives the same job until that has ended."""
    concurrency_key: Optional[str]
    """Jobs with different keys take turns, and the queue's `concurrency_per_key` limits those that run with one key."""
    content_type: Optional[str]
    correlation_id: Optional[str]
    """Goes with the job to its worker, log and result; the job's id unless given."""


class JobFilter(TypedDict, total=False):
    """All that is given must be true of a job."""

    queue: str
    state: JobState
    client: str
    name: str
    label: Union[str, Sequence[str]]
    """`key=value`. Of several, a job has all."""
    worker_id: str
    """The worker of the last run."""
    idempotency_key: str
    correlation_id: str
    task: str
    """The id of the task that submitted it."""


class QueueSettings(TypedDict, total=False):
    """How a queue treats its jobs. A limit of 0 is no limit."""

    partitions: int
    """1 by default, which keeps strict order; fixed once the queue exists."""
    priorities: int
    """10 by default."""
    lease: Duration
    """30 s by default. This and `retry` apply to jobs that are submitted from now on."""
    retry: Retry
    """Three attempts by default."""
    rate_limit: int
    """Most claims within `rate_period`, which is a second by default."""
    rate_period: Duration
    concurrency_per_key: int
    max_length: int
    """Most waiting jobs."""
    paused: bool
    """Jobs are taken in, and none is handed out."""
    keep: Duration
    """Time for which ended jobs are kept with their results and logs; a day by default."""
    keep_bytes: int
    """Size of all ended jobs above which the oldest go sooner."""
    log_bytes: int
    """The same for the queue's logs on one node."""


@dataclass(frozen=True)
class Queue:
    name: str
    settings: QueueSettings
    counts: dict[JobState, int]
    """Of ended jobs, those that are still kept."""

    @classmethod
    def of(cls, wire: _wire.Queue) -> Queue:
        return cls(wire["name"], cast(QueueSettings, wire["settings"]), cast("dict[JobState, int]", wire["counts"]))


@dataclass(frozen=True)
class Submitted:
    """A job that a majority of the nodes has on disk."""

    id: str
    """Of the job; with a `schedule`, of the recurring task."""
    due: Optional[datetime]
    duplicate: bool
    """It was there already, under the same idempotency key or unique key."""

    @classmethod
    def of(cls, wire: _wire.Submitted) -> Submitted:
        return cls(cast(str, wire.get("id") or wire.get("task")), _instant(wire.get("due")), wire["duplicate"])


@dataclass(frozen=True)
class Run:
    """The time in which one worker had a job."""

    number: int
    """Counted from 1."""
    attempt: int
    """Counted from 1; a run that is released uses up none."""
    status: RunStatus
    worker_id: str
    started: datetime
    ended: Optional[datetime]
    exit_code: Optional[int]
    error: Optional[str]
    log_tail: Optional[str]
    """The last 4 KiB of the log; not in lists."""

    @classmethod
    def of(cls, wire: _wire.Run) -> Run:
        return cls(
            number=wire["number"],
            attempt=wire["attempt"],
            status=wire["status"],
            worker_id=wire["worker_id"],
            started=instant_of(wire["started"]),
            ended=_instant(wire.get("ended")),
            exit_code=wire.get("exit_code"),
            error=wire.get("error"),
            log_tail=wire.get("log_tail"),
        )


@dataclass(frozen=True)
class Job:
    """A job as it stood when it was read; `JobOptions` explains what it was given."""

    id: str
    queue: str
    client: str
    state: JobState
    cancelling: bool
    """It was cancelled while it ran, and its worker has not stopped yet."""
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
    submitted: datetime
    due: Optional[datetime]
    ended: Optional[datetime]
    attempt: int
    """The attempt that it waits for, is in, or ended with, counted from 1."""
    attempts_max: int
    lease: timedelta
    timeout: Optional[timedelta]
    unique_key: Optional[str]
    concurrency_key: Optional[str]
    task: Optional[str]
    """The task whose occurrence it is."""
    progress: Any
    """What was reported last, in whichever run."""
    last_run: Optional[Run]
    result: Any
    """Of the last run; not in lists. It has no content type: bytes that are JSON or UTF-8 come back as that."""

    @classmethod
    def of(cls, wire: _wire.Job) -> Job:
        run = wire.get("last_run")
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
            payload=_value(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id") or wire["id"],
            traceparent=wire.get("traceparent"),
            priority=wire["priority"],
            resources=cast(Resources, wire.get("resources") or {}),
            submitted=instant_of(wire["submitted"]),
            due=_instant(wire.get("due")),
            ended=_instant(wire.get("ended")),
            attempt=wire["attempt"],
            attempts_max=wire["attempts_max"],
            lease=span_of(wire["lease"]),
            timeout=_span(wire.get("timeout")),
            unique_key=wire.get("unique_key"),
            concurrency_key=wire.get("concurrency_key"),
            task=wire.get("task"),
            progress=_value(wire, "progress"),
            last_run=Run.of(run) if run else None,
            result=_value(run or {}, "result"),
        )


@dataclass(frozen=True)
class LogChunk:
    """A stretch of a log, which need not end with a line."""

    text: str
    """With U+FFFD for bytes that are not UTF-8."""
    stderr: bool
