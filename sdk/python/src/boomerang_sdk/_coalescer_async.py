"""Combines concurrent `create_task` and `create_job` calls, and steps, into batch requests.

A call joins the open batch of its group. The call that opened the batch sends it as soon as the
group has a free request slot, so a lone call does not wait. A call retries on its own, and so
never holds up other calls. Only after `Overloaded` does it join another batch.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from . import _requests
from ._concurrency import AsyncMonitor, AsyncPromise, AsyncRuntime
from ._leaders import slot_of
from ._retries import Attempts
from .errors import (
    BoomerangError,
    InvalidRequest,
    MaybeDone,
    NotLeader,
    Overloaded,
    Unreachable,
    error_from_problem,
)

if TYPE_CHECKING:
    from ._client_async import AsyncBoomerang

_IN_FLIGHT_MIN = 2
_IN_FLIGHT_MAX = 16
# This much of the fastest response time may be a nearby node's work.
_WORK_SECONDS = 0.006
# One request may be in flight for each such part of the rest.
_SECONDS_PER_REQUEST = 0.002
# Seconds for which the fastest response time is remembered.
_FASTEST_TTL = 30
# The fastest of fewer responses says little.
_RESPONSES_MIN = 16
# Seconds after which a batch stops waiting for a slot, because the requests ahead of it are slow.
_SLOT_WAIT_MAX = 0.1
# A full batch does not wait for a slot either. These limits are a quarter of the node's, because
# many full batches can be in flight at once.
_CALLS_MAX = 250
_BYTES_MAX = 250_000


class Group(NamedTuple):
    """What the calls in a batch must have in common."""

    kind: str
    """`tasks`, `jobs` or `steps`."""
    queue: str | None
    headers: tuple[tuple[str, str], ...]
    """The trace context, which a request applies to all of its items."""


class _Call(NamedTuple):
    item: Mapping[str, Any]
    body: bytes
    attempts: Attempts
    outcome: AsyncPromise


class _Batch:
    def __init__(self, group: Group) -> None:
        self.group = group
        self.calls: list[_Call] = []
        self.bytes = 0
        self.sent = False
        self.outcomes: list[Any] = []
        """One for each call, once the request has ended."""


class _RequestLimit:
    """Limits the requests in flight.

    Even the fastest request waits for the network, so more of them can overlap if that takes long.
    A busy node delays only some requests, and keeps getting few.
    """

    def __init__(self) -> None:
        self.value = _IN_FLIGHT_MIN
        self._fastest = 0.0
        self._responses = 0
        self._expires = float("-inf")

    def record(self, elapsed: float, now: float) -> None:
        if now >= self._expires:
            self._fastest = elapsed
            self._responses = 0
            self._expires = now + _FASTEST_TTL
        self._fastest = min(self._fastest, elapsed)
        self._responses += 1
        if self._responses >= _RESPONSES_MIN:
            requests = int((self._fastest - _WORK_SECONDS) / _SECONDS_PER_REQUEST)
            self.value = min(max(requests, _IN_FLIGHT_MIN), _IN_FLIGHT_MAX)


async def _send_batch(
    client: AsyncBoomerang,
    group: Group,
    items: list[bytes],
    attempts: Attempts,
    slot: int | None = None,
) -> list[Any]:
    path, field = (
        ("/v1/jobs/steps", "requests")
        if group.kind == "steps"
        else (f"/v1/{group.kind}/batch", group.kind)
    )
    outdated = attempts.route_batch(group.kind, group.queue, slot)
    body = _requests.batch_body(field, group.queue, items, outdated is not None)
    response = await client._attempt(
        attempts, "POST", client._target(path), body, dict(group.headers), redirects=False
    )
    if outdated:
        outdated.leaders = response.get("leaders", ())
    results = [
        error_from_problem(item["problem"]) if "problem" in item else item
        for item in response["results"]
    ]
    if len(results) != len(items):
        raise MaybeDone(f"the response has {len(results)} results for {len(items)} {group.kind}")
    return results


async def send_alone(client: AsyncBoomerang, group: Group, body: bytes, attempts: Attempts) -> Any:
    """Makes one attempt, in a request of its own."""
    if group.kind != "steps":
        return await client._attempt(
            attempts, "POST", client._target(f"/v1/{group.kind}"), body, dict(group.headers)
        )
    (result,) = await _send_batch(client, group, [body], attempts)
    if isinstance(result, BoomerangError):
        raise result
    return result


class AsyncCoalescer:
    def __init__(self) -> None:
        self.runtime = AsyncRuntime.current()
        self._state = AsyncMonitor()
        self._open: dict[Group, _Batch] = {}
        self._in_flight: dict[Group, int] = {}
        self._limit = _RequestLimit()
        # Whether the last batch had one call and nothing else was in flight.
        self._is_sequential = False

    async def submit(
        self,
        client: AsyncBoomerang,
        group: Group,
        item: Mapping[str, Any],
        body: bytes,
        attempts: Attempts,
    ) -> Any:
        """Makes one attempt to create an item.

        Returns the node's result, or the attempt's error, or `None` if nothing was stored and the
        caller must send the item in a request of its own.
        """
        with self._state.lock:
            is_alone = self._is_sequential and not self._in_flight and not self._open
            if is_alone:
                self._in_flight[group] = 1
        # Spare a sequential caller the cost of a batch: a task and two turns of the event loop.
        if is_alone:
            try:
                return await send_alone(client, group, body, attempts)
            except BoomerangError as error:
                return error
            finally:
                self._release_slot(group)
        call = _Call(item, body, attempts, AsyncPromise())
        with self._state.lock:
            batch = self._open.get(group)
            if batch and (len(batch.calls) == _CALLS_MAX or batch.bytes + len(body) > _BYTES_MAX):
                batch = None
                self._state.wake()
            is_first = batch is None
            if batch is None:
                batch = self._open[group] = _Batch(group)
                _requests.open_batches.add(batch)
            batch.calls.append(call)
            batch.bytes += len(body)
        try:
            if is_first:
                AsyncRuntime.run_shielded(
                    lambda: self._send(client, batch), lambda: self._finish(batch)
                )
            return await call.outcome.get()
        except BaseException:
            # The caller was cancelled or interrupted.
            with self._state.lock:
                if not batch.sent:
                    batch.calls.remove(call)
            raise

    async def _send(self, client: AsyncBoomerang, batch: _Batch) -> None:
        group = batch.group
        deadline = monotonic() + _SLOT_WAIT_MAX
        with self._state.lock:
            await self._state.until(
                lambda: (
                    self._in_flight.get(group, 0) < self._limit.value
                    or self._open.get(group) is not batch
                ),
                deadline,
            )
            self._close(batch)
            self._is_sequential = len(batch.calls) == 1 and not self._in_flight
            self._in_flight[group] = self._in_flight.get(group, 0) + 1
            batch.sent = True
        if batch.calls:
            sent = monotonic()
            batch.outcomes = await self._request(client, group, batch.calls)
            with self._state.lock:
                self._limit.record(monotonic() - sent, monotonic())

    async def _request(self, client: AsyncBoomerang, group: Group, calls: list[_Call]) -> list[Any]:
        """Returns an outcome for each call, in the form that `submit` returns."""
        # The oldest call has the earliest deadline.
        attempts = calls[0].attempts
        # Another call may have moved on to the next node while these were waiting.
        attempts.url = client._nodes.url
        try:
            if len(calls) == 1:
                return [await send_alone(client, group, calls[0].body, attempts)]
            slot = slot_of(calls[len(calls) // 2].item)
            bodies = [call.body for call in calls]
            results = await _send_batch(client, group, bodies, attempts, slot)
            # A partition's leader rejects all of its jobs because of one invalid job.
            return [None if isinstance(result, InvalidRequest) else result for result in results]
        except BoomerangError as error:
            if len(calls) == 1:
                return [error]
            if isinstance(error, (MaybeDone, NotLeader, Overloaded, Unreachable)):
                return [copy.copy(error) for _ in calls]
            # One item, or the size of the batch, may have caused the rejection.
            return [None] * len(calls)
        except Exception as error:
            return [MaybeDone(f"the request failed: {error!r}") for _ in calls]
        finally:
            for call in calls:
                call.attempts.url = attempts.url
                call.attempts.outcome_unknown = attempts.outcome_unknown

    def _close(self, batch: _Batch) -> None:
        _requests.open_batches.discard(batch)
        if self._open.get(batch.group) is batch:
            del self._open[batch.group]

    def _release_slot(self, group: Group) -> None:
        with self._state:
            self._in_flight[group] -= 1
            if not self._in_flight[group]:
                del self._in_flight[group]

    def _finish(self, batch: _Batch) -> None:
        with self._state.lock:
            self._close(batch)
            # Release the slot before any caller resumes, so that its next call can be sent alone.
            if batch.sent:
                self._release_slot(batch.group)
            for index, call in enumerate(batch.calls):
                if batch.outcomes:
                    call.outcome.set(batch.outcomes[index])
                else:
                    call.outcome.set(
                        MaybeDone("the call that was sending this batch was interrupted")
                        if batch.sent
                        else None
                    )
