"""Durable steps. Each attempt runs the handler from the top, and stored steps return at once.

A branch cannot continue past a step that is pending or will be retried. Once no other branch runs a
step, it gets `Suspended`, and the attempt ends whatever the handler does then. A branch is the
handler, or a thread or task that it starts. Two rules of docs/reference/job-steps.md apply:

- Retrying a failed job reopens a failed step, so that it runs again, unless the handler survived
  the failure: it recorded another step after seeing it. So a branch sees a failure only once no
  other step runs or waits for its retry, and the failures that end the job are recorded again,
  which reopens them.
- A branch that reaches a step or fails after the suspension wakes the job and raises its `linger`:
  how long later attempts stay idle before they suspend.
"""

from __future__ import annotations

import asyncio
import math
import re
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    NamedTuple,
    NoReturn,
    ParamSpec,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from . import _call_list, _output, _requests, _values
from ._bridge import AsyncBridge, chain
from ._concurrency import AsyncBackground, AsyncMonitor, AsyncRuntime, AsyncTurns, log_later
from ._framework import (
    CallOptions,
    ChildFailed,
    Codec,
    Deferred,
    InvalidSignal,
    Signal,
    SignalDefinition,
    StepFailed,
    current_step,
    first_error,
    job_log,
)
from ._lease_async import AsyncLease
from ._output import JobFailure, JobRelease, Reported, Stopped, StopReason, Suspended
from ._producer_async import (
    decode_nested_async,
    decode_value_async,
    encode_value_async,
    submit_async,
)
from ._protocol import decode_field
from ._retries import backoff
from ._step_values import TypeNotFound, step_converter
from ._times import Duration, duration_to_wire, to_seconds
from .errors import BoomerangError, InvalidRequest, StaleLease
from .models import Job, NewJob, Retry

if TYPE_CHECKING:
    from ._app import App, JobDefinition

Arguments = ParamSpec("Arguments")
P = TypeVar("P")
R = TypeVar("R")
# A `NewJobStep` or `JobStep`, in the API's format.
_Step = dict[str, Any]

_REQUEST_BYTES_MAX = 500_000
# How long a concurrent branch waits for the next step of another.
_BRANCH_QUIET_SECONDS = 0.05
# On a test node, how long a slow branch has to reach its stored steps.
_REPLAY_LINGER_SECONDS = 3.0
_LINGER_MARGIN_SECONDS = 0.25
# A handler that takes longer to pass on a thread's suspension has probably waited for another.
_PROMPT_RETURN_SECONDS = 0.01
# How long a suspension waits for the branches of a `TaskGroup`, which it would cancel.
_SIBLING_WAIT_SECONDS = 10.0
# Keeps a hedged request from ending a step that the handler has seen as pending.
_STAYS_PENDING = {"stays_pending": True}
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def _identity(step: _Step) -> tuple[str, str, int]:
    return step["kind"], step["name"], step["occurrence"]


class _Calls(NamedTuple):
    """The steps of one `call` or `call_all`."""

    name: str
    first: int
    """The occurrence of the first step."""
    steps: list[_Step]
    payloads: list[Any]
    summary: _Step | None
    """For `call_all`, the step that stores a summary of the list."""


class AsyncSteps:
    """Runs steps with the options of `with_retry` and `with_result`."""

    _retry: Retry | None = None
    _result: _values.Converter | None = None
    _context: AsyncContext | None = None

    def with_retry(self, retry: Retry) -> AsyncSteps:
        """Returns an object whose `step` uses this retry policy instead of the job's."""
        return self._with(_requests.check_options(retry, Retry), self._result)

    def with_result(self, kind: Any) -> AsyncSteps:
        """Returns an object whose `step` uses this type instead of the function's annotation."""
        return self._with(self._retry, step_converter(kind))

    def _with(self, retry: Retry | None, result: _values.Converter | None) -> AsyncSteps:
        steps = AsyncSteps()
        steps._context = self._context or cast(AsyncContext, self)
        steps._retry = retry
        steps._result = result
        return steps

    @overload
    def step(
        self,
        name: str,
        function: Callable[Arguments, Deferred[R]],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Coroutine[Any, Any, R]: ...

    @overload
    def step(
        self,
        name: str,
        function: Callable[Arguments, R],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Coroutine[Any, Any, R]: ...

    def step(
        self,
        name: str,
        function: Callable[Arguments, Any],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Any:
        """Calls `function` and stores its result, after which later attempts skip the call.

        If the function raises an error, a later attempt calls it again. Raises `StepFailed` once it
        has no attempts left. A blocking function never runs on the event loop. A result that the
        return annotation does not describe is stored with the name of its class.
        """
        context = self._context or cast(AsyncContext, self)
        (step,) = context._number("run", name)
        try:
            result = self._result or step_converter(_values.annotation(function))
        except TypeError as error:
            context._end(JobFailure(f"step {name!r} did not run: {error}", permanent=True))
        return context._step(step, partial(function, *args, **kwargs), result, self._retry)


class AsyncContext(AsyncSteps):
    """A handler's first argument.

    A step is identified by its name and by how often the handler has used that name before. The
    order of concurrent branches varies between attempts, so only one of them may use a name.
    """

    def __init__(
        self, app: App, lease: Any, log: Callable[..., None], progress: Callable[..., None]
    ) -> None:
        """`log` and `progress` are the lease's methods, for any thread."""
        self.job: Job = lease.job
        self.token: str = lease.token
        """The lease's fencing token."""
        self._log = log
        self._progress = progress
        self._app = app
        # The worker's lease may be of the other kind, so use only the methods that do not wait.
        self._lease = lease
        if isinstance(lease, AsyncLease):
            self._client = lease._client
            self._state = lease._state
        else:
            self._client = AsyncBridge.client(app.client)
            self._state = AsyncMonitor()
            lease._on_stop.append(self._state.wake)
        self._stored: dict[tuple[str, str, int], _Step] = {}
        self._positions: dict[tuple[str, str, int], int] = {}
        # The stored failures that no branch has raised in this attempt.
        self._unseen_failures: set[tuple[str, str, int]] = set()
        # The failures that no fallback has followed. A step that comes after the handler has seen
        # one may be the fallback for all of them, as after `gather`.
        self._unhandled_failures: set[tuple[str, str, int]] = set()
        self._has_seen_failure = False
        self._latest_sequence = 0
        self._remember(lease._claim.get("steps", []))
        # The attempt's number, as it counts against the job's retry policy.
        self._attempt = self.job.attempt
        # For each kind and name: how often it was used, and by which task.
        self._uses: dict[tuple[str, str], tuple[int, object]] = {}
        self._active_steps = 0
        # The steps that were numbered, but whose coroutine has not started.
        self._unawaited: set[tuple[str, str, int]] = set()
        self._turns = AsyncTurns()
        # The `_end_order` of each branch that has a failure to raise once the others are idle.
        self._deferred_failures: list[tuple[int, int]] = []
        # Whether a branch has reached a step whose function a later attempt must run.
        self._has_pending_run = False
        # The steps that a retry of the job has reopened, and that have succeeded since.
        self._recovered: list[_Step] = []
        # Increases whenever a branch makes progress.
        self._progress_count = 0
        # Why no step may start: a stop, a snooze or a mistake.
        self._ending: BaseException | None = None
        # The error of the first step that will be retried.
        self._step_error: Exception | None = None
        self._suspension = Suspended(("suspend", {}))
        # 0 until a branch gets `_suspension`.
        self._suspended_at = 0.0
        self._suspended_tasks: set[object] = set()
        # When a branch last left a step, or got `_suspension`.
        self._active_at = 0.0
        self._handler_task = AsyncRuntime.current_task()
        # The exception groups that the handler or middleware has raised, by the ID of the error
        # that stands for each.
        self._groups: dict[int, BaseException] = {}
        # Once the handler has ended, any further error comes from its middleware.
        self._has_returned = False
        # Whether the attempt's outcome is final.
        self._is_closed = False

    @property
    def stopped(self) -> StopReason | None:
        """The reason that the handler must stop, or `None` while it may continue."""
        return cast(StopReason | None, self._lease.stopped)

    @property
    def remaining(self) -> timedelta:
        """Time until the lease expires if no further heartbeat succeeds."""
        return cast(timedelta, self._lease.remaining)

    def check(self) -> None:
        """Raises `Stopped` if the handler must stop."""
        self._lease.check()

    def log(self, line: str, *, stderr: bool = False) -> None:
        """Appends a line to the job log without blocking."""
        self._log(line, stderr=stderr)

    def progress(self, value: Any) -> None:
        """Reports progress, as JSON or bytes of up to 4 KiB, without blocking."""
        # Validate and copy it on the caller's thread.
        field = _output.encode_field("progress", value, _output.PROGRESS_BYTES_MAX)
        self._progress(decode_field(field, "progress"))

    def will_retry(self, error: BaseException) -> bool:
        """For middleware: whether the job has another attempt if this one ends with `error`."""
        if self.stopped == "cancelled" or (isinstance(error, JobFailure) and error.permanent):
            return False
        return self._step_error is not None or self._attempt < self.job.attempts_max

    def sleep(self, time: Duration | datetime, *, name: str = "sleep") -> Coroutine[Any, Any, None]:
        """Suspends the job for a duration or until a time, without using a slot or an attempt."""
        return self._wait(self._number("sleep", name)[0], time, None)

    @overload
    def wait(
        self, signal: SignalDefinition[R], *, timeout: Duration | datetime | None = None
    ) -> Coroutine[Any, Any, Signal[R] | None]: ...

    @overload
    def wait(
        self, signal: str, *, timeout: Duration | datetime | None = None
    ) -> Coroutine[Any, Any, Signal[Any] | None]: ...

    def wait(
        self,
        signal: SignalDefinition[Any] | str,
        *,
        timeout: Duration | datetime | None = None,
    ) -> Any:
        """Suspends the job until it has this signal. Returns `None` after `timeout`.

        signal: a declared signal, or a name. With a name, the payload is JSON. If a payload does
            not fit the declared type, raises `InvalidSignal`.
        """
        declared = SignalDefinition._of(signal)
        return self._wait(self._number("wait", declared.name)[0], timeout, declared._payload)

    def call(
        self,
        job: JobDefinition[P, R],
        payload: P,
        *,
        name: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Coroutine[Any, Any, R]:
        """Starts a child job once, and suspends this job until it has the child's result.

        Raises `ChildFailed` if the child fails or is cancelled.

        name: the step's name. Default: the child's handler name.
        """
        return self._call(
            job,
            self._number_calls(job, name, [payload], options, is_list=False),
            options,
            lambda results: _all_succeeded(results)[0],
        )

    def call_all(
        self,
        job: JobDefinition[P, R],
        payloads: Iterable[P],
        *,
        name: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Coroutine[Any, Any, list[R]]:
        """Like `call`, for children that run concurrently. Waits for all, even if one fails.

        A later attempt may reorder the payloads, but fails the job if it adds or removes one.
        """
        return self._call(
            job,
            self._number_calls(job, name, list(payloads), options),
            options,
            _all_succeeded,
        )

    def call_all_settled(
        self,
        job: JobDefinition[P, R],
        payloads: Iterable[P],
        *,
        name: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Coroutine[Any, Any, list[R | ChildFailed]]:
        """Like `call_all`, but returns a `ChildFailed` in place of each missing result."""
        return self._call(
            job,
            self._number_calls(job, name, list(payloads), options),
            options,
            lambda results: results,
        )

    def snooze(self, delay: Duration, *, scope: Literal["job", "key"] = "job") -> NoReturn:
        """Returns the job to its queue for `delay`, without using an attempt. Allowed in a step.

        scope: with `key`, all jobs with this job's concurrency key wait, as after a 429 response.
        """
        self._end(Suspended(_output.failure(JobRelease("snoozed", delay=delay, scope=scope), None)))

    async def _step(
        self,
        step: _Step,
        function: Callable[[], Any],
        result: _values.Converter,
        retry: Retry | None,
    ) -> Any:
        self._unawaited.discard(_identity(step))
        error = None
        cancelled: list[BaseException] = []
        is_in_backoff = self._stored.get(_identity(step), {}).get("in_backoff")
        if self._is_unfinished(step) and not is_in_backoff:
            with self._active_step(step):
                started_at = monotonic()
                reset = current_step.set(step["name"])
                try:
                    value = await AsyncBridge.call(function, lease=self._lease, cancelled=cancelled)
                    outcome = {"result": self._convert(step, result.encode, value)}
                except JobRelease as release:
                    self._end(Suspended(_output.failure(release, None)))
                except Exception as raised:
                    if self._ending or self.stopped:
                        raise
                    error = raised
                    outcome = _output.step_failure(raised, retry)
                    self.log(
                        f"step {step['name']!r} failed: {_output.stack_of(raised).rstrip()}",
                        stderr=True,
                    )
                finally:
                    current_step.reset(reset)
                outcome["elapsed"] = f"{round((monotonic() - started_at) * 1_000)}ms"
                if self._app._codec is not None and error is None:
                    outcome["result"] = await self._encode_patiently(step, outcome["result"])
                await self._record([{**step, **outcome}])
                if self._is_unfinished(step):
                    self._has_pending_run = True
                    self._step_error = error if self._step_error is None else self._step_error
                # To store a blocking function's result, the task may have ignored its cancellation.
                if AsyncBridge.IS_ASYNC and self.stopped:
                    self.check()
                if cancelled:
                    raise cancelled[0]
        stored = self._stored[_identity(step)]
        if stored["state"] == "succeeded":
            return await self._in_turn([step], partial(self._result_of, stored, result))
        if error is not None and stored["state"] == "failed":
            self._lease._logger.warning(
                "job %s: step %r failed for the last time",
                self.job.id,
                step["name"],
                exc_info=error,
            )

        async def failure() -> StepFailed:
            return StepFailed(stored)

        raise await self._in_turn([step], failure) from error

    def _end_order(self, stored: list[_Step]) -> tuple[int, int]:
        """When the last of the steps was first seen to end, and its position among all steps."""
        ends = ((step["sequence"], self._positions[_identity(step)]) for step in stored)
        return max(ends, default=(0, 0))

    async def _in_turn(self, steps: list[_Step], read: Callable[[], Awaitable[R]]) -> R:
        """Returns the outcomes of concurrent branches in the order that they first had.

        Raises `Suspended` if one of the steps is pending.
        """
        stored = [self._stored[_identity(step)] for step in steps]
        if any(step["state"] == "pending" for step in stored):
            self._has_pending_run |= stored[0]["kind"] == "run"
            await self._suspend()
        order = self._end_order(stored)
        failures = {_identity(step) for step in stored if step["state"] == "failed"}
        ticket = self._turns.reserve(order)
        with self._state.lock:
            self._active_steps += 1
            self._unhandled_failures |= failures
        try:
            outcome = await read()
            await self._turns.take(ticket)
            is_run = any(step["kind"] == "run" for step in stored)
            is_deferred = bool(failures) or (not is_run and self._follows_unseen_failure(order))
            if is_deferred:
                with self._state.lock:
                    self._deferred_failures.append(order)
        finally:
            self._turns.leave(ticket)
            self._leave_step()
        if is_deferred:
            await self._defer(order, failures)
        self._recovered.extend(
            step for step in stored if "previously_failed" in step and step["state"] == "succeeded"
        )
        return outcome

    async def _defer(self, order: tuple[int, int], failures: set[tuple[str, str, int]]) -> None:
        """Waits until the other branches are idle, and have seen the earlier failures."""

        def is_busy() -> object:
            is_later = min(self._deferred_failures) < order
            return not self._has_pending_run and (self._active_steps or is_later)

        try:
            await self._until_idle(0, is_busy)
        finally:
            with self._state:
                is_held = self._has_pending_run
                if not is_held:
                    self._deferred_failures.remove(order)
                    self._unseen_failures -= failures
                    self._has_seen_failure |= bool(failures)
                    self._progress_count += 1
        if is_held:
            await self._suspend()

    async def _encode_patiently(self, step: _Step, result: Any) -> Any:
        """Retries the codec for one lease duration. A new attempt would repeat the effect."""
        deadline = monotonic() + self._lease._duration
        failures = 0
        while True:
            try:
                return await encode_value_async(self._app._codec, result, self._lease)
            except Exception as error:
                failure = _codec_failure(f"encode step {step['name']!r}", error)
                if failure.permanent or monotonic() > deadline:
                    self._end(failure)
                failures += 1
                self._lease._logger.warning(
                    "job %s: the codec cannot encode step %r, and is retried: %r",
                    self.job.id,
                    step["name"],
                    error,
                )
            await self._state.until(lambda: self.stopped, monotonic() + backoff(failures))
            self.check()

    async def _result_of(self, stored: _Step, converter: _values.Converter) -> Any:
        return self._convert(stored, converter.decode, await self._plain_result(stored))

    async def _plain_result(self, stored: _Step) -> Any:
        """Returns the JSON that the codec has decoded."""
        value = decode_field(stored, "result")
        if self._app._codec is not None and value is not None:
            with self._state.lock:
                self._active_steps += 1
            try:
                action = f"decode step {stored['name']!r}"
                value = await self._with_codec(action, decode_value_async, value)
            finally:
                self._leave_step()
        return value

    async def _wait(
        self,
        step: _Step,
        time: Duration | datetime | None,
        payload: _values.Converter | None,
    ) -> Any:
        self._unawaited.discard(_identity(step))
        if self._is_unfinished(step):
            with self._active_step(step):
                if isinstance(time, timedelta):
                    time = max(time, timedelta())
                arguments = (
                    {}
                    if self._is_started(step)
                    else {"due" if isinstance(time, datetime) else "delay": time}
                )
                await self._record([{**step, **_STAYS_PENDING, **_requests.to_wire(arguments)}])
        stored = self._stored[_identity(step)]

        async def read() -> Any:
            if payload is None or stored["state"] == "timed_out":
                return None
            value = await self._plain_result(stored)
            try:
                return Signal(_values.at("payload", payload.decode, value))
            except _values.ValidationError as error:
                # It is raised in this branch's turn, like any other outcome.
                return InvalidSignal(step["name"], str(error))

        outcome = await self._in_turn([step], read)
        if isinstance(outcome, InvalidSignal):
            raise outcome
        return outcome

    async def _call(
        self,
        job: JobDefinition[Any, Any],
        calls: _Calls,
        options: CallOptions,
        read: Callable[[list[Any]], R],
    ) -> R:
        steps = calls.steps
        self._unawaited.difference_update(map(_identity, steps))
        # The index of each payload's step.
        indexes: list[int] = []
        if unfinished := [step for step in steps if self._is_unfinished(step)]:
            new: list[tuple[_Step, Any]] = []
            summary: list[_Step] = []

            async def record(children: list[NewJob]) -> None:
                jobs = {
                    step["occurrence"]: {"job": _requests.to_wire(child)}
                    for (step, _), child in zip(new, children)
                }
                requests = [
                    {**step, **_STAYS_PENDING, **jobs.get(step["occurrence"], {})}
                    for step in unfinished
                ]
                for batch in _requests.split(summary + requests, _REQUEST_BYTES_MAX):
                    await self._record(batch)

            with self._active_step(unfinished[0]):
                if not all(map(self._is_started, unfinished)):
                    indexes, summary = await self._match_items(job, calls)
                    payloads = dict(zip(indexes, calls.payloads))
                    new = [
                        (step, payloads[index])
                        for index, step in enumerate(steps)
                        if self._is_unfinished(step) and not self._is_started(step)
                    ]
                new_job = partial(
                    job._new_job, options=options, omit=("key", "on_conflict", "dead_letters")
                )
                children = [self._convert(step, new_job, payload, "") for step, payload in new]
                encode = partial(self._with_codec, "encode a child's payload", encode_value_async)
                await (
                    submit_async(self._app, children, record, encode) if children else record([])
                )

        outcomes = [self._stored[_identity(step)] for step in steps]

        async def results() -> list[Any]:
            order = indexes or (await self._match_items(job, calls))[0]
            return [
                ChildFailed(stored)
                if stored["state"] == "failed"
                else await self._result_of(stored, job._result)
                for stored in [outcomes[index] for index in order]
            ]

        return read(await self._in_turn(outcomes, results))

    async def _match_items(
        self, job: JobDefinition[Any, Any], calls: _Calls
    ) -> tuple[list[int], list[_Step]]:
        """Returns the index of each payload's step, and the step for a new list's summary."""
        if calls.summary is None:
            return [0], []
        plain: list[Any] = [None] * len(calls.payloads)
        for index, payload in enumerate(calls.payloads):
            # A payload needs to be valid only when its child is started.
            with suppress(Exception):
                plain[index] = job._payload.encode(payload)
        current = _call_list.summarize(calls.first, plain)
        step = self._stored.get(_identity(calls.summary))
        stored = await self._plain_result(step) if step else None
        try:
            indexes = _call_list.match(
                stored, current, [self._stored.get(_identity(call)) for call in calls.steps]
            )
        except _call_list.ListChanged as change:
            message = (
                f"call {calls.name!r}: the list has changed since an earlier attempt: {change}; "
                "restore it and retry the job, and in new code build the list in a step"
            )
            self._end(JobFailure(message, permanent=True))
        if step or not indexes:
            return indexes, []
        action = f"encode step {calls.summary['name']!r}"
        result = await self._with_codec(action, encode_value_async, current)
        return indexes, [{**calls.summary, "result": result}]

    def _number_calls(
        self,
        job: JobDefinition[Any, Any],
        name: str | None,
        payloads: list[Any],
        options: CallOptions,
        is_list: bool = True,
    ) -> _Calls:
        _requests.check_options(options, CallOptions)
        step_name = name or job.name
        steps = self._number("call", step_name, len(payloads))
        # Another branch may not depend on the recovered steps.
        if not name and self._recovered and AsyncRuntime.current_task() == self._handler_task:
            for step in steps:
                self._reject_stale_call(step)
        summary = None
        if is_list:
            (summary,) = self._number("run", _call_list.summary_name(step_name))
            self._unawaited.discard(_identity(summary))
        first = self._uses["call", step_name][0] - len(steps) + 1
        return _Calls(step_name, first, steps, payloads, summary)

    def _reject_stale_call(self, call: _Step) -> None:
        """Fails the job if the stored call was the handler's reaction to a failure that is gone.

        The handler has not chosen the call's name, and now probably wants another child.
        """
        started = self._stored.get(_identity(call), {}).get("started", "")
        for step in self._recovered:
            if (
                step["name"] != call["name"]
                and step["previously_failed"] <= started < step["ended"]
            ):
                message = (
                    f"call {call['name']!r} was stored after step {step['name']!r} had failed, but "
                    "that step has now succeeded: give this call a new name to start another "
                    "child, or its current name to keep the stored one"
                )
                self._end(JobFailure(message, permanent=True))

    def _number(self, kind: str, name: str, count: int = 1) -> list[_Step]:
        """Identifies the next `count` steps.

        It runs in the caller, so `gather` keeps their order.
        """
        if outer := current_step.get():
            self._end(
                JobFailure(
                    f"step {name!r} is nested in step {outer!r}: move it into the handler",
                    permanent=True,
                )
            )
        # The server would reject the name only after the function has had its effect.
        if (
            not isinstance(name, str)
            or not 0 < len(name.encode()) <= _call_list.NAME_BYTES_MAX
            or _CONTROL_CHARACTER.search(name)
        ):
            self._end(
                JobFailure(
                    f"a step's name needs 1 to {_call_list.NAME_BYTES_MAX} bytes "
                    f"and no control characters: {name!r}",
                    permanent=True,
                )
            )
        task = AsyncRuntime.current_task()
        with self._state.lock:
            self._check()
            # A `finally` block may reach a step while the suspension is propagating.
            if self._suspended_at and (
                task in self._suspended_tasks or sys.exc_info()[1] is self._suspension
            ):
                raise self._suspension
            used, owner = self._uses.get((kind, name), (0, task))
            if owner is not task:
                self._end(
                    JobFailure(
                        f"two threads or tasks use step {name!r}, and could swap results: "
                        "name each one",
                        permanent=True,
                    )
                )
            self._uses[kind, name] = used + count, task
            if self._has_seen_failure:
                self._unhandled_failures.clear()
                self._has_seen_failure = False
            self._unawaited.update((kind, name, used + 1 + index) for index in range(count))
            self._progress_count += 1
        return [
            {"kind": kind, "name": name, "occurrence": used + 1 + index} for index in range(count)
        ]

    @contextmanager
    def _active_step(self, step: _Step) -> Iterator[None]:
        """Admits a step that has not ended. The attempt's report waits for the block to end."""
        with self._state.lock:
            self._check()
            # An async branch may have received `Suspended` as a value, and must not act on it.
            may_continue = (
                AsyncRuntime.BRANCHES_SHARE_THREADS
                and AsyncRuntime.current_task() != self._handler_task
            )
            if self._suspended_at and (self._is_closed or not may_continue):
                self._request_wakeup()
                raise self._suspension
            if self._is_closed:
                message = "job %s: step %r did not run: wait for every branch"
                log_later(self._lease._logger.warning, message, self.job.id, step["name"])
                raise RuntimeError("the step's attempt has ended")
            self._active_steps += 1
        try:
            yield
        except BaseException as error:
            # An interrupted step can fail with any error. The stop is then the attempt's outcome.
            if self.stopped and not isinstance(error, Reported):
                self._end(Stopped(self.stopped))
            raise
        finally:
            self._leave_step()

    def _leave_step(self) -> None:
        with self._state:
            self._active_steps -= 1
            self._active_at = monotonic()
            self._progress_count += 1

    def _check(self) -> None:
        """Raises the reason why no step may start, if there is one."""
        if not self._is_closed:
            self._lease._stop_if_due()
        if self._ending:
            self._end(self._ending)
        if (reason := self._lease.stopped) and not self._is_closed:
            self._end(Stopped(reason))

    @property
    def _linger(self) -> float:
        return to_seconds(self._lease._claim.get("linger", "0s"), "linger")

    def _request_wakeup(self) -> None:
        """Makes the next attempt start at once, and wait for the branch that was too late."""
        # Only a higher linger wakes the job. A branch that comes at once may merely be reacting to
        # the suspension, so its linger does not build on the last, or the job would wake forever.
        lateness = monotonic() - self._suspended_at
        seconds = 4 * lateness + _LINGER_MARGIN_SECONDS
        if lateness > _BRANCH_QUIET_SECONDS:
            seconds += 2 * self._linger
        self._request_linger(seconds)

    def _wake_for_late_error(self) -> None:
        """`gather` has passed on the suspension, and so drops the error of another branch."""
        if not (self._ending or self.stopped):
            self._request_wakeup()

    def _wake_for_slow_thread(self) -> None:
        """The suspension may hide the error of a thread that the handler has waited for."""
        # The delay may also be the handler's cleanup, so this linger does not build on the last.
        lateness = monotonic() - self._active_at
        if lateness > _PROMPT_RETURN_SECONDS and not self._lease._wakeup:
            self._request_linger(4 * lateness + _LINGER_MARGIN_SECONDS)

    def _request_linger(self, seconds: float) -> None:
        linger = timedelta(seconds=seconds)
        self._lease._wakeup = {"linger": duration_to_wire(linger, "linger")}
        self._suspension.report[1].update(self._lease._wakeup)
        if self._is_closed:
            AsyncBackground(self._wake)

    async def _wake(self) -> None:
        try:
            path = _requests.resource_path("jobs", self.job.id, "/suspend")
            body = {"token": self.token, **self._suspension.report[1]}
            with suppress(StaleLease):
                await self._client._request("POST", path, body, idempotent=True)
        except Exception as error:
            self._lease._logger.warning(
                "job %s: cannot wake the job for a late step: %s", self.job.id, error
            )

    def _is_unfinished(self, step: _Step) -> bool:
        stored = self._stored.get(_identity(step))
        return stored is None or stored["state"] == "pending"

    def _is_started(self, step: _Step) -> bool:
        """Whether the server has a pending step's arguments. One with an error must start again."""
        stored = self._stored.get(_identity(step))
        return stored is not None and not stored.get("error")

    async def _suspend(self) -> NoReturn:
        linger = max(self._linger, _REPLAY_LINGER_SECONDS if self._unreached_step() else 0)
        await self._until_all_wait(linger)
        with self._state:
            self._check()
            task = AsyncRuntime.current_task()
            self._active_at = monotonic()
            if not (self._is_closed or self._suspended_at):
                self._suspended_at = self._active_at
                if task != self._handler_task:
                    # Only this attempt's tasks write to its log.
                    AsyncRuntime.on_branch_error(job_log, self._log, self._wake_for_late_error)
            self._suspended_tasks.add(task)
        raise self._suspension

    def _follows_unseen_failure(self, order: tuple[int, int]) -> bool:
        """Whether a sleep, wait or child was pending when another branch's step failed.

        The handler saw that failure first, and may have cancelled this branch.
        """
        with self._state.lock:
            ends = [sequence for sequence, _ in self._deferred_failures]
            # Another thread may not have reached its failure yet.
            if AsyncRuntime.current_task() != self._handler_task:
                ends += [self._stored[identity]["sequence"] for identity in self._unseen_failures]
        return any(ended < order[0] for ended in ends)

    async def _until_all_wait(self, linger: float) -> None:
        """Waits until a suspension would interrupt no other branch."""
        timeout = self.job.timeout.total_seconds() if self.job.timeout else math.inf
        deadline = monotonic() + min(_SIBLING_WAIT_SECONDS, timeout / 2)

        def is_busy() -> object:
            return self._active_steps or (self._deferred_failures and not self._has_pending_run)

        while True:
            await self._until_idle(linger, is_busy)
            if self._is_over() or not AsyncRuntime.has_busy_sibling():
                return
            if monotonic() > deadline:
                self._lease._logger.warning(
                    "job %s: the suspension cancels a branch of a TaskGroup: move its slow work "
                    "into a step",
                    self.job.id,
                )
                return

    def _is_over(self) -> object:
        return self._ending or self._suspended_at or self._is_closed or self.stopped

    async def _until_idle(self, seconds: float, is_busy: Callable[[], object]) -> None:
        """Waits until the other branches have made no progress for this long."""
        if AsyncRuntime.current_task() != self._handler_task:
            seconds = max(seconds, _BRANCH_QUIET_SECONDS)
        is_over = self._is_over
        last_seen: int | None = None
        try:
            while last_seen != self._progress_count and not is_over():
                await self._state.until(lambda: is_over() or not is_busy())
                last_seen = self._progress_count
                await asyncio.sleep(0)
                await self._state.until(is_over, monotonic() + seconds)
                if is_busy():
                    last_seen = None
        finally:
            if self.stopped and not self._is_closed:
                self._check()

    async def _record(self, steps: list[_Step]) -> None:
        is_progress = "error" not in steps[0] and self._is_unfinished(steps[0])
        # Responses can overtake each other, so outcomes that arrive meanwhile wait for this one.
        ticket = self._turns.reserve((self._latest_sequence, math.inf))
        try:
            response = await self._client._record_steps(self.job.id, self.token, steps)
        except StaleLease:
            self._lease._lose()
            self._end(Stopped("lease_lost"))
        except BoomerangError as error:
            message = f"cannot store step {steps[-1]['name']!r}: {error.detail}"
            self._end(JobFailure(message, permanent=isinstance(error, InvalidRequest)))
        finally:
            self._turns.leave(ticket)
        self._remember(response["steps"])
        if is_progress:
            self._attempt = 1
        if response["cancel"]:
            self._lease._cancel(response["timed_out"])

    def _remember(self, steps: list[_Step]) -> None:
        with self._state.lock:
            for step in steps:
                self._stored[_identity(step)] = step
                self._positions.setdefault(_identity(step), len(self._positions))
                self._latest_sequence = max(self._latest_sequence, step.get("sequence", 0))
                if step["state"] == "failed":
                    self._unseen_failures.add(_identity(step))

    def _convert(
        self, step: _Step, convert: _values.Convert, value: Any, path: str = "result"
    ) -> Any:
        try:
            return _values.at(path, convert, value)
        except _values.ValidationError as error:
            message = f"step {step['name']!r} does not fit its type: {error}"
            self._end(JobFailure(message, permanent=not isinstance(error, TypeNotFound)))

    def _end(self, ending: BaseException) -> NoReturn:
        """Ends the attempt, even if the handler catches this. A snooze has the least priority."""
        with self._state:
            if self._ending is None or (
                isinstance(self._ending, Suspended) and not isinstance(ending, Suspended)
            ):
                self._ending = ending
            raise self._ending

    async def _settle(self, handler: Callable[[], Awaitable[R]]) -> R:
        """Runs a handler or middleware, waits for its steps, and raises what ends the attempt."""
        error = None
        try:
            result = await handler()
        except BaseException as raised:
            error = first_error(raised)
            if error is not raised:
                self._groups[id(error)] = raised
        if self._active_steps:
            await self._state.until(lambda: not self._active_steps or self.stopped)
        # An async handler that has received `Suspended` as a value may fail because of that.
        error_overrides_suspension = isinstance(error, Exception) and (
            AsyncRuntime.BRANCHES_SHARE_THREADS or self._has_returned
        )
        had_returned, self._has_returned = self._has_returned, True
        error_overrides_snooze = isinstance(self._ending, Suspended) and isinstance(
            error, Exception
        )
        if self._ending and not error_overrides_snooze:
            error = self._ending
        elif self._suspended_at and not error_overrides_suspension:
            if isinstance(error, Exception):
                self._lease._logger.warning(
                    "job %s: error ignored, because the job is suspended\n%s",
                    self.job.id,
                    _output.stack_of(error).rstrip(),
                )
            # The handler may have been about to end when a branch that it had left suspended.
            is_late = not had_returned and self._handler_task not in self._suspended_tasks
            # Its result would not complete a job whose step will be retried.
            has_result = error is None and self._step_error is None
            if is_late and (has_result or isinstance(error, Exception)):
                self._request_wakeup()
            elif is_late and AsyncRuntime.BRANCHES_SHARE_THREADS:
                self._wake_for_slow_thread()
            error = self._suspension if self._step_error is None else self._step_error
        error = self._step_error if error is None else error
        if isinstance(error, Suspended) or (error is None and self._active_steps):
            # The stop may have interrupted a concurrent step, which the next attempt must run.
            self._lease.check()
        if error is not None:
            raise error
        return result

    def _unreached_step(self) -> str | None:
        """On a test node, the name of a stored step that this attempt has not reached."""
        holds_failure = self._has_pending_run and self._deferred_failures
        if not self._lease._claim.get("replays") or holds_failure:
            return None
        return next((name for kind, name, _ in self._unreached_steps() if kind == "run"), None)

    def _unreached_steps(self) -> Iterator[tuple[str, str, int]]:
        for kind, name, occurrence in list(self._stored):
            if occurrence > self._uses.get((kind, name), (0, None))[0]:
                yield kind, name, occurrence

    def _check_replay(self) -> None:
        if name := self._unreached_step():
            raise JobFailure(
                f"a replay did not reach step {name!r}: step names and control flow must not vary",
                permanent=True,
            )

    @classmethod
    async def _run_attempt(
        cls,
        job: JobDefinition[Any, Any],
        lease: Any,
        log: Callable[..., None],
        progress: Callable[..., None],
    ) -> Any:
        reset = job_log.set(log)
        try:
            context = cls(job._app, lease, log, progress)
            return await context._run(partial(context._run_middleware, job))
        finally:
            job_log.reset(reset)

    async def _run_middleware(self, job: JobDefinition[Any, Any]) -> Any:
        """Returns the encoded result.

        Middleware sees plain values, and yet every error. So an error in decoding is raised only
        by the innermost call, which also encodes the result in advance.
        """
        layers = self._app._execute_middleware
        # The API returns an absent payload as empty text without a type.
        is_absent = self.job.payload == "" and not self.job.content_type
        payload = None if is_absent else self.job.payload
        # A workflow builds a payload from encoded outputs. A failure handler may have a copy of it.
        is_composed = (self.job.run and not self.job.parent) or self.job.failure_of
        decode = decode_nested_async if is_composed else decode_value_async
        early_error: BaseException | None = None
        try:
            await self._load_steps()
            payload = await self._with_codec("decode the payload", decode, payload)
        except BaseException as error:
            early_error = error
        # By the JSON text of the plain result, which middleware may change.
        encoded: dict[bytes, Any] = {}

        async def handle(payload: Any) -> Any:
            try:
                if early_error:
                    raise early_error
                result = await self._run_handler(job, payload)
                if layers:
                    stored = await self._with_codec("encode the result", encode_value_async, result)
                    _output.completion(stored)
                    encoded[_requests.encode(result)] = stored
                return result
            except BaseException as error:
                # Unlike the other stops, this is an error, which `except Exception` must catch.
                if self.stopped == "timeout" and not isinstance(error, (Exception, Reported)):
                    raise TimeoutError(f"the attempt took over {self.job.timeout}") from error
                raise

        run = chain(layers, handle, AsyncBridge.IS_ASYNC, self, lease=self._lease)
        result = await run(payload)
        if self._app._codec is None:
            return result
        text = _requests.encode(_validate("result", _values.json_value, result))
        if text in encoded:
            return encoded[text]
        return await self._with_codec("encode the result", encode_value_async, result)

    async def _run_handler(self, job: JobDefinition[Any, Any], payload: Any) -> Any:
        assert job.handler
        self._handler_task = AsyncRuntime.current_task()
        argument = _validate("payload", job._payload.decode, payload)
        try:
            result = await self._settle(partial(job.handler, self, argument))
        except Suspended as suspended:
            if suspended is self._suspension:
                self._check_replay()
            raise
        if self._unawaited:
            kind, name, _ = min(self._unawaited)
            noun = "step" if kind == "run" else kind
            message = f"the handler returned without awaiting the {noun} {name!r}: add `await`"
            raise JobFailure(message, permanent=True)
        self._check_replay()
        return _validate("result", job._result.encode, result)

    async def _with_codec(
        self, action: str, convert: Callable[[Codec | None, Any], Awaitable[Any]], value: Any
    ) -> Any:
        """An error ends the attempt. A handler that caught it would leave the path of replays."""
        try:
            return await convert(self._app._codec, value)
        except Exception as error:
            self._end(_codec_failure(action, error))

    async def _load_steps(self) -> None:
        if len(self._stored) < self.job.step_count:
            async for page in self._client._pages(
                _requests.resource_path("jobs", self.job.id, "/steps"), {}, 1_000
            ):
                self._remember(page["steps"])
        # The retries of steps since the job last made progress were counted against those steps.
        for step in reversed(self._stored.values()):
            if step["kind"] != "run" or step["state"] == "succeeded":
                break
            retries = step.get("failures", 0) - (step["state"] == "failed")
            self._attempt = max(1, self._attempt - retries)

    async def _run(self, handler: Callable[[], Awaitable[R]]) -> R:
        try:
            return await self._settle(handler)
        except Exception as error:
            # Record the failures again, so that a retry of the job reopens them.
            if not self._ending and (steps := self._steps_to_reopen(error)):
                await self._record(steps)
            raise
        finally:
            with self._state:
                self._is_closed = True

    def _failures_in(self, error: BaseException) -> Iterator[StepFailed]:
        """Searches an error, its causes, and the members of its groups."""
        unvisited: list[BaseException | None] = [error]
        visited: set[int] = set()
        while unvisited:
            part = unvisited.pop()
            if part is None or id(part) in visited:
                continue
            visited.add(id(part))
            unvisited += [part.__cause__, self._groups.get(id(part))]
            if isinstance(part, StepFailed):
                yield part
            elif isinstance(part, BaseExceptionGroup):
                unvisited += part.exceptions

    def _steps_to_reopen(self, error: Exception) -> list[_Step]:
        """The failures that the handler, which has raised `error`, has not survived."""
        failures = {_identity(step) for part in self._failures_in(error) for step in part._steps}
        has_failed = not (self._suspended_at or self.stopped or isinstance(error, JobRelease))
        with self._state.lock:
            unhandled = set(self._unhandled_failures)
        # A stored step that this attempt has not reached may be the fallback for any failure.
        if has_failed and all(kind == "wait" for kind, _, _ in self._unreached_steps()):
            failures |= unhandled
        return [
            {
                "kind": kind,
                "name": name,
                "occurrence": occurrence,
                "has_reaction": (kind, name, occurrence) not in unhandled,
            }
            for kind, name, occurrence in sorted(failures)
        ]


def _codec_failure(action: str, error: Exception) -> JobFailure:
    # No retry can fix a codec whose output is not JSON.
    permanent = isinstance(error, _values.ValidationError) or (
        isinstance(error, JobFailure) and error.permanent
    )
    message = f"the codec cannot {action}: {type(error).__name__}: {error}"
    failure = JobFailure(message, permanent=permanent)
    failure.__cause__ = error
    return failure


def _validate(path: str, convert: _values.Convert, value: Any) -> Any:
    try:
        return _values.at(path, convert, value)
    except _values.ValidationError as error:
        raise JobFailure(f"invalid {error}", permanent=True) from None


def _all_succeeded(results: list[Any]) -> list[Any]:
    if failures := [result for result in results if isinstance(result, ChildFailed)]:
        failures[0]._steps = [step for failure in failures for step in failure._steps]
        raise failures[0]
    return results
