"""Keeps a worker's leases: enforces their deadlines, extends them, and uploads their logs.

The number of threads and requests depends on how many partitions the jobs are in, and not on the
number of jobs. The timer never sends a request itself, so a hung request cannot delay a deadline.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Hashable
from time import monotonic
from typing import TYPE_CHECKING, Any

from ._concurrency import AsyncExecutor, AsyncMonitor
from ._requests import BATCH_BYTES_MAX, batch_body, encode
from ._retries import log
from .errors import error_from_problem

if TYPE_CHECKING:
    from ._client_async import AsyncBoomerang
    from ._lease_async import AsyncLease

# The node's limit.
_HEARTBEATS_PER_REQUEST = 256
# For each group of leases.
_HEARTBEAT_REQUESTS_IN_FLIGHT = 4
# For each partition.
_LOG_REQUESTS_IN_FLIGHT = 16
# Minimum seconds between requests that are sent early to report progress.
_PROGRESS_INTERVAL = 0.5
# Seconds after which a heartbeat would delay the progress of the others in its request too much.
_SLOW_AFTER = 0.5
# A stop does not wake the timer, which therefore looks for stuck handlers at least this often.
_CHECK_INTERVAL = 1.0


class Upkeep:
    """One timer for the deadlines and heartbeats of all leases.

    When a lease's heartbeat is due, the leases that are halfway to theirs join the request, and are
    in step from then on. After a slow or failed heartbeat, a lease shares requests only within its
    partition until it has had a fast one, so that a slow shard cannot cost the other leases.
    """

    def __init__(
        self,
        client: AsyncBoomerang,
        executor: AsyncExecutor,
        state: AsyncMonitor,
        leases: Collection[AsyncLease],
    ) -> None:
        """leases: the worker's current leases, which `state` guards."""
        self._client = client
        self._executor = executor
        self._state = state
        self._leases = leases
        self._next_due = math.inf
        # By group, when progress may next be sent early.
        self._progress_due: dict[Hashable, float] = {}
        self._extending: set[AsyncLease] = set()
        self._requests_in_flight: Counter[Hashable] = Counter()

    def schedule(self, lease: AsyncLease) -> None:
        """Takes a new or changed lease into account."""
        with self._state.lock:
            if min(self._heartbeat_due(lease), lease._stop_at) < self._next_due:
                self._wake()

    async def run_due(self, has_ended: Callable[[], bool]) -> None:
        """Enforces deadlines and starts due heartbeats, then waits for the next of either."""
        with self._state.lock:
            now = monotonic()
            next_due = now + _CHECK_INTERVAL if self._leases else math.inf
            groups: dict[Hashable, list[AsyncLease]] = defaultdict(list)
            for lease in self._leases:
                next_due = min(next_due, lease._enforce_deadlines(now))
                if self._heartbeat_due(lease) < math.inf:
                    groups[lease._heartbeat_group].append(lease)
            for group, leases in groups.items():
                next_due = min(next_due, self._start_heartbeats(group, leases, now))
            self._next_due = next_due
            await self._state.until(lambda: self._next_due < next_due or has_ended(), next_due)

    def _wake(self) -> None:
        with self._state:
            self._next_due = -math.inf

    def _heartbeat_due(self, lease: AsyncLease) -> float:
        if lease in self._extending or lease._is_waiting or not lease._is_held:
            return math.inf
        if lease._progress and not lease._heartbeat_failures:
            early = 0.0 if lease._finished else self._progress_due.get(lease._heartbeat_group, 0.0)
            return min(lease._heartbeat_due, early)
        return lease._heartbeat_due

    def _start_heartbeats(self, group: Hashable, leases: list[AsyncLease], now: float) -> float:
        """Starts the group's requests that are due. Returns when its next one is."""
        leases.sort(key=self._heartbeat_due)
        if self._heartbeat_due(leases[0]) > now:
            return self._heartbeat_due(leases[0])
        ready = deque(item for item in leases if item._progress or item._heartbeat_ready <= now)
        while ready and self._requests_in_flight[group] < _HEARTBEAT_REQUESTS_IN_FLIGHT:
            batch: dict[AsyncLease, dict[str, Any]] = {}
            items: list[bytes] = []
            size = 0
            while ready and len(batch) < _HEARTBEATS_PER_REQUEST:
                progress = ready[0]._progress
                item = encode({"job_id": ready[0].job.id, "token": ready[0].token, **progress})
                size += len(item) + 1
                if size > BATCH_BYTES_MAX:
                    break
                items.append(item)
                batch[ready.popleft()] = progress
            self._extending.update(batch)
            self._requests_in_flight[group] += 1
            self._executor.start(self._extend, group, batch, batch_body("requests", None, items))
        if ready:
            # The end of a request wakes the timer.
            return math.inf
        self._progress_due[group] = now + _PROGRESS_INTERVAL
        return min(map(self._heartbeat_due, leases))

    async def _extend(
        self, group: Hashable, batch: dict[AsyncLease, dict[str, Any]], body: bytes
    ) -> None:
        """batch: the leases, each with the progress that `body` contains."""
        sent_at = monotonic()
        results: list[Any]
        try:
            response = await self._client._request(
                "POST",
                "/v1/jobs/heartbeats",
                body,
                idempotent=True,
                single_attempt_timeout=min(lease._request_timeout for lease in batch),
                traffic="heartbeats",
            )
            results = [
                error_from_problem(result["problem"]) if "problem" in result else result
                for result in response["results"]
            ]
        except Exception as error:
            results = [error] * len(batch)
        is_slow = monotonic() - sent_at > _SLOW_AFTER
        errors = []
        for (lease, progress), result in zip(batch.items(), results):
            lease._end_heartbeat(result, progress, sent_at, is_slow)
            if isinstance(result, Exception) and lease._is_held:
                errors.append((lease.job.id, result))
        with self._state.lock:
            self._extending.difference_update(batch)
            self._requests_in_flight -= Counter([group])
            self._wake()
        if errors:
            log.warning("heartbeats failed count=%d first_job=%s error=%s", len(errors), *errors[0])


class LogUploads:
    """Uploads job logs. The jobs of a partition take turns, one request each."""

    def __init__(self, executor: AsyncExecutor, state: AsyncMonitor) -> None:
        self._executor = executor
        self._state = state
        self._waiting: dict[Hashable, deque[AsyncLease]] = defaultdict(deque)
        self._uploaders: Counter[Hashable] = Counter()

    def add(self, lease: AsyncLease) -> None:
        """Call this when the lease's log buffer stops being empty."""
        partition = lease.job.queue, lease.job.partition
        with self._state.lock:
            self._waiting[partition].append(lease)
            if self._uploaders[partition] < _LOG_REQUESTS_IN_FLIGHT:
                self._uploaders[partition] += 1
                self._executor.start(self._upload, partition)

    async def _upload(self, partition: Hashable) -> None:
        while True:
            with self._state.lock:
                if not self._waiting[partition]:
                    self._uploaders[partition] -= 1
                    return
                lease = self._waiting[partition].popleft()
            if await lease._upload_log():
                with self._state.lock:
                    self._waiting[partition].append(lease)
