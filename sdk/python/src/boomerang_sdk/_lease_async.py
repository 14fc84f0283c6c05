from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Hashable, Mapping
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING, Any

from . import _output, _tracing
from ._concurrency import AsyncInterruptible, AsyncMonitor, log_later
from ._output import JobRelease, Reported, Stopped, StopReason
from ._requests import resource_path
from ._retries import RETRYABLE, backoff, log
from ._times import Duration, to_seconds
from .errors import StaleLease
from .models import Job

if TYPE_CHECKING:
    from . import _wire
    from ._client_async import AsyncBoomerang

# Maximum seconds to wait for pending log lines and progress before reporting the outcome.
_FLUSH_TIMEOUT = 5.0
# Without a delay, this worker would claim the job again immediately.
_UNKNOWN_HANDLER_DELAY = "5s"
# Seconds after a stop at which a handler that is still running is reported as stuck.
_STUCK_AFTER = 5.0
# Seconds after which a prefetched job that still runs sends the heartbeat that announces its start.
_ANNOUNCE_START_AFTER = 0.1
# The expiry time of a lease that the cluster has rejected as stale.
_STALE = -math.inf


class AsyncLease:
    """A worker's lease on a job, passed to the handler. Heartbeats extend it automatically."""

    def __init__(
        self,
        client: AsyncBoomerang,
        claim: _wire.Lease,
        poll_sent_at: float,
        heartbeat_interval: float,
        schedule: Callable[[AsyncLease], None] = lambda _: None,
        upload_log: Callable[[AsyncLease], None] = lambda _: None,
        is_prefetched: bool = False,
    ) -> None:
        # The callbacks take the worker's lock, so they must not be called under the lease's.
        self.job = Job.of(claim["job"])
        self.token = claim["token"]
        """The lease token, `<term>.<index>`. Use it as a fencing token: compared as a pair of
        numbers, it is greater than the token of every earlier claim of the job.
        """
        self.stopped: StopReason | None = None
        """The reason that the handler must stop, or `None` while it may continue."""
        self._client = client
        self._claim = claim
        # The fields that make a failed attempt wake its job, for a branch that was too late.
        self._wakeup: dict[str, Any] = {}
        self._duration = self.job.lease.total_seconds()
        self._heartbeat_interval = heartbeat_interval
        self._expires_at = poll_sent_at + claim["valid_for_ms"] / 1_000
        self._timeout_at = math.inf
        # A prefetched job sends no heartbeat while it waits, because that would announce its start.
        self._is_waiting = is_prefetched
        self._is_announced = not is_prefetched
        if not is_prefetched:
            self._start_timeout()
        self._state = AsyncMonitor()
        self._log = _output.LogBuffer()
        self._progress: dict[str, Any] = {}
        self._handler = AsyncInterruptible()
        # Reach the parts of an app's handler that run on other threads.
        self._on_stop: list[Callable[[], None]] = []
        self._started = self._finished = self._closed = False
        self._error: BaseException | None = None
        self._stuck_at = math.inf
        self._schedule = schedule
        self._start_log_upload = upload_log
        # The leases that share heartbeat requests. `None` is the group of all healthy ones.
        self._heartbeat_group: Hashable = None
        self._heartbeat_failures = 0
        self._plan_heartbeat()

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
            was_empty = not self._log.pending_bytes
            self._log.write(line, stderr)
            is_first = was_empty and self._log.pending_bytes
        if is_first:
            self._start_log_upload(self)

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

    @property
    def _stop_at(self) -> float:
        return min(self._timeout_at, self._deadline)

    @property
    def _is_held(self) -> bool:
        return not self._closed and self._expires_at > _STALE

    @property
    def _request_timeout(self) -> float:
        """Short enough to try another node before the lease expires, even without a hedge."""
        return max(self._duration / 4, 0.5)

    def _set_progress(self, field: dict[str, Any]) -> None:
        with self._state:
            self._progress = field
        self._schedule(self)

    def _cancel(self, timed_out: bool) -> None:
        """Obeys `cancel` in a response. The server's timeout starts before ours."""
        self._stop("timeout" if timed_out or monotonic() >= self._timeout_at else "cancelled")

    def _lose(self) -> None:
        self._expires_at = _STALE
        self._stop("lease_lost")

    def _stop(self, reason: StopReason) -> None:
        with self._state:
            if self.stopped is None:
                self.stopped = reason
                self._stuck_at = monotonic() + _STUCK_AFTER
                self._handler.interrupt()
                for notify in self._on_stop:
                    notify()

    def _stop_if_due(self) -> None:
        if monotonic() >= self._stop_at:
            self._stop("timeout" if self._timeout_at <= self._deadline else "lease_lost")

    def _close(self) -> None:
        """Stops all further requests for this lease."""
        with self._state:
            self._closed = True

    async def _run_job(self, handlers: Mapping[str, Callable[..., Any]]) -> _output.Report:
        """Runs the handler, flushes its log and progress, and returns the final report.

        Even a handler that was told to stop is awaited. Otherwise the job could be released to
        another worker while the handler is still running.
        """
        # The lease is counted from when the poll was sent, so after a long poll little of the lease
        # may be left. In that case, extend it before starting the handler.
        is_short = self._seconds_left < self._duration / 2
        if self._is_waiting:
            if not await self._start_prefetched(
                is_short or self._claim.get("confirm_start", False)
            ):
                return self._unstarted_report
        elif is_short:
            self._heartbeat_ready = self._heartbeat_due = 0.0
            self._schedule(self)
            await self._state.until(lambda: self._heartbeat_due or not self._is_held)
            self._stop_if_due()
            if self.stopped == "lease_lost":
                return self._unstarted_report
        report = await self._run_handler(handlers)
        if not self._is_announced:
            # The report makes the announcement unnecessary.
            self._plan_heartbeat()
        if self._log.pending_bytes or self._progress:
            self._schedule(self)
            await self._state.until(
                lambda: (
                    self._closed
                    or not self._seconds_left
                    or not (self._log.pending_bytes or self._progress)
                ),
                monotonic() + min(_FLUSH_TIMEOUT, self._seconds_left / 2),
            )
        action, fields = report
        return action, {
            "token": self.token,
            **fields,
            "log_tail": self._log.tail.decode(errors="ignore"),
        }

    def _start_timeout(self) -> None:
        if self.job.timeout:
            self._timeout_at = monotonic() + self.job.timeout.total_seconds()

    @property
    def _unstarted_report(self) -> _output.Report:
        return "release", {"token": self.token, "error": "the job was claimed, but not started"}

    async def _start_prefetched(self, must_confirm: bool) -> bool:
        """Returns false if the job must not start.

        must_confirm: first wait until a heartbeat has announced the start.
        """
        if self.stopped:
            return False
        announce_at = 0.0 if must_confirm else monotonic() + _ANNOUNCE_START_AFTER
        self._heartbeat_ready = self._heartbeat_due = min(self._heartbeat_due, announce_at)
        self._is_waiting = False
        if must_confirm:
            self._schedule(self)
            give_up_at = max(self._expires_at, monotonic() + self._request_timeout)
            await self._state.until(lambda: self._is_announced or self.stopped, give_up_at)
            if self.stopped or not self._is_announced:
                self._is_waiting = True
                return False
        self._start_timeout()
        self._schedule(self)
        return True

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
            if not isinstance(error, (JobRelease, Reported)):
                self._error = error
            action, fields = _output.failure(error, self.stopped)
            return action, {**fields, **self._wakeup} if action == "fail" else fields
        finally:
            with self._state:
                self._finished = True

    def _log_outcome(self, report: _output.Report, result: str | Exception) -> None:
        """Logs the attempt if it has failed.

        result: the job's state in the response to the report, or why there is no response.
        """
        action, fields = report
        error, self._error = self._error, None
        if self._is_waiting:
            return
        if isinstance(result, StaleLease):
            # The lease has expired, which uses up the attempt whatever its outcome was.
            action = "fail"
            fields = {"error": result.detail, **fields}
            result = "failed" if self.job.attempt >= self.job.attempts_max else "retrying"
            result = "cancelled" if self.stopped == "cancelled" else result
        if isinstance(result, Exception):
            level = logging.WARNING
            message = "attempt failed" if action == "fail" else "attempt ended"
            message += f", and its report was not confirmed ({result})"
        elif result == "failed":
            level, message = logging.ERROR, "final attempt failed"
        elif action != "fail":
            return
        elif result != "cancelled":
            level, message = logging.WARNING, "attempt failed, will be retried"
        elif self.stopped == "cancelled":
            level, message = logging.INFO, "job cancelled"
        else:
            level, message = logging.WARNING, "attempt failed, and the job was cancelled"
        has_trace = action == "fail" and level > logging.INFO
        self._logger.log(
            level,
            "%s job=%s queue=%s handler=%s attempt=%d error=%s%s",
            message,
            self.job.id,
            self.job.queue,
            self.job.handler or "",
            self.job.attempt,
            json.dumps(fields.get("error", ""), ensure_ascii=False),
            # Only the text of the traceback is left of an error in another process.
            f"\n{fields.get('stack', '')}".rstrip() if has_trace and not error else "",
            exc_info=error if has_trace else None,
        )

    def _enforce_deadlines(self, now: float) -> float:
        """Stops a handler that is out of time. Returns when to call this again."""
        if self._started and not (self._finished or self._closed):
            self._stop_if_due()
            if now >= self._stuck_at:
                self._stuck_at = math.inf
                log_later(
                    self._logger.warning,
                    "job %s: handler %r ignores the request to stop (%s), "
                    "so its slot is stuck until it returns; "
                    "call check() regularly, or run the worker command with --processes",
                    self.job.id,
                    self.job.handler,
                    self.stopped,
                )
        return self._stop_at if self._stop_at > now else math.inf

    def _plan_heartbeat(self) -> None:
        """After a third of the remaining lease, with a minimum so that heartbeats cannot spin."""
        delay = min(self._heartbeat_interval, max(self._seconds_left / 3, self._duration / 20))
        if self._heartbeat_failures:
            delay = self._retry_delay(self._heartbeat_failures)
        now = monotonic()
        # From this time, the heartbeat may join the request of another lease.
        self._heartbeat_ready = now + delay / 2
        self._heartbeat_due = now + delay

    def _end_heartbeat(
        self,
        result: _wire.LeaseExtended | Exception,
        progress: dict[str, Any],
        sent_at: float,
        is_slow: bool,
    ) -> None:
        with self._state:
            self._heartbeat_failures += 1
            if isinstance(result, StaleLease):
                self._lose()
            elif not isinstance(result, Exception) and self._is_held:
                self._heartbeat_failures = 0
                self._is_announced = True
                self._expires_at = max(self._expires_at, sent_at + result["valid_for_ms"] / 1_000)
                if self._progress is progress:
                    self._progress = {}
                if result["cancel"]:
                    self._cancel(result["timed_out"])
            # The duration is part of the group, because it sets the request's timeout.
            partition = self.job.queue, self.job.partition, self._duration
            self._heartbeat_group = partition if is_slow or self._heartbeat_failures else None
            self._plan_heartbeat()

    async def _upload_log(self) -> bool:
        """Sends one request's worth of the log. Returns true if more is left."""
        with self._state:
            fields, count = self._log.take()
        if self._seconds_left and not self._closed:
            try:
                await self._retry_request("logs", fields)
            except Exception as error:
                self._logger.warning("log upload failed job=%s error=%s", self.job.id, error)
        with self._state:
            self._log.mark_sent(count)
            return bool(self._log.pending_bytes)

    async def _retry_request(self, action: str, fields: Mapping[str, Any]) -> Any:
        """Sends a request, retrying transient errors until the lease expires or is closed."""
        failures = 0
        while True:
            try:
                return await self._send(action, fields)
            except RETRYABLE:
                failures += 1
                if not self._seconds_left or await self._state.until(
                    lambda: self._closed, monotonic() + self._retry_delay(failures)
                ):
                    raise

    def _retry_delay(self, failures: int) -> float:
        return min(backoff(failures), self._duration / 10)

    async def _send(self, action: str, fields: Mapping[str, Any]) -> Any:
        path = resource_path("jobs", self.job.id, f"/{action}")
        body = {"token": self.token, **fields}
        try:
            return await self._client._request(
                "POST", path, body, idempotent=True, single_attempt_timeout=self._request_timeout
            )
        except StaleLease:
            self._lose()
            raise
