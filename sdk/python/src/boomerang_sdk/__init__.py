"""Boomerang: hand over a payload and a time, and get it back at that time, as a signed webhook or as a job for a worker."""

from ._client import Boomerang
from ._client_async import AsyncBoomerang
from ._events import Events
from ._events_async import AsyncEvents
from ._lease import Lease
from ._lease_async import AsyncLease
from ._output import JobFailure, Stopped, StopReason
from ._times import Duration, Instant
from ._worker import Worker
from ._worker_async import AsyncWorker
from .delivery import DeadLetterCopy, Delivery, Fence, Refused
from .errors import (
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
)
from .jobs import Container, Job, JobFilter, JobOptions, JobSchedule, LogChunk, Queue, QueueSettings, Resources, Run, Submitted
from .receiver import Answer, Receiver
from .store import Claim, MemoryStore, Store
from .types import (
    Callback,
    Changed,
    DeadLetter,
    DeadLetterFilter,
    Event,
    EventFilter,
    EventPage,
    Failure,
    NewTask,
    Occurrence,
    Paused,
    Replayed,
    Retry,
    Scheduled,
    ScheduleOptions,
    SchedulePut,
    Task,
    TaskChange,
    TaskFilter,
    TaskOptions,
    Triggered,
)

__all__ = [
    "Answer", "AsyncBoomerang", "AsyncEvents", "AsyncLease", "AsyncWorker", "Boomerang", "BoomerangError", "Callback", "Changed", "Claim",
    "Conflict", "Container", "DeadLetter", "DeadLetterCopy", "DeadLetterFilter", "Delivery", "Duration", "Event", "EventFilter",
    "EventPage", "Events", "Failure", "Fence", "Instant", "InvalidRequest", "Job", "JobFailure", "JobFilter", "JobOptions", "JobSchedule",
    "Lease", "LimitReached", "LogChunk", "MaybeDone", "MemoryStore", "NewTask", "NotFound", "NotLeader", "Occurrence", "Overloaded",
    "Paused", "Queue", "QueueSettings", "Receiver", "Refused", "Replayed", "Resources", "Retry", "Run", "ScheduleOptions", "SchedulePut",
    "Scheduled", "SessionExpired", "StaleLease", "StopReason", "Stopped", "Store", "Submitted", "Task", "TaskChange", "TaskFilter",
    "TaskOptions", "TooLate", "Triggered", "Unauthorized", "Unreachable", "Worker",
]  # fmt: skip
