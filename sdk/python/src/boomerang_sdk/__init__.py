"""Boomerang SDK: schedule tasks, receive signed webhooks, and run jobs and workflows."""

# `as` tells type checkers that a name is exported.
from ._app import App as App, JobDefinition as JobDefinition, JobHandle as JobHandle
from ._client import Boomerang as Boomerang
from ._client_async import AsyncBoomerang as AsyncBoomerang
from ._context import Context as Context
from ._context_async import AsyncContext as AsyncContext
from ._events import Events as Events
from ._events_async import AsyncEvents as AsyncEvents
from ._framework import (
    CallOptions as CallOptions,
    ChildFailed as ChildFailed,
    Codec as Codec,
    EnqueueFailed as EnqueueFailed,
    EnqueueOptions as EnqueueOptions,
    InvalidSignal as InvalidSignal,
    JobDefaults as JobDefaults,
    JobFailed as JobFailed,
    Signal as Signal,
    SignalDefinition as SignalDefinition,
    StepFailed as StepFailed,
    WorkerOptions as WorkerOptions,
)
from ._lease import Lease as Lease
from ._lease_async import AsyncLease as AsyncLease
from ._output import (
    JobFailure as JobFailure,
    JobRelease as JobRelease,
    LogChunk as LogChunk,
    Stopped as Stopped,
    StopReason as StopReason,
    Suspended as Suspended,
)
from ._times import Duration as Duration, Instant as Instant
from ._values import ValidationError as ValidationError
from ._worker import Worker as Worker
from ._worker_async import AsyncWorker as AsyncWorker
from .builder import (
    Compensation as Compensation,
    FinallyOptions as FinallyOptions,
    Step as Step,
    StepAction as StepAction,
    StepOptions as StepOptions,
    Workflow as Workflow,
    WorkflowOptions as WorkflowOptions,
)
from .delivery import (
    DeadLetterCopy as DeadLetterCopy,
    Delivery as Delivery,
    Fence as Fence,
    Rejected as Rejected,
)
from .errors import (
    BoomerangError as BoomerangError,
    Conflict as Conflict,
    InvalidRequest as InvalidRequest,
    LimitReached as LimitReached,
    MaybeDone as MaybeDone,
    NotFound as NotFound,
    NotLeader as NotLeader,
    Overloaded as Overloaded,
    SessionExpired as SessionExpired,
    StaleLease as StaleLease,
    TooLate as TooLate,
    Unauthorized as Unauthorized,
    Unreachable as Unreachable,
)
from .models import *  # noqa: F403
from .receiver import Receiver as Receiver, ReceiverResponse as ReceiverResponse
from .store import Claim as Claim, MemoryStore as MemoryStore, Store as Store
