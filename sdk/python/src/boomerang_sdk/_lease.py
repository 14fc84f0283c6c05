# Written by generate.py from _lease_async.py: change that one.
from __future__ import annotations

import logging
import math
from time import monotonic
from typing import TYPE_CHECKING, Any, Callable, Mapping, Optional

from . import _output
from ._concurrency import Background, Monitor
from ._output import JobFailure, Stopped, StopReason
from ._requests import path_to
from ._retries import backoff, log
from ._times import Duration, seconds_of
from .errors import NOTHING_DONE, BoomerangError, MaybeDone, StaleLease
from .jobs import Job

if TYPE_CHECKING:
    from . import _wire
    from ._client import Boomerang

# Seconds for which a report waits for the rest of the log and of the progress.
_FLUSH_WITHIN = 5.0


class Lease:
    """A worker's hold on a job, which its handler is given. Heartbeats extend it by themselves."""

    def __init__(self, client: Boomerang, claim: _wire.Lease, polled: float, heartbeat_interval: float) -> None:
        self.job = Job.of(claim["job"])
        self.token = claim["token"]
        """The fence, `<term>.<index>`: as a pair of numbers it is larger than that of every earlier run of the job."""
        self.stopped: Optional[StopReason] = None
        """Why the handler is to stop, once it is."""
        self._client = client
        self._length = self.job.lease.total_seconds()
        self._interval = heartbeat_interval
        # Minus infinity once the cluster has called the lease stale.
        self._end = polled + claim["valid_for_ms"] / 1_000
        self._timeout = monotonic() + self.job.timeout.total_seconds() if self.job.timeout else math.inf
        self._state = Monitor()
        self._log = _output.Log()
        self._progress: dict[str, Any] = {}
        self._working: Optional[Background] = None
        self._report: Optional[_output.Report] = None
        self._closed = False
        self._logger = logging.LoggerAdapter(log, {"correlation_id": self.job.correlation_id, "traceparent": self.job.traceparent})

    @property
    def left(self) -> float:
        """Seconds for which no other worker gets the job, even if no further heartbeat arrives."""
        return max(0.0, self._end - monotonic())

    def check(self) -> None:
        """Raises `Stopped` if the handler is to stop."""
        self._stop_if_due()
        if self.stopped:
            raise Stopped(self.stopped)

    def sleep(self, duration: Duration) -> None:
        """Waits, and raises `Stopped` as soon as the handler is to stop."""
        self._state.until(lambda: self.stopped, monotonic() + seconds_of(duration))
        self.check()

    def progress(self, value: Any) -> None:
        """Has the next heartbeat carry JSON or bytes of up to 4 KiB. Later runs find the last one in `job.progress`."""
        with self._state:
            self._progress = _output.field("progress", value, _output.PROGRESS_BYTES_MAX)

    def log(self, line: str, *, stderr: bool = False) -> None:
        """Adds a line to the run's log without waiting. While 4 MiB are unsent, lines are dropped, and the log says so."""
        with self._state:
            self._log.write(line, stderr)

    @property
    def _deadline(self) -> float:
        """When the lease counts as lost: early enough for the handler to stop before its end."""
        return self._end - self._length / 10

    def _stop(self, reason: StopReason) -> None:
        with self._state:
            if self.stopped is None:
                self.stopped = reason
                if self._working:
                    self._working.interrupt()

    def _stop_if_due(self) -> None:
        if monotonic() >= min(self._timeout, self._deadline):
            self._stop("timeout" if self._timeout <= self._deadline else "lease_lost")

    def _close(self) -> None:
        """Nothing more is sent."""
        with self._state:
            self._closed = True

    def _see_through(self, handlers: Mapping[str, Callable[..., Any]]) -> None:
        # A poll that was held up on its way proves little of the lease.
        if self.left < self._length / 2:
            self._beat()
        Background(self._keep_beating)
        Background(self._ship_log)
        self._working = Background(self._work, handlers)
        while not self._state.until(lambda: self._report or self.stopped, min(self._timeout, self._deadline)):
            self._stop_if_due()
        # A job whose handler still runs is never handed back.
        self._state.until(lambda: self._report or self._closed)
        flushed_by = monotonic() + min(_FLUSH_WITHIN, self.left / 2)
        self._state.until(lambda: self._closed or not self.left or not (self._log.waiting or self._progress), flushed_by)
        if self._report:
            verb, fields = self._report
            self._insist(verb, {**fields, "log_tail": self._log.tail.decode(errors="ignore")})

    def _work(self, handlers: Mapping[str, Callable[..., Any]]) -> None:
        name = self.job.handler or ""
        try:
            self.check()
            if name not in handlers:
                raise JobFailure(f"this worker has no handler '{name}'")
            report = _output.completion(handlers[name](self.job, self))
        except BaseException as error:
            report = _output.failure(error, self.stopped)
            if not self.stopped and not isinstance(error, JobFailure):
                self._logger.exception("job %s: its handler has failed", self.job.id)
        with self._state:
            self._report = report

    def _keep_beating(self) -> None:
        while not self._closed and self._end > -math.inf:
            pause = min(self._interval, max(self.left / 3, self._length / 20))
            self._state.until(lambda: self._closed or (self._report and self._progress), monotonic() + pause)
            failures = 0
            while not self._closed and not self._beat():
                failures += 1
                self._pause_after(failures)

    def _beat(self) -> bool:
        """Whether the cluster has said how the lease stands."""
        progress, sent = self._progress, monotonic()
        try:
            answer: _wire.Extended = self._send("heartbeat", progress)
        except StaleLease:
            return True
        except BoomerangError as error:
            self._logger.warning("job %s: a heartbeat has failed: %s", self.job.id, error.detail)
            return False
        with self._state:
            if self._end > -math.inf:
                self._end = max(self._end, sent + answer["valid_for_ms"] / 1_000)
            if self._progress is progress:
                self._progress = {}
        if answer["cancel"]:
            self._stop("timeout" if monotonic() >= self._timeout else "cancelled")
        return True

    def _ship_log(self) -> None:
        while self._state.until(lambda: self._closed or self._log.waiting) and not self._closed:
            with self._state:
                fields, count = self._log.take()
            if self.left:
                self._insist("logs", fields)
            with self._state:
                self._log.sent(count)

    def _insist(self, verb: str, fields: Mapping[str, Any]) -> None:
        """Repeats a request for as long as the lease lasts."""
        failures = 0
        while not self._closed:
            try:
                self._send(verb, fields)
                return
            except BoomerangError as error:
                if not self.left or not isinstance(error, (MaybeDone, *NOTHING_DONE)):
                    self._logger.warning("job %s: gave up on '%s': %s", self.job.id, verb, error.detail)
                    return
            failures += 1
            self._pause_after(failures)

    def _pause_after(self, failures: int) -> None:
        self._state.until(lambda: self._closed, monotonic() + min(backoff(failures), self._length / 10))

    def _send(self, verb: str, fields: Mapping[str, Any]) -> Any:
        path = path_to("jobs", self.job.id, f"/{verb}")
        try:
            # A silent node must leave time to ask another one.
            return self._client._ask("POST", path, {"token": self.token, **fields}, once_within=max(self._length / 4, 0.5))
        except StaleLease:
            self._end = -math.inf
            self._stop("lease_lost")
            raise
