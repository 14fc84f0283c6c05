from __future__ import annotations

import inspect
import math
import secrets
import socket
from time import monotonic
from typing import TYPE_CHECKING, Any, Callable, Mapping, Optional, Sequence, Union

from ._client_async import AsyncBoomerang
from ._concurrency import AsyncBackground, AsyncMonitor
from ._lease_async import AsyncLease
from ._requests import path_to
from ._retries import backoff, log
from ._times import Duration, seconds_of, span_to_wire
from .errors import BoomerangError, Conflict, InvalidRequest, NotFound, Unauthorized
from .jobs import Job, Resources

if TYPE_CHECKING:
    from . import _wire

_SLOTS_PER_POLL = 256
# Seconds that handlers have to stop and be reported, after the grace.
_HAND_BACK_WITHIN = 10.0


class AsyncWorker:
    """Claims jobs and has functions do them. What a handler returns is the job's result; what it raises fails the attempt."""

    def __init__(
        self,
        client: AsyncBoomerang,
        handlers: Mapping[str, Callable[[Job, AsyncLease], Any]],
        *,
        queues: Union[str, Sequence[str]] = "default",
        concurrency: int = 1,
        id: Optional[str] = None,
        capacity: Resources = {},
        version: str = "",
        heartbeat_interval: Duration = 10.0,
        poll_wait: Duration = 2.0,
    ) -> None:
        """
        handlers: by the names that jobs call them. That with the empty name gets the jobs that name none.
        queues: 1 to 32, in the order of preference.
        concurrency: most jobs at a time.
        id: one that no other worker has; made up unless given.
        capacity: what its jobs may need together, and its labels.
        version: of your program, for the list of workers.
        heartbeat_interval: of the worker and of each job, so also how late a cancellation is noticed. A short lease shortens it.
        poll_wait: of one poll, 50 s at most. A stop waits for it, because cutting a poll off could cost a job an attempt.
        """
        self._interval, self._poll_wait = seconds_of(heartbeat_interval), seconds_of(poll_wait)
        if concurrency < 1 or self._poll_wait <= 0:
            raise ValueError("concurrency and poll_wait must be more than 0")
        if not inspect.iscoroutinefunction(self.run) and any(map(inspect.iscoroutinefunction, handlers.values())):
            raise TypeError("the blocking worker cannot run a handler that is a coroutine function")
        self.id = id or f"python-{secrets.token_hex(6)}"
        self._client = client
        self._handlers = dict(handlers)
        self._queues = [queues] if isinstance(queues, str) else list(queues)
        self._concurrency = concurrency
        self._capacity = capacity
        self._profile = {
            "capacity": capacity,
            "slots": concurrency,
            "version": version,
            "host": socket.gethostname()[:128],
            "queues": self._queues,
            "beat_interval": span_to_wire(self._interval),
        }
        self._state = AsyncMonitor()
        # Replaced, never changed, so that it can be read at any time.
        self._leases: frozenset[AsyncLease] = frozenset()
        self._started = self._registered = self._stopping = self._ended = False
        self._grace_end = math.inf
        self._error: Optional[Exception] = None

    async def run(self) -> None:
        """Works until it is stopped, or drained with `terminate`. Interrupting it is a stop without grace.

        It outlasts any absence of the cluster. If its credentials, id or settings are refused, it stops and raises that.
        """
        if self._started:
            raise RuntimeError("a worker runs only once")
        self._started = True
        # Apart from the caller, so that a signal never arrives in the middle of a change of state.
        running = AsyncBackground(self._run)
        try:
            await running.join()
        except BaseException:
            self.stop(0)
            await running.join()
            raise
        if self._error:
            raise self._error

    def stop(self, grace: Duration = 20.0) -> None:
        """Takes no more jobs. Those that have not ended after `grace` are stopped and handed back. Returns at once; `run` waits."""
        with self._state:
            self._stopping = True
            self._grace_end = min(self._grace_end, monotonic() + seconds_of(grace))

    async def _run(self) -> None:
        beating = AsyncBackground(self._repeat, self._beat, lambda: self._ended)
        polling = AsyncBackground(self._repeat, self._poll, lambda: self._stopping)
        await self._state.until(lambda: self._stopping)
        while self._leases and monotonic() < self._grace_end:
            await self._wait_for_jobs(self._grace_end)
        for lease in self._leases:
            lease._stop("shutdown")
        await polling.join()
        await self._state.until(lambda: not self._leases, monotonic() + _HAND_BACK_WITHIN)
        for lease in self._leases:
            log.warning("job %s could not be handed back; its lease is left to run out", lease.job.id)
            lease._close()
        with self._state:
            self._ended = True
        await beating.join()
        if self._registered:
            try:
                await self._send("POST", "/leave")
            except BoomerangError as error:
                log.warning("worker %s could not sign off: %s", self.id, error.detail)

    async def _wait_for_jobs(self, grace_end: float) -> None:
        await self._state.until(lambda: not self._leases or self._grace_end < grace_end, grace_end)

    async def _repeat(self, step: Callable[[], Any], is_over: Callable[[], bool]) -> None:
        failures = 0
        while not is_over():
            try:
                await step()
                failures = 0
            except Exception as error:
                failures += 1
                pause = backoff(failures)
                if isinstance(error, BoomerangError) and not isinstance(error, (Unauthorized, InvalidRequest, Conflict)):
                    pause = max(pause, error.retry_after or 0.0)
                    log.warning("worker %s: %s; asking again in %.1f s", self.id, error.detail, pause)
                else:
                    self._error = self._error or error
                    self.stop()
                await self._state.until(is_over, monotonic() + pause)

    async def _beat(self) -> None:
        sent = monotonic()
        orders: _wire.WorkerOrders
        try:
            if self._registered:
                orders = await self._send("POST", "/heartbeat", {**self._used(), "jobs": [lease.job.id for lease in self._leases]})
            else:
                orders = await self._send("PUT", "", self._profile)
        except NotFound:
            self._registered = False
            raise
        with self._state:
            self._registered = True
        # A mere drain needs nothing here: polls come back empty while it lasts.
        if orders["terminate"]:
            self.stop(math.inf)
        await self._state.until(lambda: self._ended, sent + self._interval)

    async def _poll(self) -> None:
        await self._state.until(lambda: self._stopping or (self._registered and len(self._leases) < self._concurrency))
        if self._stopping:
            return
        capacity: Mapping[str, Any] = self._capacity
        poll = {
            "queues": self._queues,
            "slots": min(self._concurrency - len(self._leases), _SLOTS_PER_POLL),
            "wait": span_to_wire(self._poll_wait),
            "free": {**capacity, **{name: max(0, capacity.get(name, 0) - used) for name, used in self._used().items()}},
        }
        sent = monotonic()
        answer: _wire.Leases = await self._send("POST", "/poll", poll, self._poll_wait)
        for claim in answer["leases"]:
            lease = AsyncLease(self._client, claim, sent, self._interval)
            with self._state:
                self._leases |= {lease}
                if self._stopping:
                    lease._stop("shutdown")
            AsyncBackground(self._see_through, lease)

    async def _see_through(self, lease: AsyncLease) -> None:
        try:
            await lease._see_through(self._handlers)
        finally:
            lease._close()
            with self._state:
                self._leases -= {lease}

    def _used(self) -> dict[str, int]:
        needs: list[Mapping[str, Any]] = [lease.job.resources for lease in self._leases]
        return {name: sum(need.get(name, 0) for need in needs) for name in ("cpu_millis", "memory_bytes")}

    async def _send(self, method: str, then: str, body: Optional[object] = None, wait: float = 0.0) -> Any:
        return await self._client._ask(method, path_to("workers", self.id, then), body, wait=wait, once_within=math.inf)
