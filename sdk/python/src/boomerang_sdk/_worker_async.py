"""The worker. It claims jobs with long polls and, while it is busy, with its reports.

Each of the `concurrency` slots is free, occupied by a job, or reserved by a claim that is in
flight. A finished job occupies its slot until its report is sent, and that request then claims a
replacement. So the poll loop runs only when the queues could not fill every slot.

`AsyncWorker` moves each job from its claim to its report. Its parts hold the state:

- `_Lifecycle`: whether the worker is registered, stopping or ended.
- `_Slots`: the leases, and how many more jobs the worker may claim.
- `_PrefetchQueue`: with `prefetch`, the claimed jobs that wait for a slot.
- `_ReportQueue`: the finished jobs whose reports have not been sent.
- `Upkeep`: one timer for the heartbeats and deadlines of all leases.
- `LogUploads`: the jobs whose logs have unsent lines.
- `_Registration`: the worker's own registration and heartbeats.
- `_WorkerApi`: the requests under `/v1/workers/{id}`.

One reentrant lock, `_Lifecycle.lock`, guards all parts. Each part waits on its own monitor, so that
a finished job wakes only the loop that has work to do.
"""

from __future__ import annotations

import contextvars
import math
import os
import re
import secrets
import socket
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    NamedTuple,
)

from . import _output
from ._client_async import AsyncBoomerang
from ._concurrency import AsyncBackground, AsyncExecutor, AsyncMonitor, AsyncRuntime
from ._lease_async import AsyncLease
from ._load import ResourceBudget
from ._requests import BATCH_BYTES_MAX, encode, resource_path
from ._retries import RETRYABLE, Claim, backoff, log
from ._times import Duration, duration_to_wire, to_seconds
from ._upkeep_async import LogUploads, Upkeep
from .builder import _queues_of
from .errors import BoomerangError, Conflict, InvalidRequest, NotFound, Unauthorized
from .models import Job, Resources

if TYPE_CHECKING:
    from . import _wire

# The node's limit on the jobs that one request claims or reports.
_JOBS_PER_REQUEST = 256
# The node's limit on the names of a worker's handlers, each with 8 bytes of overhead.
_HANDLERS_BYTES_MAX = 16 << 10
_WORKER_ID_BYTES_MAX = 128
_REPORTS_IN_FLIGHT = 2
# Longer than the 2 s for which the node lets a slow report delay the jobs that it has claimed.
# Heartbeats keep the finished jobs' leases alive meanwhile.
_REPORT_TIMEOUT = 5.0
# Seconds for which a claim is repeated at least. This is the default lease duration.
_REPEAT_CLAIM = 30.0
_REPEAT_CLAIM_WHILE_STOPPING = 5.0
_REPEAT_CLAIM_DELAY_MAX = 0.5
# Seconds that the response to a claim should take to arrive, at most. Its leases run meanwhile.
_CLAIM_TRANSFER_TARGET = 1.0
# Seconds after which a job that waits for a slot is released, so that another worker can run it.
_PREFETCH_WAIT_MAX = 1.0
# More IDs would make a heartbeat too large.
_REPORTED_JOBS_MAX = 10_000
_FATAL = (Unauthorized, InvalidRequest, Conflict)
# Seconds to wait, once the shutdown grace period is over, for handlers to stop and for their
# outcomes to be reported.
_RELEASE_TIMEOUT = 10.0


def default_worker_id() -> str:
    suffix = f"-{os.getpid()}-{secrets.token_hex(3)}"
    host = re.sub(r"[^A-Za-z0-9_.:@-]", "-", socket.gethostname()).lstrip("-.:@") or "host"
    return host[: _WORKER_ID_BYTES_MAX - len(suffix)] + suffix


class _Finished(NamedTuple):
    lease: AsyncLease
    report: _output.Report
    encoded: bytes


class AsyncWorker:
    """Claims jobs and runs a handler for each.

    The handler's return value becomes the job's result. An exception fails the attempt.
    """

    def __init__(
        self,
        client: AsyncBoomerang,
        handlers: Mapping[str, Callable[[Job, AsyncLease], Any]],
        *,
        queues: str | Sequence[str] | None = None,
        concurrency: int = 1,
        prefetch: int = 0,
        id: str | None = None,
        capacity: Resources = {},
        load_max: int = 90,
        version: str = "",
        heartbeat_interval: Duration = "10s",
        poll_wait: Duration = "1s",
    ) -> None:
        """
        handlers: functions by handler name. The name `""` handles jobs that specify no handler.
            The worker gets no other jobs.
        queues: 1 to 32 queue names, in order of preference. Default: the queues of a `Workflow`'s
            handlers, and `default` for any other.
        concurrency: maximum number of jobs that run at once.
        prefetch: how many more jobs to claim, so that the next can start without waiting for the
            server. It helps with jobs of a few milliseconds. A job that cannot start within a
            second is released.
        id: a unique worker ID. Default: `HOST-PID-RANDOM`.
        capacity: the total resources available to jobs, and the worker's labels.
        load_max: while the machine's CPU or memory use is above this percentage, the worker claims
            no job that declares CPU or memory. 100 turns this off. Works only on Linux.
        version: your program's version, displayed in the worker list.
        heartbeat_interval: time between heartbeats, for the worker and for each job. It also bounds
            how long a cancellation goes unnoticed. A lease lasts at most three intervals, unless
            the queue's `on_worker_dead` is `wait`. Shorter leases are extended more often.
        poll_wait: long-poll timeout, at most 50 s. A longer one delays shutdown, which waits for
            the current poll, and the recovery of jobs whose poll response was lost.
        """
        self._heartbeat_interval = to_seconds(heartbeat_interval, "heartbeat_interval")
        self._poll_wait = to_seconds(poll_wait, "poll_wait")
        if concurrency < 1 or self._poll_wait <= 0:
            raise ValueError("concurrency and poll_wait must be greater than 0")
        if prefetch < 0:
            raise ValueError("prefetch must not be negative")
        if not 1 <= load_max <= 100:
            raise ValueError("load_max must be a percentage from 1 to 100")
        for handler in handlers.values():
            AsyncRuntime.check_worker_handler(handler)
        self.id = id or default_worker_id()
        self._client = client
        self._concurrency = concurrency
        self._handlers = dict(handlers)
        if queues is None:
            queues = _queues_of(handlers.values())
        self._queues = [queues] if isinstance(queues, str) else list(queues)
        handlers_bytes = sum(len(name.encode()) + 8 for name in handlers)
        profile = {
            "capacity": capacity,
            "slots": concurrency,
            "version": version,
            "host": socket.gethostname()[:128],
            "queues": self._queues,
            "handlers": list(handlers) if handlers_bytes <= _HANDLERS_BYTES_MAX else [],
            "heartbeat_interval": duration_to_wire(heartbeat_interval, "heartbeat_interval"),
        }

        self._executor = AsyncExecutor()
        self._lifecycle = _Lifecycle()
        self._slots = _Slots(self._lifecycle, concurrency, ResourceBudget(capacity, load_max))
        self._reports = _ReportQueue(self._lifecycle)
        self._prefetched = (
            _PrefetchQueue(self._lifecycle, self._slots, self._reports, prefetch)
            if prefetch
            else None
        )
        self._upkeep = Upkeep(
            client, self._executor, self._lifecycle.new_monitor(), self._slots.leases
        )
        self._log_uploads = LogUploads(self._executor, self._lifecycle.new_monitor())
        self._api = _WorkerApi(
            self._lifecycle, self._slots, client, self.id, self._heartbeat_interval
        )
        self._registration = _Registration(
            self._lifecycle, self._slots, self._api, profile, self._heartbeat_interval
        )

    async def run(self) -> None:
        """Processes jobs until the worker is stopped, or drained with `terminate`.

        Interrupting this call stops the worker with no grace period. The worker retries
        indefinitely while the cluster is unreachable. If the cluster rejects its credentials, ID or
        settings, the worker stops and this call raises that error.
        """
        self._lifecycle.start()
        # Run in the background, so that an OS signal such as Ctrl-C cannot interrupt a state
        # change.
        main_task = AsyncBackground(self._run)
        try:
            await main_task.join()
        except BaseException:
            self.stop("0s")
            await main_task.join()
            raise
        if self._lifecycle.error:
            raise self._lifecycle.error

    async def ready(self) -> None:
        """Waits until the worker has registered or is stopping. Raises any fatal error."""
        lifecycle = self._lifecycle
        await lifecycle.until(lambda: lifecycle.registered or lifecycle.stopping)
        if lifecycle.error:
            raise lifecycle.error

    def stop(self, grace: Duration = "20s") -> None:
        """Stops claiming jobs. Jobs still running after `grace` are stopped and released.

        Returns immediately. `run` returns when the shutdown is complete.
        """
        self._lifecycle.stop(monotonic() + to_seconds(grace, "grace"))

    async def _run(self) -> None:
        lifecycle = self._lifecycle
        log.info(
            "worker started id=%s queues=%s handlers=%s concurrency=%d",
            self.id,
            ",".join(self._queues),
            ",".join(self._handlers),
            self._concurrency,
        )
        heartbeat_task = AsyncBackground(
            self._repeat, self._registration.renew, lambda: lifecycle.ended
        )
        poll_task = AsyncBackground(self._repeat, self._poll, lambda: lifecycle.stopping)
        AsyncBackground(self._repeat, self._keep_leases, lambda: lifecycle.ended)
        if self._prefetched:
            AsyncBackground(self._repeat, self._prefetched.release_due, lambda: lifecycle.ended)
        for _ in range(_REPORTS_IN_FLIGHT):
            AsyncBackground(self._repeat, self._report, lambda: lifecycle.ended)

        await lifecycle.until(lambda: lifecycle.stopping)
        while self._slots.leases and monotonic() < lifecycle.grace_deadline:
            await self._wait_for_jobs(lifecycle.grace_deadline)
        for lease in self._slots.copy_leases():
            lease._stop("shutdown")
        await poll_task.join()
        await self._slots.until(lambda: not self._slots.leases, monotonic() + _RELEASE_TIMEOUT)
        for lease in self._slots.copy_leases():
            log.warning("job %s: not released at shutdown; its lease will expire", lease.job.id)
            lease._close()
        lifecycle.end()
        await heartbeat_task.join()
        await self._registration.leave()
        if lifecycle.error:
            log.error("worker stopped id=%s reason=error error=%s", self.id, lifecycle.error)
        else:
            log.info("worker stopped id=%s reason=%s", self.id, lifecycle.stop_reason)

    async def _keep_leases(self) -> None:
        await self._upkeep.run_due(lambda: self._lifecycle.ended)

    async def _wait_for_jobs(self, deadline: float) -> None:
        """Returns early if another call of `stop` shortens the grace period."""
        await self._slots.until(
            lambda: not self._slots.leases or self._lifecycle.grace_deadline < deadline, deadline
        )

    async def _repeat(self, action: Callable[[], Any], should_stop: Callable[[], bool]) -> None:
        """Runs `action` in a loop. Backs off after a transient error, and stops on any other."""
        failures = 0
        rejected_by: list[str] = []
        while not should_stop():
            try:
                await action()
                failures = 0
                rejected_by.clear()
            except Exception as error:
                failures += 1
                delay = backoff(failures)
                is_fatal = isinstance(error, _FATAL) and self._client._nodes.is_confirmed(
                    error, rejected_by
                )
                if isinstance(error, BoomerangError) and not is_fatal:
                    delay = backoff(failures, error.retry_after)
                    retry = "" if should_stop() else f"; retrying in {delay:.1f} s"
                    log.warning("worker %s: %s%s", self.id, error.detail, retry)
                else:
                    self._lifecycle.error = self._lifecycle.error or error
                    self.stop()
                await self._lifecycle.until(should_stop, monotonic() + delay)

    async def _poll(self) -> None:
        with self._lifecycle.lock:
            await self._slots.wait_until_claimable()
            claim = self._new_claim()
        if claim is None:
            return
        sent_at = monotonic()
        claimed: list[_wire.Lease] = []
        try:
            response, sent_at = await self._api.poll(claim, self._poll_wait)
            claimed = response["leases"]
        finally:
            self._start_jobs(claim, claimed, sent_at)

    def _new_claim(self) -> dict[str, Any] | None:
        """Reserves the free slots, if any, and returns a claim. `_start_jobs` releases them."""
        slots = self._slots.reserve()
        if not slots:
            return None
        claim = {"queues": self._queues, "slots": slots, "free": self._slots.free_resources()}
        return {**claim, "prefetch": True} if self._prefetched else claim

    def _start_jobs(
        self, claim: Mapping[str, Any] | None, claimed: list[_wire.Lease], sent_at: float
    ) -> None:
        """Ends the claim's reservation and starts the jobs that it returned."""
        schedule = AsyncRuntime.from_any_thread(self._upkeep.schedule)
        upload_log = AsyncRuntime.from_any_thread(self._log_uploads.add)
        with self._lifecycle.lock:
            leases = [
                AsyncLease(
                    self._client,
                    item,
                    sent_at,
                    self._heartbeat_interval,
                    schedule,
                    upload_log,
                    bool(self._prefetched),
                )
                for item in claimed
            ]
            self._slots.occupy(leases, reserved=claim["slots"] if claim else 0)
            for lease in leases:
                if self._lifecycle.stopping:
                    # This releases the job without running its handler.
                    lease._stop("shutdown")
                self._upkeep.schedule(lease)
            if self._prefetched:
                leases = self._prefetched.add(leases)
        self._dispatch(leases)

    def _dispatch(self, leases: list[AsyncLease]) -> None:
        """Each of the leases must end with `_reports.add` or `_forget`."""
        for lease in leases:
            self._executor.start(self._run_job, lease)

    async def _run_job(self, lease: AsyncLease) -> None:
        started_at = monotonic()
        # The next job must not inherit the variables that this handler sets.
        context = contextvars.copy_context()
        try:
            report = await lease._run_job(self._handlers)
            if self._prefetched:
                self._prefetched.record_duration(monotonic() - started_at)
            self._reports.add(lease, report)
        except BaseException:
            self._forget(lease)
            raise
        finally:
            if self._prefetched:
                context.run(self._dispatch, self._prefetched.pass_slot_on())

    async def _report(self) -> None:
        """Sends one batch of reports, which also claims jobs for the slots that it frees."""
        with self._lifecycle.lock:
            batch = await self._reports.take_batch()
            if not batch:
                return
            leases = [item.lease for item in batch]
            self._slots.begin_report(leases)
            claim = self._new_claim()
        sent_at = monotonic()
        try:
            response, sent_at = await self._api.report(batch, claim)
            stored = {
                lease: result["state"]
                for lease, result in zip(leases, response["results"])
                if "problem" not in result
            }
            claimed = response["leases"]
        except Exception as error:
            log.warning("worker %s: %s; reporting %d jobs separately", self.id, error, len(batch))
            stored, claimed = {}, []
        for item in batch:
            if item.lease in stored:
                item.lease._log_outcome(item.report, stored[item.lease])
        with self._lifecycle.lock:
            for item in batch:
                if item.lease in stored:
                    item.lease._close()
                else:
                    self._executor.start(self._report_separately, item)
            self._slots.end_report(leases, set(stored))
            self._start_jobs(claim, claimed, sent_at)

    async def _report_separately(self, finished: _Finished) -> None:
        """Gives a report its own retries and errors, so that it cannot hold up other jobs."""
        lease = finished.lease
        report = finished.report
        try:
            try:
                response = await lease._retry_request(*report)
            except InvalidRequest as error:
                report = _output.rejected(report, error.detail)
                response = await lease._retry_request(*report)
            lease._log_outcome(report, response["state"])
        except Exception as error:
            lease._log_outcome(report, error)
        finally:
            self._forget(lease)

    def _forget(self, lease: AsyncLease) -> None:
        lease._close()
        self._slots.remove(lease)


class _Lifecycle:
    """The worker's progress from its start to its end. Each change wakes all parts."""

    def __init__(self) -> None:
        self._started = False
        self.registered = False
        self.stopping = False
        """Whether the worker has stopped claiming jobs. It still runs and reports its own."""
        self.stop_reason = ""
        self.grace_deadline = math.inf
        """When a stopping worker tells its remaining handlers to stop."""
        self.ended = False
        """Whether the worker has reported or given up all jobs, which ends its loops."""
        self.error: Exception | None = None
        """The first fatal error."""
        self._changed = AsyncMonitor()
        self._monitors = [self._changed]
        self.lock = self._changed.lock

    def new_monitor(self) -> AsyncMonitor:
        """Returns a monitor that shares `lock`, and whose waiters also see these changes."""
        monitor = AsyncMonitor(self._changed)
        self._monitors.append(monitor)
        return monitor

    async def until(self, predicate: Callable[[], object], deadline: float = math.inf) -> None:
        await self._changed.until(predicate, deadline)

    def start(self) -> None:
        if self._started:
            raise RuntimeError("this worker has already been started: create a new one")
        self._started = True

    def set_registered(self, registered: bool) -> None:
        with self.lock:
            self.registered = registered
            self._wake_all()

    def stop(self, grace_deadline: float, reason: str = "shutdown") -> None:
        with self.lock:
            self.stop_reason = self.stop_reason or reason
            self.stopping = True
            self.grace_deadline = min(self.grace_deadline, grace_deadline)
            self._wake_all()

    def end(self) -> None:
        with self.lock:
            self.ended = True
            self._wake_all()

    def _wake_all(self) -> None:
        for monitor in self._monitors:
            monitor.wake()


class _Slots:
    """Counts the occupied and reserved slots, and the resources that their jobs use."""

    def __init__(self, lifecycle: _Lifecycle, count: int, resources: ResourceBudget) -> None:
        self.count = count
        self.extra_count = 0
        """How many jobs the worker may prefetch now."""
        self.leases: set[AsyncLease] = set()
        """Every job from its claim until its report is acknowledged."""
        # Jobs whose reports are in flight, and so no longer occupy slots.
        self._reporting: set[AsyncLease] = set()
        self._reserved = 0
        # The link's speed is unknown at first, so claims start small. See `adapt_to_link`.
        self._reserved_max: float = 1
        self._resources = resources
        self._lifecycle = lifecycle
        self._leases_changed = lifecycle.new_monitor()
        self._became_claimable = lifecycle.new_monitor()

    def resize(self, count: int) -> None:
        with self._became_claimable:
            self.count = count

    def copy_leases(self) -> list[AsyncLease]:
        with self._lifecycle.lock:
            return list(self.leases)

    def status(self) -> dict[str, Any]:
        """Returns the body of the worker's heartbeat."""
        with self._lifecycle.lock:
            return {
                **self._resources.usage(self._running_jobs()),
                "jobs": [lease.job.id for lease in self.leases][:_REPORTED_JOBS_MAX],
            }

    async def until(self, predicate: Callable[[], object], deadline: float) -> None:
        """Waits for a condition on `leases` or on the lifecycle."""
        await self._leases_changed.until(predicate, deadline)

    async def wait_until_claimable(self) -> None:
        """Also returns if the worker is stopping."""
        await self._became_claimable.until(lambda: self._lifecycle.stopping or self._may_poll())

    def remove(self, lease: AsyncLease) -> None:
        with self._lifecycle.lock:
            self.leases.discard(lease)
            self._wake()

    def adapt_to_link(self, jobs: int, transfer_seconds: float) -> None:
        """Limits the claims in flight to the jobs that the link can deliver in the target time."""
        with self._lifecycle.lock:
            if transfer_seconds > _CLAIM_TRANSFER_TARGET:
                self._reserved_max = max(1, jobs * _CLAIM_TRANSFER_TARGET // transfer_seconds)
            elif transfer_seconds < _CLAIM_TRANSFER_TARGET / 2:
                self._reserved_max += jobs

    # The caller of the following methods must hold the lock.

    def reserve(self) -> int:
        """Reserves all claimable slots, and returns their number."""
        slots = self._claimable()
        self._reserved += slots
        return slots

    def free_resources(self) -> dict[str, Any]:
        return self._resources.free(self._running_jobs())

    def occupy(self, leases: list[AsyncLease], reserved: int) -> None:
        """Replaces a claim's reserved slots with the leases that the claim returned."""
        self._reserved -= reserved
        self.leases.update(leases)
        self._wake()

    def begin_report(self, leases: list[AsyncLease]) -> None:
        """Frees the leases' slots without waking the poll loop, so that the report claims them."""
        self._reporting.update(leases)

    def end_report(self, leases: list[AsyncLease], stored: set[AsyncLease]) -> None:
        """Leases whose reports were not stored occupy their slots again. Call `occupy` next."""
        self.leases -= stored
        self._reporting.difference_update(leases)

    def _claimable(self) -> int:
        if self._lifecycle.stopping or not self._lifecycle.registered:
            return 0
        # A claim offers all free resources, so a second one at the same time could overcommit them.
        if self._resources.is_limited and self._reserved:
            return 0
        occupied = len(self.leases) - len(self._reporting)
        count = self.count and self.count + self.extra_count
        free = int(min(count - occupied, self._reserved_max)) - self._reserved
        return max(0, min(free, _JOBS_PER_REQUEST))

    def _may_poll(self) -> bool:
        """A full worker prefetches only with its reports, and leaves new jobs to idle workers."""
        taken = len(self.leases) - len(self._reporting) + self._reserved
        return taken < self.count and self._claimable() > 0

    def _running_jobs(self) -> Iterator[Job]:
        return (lease.job for lease in self.leases if lease not in self._reporting)

    def _wake(self) -> None:
        self._leases_changed.wake()
        if self._may_poll():
            self._became_claimable.wake()


class _PrefetchQueue:
    """Holds claimed jobs until they have a slot. The caller starts the jobs that it returns."""

    def __init__(
        self, lifecycle: _Lifecycle, slots: _Slots, reports: _ReportQueue, limit: int
    ) -> None:
        self._lifecycle = lifecycle
        self._slots = slots
        self._reports = reports
        self._limit = limit
        self._running = 0
        # Oldest first, each with the time at which it is released.
        self._waiting: dict[AsyncLease, float] = {}
        self._release_at = math.inf
        self._added = lifecycle.new_monitor()

    def add(self, leases: list[AsyncLease]) -> list[AsyncLease]:
        """The caller must hold the lock."""
        for lease in leases:
            self._waiting[lease] = monotonic() + min(_PREFETCH_WAIT_MAX, lease._seconds_left / 2)
        startable = self._take()
        release_at = min(self._waiting.values(), default=math.inf)
        if release_at < self._release_at or self._lifecycle.stopping:
            self._release_at = release_at
            self._added.wake()
        return startable

    def record_duration(self, seconds: float) -> None:
        self._slots.extra_count = self._limit if seconds < _PREFETCH_WAIT_MAX else 0

    def pass_slot_on(self) -> list[AsyncLease]:
        with self._lifecycle.lock:
            self._running -= 1
            self._release()
            return self._take()

    async def release_due(self) -> None:
        """Waits until jobs have waited too long or the worker stops, and releases them."""
        lifecycle = self._lifecycle
        with lifecycle.lock:
            release_at = self._release_at = min(self._waiting.values(), default=math.inf)
            await self._added.until(
                lambda: (
                    self._release_at < release_at
                    or lifecycle.ended
                    or (lifecycle.stopping and self._waiting)
                ),
                release_at,
            )
            self._release()

    def _take(self) -> list[AsyncLease]:
        free = 0 if self._lifecycle.stopping else max(0, self._slots.count - self._running)
        leases = list(islice(self._waiting, free))
        for lease in leases:
            del self._waiting[lease]
        self._running += len(leases)
        return leases

    def _release(self) -> None:
        now = math.inf if self._lifecycle.stopping else monotonic()
        for lease in [lease for lease, release_at in self._waiting.items() if release_at <= now]:
            del self._waiting[lease]
            self._slots.extra_count = 0
            self._reports.add(lease, lease._unstarted_report)


class _ReportQueue:
    """Collects the reports of finished jobs into batches."""

    def __init__(self, lifecycle: _Lifecycle) -> None:
        self._lifecycle = lifecycle
        self._finished: deque[_Finished] = deque()
        self._added = lifecycle.new_monitor()

    def add(self, lease: AsyncLease, report: _output.Report) -> None:
        outcome, fields = report
        encoded = encode({"job_id": lease.job.id, "outcome": outcome, "report": fields})
        with self._added:
            self._finished.append(_Finished(lease, report, encoded))

    async def take_batch(self) -> list[_Finished]:
        """Waits for reports, and takes as many as fit in a request. Returns none after the end."""
        with self._lifecycle.lock:
            await self._added.until(lambda: self._finished or self._lifecycle.ended)
            if self._lifecycle.ended:
                return []
            batch = [self._finished.popleft()]
            size = len(batch[0].encoded)
            while self._finished and len(batch) < _JOBS_PER_REQUEST:
                size += len(self._finished[0].encoded) + 1
                if size > BATCH_BYTES_MAX:
                    break
                batch.append(self._finished.popleft())
            return batch


class _Registration:
    """Keeps the worker registered with the cluster."""

    def __init__(
        self,
        lifecycle: _Lifecycle,
        slots: _Slots,
        api: _WorkerApi,
        profile: Mapping[str, Any],
        heartbeat_interval: float,
    ) -> None:
        self.prepare: Callable[[], Any] | None = None
        """Runs before the first registration, with the same retries."""
        self._lifecycle = lifecycle
        self._slots = slots
        self._api = api
        self._profile = profile
        self._heartbeat_interval = heartbeat_interval

    async def renew(self) -> None:
        """Registers or sends a heartbeat, and waits until the next heartbeat is due."""
        if self.prepare:
            await self.prepare()
            self.prepare = None
        lifecycle = self._lifecycle
        sent_at = monotonic()
        instructions: _wire.WorkerInstructions
        try:
            if lifecycle.registered:
                instructions = await self._api.send("POST", "/heartbeat", self._slots.status())
            else:
                instructions = await self._api.send("PUT", "", self._profile)
        except NotFound:
            lifecycle.set_registered(False)
            raise
        lifecycle.set_registered(True)
        # A drain without `terminate` needs no handling: polls return no jobs while it lasts.
        if instructions["terminate"]:
            lifecycle.stop(grace_deadline=math.inf, reason="drained")
        await lifecycle.until(lambda: lifecycle.ended, sent_at + self._heartbeat_interval)

    async def leave(self) -> None:
        if not self._lifecycle.registered:
            return
        try:
            await self._api.send("POST", "/leave")
        except BoomerangError as error:
            log.warning("worker %s: failed to deregister: %s", self._api.worker_id, error.detail)


class _WorkerApi:
    """Sends the worker's requests. `poll` and `report` also return when the request was sent."""

    def __init__(
        self,
        lifecycle: _Lifecycle,
        slots: _Slots,
        client: AsyncBoomerang,
        worker_id: str,
        heartbeat_interval: float,
    ) -> None:
        self.worker_id = worker_id
        self._lifecycle = lifecycle
        self._slots = slots
        self._client = client
        self._repeat_claim_for = max(_REPEAT_CLAIM, 3 * heartbeat_interval)

    async def poll(self, claim: Mapping[str, Any], wait: float) -> tuple[Any, float]:
        body = {**claim, "wait": f"{math.ceil(wait * 1_000)}ms"}
        return await self._send_claim("/poll", body, self._client._attempt_timeout, wait)

    async def report(
        self, batch: list[_Finished], claim: Mapping[str, Any] | None
    ) -> tuple[_wire.ReportResults, float]:
        reports = b",".join(item.encoded for item in batch)
        if claim:
            body = b'{"reports":[%b],"claim":%b}' % (reports, encode(claim))
            return await self._send_claim("/report", body, _REPORT_TIMEOUT)
        body = b'{"reports":[%b]}' % reports
        sent_at = monotonic()
        response = await self.send(
            "POST", "/report", body, traffic="polls", timeout=_REPORT_TIMEOUT
        )
        return response, sent_at

    async def send(
        self,
        method: str,
        suffix: str,
        body: object | None = None,
        *,
        timeout: float = math.inf,
        **options: Any,
    ) -> Any:
        path = resource_path("workers", self.worker_id, suffix)
        options = {"idempotent": True, "traffic": "heartbeats", **options}
        return await self._client._request(
            method, path, body, single_attempt_timeout=timeout, **options
        )

    async def _send_claim(
        self, suffix: str, body: object, timeout: float, wait: float = 0.0
    ) -> tuple[Any, float]:
        """Sends a request that claims jobs.

        While the claim's outcome is unknown, it repeats the request until the leases would have
        expired, because each lost lease costs its job an attempt.
        """
        lifecycle = self._lifecycle
        claim = Claim()
        # A quick response is worth waiting for, so that its jobs are released.
        claim.is_abandoned = lambda: (
            claim.transfer_seconds > _CLAIM_TRANSFER_TARGET
            and monotonic() > lifecycle.grace_deadline
        )
        due_at = monotonic() + wait
        rejected_by: list[str] = []
        failures = 0
        while True:
            sent_at = monotonic()
            try:
                response = await self.send(
                    "POST",
                    suffix,
                    body,
                    claim=claim,
                    traffic="polls",
                    timeout=timeout + wait,
                    wait=wait,
                )
                if leases := response.get("leases"):
                    self._slots.adapt_to_link(len(leases), claim.transfer_seconds)
                return response, sent_at
            except BoomerangError as error:
                limit = (
                    _REPEAT_CLAIM_WHILE_STOPPING if lifecycle.stopping else self._repeat_claim_for
                )
                is_over = lifecycle.ended or claim.is_abandoned() or monotonic() > due_at + limit
                if not claim.is_repeat or is_over:
                    raise
                if not isinstance(error, RETRYABLE) and self._client._nodes.is_confirmed(
                    error, rejected_by
                ):
                    raise
                if not failures:
                    log.warning("worker %s: %s; repeating the claim", self.worker_id, error.detail)
            failures += 1
            delay = min(backoff(failures), _REPEAT_CLAIM_DELAY_MAX)
            await lifecycle.until(lambda: lifecycle.ended, monotonic() + delay)
