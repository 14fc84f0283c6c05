"""The job framework: typed job declarations on top of the client and the worker."""

from __future__ import annotations

import inspect
import logging
from annotationlib import Format
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import (
    Any,
    Protocol,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from . import _values
from ._bridge import AsyncBridge, Middleware, adapt, is_async
from ._client import Boomerang
from ._client_async import AsyncBoomerang
from ._concurrency import AsyncRuntime, Runtime
from ._context import Context
from ._context_async import AsyncContext
from ._framework import (
    JOB_LOG_HANDLER,
    Codec,
    JobDefaults,
    SignalDefinition,
    WorkerOptions,
    client_options_from_environment,
)
from ._lease import Lease
from ._lease_async import AsyncLease
from ._producer import HandleCalls, JobCalls
from ._producer_async import AsyncHandleCalls, AsyncJobCalls
from ._requests import check_options
from ._worker import Worker
from ._worker_async import AsyncWorker
from .errors import TooLate
from .models import Created, Job, JobScheduleOptions, NewJob

_Result = TypeVar("_Result", default=None)
P = TypeVar("P")
R = TypeVar("R", covariant=True)
_Enqueue = TypeVar("_Enqueue", bound=Callable[[list[NewJob], Any], Any])
_Execute = TypeVar("_Execute", bound=Callable[[Any, Any, Any], Any])
_Handler = Callable[[Context, P], R] | Callable[[AsyncContext, P], Awaitable[R]]


class _Decorator(Protocol):
    @overload
    def __call__(
        self, handler: Callable[[AsyncContext, P], Awaitable[R]], /
    ) -> JobDefinition[P, R]: ...

    @overload
    def __call__(self, handler: Callable[[Context, P], R], /) -> JobDefinition[P, R]: ...


class _DecoratorFor(Protocol[P]):
    @overload
    def __call__(
        self, handler: Callable[[AsyncContext, P], Awaitable[R]], /
    ) -> JobDefinition[P, R]: ...

    @overload
    def __call__(self, handler: Callable[[Context, P], R], /) -> JobDefinition[P, R]: ...


@contextmanager
def _unless_ended(schedule: str) -> Iterator[None]:
    try:
        yield
    except TooLate:
        logging.getLogger("boomerang_sdk").warning("schedule %r has no due time left", schedule)


class App:
    """Declares jobs, middleware and schedules, for both producers and workers.

    Each handler, middleware, step function and codec may be blocking or `async`.
    """

    def __init__(self, client: Boomerang | None = None, *, codec: Codec | None = None) -> None:
        """
        client: by default, one for the comma-separated addresses in `BOOMERANG_URL`, with
            `BOOMERANG_TOKEN` or `BOOMERANG_CLIENT` and `BOOMERANG_PASSWORD`, and
            `BOOMERANG_NAMESPACE`.
        codec: transforms every payload, result, step result and signal before it is stored.
        """
        if client is not None and not isinstance(client, Boomerang):
            raise TypeError(f"client must be of type Boomerang, not {type(client).__name__}")
        if codec is not None and not isinstance(codec, Codec):
            raise TypeError("codec must have the methods encode and decode")
        self.client = client or Boomerang(**client_options_from_environment())
        self._codec = codec
        self._jobs: dict[str, JobDefinition[Any, Any]] = {}
        self._schedules: dict[str, tuple[JobDefinition[Any, Any], Any, JobScheduleOptions]] = {}
        self._enqueue_middleware: list[Middleware] = []
        self._execute_middleware: list[Middleware] = []

    @property
    def async_client(self) -> AsyncBoomerang:
        """An async client with the options of `client`, for the calling thread's event loop."""
        return AsyncBridge.client(self.client)

    # A type checker reads `key` before it sees the handler. Without `payload`, it therefore gets
    # a function of `object`, in which every field is an error.
    @overload
    def job(
        self,
        *,
        name: str | None = None,
        key: Callable[[object], str] | None = None,
        concurrency_key: Callable[[object], str] | None = None,
        **defaults: Unpack[JobDefaults],
    ) -> _Decorator: ...

    @overload
    def job(
        self,
        payload: type[P] = ...,
        *,
        name: str | None = None,
        key: Callable[[P], str] | None = None,
        concurrency_key: Callable[[P], str] | None = None,
        on_failure: JobDefinition[P, Any],
        **defaults: Unpack[JobDefaults],
    ) -> _DecoratorFor[P]: ...

    @overload
    def job(
        self,
        payload: type[P],
        *,
        name: str | None = None,
        key: Callable[[P], str] | None = None,
        concurrency_key: Callable[[P], str] | None = None,
        **defaults: Unpack[JobDefaults],
    ) -> _DecoratorFor[P]: ...

    def job(self, payload: Any = Any, *, name: str | None = None, **options: Any) -> Any:
        """Returns a decorator that declares a job. The handler's annotations give its types.

        payload: the payload's type, which a type checker needs for `key` and `concurrency_key`.
        name: the handler name that jobs store. Default: the function's name.
        options: see `declare`.
        """
        if inspect.isfunction(payload) and not hasattr(payload, "__supertype__"):
            raise TypeError("the decorator needs parentheses: write @app.job()")
        _check_declaration(options)

        def declare(handler: _Handler[Any, Any]) -> JobDefinition[Any, Any]:
            job_name = name or handler.__name__
            parameter = _payload_parameter(job_name, handler)
            hint = _values.annotation(handler, parameter) if payload is Any else payload
            job: JobDefinition[Any, Any] = self.declare(
                job_name, hint, _values.annotation(handler), **options
            )
            job.implement(handler)
            return job

        return declare

    def declare(
        self,
        name: str,
        payload: type[P],
        result: type[_Result] | None = None,
        *,
        key: Callable[[P], str] | None = None,
        concurrency_key: Callable[[P], str] | None = None,
        on_failure: JobDefinition[P, Any] | None = None,
        **defaults: Unpack[JobDefaults],
    ) -> JobDefinition[P, _Result]:
        """Declares a job without a handler. Workers serve it only once `implement` has added one.

        key, concurrency_key: functions that compute these options from the payload.
        on_failure: a job with the same queue and payload type. It runs once this job has finally
            failed or was cancelled, and finds the cause in `ctx.job.failure_of`.
        """
        computed = {"key": key, "concurrency_key": concurrency_key}
        _check_declaration({**defaults, **computed})
        job: JobDefinition[P, Any] = JobDefinition(
            self, name, payload, result, defaults, computed, on_failure
        )
        if self._jobs.setdefault(name, job) is not job:
            raise ValueError(f"two jobs have the name {name!r}: pass another name to one of them")
        return job

    def signal(self, name: str, payload: type[P]) -> SignalDefinition[P]:
        """Declares a signal with its payload's type, for `ctx.wait` and a handle's `signal`."""
        return SignalDefinition(name, payload)

    def enqueue_middleware(self, middleware: _Enqueue) -> _Enqueue:
        """Adds `middleware(jobs, call_next)` around enqueueing, child calls and schedules.

        It may change the jobs, whose payloads are JSON, and must return `call_next(jobs)`.
        The middleware that is added first is the outermost. If it is `async`, so is `call_next`.
        """
        self._enqueue_middleware.append(Middleware(middleware))
        return middleware

    def execute_middleware(self, middleware: _Execute) -> _Execute:
        """Adds `middleware(ctx, payload, call_next)` around each attempt.

        It gets the JSON payload before validation. `call_next(payload)` returns the JSON result,
        or raises the attempt's error. If the codec cannot decode the payload, it gets the stored
        one. The middleware that is added first is the outermost. If it is `async`, so is
        `call_next`.
        """
        self._execute_middleware.append(Middleware(middleware))
        return middleware

    def schedule(
        self,
        name: str,
        job: JobDefinition[P, Any],
        payload: P,
        **options: Unpack[JobScheduleOptions],
    ) -> None:
        """Declares a schedule. It is stored when a worker starts, or by `put_schedules`."""
        check_options(options, JobScheduleOptions)
        _values.at("payload", job._payload.encode, payload)
        if options.get("count") is not None:
            raise ValueError(
                f"schedule {name!r} has a count, which would start again with a later worker: "
                "use until"
            )
        if name in self._schedules:
            raise ValueError(f"two schedules have the name {name!r}: rename one of them")
        self._schedules[name] = job, payload, options

    def put_schedules(self) -> None:
        """Creates or replaces the declared schedules that have not ended. Never deletes one."""
        for name, (job, payload, options) in self._schedules.items():
            with _unless_ended(name):
                job.put_schedule(name, payload, **options)

    async def put_schedules_async(self) -> None:
        for name, (job, payload, options) in self._schedules.items():
            with _unless_ended(name):
                await job.put_schedule_async(name, payload, **options)

    def worker(self, **options: Unpack[WorkerOptions]) -> Worker:
        """Returns a worker for the jobs that have handlers so far.

        Each running job has a thread. Async handlers share an event loop on another.
        """
        options.setdefault("queues", self._queues())
        worker = Worker(self.client, self._handlers(for_async=False), **options)
        worker._registration.prepare = self.put_schedules
        return worker

    def async_worker(self, **options: Unpack[WorkerOptions]) -> AsyncWorker:
        """Like `worker`, but on the caller's event loop. Only blocking functions use threads."""
        options.setdefault("queues", self._queues())
        worker = AsyncWorker(self.async_client, self._handlers(for_async=True), **options)
        worker._registration.prepare = self.put_schedules_async
        return worker

    def _preferred_worker(self, **options: Unpack[WorkerOptions]) -> Worker | AsyncWorker:
        """Returns the kind of worker that switches threads least often."""
        if any(job._is_async for job in self._jobs.values()):
            return self.async_worker(**options)
        return self.worker(**options)

    def _handlers(self, for_async: bool) -> dict[str, Callable[..., Any]]:
        jobs = [job for job in self._jobs.values() if job.handler]
        if not jobs:
            raise ValueError("the app has no handlers: import the modules that define them first")
        logging.root.addHandler(JOB_LOG_HANDLER)
        return {job.name: partial(job._run, for_async) for job in jobs}

    def _queues(self) -> list[str]:
        return list(dict.fromkeys(job.queue for job in self._jobs.values() if job.handler))


def _check_declaration(options: Mapping[str, Any]) -> None:
    defaults = dict(options)
    defaults.pop("on_failure", None)
    for function in defaults.pop("key", None), defaults.pop("concurrency_key", None):
        if function is not None and not callable(function):
            raise TypeError("key and concurrency_key must be functions of the payload")
    check_options(defaults, JobDefaults)


def _payload_parameter(name: str, handler: Callable[..., Any]) -> str:
    """Checks the handler's signature."""
    signature = inspect.signature(handler, annotation_format=Format.FORWARDREF)
    parameters = list(signature.parameters.values())
    if len(parameters) != 2:
        raise TypeError(
            f"job {name!r}: the handler must take a context and a payload, "
            "which may have the type None"
        )
    # With the wrong context, a type checker would not notice a step that is never awaited.
    wrong = Context if is_async(handler) else AsyncContext
    written = parameters[0].annotation
    if getattr(written, "__forward_arg__", written) in (wrong, wrong.__name__):
        raise TypeError(
            f"job {name!r}: an `async def` handler takes an AsyncContext, and any other a Context"
        )
    return parameters[1].name


class JobDefinition(JobCalls[P, R], AsyncJobCalls[P, R]):
    """A declared job, with the payload type `P` and the result type `R`."""

    def __init__(
        self,
        app: App,
        name: str,
        payload: Any,
        result: Any,
        defaults: JobDefaults,
        computed: Mapping[str, Callable[[P], str] | None],
        on_failure: JobDefinition[P, Any] | None,
    ) -> None:
        self.name = name
        self.queue = defaults.get("queue", "default")
        self.handler: Callable[..., Any] | None = None
        self._is_async = False
        self._app = app
        self._defaults: dict[str, Any] = dict(defaults)
        self._computed = {option: compute for option, compute in computed.items() if compute}
        self._payload_type = type(None) if payload is None else payload
        self._payload = _values.converter(payload)
        self._result = _values.converter(result)
        if on_failure is not None:
            expected = self.queue, self._payload_type
            if (
                not isinstance(on_failure, JobDefinition)
                or (on_failure.queue, on_failure._payload_type) != expected
            ):
                raise TypeError(
                    f"job {name!r}: on_failure must be a declared job with the same queue "
                    f"({self.queue!r}) and payload type"
                )
            self._defaults["failure_handler"] = on_failure.name

    def implement(self, handler: _Handler[P, R]) -> JobDefinition[P, R]:
        """A decorator that gives a declared job its handler."""
        _payload_parameter(self.name, handler)
        if self.handler:
            raise ValueError(f"job {self.name!r} already has a handler")
        self.handler = handler
        self._is_async = is_async(handler)
        return self

    def handle(self, id: str, *, queue: str | None = None) -> JobHandle[R]:
        """Returns a handle for a job ID, or for `key:KEY`. `queue` overrides the declared one."""
        is_key = id.startswith("key:")
        return JobHandle(self, id, (queue or self.queue) if is_key else None)

    def _created(self, created: Created) -> JobHandle[R]:
        return JobHandle(self, created.id, created=created)

    def _new_job(
        self, payload: Any, options: Mapping[str, Any], omit: Collection[str] = ()
    ) -> NewJob:
        encoded = _values.at("payload", self._payload.encode, payload)
        job = {
            **self._defaults,
            "queue": self.queue,
            **options,
            "handler": self.name,
            "payload": encoded,
        }
        job["labels"] = {**self._defaults.get("labels", {}), **(options.get("labels") or {})}
        for option, compute in self._computed.items():
            if option not in options:
                # A dictionary may stand in for a dataclass or model.
                job[option] = compute(
                    _values.at("payload", self._payload.decode, encoded)
                    if isinstance(payload, dict)
                    else payload
                )
        for option in omit:
            job.pop(option, None)
        return cast(NewJob, job)

    def _workflow_step(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Adds the declaration's defaults to the options of a workflow step."""
        if "concurrency_key" in self._computed and "concurrency_key" not in options:
            raise TypeError(
                f"a workflow cannot compute the concurrency_key of job {self.name!r}: "
                "set it on the step"
            )
        defaults = {
            option: value
            for option, value in self._defaults.items()
            if option not in ("on_conflict", "dead_letters")
        }
        return {**defaults, **options, "handler": self.name}

    def _run(self, for_async: bool, job: Job, lease: Lease | AsyncLease) -> Any:
        """A worker's handler, which returns an awaitable if the worker is async."""
        runtime = AsyncRuntime if for_async else Runtime
        log = runtime.from_any_thread(lease.log)
        progress = runtime.from_any_thread(lease.progress)
        context = AsyncContext if self._is_async else Context
        run = adapt(context._run_attempt, self._is_async, for_async, lease)
        return run(self, lease, log, progress)


class JobHandle(HandleCalls[R], AsyncHandleCalls[R]):
    """Refers to a job whose result has the type `R`."""

    def __init__(
        self,
        job: JobDefinition[Any, R],
        id: str,
        queue: str | None = None,
        created: Created | None = None,
    ) -> None:
        self.id = id
        self.created = created
        """The response to `enqueue`, which tells whether the job is a duplicate."""
        self._job = job
        self._client = job._app.client
        self._queue = queue
