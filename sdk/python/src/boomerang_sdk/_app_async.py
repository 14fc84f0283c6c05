"""The job framework: typed job declarations on top of the client and the worker."""

from __future__ import annotations

import inspect
import logging
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Collection,
    Generic,
    Iterable,
    Mapping,
    Optional,
    Sequence,
    TypeVar,
    cast,
)

from . import _codec
from ._client_async import AsyncBoomerang
from ._concurrency import AsyncRuntime
from ._context_async import AsyncContext
from ._framework import (
    JOB_LOG_HANDLER,
    EnqueueFailed,
    EnqueueOptions,
    JobDefaults,
    JobFailed,
    WorkerOptions,
    client_options_from_environment,
    job_log,
)
from ._lease_async import AsyncLease
from ._output import JobFailure
from ._requests import check_options
from ._times import Duration
from ._worker_async import AsyncWorker
from .errors import BoomerangError
from .models import Cancelled, Created, Job, JobScheduleOptions, NewJob, ScheduleStored

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = TypeVar("P")
R = TypeVar("R")

_Enqueue = Callable[[list[NewJob]], Awaitable[Any]]
_EnqueueMiddleware = Callable[[list[NewJob], _Enqueue], Awaitable[Any]]
_ExecuteMiddleware = Callable[[AsyncContext, Any, Callable[[Any], Awaitable[Any]]], Awaitable[Any]]


class AsyncApp:
    """Declares jobs, middleware and schedules, for both producers and workers."""

    def __init__(self, client: Optional[AsyncBoomerang] = None) -> None:
        """
        client: by default, one for the comma-separated addresses in `BOOMERANG_URL`, with
            `BOOMERANG_TOKEN` or `BOOMERANG_CLIENT` and `BOOMERANG_PASSWORD`, and
            `BOOMERANG_NAMESPACE`.
        """
        if client is not None and not isinstance(client, AsyncBoomerang):
            raise TypeError(f"client must be of type AsyncBoomerang, not {type(client).__name__}")
        self.client = client or AsyncBoomerang(**client_options_from_environment())
        self._jobs: dict[str, AsyncJobDefinition[Any, Any]] = {}
        self._schedules: dict[str, Callable[[], Awaitable[Any]]] = {}
        self._enqueue_middleware: list[_EnqueueMiddleware] = []
        self._execute_middleware: list[_ExecuteMiddleware] = []

    def job(
        self,
        *,
        name: Optional[str] = None,
        key: Optional[Callable[[Any], str]] = None,
        concurrency_key: Optional[Callable[[Any], str]] = None,
        **defaults: Unpack[JobDefaults],
    ) -> Callable[[Callable[[AsyncContext, P], Awaitable[R]]], AsyncJobDefinition[P, R]]:
        """Returns a decorator that declares a job. The handler's annotations give its types.

        name: the handler name that jobs store. Default: the function's name.
        key, concurrency_key: functions that compute these options from the payload.
        """
        check_options(defaults, JobDefaults)
        computed = {
            option: function
            for option, function in [("key", key), ("concurrency_key", concurrency_key)]
            if function is not None
        }
        if not all(map(callable, computed.values())):
            raise TypeError("key and concurrency_key must be functions of the payload")

        def declare(handler: Callable[[AsyncContext, P], Awaitable[R]]) -> AsyncJobDefinition[P, R]:
            job = AsyncJobDefinition(self, name or handler.__name__, handler, defaults, computed)
            if self._jobs.setdefault(job.name, job) is not job:
                raise ValueError(
                    f"two jobs have the name {job.name!r}: pass another name to one of them"
                )
            return job

        return declare

    def enqueue_middleware(self, middleware: _EnqueueMiddleware) -> _EnqueueMiddleware:
        """Adds `middleware(jobs, call_next)` around enqueueing, child calls and schedules.

        It may change the jobs, whose payloads are JSON, and must return `call_next(jobs)`.
        The middleware that is added first is the outermost.
        """
        AsyncRuntime.check_app_function("enqueue middleware", middleware)
        self._enqueue_middleware.append(middleware)
        return middleware

    def execute_middleware(self, middleware: _ExecuteMiddleware) -> _ExecuteMiddleware:
        """Adds `middleware(ctx, payload, call_next)` around each attempt.

        It gets the JSON payload before validation. `call_next(payload)` returns the JSON result.
        The middleware that is added first is the outermost.
        """
        AsyncRuntime.check_app_function("execute middleware", middleware)
        self._execute_middleware.append(middleware)
        return middleware

    def schedule(
        self,
        name: str,
        job: AsyncJobDefinition[P, Any],
        payload: P,
        **options: Unpack[JobScheduleOptions],
    ) -> None:
        """Declares a schedule. It is stored when a worker starts, or by `put_schedules`."""
        check_options(options, JobScheduleOptions)
        _codec.at("payload", job._payload.encode, payload)
        if name in self._schedules:
            raise ValueError(f"two schedules have the name {name!r}: rename one of them")
        self._schedules[name] = partial(job.put_schedule, name, payload, **options)

    async def put_schedules(self) -> None:
        """Creates or replaces the declared schedules. Never deletes one."""
        for put in self._schedules.values():
            await put()

    def worker(self, **options: Unpack[WorkerOptions]) -> AsyncWorker:
        """Returns a worker for the jobs that have been declared so far."""
        options.setdefault("queues", self._queues())
        worker = AsyncWorker(self.client, self._handlers(), **options)
        worker._registration.prepare = self.put_schedules
        return worker

    def _handlers(self) -> dict[str, Callable[..., Any]]:
        if not self._jobs:
            raise ValueError("the app has no jobs: import the modules that declare them first")
        logging.root.addHandler(JOB_LOG_HANDLER)
        return {name: job._run for name, job in self._jobs.items()}

    def _queues(self) -> list[str]:
        return list(dict.fromkeys(job.queue for job in self._jobs.values()))

    async def _enqueue(self, jobs: list[NewJob], send: _Enqueue) -> Any:
        if not self._enqueue_middleware:
            return await send(jobs)
        count = len(jobs)
        results = []

        async def send_all(changed: list[NewJob]) -> Any:
            if len(changed) != count:
                raise TypeError("enqueue middleware must not add or remove jobs")
            results.append(await send(changed))
            return results[-1]

        call_next: _Enqueue = send_all
        for middleware in reversed(self._enqueue_middleware):
            call_next = partial(_call_with_next, middleware, call_next)
        await call_next(jobs)
        if not results:
            raise TypeError(
                "enqueue middleware returned, but no job was stored: "
                "it must call call_next or raise"
            )
        return results[-1]


def _call_with_next(
    middleware: Callable[..., Any], call_next: Callable[..., Any], value: Any
) -> Any:
    return middleware(value, call_next)


class AsyncJobDefinition(Generic[P, R]):
    """A declared job, with the payload type `P` and the result type `R`."""

    def __init__(
        self,
        app: AsyncApp,
        name: str,
        handler: Callable[[AsyncContext, P], Awaitable[R]],
        defaults: JobDefaults,
        computed: Mapping[str, Callable[[Any], str]],
    ) -> None:
        AsyncRuntime.check_app_function(f"job {name!r}", handler)
        parameters = list(inspect.signature(handler).parameters)
        if len(parameters) != 2:
            raise TypeError(
                f"job {name!r}: the handler must take a context and a payload, "
                "which may have the type None"
            )
        self.name = name
        self.queue = defaults.get("queue", "default")
        self.handler = handler
        self._app = app
        self._defaults = defaults
        self._computed = computed
        self._payload = _codec.annotated(handler, parameters[1])
        self._result = _codec.annotated(handler)

    async def enqueue(self, payload: P, **options: Unpack[EnqueueOptions]) -> AsyncJobHandle[R]:
        """Creates a job. Raises `ValidationError` if the payload does not fit its type."""
        check_options(options, EnqueueOptions)
        job = self._new_job(payload, options)
        created = await self._app._enqueue(
            [job], lambda jobs: self._app.client.create_job(**jobs[0])
        )
        return AsyncJobHandle(self, created.id, created=created)

    async def enqueue_many(
        self, payloads: Iterable[P], **options: Unpack[EnqueueOptions]
    ) -> list[AsyncJobHandle[R]]:
        """Creates a job for each payload, in batches. Raises `EnqueueFailed` if some fail."""
        check_options(options, EnqueueOptions)
        if "key" in options or "idempotency_key" in options:
            raise TypeError(
                "enqueue_many would give all jobs one key: "
                "declare key as a function of the payload, or use enqueue"
            )
        created = await self._app._enqueue(
            [self._new_job(payload, options) for payload in payloads], self._app.client.create_jobs
        )
        results = [
            AsyncJobHandle(self, item.id, created=item) if isinstance(item, Created) else item
            for item in created
        ]
        if errors := [result for result in results if isinstance(result, BoomerangError)]:
            raise EnqueueFailed(results, errors)
        return results

    def handle(self, id: str, *, queue: Optional[str] = None) -> AsyncJobHandle[R]:
        """Returns a handle for a job ID, or for `key:KEY`. `queue` overrides the declared one."""
        is_key = id.startswith("key:")
        return AsyncJobHandle(self, id, (queue or self.queue) if is_key else None)

    async def put_schedule(
        self, name: str, payload: P, **options: Unpack[JobScheduleOptions]
    ) -> ScheduleStored:
        """Creates or replaces a schedule for this job now. Its jobs have no `key`."""
        check_options(options, JobScheduleOptions)

        async def put(jobs: Sequence[Mapping[str, Any]]) -> ScheduleStored:
            template: Any = dict(jobs[0])
            inherited = {
                option: template.pop(option)
                for option in ("retry", "expires_after", "dead_letters")
                if option in template
            }
            return await self._app.client.put_schedule(
                name, job=template, **{**inherited, **options}
            )

        job = self._new_job(payload, {"labels": options.get("labels")}, omit=("key", "on_conflict"))
        return cast(ScheduleStored, await self._app._enqueue([job], put))

    def _new_job(
        self, payload: Any, options: Mapping[str, Any], omit: Collection[str] = ()
    ) -> NewJob:
        encoded = _codec.at("payload", self._payload.encode, payload)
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
                    _codec.at("payload", self._payload.decode, encoded)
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

    async def _run(self, job: Job, lease: AsyncLease) -> Any:
        context = AsyncContext(self._app, lease)

        async def handle(payload: Any) -> Any:
            result = await context._settle(
                partial(
                    self.handler, context, self._validate("payload", self._payload.decode, payload)
                )
            )
            return self._validate("result", self._result.encode, result)

        call_next: Callable[[Any], Any] = handle
        for middleware in reversed(self._app._execute_middleware):
            call_next = partial(_call_with_next, partial(middleware, context), call_next)
        # The API returns an absent payload as empty text without a type.
        payload = None if job.payload == "" and not job.content_type else job.payload
        reset = job_log.set(AsyncRuntime.from_any_thread(lease.log))
        try:
            return await context._run(partial(call_next, payload))
        finally:
            job_log.reset(reset)

    def _validate(self, path: str, convert: _codec.Convert, value: Any) -> Any:
        try:
            return _codec.at(path, convert, value)
        except _codec.ValidationError as error:
            raise JobFailure(f"invalid {error}", permanent=True) from None


class AsyncJobHandle(Generic[R]):
    """Refers to a job whose result has the type `R`."""

    def __init__(
        self,
        job: AsyncJobDefinition[Any, R],
        id: str,
        queue: Optional[str] = None,
        created: Optional[Created] = None,
    ) -> None:
        self.id = id
        self.created = created
        """The response to `enqueue`, which tells whether the job is a duplicate."""
        self._job = job
        self._client = job._app.client
        self._queue = queue

    async def result(self, *, timeout: Optional[Duration] = None) -> R:
        """Waits for the result. Raises `JobFailed`, or `TimeoutError` after `timeout`."""
        job = await self._client.wait_for_job(self.id, timeout=timeout, queue=self._queue)
        if job.state in ("failed", "cancelled"):
            raise JobFailed(job)
        if job.state != "succeeded":
            raise TimeoutError(f"job {job.id} is still {job.state} after {timeout}")
        return cast(R, _codec.at("result", self._job._result.decode, job.result))

    async def signal(
        self, name: str, payload: Any = None, *, idempotency_key: Optional[str] = None
    ) -> None:
        """Sends a JSON value to the job's `wait`. Raises `TooLate` if the job has finished."""
        _codec.at("payload", _codec.json_value, payload)
        await self._client.signal_job(
            self.id, name, payload, idempotency_key=idempotency_key, queue=self._queue
        )

    async def cancel(self) -> Cancelled:
        """Cancels the job and its children. Raises `TooLate` if it has succeeded or failed."""
        return await self._client.cancel_job(self.id, queue=self._queue)

    async def get(self) -> Job:
        return await self._client.get_job(self.id, queue=self._queue)
