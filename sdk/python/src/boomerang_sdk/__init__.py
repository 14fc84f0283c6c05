"""Boomerang SDK: schedule tasks, receive signed webhooks, and run jobs and workflows."""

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
from .builder import Compensation, FinallyOptions, Step, StepAction, StepOptions, Workflow, WorkflowOptions
from .delivery import DeadLetterCopy, Delivery, Fence, Rejected
from .destinations import Destination, DestinationSettings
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
from .jobs import (
    Container,
    Job,
    JobAttempt,
    JobFilter,
    JobOptions,
    JobState,
    JobTemplate,
    LogChunk,
    NewJob,
    Queue,
    QueueSettings,
    Resources,
)
from .preview import Preview, PreviewedTime
from .receiver import Receiver, ReceiverResponse
from .runs import (
    EventRun,
    Run,
    RunCancelled,
    RunCreated,
    RunFilter,
    RunHistoryEntry,
    RunOptions,
    RunState,
    RunStep,
    StepFilter,
    StoredWorkflow,
    WaitingStep,
)
from .schedules import Schedule, ScheduleOptions, ScheduleStored, WorkflowTarget
from .store import Claim, MemoryStore, Store
from .types import (
    BulkChange,
    Callback,
    CallbackDetails,
    Cancelled,
    Created,
    CreateOptions,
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
    Rescheduled,
    Retried,
    Retry,
    State,
    Task,
    TaskAttempt,
    TaskFilter,
    TaskOptions,
    TaskState,
    TaskUpdate,
    Timetable,
    Triggered,
    Updated,
)

__all__ = [
    "AsyncBoomerang", "AsyncEvents", "AsyncLease", "AsyncWorker", "Boomerang", "BoomerangError", "BulkChange", "Callback",
    "CallbackDetails", "Cancelled", "Claim", "Compensation", "Conflict", "Container", "CreateOptions", "Created", "DeadLetter",
    "DeadLetterCopy", "DeadLetterFilter", "Delivery", "Destination", "DestinationSettings", "Duration", "Event", "EventFilter", "EventPage",
    "EventRun", "Events", "Failure", "Fence", "FinallyOptions", "Instant", "InvalidRequest", "Job", "JobAttempt", "JobFailure", "JobFilter",
    "JobOptions", "JobState", "JobTemplate", "Lease", "LimitReached", "LogChunk", "MaybeDone", "MemoryStore", "NewJob", "NewTask",
    "NotFound", "NotLeader", "Occurrence", "Overloaded", "Paused", "Preview", "PreviewedTime", "Queue", "QueueSettings", "Receiver",
    "ReceiverResponse", "Rejected", "Replayed", "Rescheduled", "Resources", "Retried", "Retry", "Run", "RunCancelled", "RunCreated",
    "RunFilter", "RunHistoryEntry", "RunOptions", "RunState", "RunStep", "Schedule", "ScheduleOptions", "ScheduleStored", "SessionExpired",
    "StaleLease", "State", "Step", "StepAction", "StepFilter", "StepOptions", "StopReason", "Stopped", "Store", "StoredWorkflow", "Task",
    "TaskAttempt", "TaskFilter", "TaskOptions", "TaskState", "TaskUpdate", "Timetable", "TooLate", "Triggered", "Unauthorized",
    "Unreachable", "Updated", "WaitingStep", "Worker", "Workflow", "WorkflowOptions", "WorkflowTarget",
]  # fmt: skip
