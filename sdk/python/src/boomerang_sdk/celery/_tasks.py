"""Connects Celery's own concepts to jobs: a worker's name, a task's failure, and revoking.

A task that raises fails its job. But if it was acknowledged early, its job has already succeeded,
so the worker creates a second one, a *failure record*. That has the message and the error, and the
worker that claims it fails it without running the task.
"""

from __future__ import annotations

import traceback
import weakref
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Sequence

from billiard.einfo import ExceptionWithTraceback
from celery import current_app, signals
from celery._state import _get_active_apps
from celery.app.task import Context
from celery.exceptions import Ignore, Reject, Retry, Terminated
from celery.utils.serialization import get_pickled_exception
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content

from .. import _output
from .._client import Boomerang
from ..errors import BoomerangError, NotFound, TooLate
from ..models import Job, NewJob
from ._claims import Claimer, HeldJob, dead_letter
from ._messages import from_payload, shorten, to_payload

if TYPE_CHECKING:
    from ._transport import Channel

DRIVER_TYPE = "boomerang"
FAILURE_FIELD = "failure"
"""Makes a payload a failure record."""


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
def _watch_request(request: Any, **_: Any) -> None:
    """Celery sends `task_failure` in the pool process, which cannot reach the lease."""
    if hasattr(request.message, "held_job"):
        # A reference cycle would keep each finished task's message in memory.
        reference = weakref.ref(request)
        request.on_failure = partial(_on_failure, reference)
        request.on_timeout = partial(_on_timeout, reference)


def _on_failure(reference: weakref.ref[Any], info: Any, *arguments: Any, **options: Any) -> None:
    if request := reference():
        error = info.exception
        error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        is_requeued = isinstance(error, Reject) and error.requeue
        if not is_requeued and not isinstance(error, (Retry, Ignore, Terminated)):
            error = get_pickled_exception(error)
            text = "".join(traceback.format_exception_only(type(error), error)).strip()
            _record_failure(request, text, str(info.traceback))
        type(request).on_failure(request, info, *arguments, **options)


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
    if not held.set_failure(dead_letter(**failure)) and request.acknowledged and transport:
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
    if job.last_attempt and job.last_attempt.claim > 1:
        with suppress(BoomerangError):
            return any(attempt.state == "failed" for attempt in client.list_job_attempts(job.id))
    return False


def cancel_waiting(channel: Channel, task_ids: Sequence[str]) -> None:
    """Revokes the tasks that no worker has yet. Workers would forget them when they restart."""
    client: Boomerang = channel.connection.publisher
    for task_id in task_ids:
        for listed in client.list_jobs({"label": f"task_id={shorten(task_id)}", "finished": False}):
            with suppress(NotFound, TooLate):
                raw = listed.state != "running" and _message_of(client.get_job(listed.id), task_id)
                if raw and not client.cancel_job(listed.id).in_flight:
                    _announce_revoked(channel.Message(raw, channel=channel))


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
