from __future__ import annotations

import logging
import math
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING, Any, Callable, Mapping, Optional

from . import _output, _tracing
from ._concurrency import AsyncExecutor, AsyncInterruptible, AsyncMonitor
from ._http_async import Traffic
from ._output import JobFailure, JobRelease, Reported, Stopped, StopReason
from ._requests import resource_path
from ._retries import RETRYABLE, backoff, log
from ._times import Duration, to_seconds
from .errors import BoomerangError, StaleLease
from .models import Job

if TYPE_CHECKING:
    from . import _wire
    from ._client_async import AsyncBoomerang

# Maximum seconds to wait for pending log lines and progress before reporting the outcome.
_FLUSH_TIMEOUT = 5.0
# Minimum seconds between heartbeats that are sent early to report progress.
_PROGRESS_INTERVAL = 0.5
# Without a delay, this worker would claim the job again immediately.
_UNKNOWN_HANDLER_DELAY = "5s"
# Seconds after a stop at which a handler that is still running is reported as stuck.
_STUCK_AFTER = 5.0
# The expiry time of a lease that the cluster has rejected as stale.
_STALE = -math.inf
# Special values of `_upkeep_at`.
_UPKEEP_REQUESTED = -math.inf
_UPKEEP_STARTED = math.inf


class AsyncLease:
    """A worker's lease on a job, passed to the handler. Heartbeats extend it automatically."""

    def __init__(
        self,
        client: AsyncBoomerang,
        claim: _wire.Lease,
        poll_sent_at: float,
        heartbeat_interval: float,
        wake_worker: Callable[[], None],
    ) -> None:
        self.job = Job.of(claim["job"])
        self.token = claim["token"]
        """The lease token, `<term>.<index>`. Use it as a fencing token: compared as a pair of
        numbers, it is greater than the token of every earlier claim of the job.
        """
        self.stopped: Optional[StopReason] = None
        """The reason that the handler must stop, or `None` while it may continue."""
        self._client = client
        self._claim = claim
        self._duration = self.job.lease.total_seconds()
        self._heartbeat_interval = heartbeat_interval
        self._expires_at = poll_sent_at + claim["valid_for_ms"] / 1_000
        self._timeout_at = (
            monotonic() + self.job.timeout.total_seconds() if self.job.timeout else math.inf
        )
        self._state = AsyncMonitor()
        self._log = _output.LogBuffer()
        self._progress: dict[str, Any] = {}
        self._handler = AsyncInterruptible()
        self._started = self._finished = self._closed = False
        self._wake_worker = wake_worker
        self._heartbeat_due = self._next_heartbeat()
        # When the worker must call `_start_upkeep`. Most jobs finish earlier, and so need no timers
        # or background loops.
        self._upkeep_at = min(self._heartbeat_due, self._timeout_at, self._deadline)

    @property
    def remaining(self) -> timedelta:
        """Time until the lease expires if no further heartbeat succeeds.

        No other worker can claim the job during that time.
        """
        return timedelta(seconds=self._seconds_left)

    def check(self) -> None:
        """Raises `Stopped` if the handler must stop."""
        self._stop_if_due()
        if self.stopped:
            raise Stopped(self.stopped)

    async def sleep(self, duration: Duration) -> None:
        """Sleeps for `duration`. Raises `Stopped` as soon as the handler must stop."""
        await self._state.until(
            lambda: self.stopped, monotonic() + to_seconds(duration, "duration")
        )
        self.check()

    def progress(self, value: Any) -> None:
        """Reports progress, as JSON or bytes of up to 4 KiB, without blocking.

        The latest value is sent within a second, and before the attempt's outcome. Later attempts
        can read it from `job.progress`.
        """
        self._set_progress(_output.encode_field("progress", value, _output.PROGRESS_BYTES_MAX))

    def log(self, line: str, *, stderr: bool = False) -> None:
        """Appends a line to the job log without blocking.

        When the 4 MiB send buffer is full, lines are dropped and a marker is logged instead.
        """
        with self._state:
            self._log.write(line, stderr)
        self._request_upkeep()

    @property
    def _logger(self) -> logging.LoggerAdapter[logging.Logger]:
        return logging.LoggerAdapter(
            log, {"correlation_id": self.job.correlation_id, "traceparent": self.job.traceparent}
        )

    @property
    def _seconds_left(self) -> float:
        return max(0.0, self._expires_at - monotonic())

    @property
    def _deadline(self) -> float:
        """When to treat the lease as lost. Leaves the handler time to stop before expiry."""
        return self._expires_at - self._duration / 10

    def _set_progress(self, field: dict[str, Any]) -> None:
        with self._state:
            self._progress = field
        self._request_upkeep()

    def _cancel(self) -> None:
        """Obeys `cancel` in a response."""
        self._stop("timeout" if monotonic() >= self._timeout_at else "cancelled")

    def _lose(self) -> None:
        self._expires_at = _STALE
        self._stop("lease_lost")

    def _stop(self, reason: StopReason) -> None:
        with self._state:
            if self.stopped is None:
                self.stopped = reason
                self._handler.interrupt()

    def _stop_if_due(self) -> None:
        if monotonic() >= min(self._timeout_at, self._deadline):
            self._stop("timeout" if self._timeout_at <= self._deadline else "lease_lost")

    def _close(self) -> None:
        """Stops all further requests for this lease."""
        with self._state:
            self._closed = True

    def _request_upkeep(self) -> None:
        with self._state.lock:
            if self._upkeep_at in (_UPKEEP_REQUESTED, _UPKEEP_STARTED):
                return
            self._upkeep_at = _UPKEEP_REQUESTED
        self._wake_worker()

    def _start_upkeep(self, executor: AsyncExecutor) -> None:
        """Starts the loops that send heartbeats and logs and enforce the deadlines."""
        with self._state.lock:
            self._upkeep_at = _UPKEEP_STARTED
        for loop in (self._deadline_loop, self._heartbeat_loop, self._upload_log_loop):
            executor.start(loop)

    async def _run_job(self, handlers: Mapping[str, Callable[..., Any]]) -> _output.Report:
        """Runs the handler, flushes its log and progress, and returns the final report.

        Even a handler that was told to stop is awaited. Otherwise the job could be released to
        another worker while the handler is still running.
        """
        # The lease is counted from when the poll was sent, so after a long poll little of the lease
        # may be left. In that case, extend it before starting the handler.
        if self._seconds_left < self._duration / 2:
            await self._heartbeat()
        report = await self._run_handler(handlers)
        if self._log.pending_bytes or self._progress:
            await self._state.until(
                lambda: self._closed
                or not self._seconds_left
                or not (self._log.pending_bytes or self._progress),
                monotonic() + min(_FLUSH_TIMEOUT, self._seconds_left / 2),
            )
        action, fields = report
        return action, {
            "token": self.token,
            **fields,
            "log_tail": self._log.tail.decode(errors="ignore"),
        }

    async def _run_handler(self, handlers: Mapping[str, Callable[..., Any]]) -> _output.Report:
        name = self.job.handler or ""
        try:
            with self._state:
                self._started = True
            self.check()
            if name not in handlers:
                raise JobRelease(
                    f"this worker has no handler '{name}'", delay=_UNKNOWN_HANDLER_DELAY
                )
            with self._handler, _tracing.continue_trace(self.job.traceparent):
                return _output.completion(await handlers[name](self.job, self))
        except BaseException as error:
            if not self.stopped and not isinstance(error, (JobFailure, JobRelease, Reported)):
                self._logger.exception("job %s: handler failed", self.job.id)
            return _output.failure(error, self.stopped)
        finally:
            with self._state:
                self._finished = True

    async def _deadline_loop(self) -> None:
        await self._state.until(lambda: self._started or self._closed)
        while not await self._state.until(
            lambda: self._finished or self._closed or self.stopped,
            min(self._timeout_at, self._deadline),
        ):
            self._stop_if_due()
        if not await self._state.until(
            lambda: self._finished or self._closed, monotonic() + _STUCK_AFTER
        ):
            self._logger.warning(
                "job %s: handler %r ignores the request to stop (%s), "
                "so its slot is stuck until it returns; "
                "call check() regularly, or run the worker command with --processes",
                self.job.id,
                self.job.handler,
                self.stopped,
            )

    def _next_heartbeat(self) -> float:
        """After a third of the remaining lease, with a minimum so that heartbeats cannot spin."""
        return monotonic() + min(
            self._heartbeat_interval, max(self._seconds_left / 3, self._duration / 20)
        )

    async def _heartbeat_loop(self) -> None:
        due = self._heartbeat_due
        while not self._closed and self._expires_at > _STALE:
            now = monotonic()
            await self._state.until(lambda: self._closed or self._progress, due)
            # New progress is sent early, at a limited rate until the handler has finished.
            await self._state.until(
                lambda: self._closed or self._finished, min(due, now + _PROGRESS_INTERVAL)
            )
            failures = 0
            while not self._closed and not await self._heartbeat():
                failures += 1
                await self._back_off(failures)
            due = self._next_heartbeat()

    async def _heartbeat(self) -> bool:
        """Sends one heartbeat. Returns true if the cluster extended the lease or found it stale."""
        progress = self._progress
        sent_at = monotonic()
        try:
            response: _wire.LeaseExtended = await self._send("heartbeat", progress, "heartbeats")
        except StaleLease:
            return True
        except BoomerangError as error:
            self._logger.warning("job %s: heartbeat failed: %s", self.job.id, error.detail)
            return False
        with self._state:
            if self._expires_at > _STALE:
                self._expires_at = max(self._expires_at, sent_at + response["valid_for_ms"] / 1_000)
            if self._progress is progress:
                self._progress = {}
        if response["cancel"]:
            self._cancel()
        return True

    async def _upload_log_loop(self) -> None:
        while (
            await self._state.until(lambda: self._closed or self._log.pending_bytes)
            and not self._closed
        ):
            with self._state:
                fields, count = self._log.take()
            if self._seconds_left:
                await self._retry_request("logs", fields)
            with self._state:
                self._log.mark_sent(count)

    async def _retry_request(self, action: str, fields: Mapping[str, Any]) -> None:
        """Sends a request, retrying transient errors until the lease expires."""
        failures = 0
        while not self._closed:
            try:
                await self._send(action, fields)
                return
            except BoomerangError as error:
                if not self._seconds_left or not isinstance(error, RETRYABLE):
                    self._logger.warning(
                        "job %s: '%s' request failed, giving up: %s",
                        self.job.id,
                        action,
                        error.detail,
                    )
                    return
            failures += 1
            await self._back_off(failures)

    async def _back_off(self, failures: int) -> None:
        await self._state.until(
            lambda: self._closed, monotonic() + min(backoff(failures), self._duration / 10)
        )

    async def _send(
        self, action: str, fields: Mapping[str, Any], traffic: Traffic = "calls"
    ) -> Any:
        path = resource_path("jobs", self.job.id, f"/{action}")
        body = {"token": self.token, **fields}
        # Time out early enough to try another node before the lease expires, even without a hedge.
        timeout = max(self._duration / 4, 0.5)
        try:
            return await self._client._request(
                "POST", path, body, idempotent=True, single_attempt_timeout=timeout, traffic=traffic
            )
        except StaleLease:
            self._lose()
            raise
