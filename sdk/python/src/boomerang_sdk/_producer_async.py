"""The calls that job declarations and handles make to the cluster.

The blocking copy of this module drops the suffix from each name, so one class can have both.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from . import _values
from ._bridge import AsyncBridge, chain
from ._framework import (
    Codec,
    EnqueueFailed,
    EnqueueOptions,
    JobFailed,
    JsonValue,
    SignalDefinition,
    derive_idempotency_keys,
)
from ._requests import check_options
from ._times import Duration
from .errors import BoomerangError
from .models import Cancelled, Created, Job, JobScheduleOptions, NewJob, ScheduleStored

if TYPE_CHECKING:
    from ._app import App, JobDefinition, JobHandle
    from ._client import Boomerang

P = TypeVar("P")
R = TypeVar("R", covariant=True)
T = TypeVar("T")


async def encode_value_async(codec: Codec | None, value: Any, lease: Any = None) -> Any:
    if codec is None or value is None:
        return value
    encoded = await AsyncBridge.call(codec.encode, value, lease=lease)
    if encoded is None:
        raise _values.ValidationError("None would not be decoded", "the codec's output")
    return _values.at("the codec's output", _values.json_value, encoded)


async def decode_value_async(codec: Codec | None, value: Any) -> Any:
    # Another producer may have sent bytes that are not JSON.
    if codec is None or value is None or isinstance(value, bytes):
        return value
    return await AsyncBridge.call(codec.decode, value)


async def decode_nested_async(codec: Codec | None, value: Any) -> Any:
    """Decodes the outermost encoded parts of a value. Their contents are plain already."""
    decoded = await decode_value_async(codec, value)
    if codec is None or decoded != value:
        return decoded
    if isinstance(decoded, dict):
        return {name: await decode_nested_async(codec, part) for name, part in value.items()}
    if isinstance(decoded, list):
        return [await decode_nested_async(codec, part) for part in value]
    return decoded


async def submit_async(
    app: App,
    jobs: list[NewJob],
    send: Callable[[list[NewJob]], Awaitable[Any]],
    encode: Callable[[Any], Awaitable[Any]] | None = None,
) -> Any:
    """Passes jobs through the app's middleware and codec, and returns the result of `send`."""
    if not app._enqueue_middleware and app._codec is None:
        return await send(jobs)
    count = len(jobs)
    results: list[Any] = []

    async def send_all(changed: list[NewJob]) -> Any:
        if len(changed) != count:
            raise TypeError("enqueue middleware must not add or remove jobs")
        if app._codec is not None:
            convert = encode or partial(encode_value_async, app._codec)
            changed = [
                cast(NewJob, {**job, "payload": await convert(job.get("payload"))})
                for job in changed
            ]
        results.append(await send(changed))
        return results[-1]

    await chain(app._enqueue_middleware, send_all, AsyncBridge.IS_ASYNC)(jobs)
    if not results:
        raise TypeError(
            "enqueue middleware returned, but no job was stored: it must call call_next or raise"
        )
    return results[-1]


class AsyncJobCalls(Generic[P, R]):
    """A base class of `JobDefinition`."""

    async def enqueue_async(self, payload: P, **options: Unpack[EnqueueOptions]) -> JobHandle[R]:
        """Creates a job. Raises `ValidationError` if the payload would not arrive as it is."""
        check_options(options, EnqueueOptions)
        job = cast("JobDefinition[P, R]", self)
        client = AsyncBridge.client(job._app.client)
        created = await submit_async(
            job._app, [job._new_job(payload, options)], lambda jobs: client.create_job(**jobs[0])
        )
        return job._created(created)

    async def enqueue_many_async(
        self, payloads: Iterable[P], **options: Unpack[EnqueueOptions]
    ) -> list[JobHandle[R]]:
        """Creates a job for each payload, in batches. Raises `EnqueueFailed` if some fail.

        A later call with the same `idempotency_key` skips the payloads that this one has stored.
        """
        check_options(options, EnqueueOptions)
        if "key" in options:
            raise TypeError(
                "enqueue_many would give all jobs one key: "
                "declare key as a function of the payload, or use enqueue"
            )
        job = cast("JobDefinition[P, R]", self)
        jobs = [job._new_job(payload, options) for payload in payloads]
        if key := options.get("idempotency_key"):
            derive_idempotency_keys(key, jobs)
        client = AsyncBridge.client(job._app.client)
        created = await submit_async(job._app, jobs, client.create_jobs)
        results = [job._created(item) if isinstance(item, Created) else item for item in created]
        if errors := [result for result in results if isinstance(result, BoomerangError)]:
            raise EnqueueFailed(results, errors)
        return results

    async def put_schedule_async(
        self, name: str, payload: P, **options: Unpack[JobScheduleOptions]
    ) -> ScheduleStored:
        """Creates or replaces a schedule for this job now. Its jobs have no `key`."""
        check_options(options, JobScheduleOptions)
        job = cast("JobDefinition[P, R]", self)
        client = AsyncBridge.client(job._app.client)

        async def put(jobs: list[NewJob]) -> ScheduleStored:
            template: Any = dict(jobs[0])
            inherited = {
                option: template.pop(option)
                for option in ("retry", "expires_after", "dead_letters")
                if option in template
            }
            return await client.put_schedule(name, job=template, **{**inherited, **options})

        new = job._new_job(payload, {"labels": options.get("labels")}, omit=("key", "on_conflict"))
        return cast(ScheduleStored, await submit_async(job._app, [new], put))


class AsyncHandleCalls(Generic[R]):
    """A base class of `JobHandle`."""

    id: str
    _job: JobDefinition[Any, R]
    _client: Boomerang
    _queue: str | None

    async def result_async(self, *, timeout: Duration | None = None) -> R:
        """Waits for the result. Raises `JobFailed`, or `TimeoutError` after `timeout`."""
        client = AsyncBridge.client(self._client)
        job = await client.wait_for_job(self.id, timeout=timeout, queue=self._queue)
        if job.state in ("failed", "cancelled"):
            raise JobFailed(job)
        if job.state != "succeeded":
            raise TimeoutError(f"job {job.id} is still {job.state} after {timeout}")
        result = await decode_value_async(self._job._app._codec, job.result)
        return cast(R, _values.at("result", self._job._result.decode, result))

    @overload
    async def signal_async(
        self, signal: SignalDefinition[T], payload: T, *, idempotency_key: str | None = None
    ) -> None: ...

    @overload
    async def signal_async(
        self, signal: str, payload: JsonValue = None, *, idempotency_key: str | None = None
    ) -> None: ...

    async def signal_async(
        self,
        signal: SignalDefinition[Any] | str,
        payload: Any = None,
        *,
        idempotency_key: str | None = None,
    ) -> None:
        """Sends a signal to the job's `wait`. Raises `TooLate` if the job has finished.

        signal: a declared signal, or a name. With a name, the payload must be JSON.
        """
        declared = SignalDefinition._of(signal)
        plain = _values.at("payload", declared._payload.encode, payload)
        await AsyncBridge.client(self._client).signal_job(
            self.id,
            declared.name,
            await encode_value_async(self._job._app._codec, plain),
            idempotency_key=idempotency_key,
            queue=self._queue,
        )

    async def cancel_async(self) -> Cancelled:
        """Cancels the job and its children. Raises `TooLate` if it has succeeded or failed."""
        return await AsyncBridge.client(self._client).cancel_job(self.id, queue=self._queue)

    async def get_async(self) -> Job:
        return await AsyncBridge.client(self._client).get_job(self.id, queue=self._queue)
