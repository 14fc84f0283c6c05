"""Connects Celery's own concepts to jobs: a worker's name, a task's start and end, and revoking.

A task that raises fails its job. But if it was acknowledged early, its job has already succeeded,
so the worker creates a second one, a *failure record*. That has the message and the error, and the
worker that claims it fails it without running the task.

A later task of a canvas has no job to cancel yet. Revoking it stores a *tombstone*, a cancelled job
whose queue's `keep` and `keep_bytes` bound it. The worker that sends the task looks for that.
"""

from __future__ import annotations

import os
import sys
import traceback
import weakref
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from billiard.einfo import ExceptionWithTraceback
from celery import current_app, signals
from celery._state import _get_active_apps, get_current_worker_task
from celery.app.task import Context
from celery.exceptions import Ignore, Reject, Retry, TaskRevokedError, Terminated
from celery.utils.serialization import get_pickled_exception
from celery.worker import state as worker_state
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content

from .. import _output
from .._client import Boomerang
from .._retries import log
from ..errors import BoomerangError, LimitReached, NotFound, TooLate, Unauthorized
from ..models import Job, NewJob
from ._claims import COMPLETE, RELEASE, Claimer, HeldJob, dead_letter
from ._messages import digest, from_payload, shorten, to_payload

if TYPE_CHECKING:
    from ._transport import Channel

DRIVER_TYPE = "boomerang"
FAILURE_FIELD = "failure"
"""Makes a payload a failure record."""
REVOKED_FIELD = "revoked"
"""Makes the worker that gets a payload discard its task."""

_TOMBSTONE_QUEUE = "celery.revoked"
# Enough for a failover. The lookup delays a running task, which may have a time limit.
_LOOKUP_SECONDS = 5.0
_RETRIED_MAX = 1_000
# The IDs of the tasks that this worker has retried most recently.
_retried: OrderedDict[str, None] = OrderedDict()
_slots_to_free = 0


def apps() -> list[Any]:
    """Returns the applications that use Boomerang. kombu does not tell a transport its own."""
    return [
        app for app in list(_get_active_apps()) if "boomerang://" in str(app.conf.broker_write_url)
    ]


@signals.worker_init.connect
def _prepare_worker(sender: Any, **_: Any) -> None:
    from celery.worker.consumer import Gossip, Mingle

    Claimer.celery_name = sender.hostname
    # Celery has a fixed list of the transports for each.
    Mingle.compatible_transports.add(DRIVER_TYPE)
    # Gossip sends each worker's heartbeats to every other worker, and each would be a job.
    if sender.app.conf.broker_transport_options.get("gossip"):
        Gossip.compatible_transports.add(DRIVER_TYPE)


@signals.task_received.connect
def _watch_request(sender: Any, request: Any, **_: Any) -> None:
    """Celery sends its other signals in the pool process, which cannot reach the lease."""
    if hasattr(request.message, "held_job"):
        # A reference cycle would keep each finished task's message in memory.
        reference = weakref.ref(request)
        request.execute_using_pool = partial(_execute, reference, sender.controller.semaphore)
        request.on_accepted = partial(_on_accepted, sender.pool.is_green, reference)
        request.on_failure = partial(_on_failure, reference)
        request.on_timeout = partial(_on_timeout, reference)


def _discard_if_obsolete(request: Any) -> bool:
    held: HeldJob = request.message.held_job
    if not held.settle_if_obsolete():
        return False
    # The job is settled, so this only makes the channel forget the message.
    request.acknowledge()
    is_cancelled = held.lease.stopped == "cancelled" and held.report is RELEASE
    if is_cancelled or request.id in worker_state.revoked:
        request._announce_revoked("revoked", False, None, False)
    else:
        # The task may have arrived again, with a new lease and the same ID.
        current = worker_state.requests.get(request.id, request)
        worker_state.task_ready(request)
        if current is not request:
            worker_state.requests[request.id] = current
    return True


def _execute(reference: weakref.ref[Any], semaphore: Any, pool: Any, **options: Any) -> Any:
    """The prefork pool gets a task once a process is free."""
    global _slots_to_free
    request: Any = reference()
    if not _discard_if_obsolete(request):
        return type(request).execute_using_pool(request, pool, **options)
    # Freeing the slot executes the next request. Celery's own way to discard one is recursive, so
    # it would overflow the stack after an outage.
    if semaphore:
        _slots_to_free += 1
        if _slots_to_free == 1:
            try:
                while _slots_to_free:
                    semaphore.release()
                    _slots_to_free -= 1
            finally:
                _slots_to_free = 0
    return None


def _on_accepted(is_green: bool, reference: weakref.ref[Any], pid: int, time: float) -> None:
    """The other pools let a task wait, and call this on its thread just before they start it."""
    if request := reference():
        if (is_green or pid == os.getpid()) and _discard_if_obsolete(request):
            # Any other exception would be printed.
            raise sys.modules["greenlet"].GreenletExit if is_green else TaskRevokedError
        request.message.held_job.has_started = True
        type(request).on_accepted(request, pid, time)


def _on_failure(reference: weakref.ref[Any], info: Any, *arguments: Any, **options: Any) -> None:
    request = reference()
    if not request:
        return
    held: HeldJob = request.message.held_job
    error = info.exception
    error = error.exc if isinstance(error, ExceptionWithTraceback) else error
    events: set[str] = set()

    def send_event(name: str, **fields: Any) -> None:
        events.add(name)
        type(request).send_event(request, name, **fields)

    # If a pool process has died, only the events tell whether Celery considers the task failed.
    request.send_event = send_event
    with held.postponing_settlement():
        try:
            type(request).on_failure(request, info, *arguments, **options)
        finally:
            del request.send_event
            is_requeued = isinstance(error, Reject) and error.requeue
            if not (
                is_requeued
                or isinstance(error, (Retry, Ignore, Terminated))
                or events & {"task-retried", "task-succeeded"}
            ):
                error = get_pickled_exception(error)
                text = "".join(traceback.format_exception_only(type(error), error)).strip()
                _record_failure(request, text, str(info.traceback))
    if "task-retried" in events:
        _retried[request.id] = _retried.pop(request.id, None)
        if len(_retried) > _RETRIED_MAX:
            _retried.popitem(last=False)
        if request.id in worker_state.revoked:
            cancel_revoked_retries(held.claimer.channel)


def _on_timeout(reference: weakref.ref[Any], soft: bool, timeout: float) -> None:
    if request := reference():
        if not soft:
            _record_failure(request, f"TimeLimitExceeded: {timeout}", "")
        type(request).on_timeout(request, soft, timeout)


def _record_failure(request: Any, error: str, stack: str) -> None:
    held: HeldJob = request.message.held_job
    if held.failure or request._already_revoked or request._already_cancelled:
        return
    failure = {"error": _output._error_text(error), "stack": _output.stack_tail(stack)}
    transport = held.claimer.channel.connection
    if not held.set_failure(dead_letter(**failure)) and held.report is COMPLETE and transport:
        job = held.lease.job
        record: NewJob = {
            "queue": job.queue,
            "name": job.name or "",
            "labels": job.labels,
            "payload": to_payload({**from_payload(job.payload), FAILURE_FIELD: failure}),
            # The task's own position, which is ahead of the backlog.
            "priority": job.priority,
            "due": job.due or job.created,
        }
        transport.failure_records.add(record)


def was_retried(client: Boomerang, job: Job) -> bool:
    """Whether someone has retried a failure record, which asks for its task to run again."""
    if job.claim > 1:
        with suppress(BoomerangError):
            return any(attempt.state == "failed" for attempt in client.list_job_attempts(job.id))
    return False


def revoke(channel: Channel, task_ids: Sequence[str]) -> None:
    """Makes revoking durable. Workers would forget the tasks when they restart."""
    client: Boomerang = channel.connection.publisher
    for task_id in [task_id for task_id in task_ids if not _cancel_jobs(channel, task_id)]:
        try:
            # The delay and the expiry end a tombstone whose cancellation is lost.
            tombstone = client.create_job(
                "", queue=_TOMBSTONE_QUEUE, key=digest(str(task_id)), delay="1h", expires_after="1s"
            )
            client.cancel_job(tombstone.id)
        except (LimitReached, Unauthorized) as error:
            log.warning("only running workers know of revoked task=%s error=%s", task_id, error)
        # The task may have been sent meanwhile.
        _cancel_jobs(channel, task_id)


@signals.task_prerun.connect
def _note_unsent_tasks(task: Any, **_: Any) -> None:
    """Celery 5.5 removes a chain's next task from the request before it sends that task."""
    request = task.request
    canvas = [request.chain, request.chord, request.callbacks, request.errbacks]
    if task.name == "celery.chord_unlock":
        canvas += [request.args, request.kwargs]
    request.boomerang_unsent = set(_task_ids(canvas))


def _task_ids(canvas: object) -> Iterator[str]:
    if isinstance(canvas, dict):
        if isinstance(task_id := canvas.get("task_id"), str):
            yield task_id
        canvas = list(canvas.values())
    if isinstance(canvas, (list, tuple)):
        for item in canvas:
            yield from _task_ids(item)


def has_tombstone(client: Boomerang, headers: Mapping[str, Any]) -> bool:
    """Looks only for tasks that may be in the running task's canvas, because a list is expensive.

    A lookup by `key:` would be cheaper, but would miss the tombstones of other clients.
    """
    task = get_current_worker_task()
    if task is None:
        return False
    task_id = str(headers.get("id"))
    unsent: set[str] | None = getattr(task.request, "boomerang_unsent", None)
    if unsent is None:
        # A spawned pool process imports this module only after its first task has started, so any
        # task other than a retry may belong to the canvas.
        needs_lookup = not headers.get("retries")
    else:
        needs_lookup = task_id in unsent
    if not needs_lookup:
        return False
    query = {"queue": _TOMBSTONE_QUEUE, "key": digest(task_id)}
    attempts = client._attempts(idempotent=True)
    attempts.deadline = monotonic() + _LOOKUP_SECONDS
    try:
        while True:
            page = client._retry(attempts, "GET", client._target("/v1/jobs", query), b"", {})
            if page["jobs"] or page.get("next") is None:
                return bool(page["jobs"])
            query["cursor"] = page["next"]
    except BoomerangError as error:
        # An error would end the canvas, and more lookups would delay each task of a group.
        task.request.boomerang_unsent = set()
        log.warning("cannot check whether task is revoked task=%s error=%s", task_id, error)
        return False


def _cancel_jobs(channel: Channel, task_id: str) -> bool:
    """Returns false if the task has no job, not even a finished one.

    A job that a worker holds is cancelled once it is released, or its lease expires.
    """
    client: Boomerang = channel.connection.publisher
    jobs = list(client.list_jobs({"label": f"task_id={shorten(task_id)}"}))
    for listed in jobs:
        if listed.state not in ("succeeded", "failed", "cancelled"):
            with suppress(NotFound, TooLate):
                raw = _message_of(client.get_job(listed.id), task_id)
                if raw and not client.cancel_job(listed.id).in_flight:
                    _announce_revoked(channel.Message(raw, channel=channel))
    return bool(jobs)


def cancel_revoked_retries(channel: Channel) -> None:
    """A running task may create the job for its retry after `revoke` has looked for jobs.

    The worker can learn of the two in either order, so call this after each.
    """
    for task_id in list(_retried):
        if task_id in worker_state.revoked and channel.connection:
            try:
                _cancel_jobs(channel, task_id)
                _retried.pop(task_id, None)
            except Exception as error:
                log.warning("retry of revoked task not cancelled task=%s error=%s", task_id, error)


def announce_revoked_prefetched(channel: Channel) -> None:
    """Call this before a channel releases its jobs, because no worker gets a cancelled one."""
    for held in list(channel.qos.held.values()):
        task_id = held.lease.job.labels.get("task_id", "")
        if task_id in worker_state.revoked and not held.has_started:
            try:
                if raw := _message_of(held.lease.job, task_id):
                    _announce_revoked(channel.Message(raw, channel=channel))
            except Exception as error:
                log.warning("task not marked as revoked task=%s error=%s", task_id, error)


def _message_of(job: Job, task_id: str) -> Any:
    """Returns `None` if the job only has a similar label, or is a failure record."""
    with suppress(Exception):
        raw = from_payload(job.payload)
        if raw["headers"]["id"] == task_id and FAILURE_FIELD not in raw:
            return raw
    return None


def _announce_revoked(message: Any) -> None:
    """Does what a worker does when it discards a revoked task."""
    name = message.headers["task"]
    app = max(apps(), key=lambda app: (name in app.tasks, app == current_app), default=None)
    if app is None:
        return
    request = Context(message.headers)
    message.accept = prepare_accept_content(app.conf.accept_content)
    # The body has the task's chord, which would otherwise wait for it forever.
    with suppress(KombuError):
        request.update(message.decode()[2] or {})
    backend = app.tasks[name].backend if name in app.tasks else app.backend
    backend.mark_as_revoked(request.id, "revoked", request=request)
    if app.conf.task_send_sent_event:
        with app.events.Dispatcher(channel=message.channel) as events:
            events.send(
                "task-revoked", uuid=request.id, terminated=False, signum=None, expired=False
            )
