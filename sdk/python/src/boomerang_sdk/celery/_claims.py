"""Holds a lease for each unacknowledged message.

The SDK's worker claims jobs, extends their leases and sends acknowledgements on background threads.
"""

from __future__ import annotations

import math
import random
import secrets
import time
import weakref
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from celery.exceptions import WorkerShutdown
from kombu.transport import virtual

from .. import _output
from .._concurrency import Background
from .._lease import Lease
from .._requests import resource_path
from .._retries import Claim
from .._worker import _RELEASE_TIMEOUT, Worker
from ..errors import NotFound
from ._mailboxes import Inbox
from ._messages import job_queue, with_suffix

if TYPE_CHECKING:
    from ._transport import Channel

# Lets a steady stream of tasks share their claims and acknowledgements, each of which is a disk
# sync.
_POLL_PAUSE_SECONDS = 0.02
# The node's limit on the queues of a claim and of a registration.
_QUEUES_MAX = 32
_UNCONFIRMED_MAX = 10_000

COMPLETE: _output.Report = ("complete", {})
# Unlike a failure or an expired lease, a release uses no attempt.
RELEASE: _output.Report = ("release", {})

# The reports that the cluster has not confirmed, each with its task's failure, by `HeldJob._key`.
# They outlive the connection, which Celery may replace during an outage.
_unconfirmed: OrderedDict[Hashable, tuple[_output.Report, _output.Report | None]] = OrderedDict()


def dead_letter(error: str, stack: str = "") -> _output.Report:
    return "fail", {"error": error, "stack": stack, "retryable": False}


class HeldJob:
    """A claimed job, until `settle` reports its outcome."""

    def __init__(self, claimer: Claimer, lease: Lease) -> None:
        self.claimer = claimer
        self.lease = lease
        self.queue = claimer.kombu_queues[lease.job.queue]
        self.failure: _output.Report | None = None
        """Set if the task has raised an exception. Celery acknowledges it nevertheless."""
        self.report: _output.Report | None = None
        """What the job was settled with."""
        self.has_started = False
        self._postponed: list[_output.Report] | None = None
        job = lease.job
        # An expired lease increases both numbers. A retry by an operator changes their difference,
        # so it does not get an earlier outcome. Another cluster may use the same ID.
        self._key = job.id, job.created, job.claim - job.attempt

    def set_failure(self, failure: _output.Report) -> bool:
        """Returns false if it is too late for that to become the job's outcome."""
        with self.claimer._lifecycle.lock:
            self.failure = failure
            return self.lease in self.claimer._unsettled

    @contextmanager
    def postponing_settlement(self) -> Iterator[None]:
        reports: list[_output.Report] = []
        self._postponed = reports
        try:
            yield
        finally:
            with self.claimer._lifecycle.lock:
                self._postponed = None
                if reports:
                    self.settle(reports[0])

    def settle(self, report: _output.Report) -> None:
        with self.claimer._lifecycle.lock:
            if self._postponed is not None:
                self._postponed.append(report)
            elif self.lease in self.claimer._unsettled:
                self.report = report
                if report is not RELEASE:
                    _unconfirmed[self._key] = report, self.failure
                    if len(_unconfirmed) > _UNCONFIRMED_MAX:
                        _unconfirmed.popitem(last=False)
                    report = self.failure or report
                    # The lease must not refer to this object, or the cycle would keep the payload.
                    self.lease._log_outcome = partial(  # type: ignore[method-assign]
                        _on_outcome, self._key, None if self.failure else weakref.ref(self.lease)
                    )
                self.claimer.settle(self.lease, report)

    def settle_if_obsolete(self) -> bool:
        """Returns true if the job's task must not start, and settles the job in that case."""
        if self.report is COMPLETE:
            # A consumer with `no_ack` has the only copy.
            return False
        self.lease._stop_if_due()
        if earlier := _unconfirmed.get(self._key):
            report, self.failure = earlier
            self.settle(report)
        elif self.lease.stopped:
            self.settle(RELEASE)
        return self.lease not in self.claimer._unsettled

    def deliver(self) -> bool:
        if self.settle_if_obsolete():
            return False
        # The consumers have changed.
        if self.claimer._lifecycle.stopping:
            self.settle(RELEASE)
            return False
        return self.claimer.channel.deliver(self)


def _on_outcome(
    key: Hashable,
    lease_to_log: weakref.ref[Lease] | None,
    report: _output.Report,
    result: str | Exception,
) -> None:
    """lease_to_log: `None` if Celery has logged the error. Sentry would get two events."""
    if isinstance(result, str):
        _unconfirmed.pop(key, None)
    if lease := lease_to_log and lease_to_log():
        Lease._log_outcome(lease, report, result)


class Claimer(Worker):
    """A worker that holds each job until `settle`, instead of running a handler for it."""

    celery_name: str | None = None
    """The name of the Celery worker in this process, if there is one."""

    def __init__(self, channel: Channel, queues: Sequence[str], prefetch: int) -> None:
        """prefetch: the number of jobs to hold. With 0, only `claim_one` claims any."""
        self.kombu_queues = {job_queue(queue): queue for queue in queues}
        self._all_queues = list(self.kombu_queues)
        super().__init__(
            channel.connection.boomerang,
            {},
            queues=self._all_queues[:_QUEUES_MAX],
            concurrency=prefetch or 1,
            # Celery's names need not be unique, and a claimer overlaps with its replacement.
            id=self.celery_name and with_suffix(self.celery_name, secrets.token_hex(3)),
        )
        self.channel = channel
        self._slots.resize(prefetch)
        if self.celery_name is None:
            # A plain kombu consumer expects its first `drain_events` to deliver the whole prefetch.
            self._slots._reserved_max = math.inf
        self._inbox: Inbox = channel.connection.inbox if prefetch else Inbox()
        self._unsettled: set[Lease] = set()
        self._retired = False
        self.thread = Background(self._run_until_stopped)

    def set_prefetch(self, prefetch: int) -> None:
        self._slots.resize(prefetch)

    def claim_one(self) -> HeldJob | None:
        # Wait until the settled jobs are reported, so that a requeued message is available again.
        self._slots.until(
            lambda: len(self._slots.leases) == len(self._unsettled), monotonic() + _RELEASE_TIMEOUT
        )
        sent_at = monotonic()
        with suppress(NotFound):
            path = resource_path("queues", self._queues[0], "/poll")
            response = self._client._request("POST", path, {"worker_id": self.id}, claim=Claim())
            self._start_jobs(None, response["leases"], sent_at)
        held = self._inbox.take()
        return held if isinstance(held, HeldJob) else None

    def settle(self, lease: Lease, report: _output.Report) -> None:
        """Sends the report in the background. Only the first report for a lease counts."""
        outcome, fields = report
        with self._lifecycle.lock:
            if lease in self._unsettled:
                self._unsettled.remove(lease)
                self._reports.add(lease, (outcome, {"token": lease.token, **fields}))

    def retire(self) -> None:
        """Stops claiming. The threads end once the last job is settled."""
        self._retired = True
        self._lifecycle.stop(grace_deadline=math.inf)

    def release_all(self) -> None:
        with self._lifecycle.lock:
            self._retired = True
            self.stop("0s")
            for lease in list(self._unsettled):
                self.settle(lease, RELEASE)

    def _run_until_stopped(self) -> None:
        try:
            self.run()
            if not self._retired:
                # An operator has drained the worker with `terminate`.
                self._inbox.put([WorkerShutdown(0)])
        except Exception as error:
            self._inbox.put([error])

    def _poll(self) -> None:
        super()._poll()
        time.sleep(_POLL_PAUSE_SECONDS)

    def _new_claim(self) -> dict[str, Any] | None:
        claim = super()._new_claim()
        if claim:
            # A claim prefers its first queue, but Celery serves its queues equally. If they do not
            # fit into one claim, they take turns.
            queues = self._all_queues[:_QUEUES_MAX]
            self._all_queues = self._all_queues[_QUEUES_MAX:] + queues
            claim["queues"] = random.sample(queues, len(queues))
        return claim

    def _dispatch(self, leases: list[Lease]) -> None:
        with self._lifecycle.lock:
            self._unsettled.update(leases)
            for lease in leases:
                if self._lifecycle.stopping or lease.stopped:
                    self.settle(lease, RELEASE)
            if held := [HeldJob(self, lease) for lease in leases if lease in self._unsettled]:
                self._inbox.put(held)


class QoS(virtual.QoS):
    """Turns acknowledgements into the outcomes of attempts."""

    def __init__(self, channel: Channel) -> None:
        super().__init__(channel)
        self.held: dict[str, HeldJob] = {}
        """The unacknowledged messages, by delivery tag."""

    def append(self, message: Any, delivery_tag: str) -> None:
        """Does nothing. The message stays in its queue, so restoring it needs no copy."""

    def ack(self, delivery_tag: str) -> None:
        if held := self.held.pop(delivery_tag, None):
            held.settle(COMPLETE)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if held := self.held.pop(delivery_tag, None):
            rejected = dead_letter("rejected by the consumer, whose log has the reason")
            held.settle(RELEASE if requeue else rejected)

    def restore_unacked(self) -> list[Any]:
        for delivery_tag in list(self.held):
            self.reject(delivery_tag, requeue=True)
        return []
