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
from ._requests import resource_path
from ._retries import backoff, log
from ._times import Duration, duration_to_wire, to_seconds
from .errors import BoomerangError, Conflict, InvalidRequest, NotFound, Unauthorized
from .jobs import Job, Resources

if TYPE_CHECKING:
    from . import _wire

_SLOTS_PER_POLL = 256
# Seconds to wait, once the shutdown grace period is over, for handlers to stop and for their
# outcomes to be reported.
_RELEASE_TIMEOUT = 10.0


class AsyncWorker:
    """Claims jobs and runs a handler for each.

    The handler's return value becomes the job's result. An exception fails the attempt.
    """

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
        heartbeat_interval: Duration = "10s",
        poll_wait: Duration = "2s",
    ) -> None:
        """
        handlers: functions by handler name. The name `""` handles jobs that specify no handler.
        queues: 1 to 32 queue names, in order of preference.
        concurrency: maximum number of jobs that run at once.
        id: a unique worker ID. Default: a random one.
        capacity: the total resources available to jobs, and the worker's labels.
        version: your program's version, displayed in the worker list.
        heartbeat_interval: time between heartbeats, for the worker and for each job. It also bounds
            how long a cancellation goes unnoticed. Jobs with short leases use a shorter interval.
        poll_wait: long-poll timeout, at most 50 s. Shutdown waits for the current poll, because
            aborting it could lose a job that was just claimed, which would use up one attempt.
        """
        self._heartbeat_interval = to_seconds(heartbeat_interval, "heartbeat_interval")
        self._poll_wait = to_seconds(poll_wait, "poll_wait")
        if concurrency < 1 or self._poll_wait <= 0:
            raise ValueError("concurrency and poll_wait must be greater than 0")
        if not inspect.iscoroutinefunction(self.run) and any(map(inspect.iscoroutinefunction, handlers.values())):
            raise TypeError("the blocking worker cannot run coroutine handlers: use the async worker")
        self.id = id or f"python-{secrets.token_hex(6)}"
        self._client = client
        self._handlers = dict(handlers)
        self._queues = [queues] if isinstance(queues, str) else list(queues)
        self._concurrency = concurrency
        self._capacity = capacity
        self._registration = {
            "capacity": capacity,
            "slots": concurrency,
            "version": version,
            "host": socket.gethostname()[:128],
            "queues": self._queues,
            "heartbeat_interval": duration_to_wire(heartbeat_interval, "heartbeat_interval"),
        }
        self._state = AsyncMonitor()
        # Copy-on-write, so it can be read without the lock.
        self._leases: frozenset[AsyncLease] = frozenset()
        self._started = self._registered = self._stopping = self._ended = False
        self._grace_deadline = math.inf
        self._error: Optional[Exception] = None

    async def run(self) -> None:
        """Processes jobs until the worker is stopped, or drained with `terminate`.

        Interrupting this call stops the worker with no grace period. The worker retries
        indefinitely while the cluster is unreachable. If the cluster rejects its credentials, ID or
        settings, the worker stops and this call raises that error.
        """
        if self._started:
            raise RuntimeError("this worker has already been started: create a new one")
        self._started = True
        # Run in the background, so that an OS signal such as Ctrl-C cannot interrupt a state
        # change.
        main_task = AsyncBackground(self._run)
        try:
            await main_task.join()
        except BaseException:
            self.stop("0s")
            await main_task.join()
            raise
        if self._error:
            raise self._error

    def stop(self, grace: Duration = "20s") -> None:
        """Stops claiming jobs. Jobs still running after `grace` are stopped and released.

        Returns immediately. `run` returns when the shutdown is complete.
        """
        self._stop_at(monotonic() + to_seconds(grace, "grace"))

    def _stop_at(self, grace_deadline: float) -> None:
        with self._state:
            self._stopping = True
            self._grace_deadline = min(self._grace_deadline, grace_deadline)

    async def _run(self) -> None:
        heartbeat_task = AsyncBackground(self._repeat, self._heartbeat, lambda: self._ended)
        poll_task = AsyncBackground(self._repeat, self._poll, lambda: self._stopping)
        await self._state.until(lambda: self._stopping)
        while self._leases and monotonic() < self._grace_deadline:
            await self._wait_for_jobs(self._grace_deadline)
        for lease in self._leases:
            lease._stop("shutdown")
        await poll_task.join()
        await self._state.until(lambda: not self._leases, monotonic() + _RELEASE_TIMEOUT)
        for lease in self._leases:
            log.warning("job %s: not released at shutdown; its lease will expire", lease.job.id)
            lease._close()
        with self._state:
            self._ended = True
        await heartbeat_task.join()
        if self._registered:
            try:
                await self._send("POST", "/leave")
            except BoomerangError as error:
                log.warning("worker %s: failed to deregister: %s", self.id, error.detail)

    async def _wait_for_jobs(self, grace_deadline: float) -> None:
        await self._state.until(lambda: not self._leases or self._grace_deadline < grace_deadline, grace_deadline)

    async def _repeat(self, step: Callable[[], Any], should_stop: Callable[[], bool]) -> None:
        failures = 0
        while not should_stop():
            try:
                await step()
                failures = 0
            except Exception as error:
                failures += 1
                delay = backoff(failures)
                if isinstance(error, BoomerangError) and not isinstance(error, (Unauthorized, InvalidRequest, Conflict)):
                    delay = backoff(failures, error.retry_after)
                    log.warning("worker %s: %s; retrying in %.1f s", self.id, error.detail, delay)
                else:
                    self._error = self._error or error
                    self.stop()
                await self._state.until(should_stop, monotonic() + delay)

    async def _heartbeat(self) -> None:
        sent_at = monotonic()
        instructions: _wire.WorkerInstructions
        try:
            if self._registered:
                instructions = await self._send(
                    "POST", "/heartbeat", {**self._used_resources(), "jobs": [lease.job.id for lease in self._leases]}
                )
            else:
                instructions = await self._send("PUT", "", self._registration)
        except NotFound:
            self._registered = False
            raise
        with self._state:
            self._registered = True
        # A drain without `terminate` needs no handling: polls return no jobs while it lasts.
        if instructions["terminate"]:
            self._stop_at(math.inf)
        await self._state.until(lambda: self._ended, sent_at + self._heartbeat_interval)

    async def _poll(self) -> None:
        await self._state.until(lambda: self._stopping or (self._registered and len(self._leases) < self._concurrency))
        if self._stopping:
            return
        capacity: Mapping[str, Any] = self._capacity
        poll = {
            "queues": self._queues,
            "slots": min(self._concurrency - len(self._leases), _SLOTS_PER_POLL),
            "wait": f"{math.ceil(self._poll_wait * 1_000)}ms",
            "free": {**capacity, **{name: max(0, capacity.get(name, 0) - used) for name, used in self._used_resources().items()}},
        }
        sent_at = monotonic()
        response: _wire.Leases = await self._send("POST", "/poll", poll, self._poll_wait)
        for claim in response["leases"]:
            lease = AsyncLease(self._client, claim, sent_at, self._heartbeat_interval)
            with self._state:
                self._leases |= {lease}
                if self._stopping:
                    lease._stop("shutdown")
            AsyncBackground(self._run_job, lease)

    async def _run_job(self, lease: AsyncLease) -> None:
        try:
            await lease._run_job(self._handlers)
        finally:
            lease._close()
            with self._state:
                self._leases -= {lease}

    def _used_resources(self) -> dict[str, int]:
        needs: list[Mapping[str, Any]] = [lease.job.resources for lease in self._leases]
        return {name: sum(need.get(name, 0) for need in needs) for name in ("cpu_millis", "memory_bytes")}

    async def _send(self, method: str, suffix: str, body: Optional[object] = None, wait: float = 0.0) -> Any:
        return await self._client._request(
            method, resource_path("workers", self.id, suffix), body, wait=wait, single_attempt_timeout=math.inf
        )
