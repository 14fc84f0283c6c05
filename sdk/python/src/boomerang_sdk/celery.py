"""A kombu transport that makes Boomerang the broker of a Celery application.

    broker_url = "boomerang://:API_KEY@localhost:9974/NAMESPACE"

A kombu queue is a job queue, a message is a job, and an unacknowledged message is a lease. The
SDK's worker claims jobs, extends their leases and sends acknowledgements on background threads.
The messages reach Celery through an inbox, which Celery's own thread empties.

A connection that only publishes has no threads. Celery's pool processes only publish, and the
client opens new sockets after a fork.
"""

from __future__ import annotations

import math
import os
import secrets
import socket
import ssl
from collections import deque
from contextlib import suppress
from datetime import datetime, timezone
from time import monotonic, sleep
from typing import Any, Mapping, NamedTuple, Optional, Sequence, Union

from celery._state import _get_active_apps
from celery.exceptions import WorkerShutdown
from kombu.transport import base, virtual
from kombu.utils import json
from kombu.utils.url import url_to_parts

from . import _kombu, _output  # noqa: F401
from ._client import Boomerang
from ._concurrency import Background, Monitor
from ._lease import Lease
from ._requests import random_key, resource_path
from ._retries import RETRYABLE, Claim, log
from ._worker import _JOBS_PER_REQUEST, _RELEASE_TIMEOUT, Worker
from .errors import NotFound

__all__ = ["Transport"]

_CLIENT_OPTIONS = ("timeout", "attempt_timeout", "hedge_delay", "proxy")
_KEY_PROPERTY = "boomerang_idempotency_key"
# The node's limit on a job's name and on a label's value.
_NAME_BYTES_MAX = 128
# Lets a steady stream of tasks share their claims and acknowledgements, each of which is a disk
# sync.
_POLL_PAUSE_SECONDS = 0.02

_COMPLETE: _output.Report = ("complete", {})
# Unlike a failure or an expired lease, a release uses no attempt.
_RELEASE: _output.Report = ("release", {})


def _dead_letter(error: str) -> _output.Report:
    return "fail", {"error": error, "retryable": False}


def _shorten(name: object) -> str:
    return str(name).encode()[:_NAME_BYTES_MAX].decode(errors="ignore")


def _future_eta(headers: Mapping[str, Any]) -> Optional[datetime]:
    """Returns `None` for an `eta` in the past, which would put the job ahead of the whole queue."""
    try:
        eta = datetime.fromisoformat(headers["eta"].replace("Z", "+00:00"))
    except (KeyError, AttributeError, ValueError):
        return None
    # Celery's worker also reads a time without a zone as UTC.
    eta = eta if eta.tzinfo else eta.replace(tzinfo=timezone.utc)
    return eta if eta > datetime.now(timezone.utc) else None


def _ssl_context(setting: object) -> ssl.SSLContext:
    """setting: `broker_use_ssl`, or the URL's `ssl` or `ssl_*` parameters."""
    files = (
        {name.removeprefix("ssl_"): value for name, value in setting.items()}
        if isinstance(setting, Mapping)
        else {}
    )
    skips_verification = files.pop("cert_reqs", ssl.CERT_REQUIRED) != ssl.CERT_REQUIRED
    if skips_verification or files.keys() - {"ca_certs", "certfile", "keyfile"}:
        raise ValueError(
            "broker_use_ssl: Boomerang always verifies the server, "
            "so set only ca_certs, certfile and keyfile"
        )
    context = ssl.create_default_context(cafile=files.get("ca_certs"))
    if "certfile" in files:
        context.load_cert_chain(files["certfile"], files.get("keyfile"))
    return context


class _HeldJob(NamedTuple):
    """A claimed job, until `settle` reports its outcome."""

    claimer: _Claimer
    lease: Lease

    def settle(self, report: _output.Report) -> None:
        self.claimer.settle(self.lease, report)

    def is_deliverable(self) -> bool:
        """False if the job was cancelled, its lease is over, or the consumers have changed."""
        self.lease._stop_if_due()
        return not self.lease.stopped and not self.claimer._lifecycle.stopping


class _Inbox:
    """Passes claimed jobs and fatal errors from the background threads to Celery's thread."""

    def __init__(self) -> None:
        self._state = Monitor()
        self._items: deque[Union[_HeldJob, BaseException]] = deque()
        # For an event loop: the first socket is readable exactly while there are items.
        self._sockets: Sequence[socket.socket] = ()

    def selectable(self) -> socket.socket:
        with self._state.lock:
            if not self._sockets:
                self._sockets = socket.socketpair()
                if self._items:
                    self._sockets[1].send(b"!")
            return self._sockets[0]

    def put(self, items: Sequence[Union[_HeldJob, BaseException]]) -> None:
        with self._state:
            if self._sockets and items and not self._items:
                self._sockets[1].send(b"!")
            self._items.extend(items)

    def wait(self, deadline: float) -> int:
        """Returns the number of items, which is 0 if the deadline has passed."""
        self._state.until(lambda: self._items, deadline)
        return len(self._items)

    def take(self) -> Optional[_HeldJob]:
        with self._state.lock:
            if not self._items:
                return None
            item = self._items.popleft()
            if self._sockets and not self._items:
                self._sockets[0].recv(1)
        if isinstance(item, BaseException):
            raise item
        return item

    def close(self) -> None:
        for end in self._sockets:
            end.close()
        self._sockets = ()


class _Claimer(Worker):
    """A worker that holds each job until `settle`, instead of running a handler for it."""

    def __init__(self, channel: Channel, queues: Sequence[str], prefetch: int) -> None:
        """prefetch: the number of jobs to hold. With 0, only `claim_one` claims any."""
        worker_id = f"celery-{secrets.token_hex(6)}"
        super().__init__(
            channel.connection.boomerang, {}, queues=queues, concurrency=prefetch or 1, id=worker_id
        )
        self.channel = channel
        self._slots.resize(prefetch)
        self._inbox: _Inbox = channel.connection.inbox if prefetch else _Inbox()
        self._unsettled: set[Lease] = set()
        self._retired = False
        self.thread = Background(self._run_until_stopped)

    def set_prefetch(self, prefetch: int) -> None:
        self._slots.resize(prefetch)

    def claim_one(self) -> Optional[_HeldJob]:
        # Wait until the settled jobs are reported, so that a requeued message is available again.
        self._slots.until(
            lambda: len(self._slots.leases) == len(self._unsettled), monotonic() + _RELEASE_TIMEOUT
        )
        sent_at = monotonic()
        with suppress(NotFound):
            path = resource_path("queues", self._queues[0], "/poll")
            response = self._client._request("POST", path, {"worker_id": self.id}, claim=Claim())
            self._start_jobs(None, response["leases"], sent_at)
        return self._inbox.take()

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
                self.settle(lease, _RELEASE)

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
        sleep(_POLL_PAUSE_SECONDS)

    def _new_claim(self) -> Optional[dict[str, Any]]:
        # A claim prefers its first queue, but Celery serves its queues in turn.
        self._queues = self._queues[1:] + self._queues[:1]
        return super()._new_claim()

    def _dispatch(self, leases: list[Lease]) -> None:
        with self._lifecycle.lock:
            self._unsettled.update(leases)
            for lease in leases:
                if self._lifecycle.stopping or lease.stopped:
                    self.settle(lease, _RELEASE)
            if claims := [_HeldJob(self, lease) for lease in leases if lease in self._unsettled]:
                self._inbox.put(claims)


class _QoS(virtual.QoS):
    """Turns acknowledgements into the outcomes of attempts."""

    def __init__(self, channel: Channel) -> None:
        super().__init__(channel)
        self.claims: dict[str, _HeldJob] = {}
        """The unacknowledged messages, by delivery tag."""

    def append(self, message: Any, delivery_tag: str) -> None:
        """Does nothing. The message stays in its queue, so restoring it needs no copy."""

    def ack(self, delivery_tag: str) -> None:
        self._settle(delivery_tag, _COMPLETE)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self._settle(
            delivery_tag,
            _RELEASE
            if requeue
            else _dead_letter("rejected by the consumer, whose log has the reason"),
        )

    def restore_unacked(self) -> list[Any]:
        for delivery_tag in list(self.claims):
            self._settle(delivery_tag, _RELEASE)
        return []

    def _settle(self, delivery_tag: str, report: _output.Report) -> None:
        if claim := self.claims.pop(delivery_tag, None):
            claim.settle(report)


class Channel(virtual.Channel):
    QoS = _QoS

    reverse_priorities = False
    """Transport option: run priority 0 first, as Redis does."""
    from_transport_options = (*virtual.Channel.from_transport_options, "reverse_priorities")

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._pid = os.getpid()
        self._claimers: list[_Claimer] = []
        # Claims for the current consumers. It is replaced when their queues change.
        self._claimer: Optional[_Claimer] = None
        # Hold the messages of `basic_get`, by queue.
        self._getters: dict[str, _Claimer] = {}
        self._no_ack: dict[str, bool] = {}
        self._knows_task_queues = False

    def prepare_message(self, *arguments: Any, **options: Any) -> Any:
        message = super().prepare_message(*arguments, **options)
        # kombu passes the same properties when it repeats a publish after a connection error, so
        # the key stays the same. The task ID would not do, because `Task.retry` reuses it.
        message["properties"].setdefault(_KEY_PROPERTY, random_key())
        return message

    def encode_body(self, body: Any, encoding: Optional[str] = None) -> Any:
        """Leaves text as it is, so that it is readable in the panel."""
        return (body, "utf-8") if isinstance(body, str) else super().encode_body(body, encoding)

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **options: Any) -> Any:
        if exchange and self.typeof(exchange).type == "fanout":
            raise NotImplementedError(
                f"exchange {exchange!r}: Boomerang does not broadcast, "
                "so revoke, remote control and Broadcast queues are unavailable; "
                "to cancel a task, cancel the job that has its ID in the label task_id"
            )
        if exchange and "task" in message["headers"]:
            self._declare_task_queues()
            if not self._lookup(exchange, routing_key):
                raise LookupError(
                    f"no queue is bound to exchange {exchange!r} with routing key "
                    f"{routing_key!r}: add one to task_queues"
                )
        return super().basic_publish(message, exchange, routing_key, **options)

    def _declare_task_queues(self) -> None:
        """Boomerang stores no bindings, so a producer takes them from Celery's `task_queues`."""
        if not self._knows_task_queues:
            for app in list(_get_active_apps()):
                if "boomerang://" in str(app.conf.broker_write_url):
                    for queue in list(app.amqp.queues.values()):
                        queue(self).declare()
            self._knows_task_queues = True

    def _put(self, queue: str, message: Any, **_: Any) -> None:
        headers = message["headers"]
        properties = dict(message["properties"])
        job: dict[str, Any] = {
            "queue": queue,
            "idempotency_key": properties.pop(_KEY_PROPERTY),
            "priority": self._get_message_priority(message, self.reverse_priorities) or None,
        }
        if "task" in headers:
            job.update(
                name=_shorten(headers["task"]),
                labels={"task_id": _shorten(headers.get("id"))},
                due=_future_eta(headers),
            )
        self.connection.boomerang.create_job(
            json.dumps({**message, "properties": properties}), **job
        )

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _new_queue(
        self, queue: str, auto_delete: bool = False, arguments: Any = None, **_: Any
    ) -> None:
        """The first job creates the queue."""
        if auto_delete and "x-expires" in (arguments or {}):
            raise NotImplementedError(
                f"queue {queue!r}: Boomerang has no temporary queues, "
                "so inspect, event monitors and the rpc:// result backend "
                "are unavailable; use Boomerang's panel, and another result backend"
            )

    def _size(self, queue: str) -> int:
        with suppress(NotFound):
            return int(self.connection.boomerang.get_queue(queue).counts.due)
        return 0

    def _purge(self, queue: str) -> int:
        purged = 0
        response = {"more": True}
        with suppress(NotFound):
            while response["more"]:
                response = self.connection.boomerang._request(
                    "POST", resource_path("queues", queue, "/purge")
                )
                purged += response["purged"]
        return purged

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if queue not in self._getters:
            self._getters[queue] = self._start_claimer([queue], 0)
        claim = self._getters[queue].claim_one()
        return claim and self._accept(claim, no_ack)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any
    ) -> None:
        super().basic_consume(queue, no_ack, callback, consumer_tag, **options)
        self.connection._callbacks[queue] = callback
        self._no_ack[queue] = no_ack
        self._retire_claimer()

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer_tag in self._consumers:
            super().basic_cancel(consumer_tag)
            self._retire_claimer()

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        if self._claimer:
            self._claimer.set_prefetch(self._prefetch)

    @property
    def _prefetch(self) -> int:
        return int(self.qos.prefetch_count or _JOBS_PER_REQUEST)

    def start_claiming(self) -> None:
        """`basic_consume` cannot do this, because Celery calls it once for each of its queues."""
        if self._active_queues and not self._claimer:
            self._claimer = self._start_claimer(
                list(dict.fromkeys(self._active_queues)), self._prefetch
            )

    def _start_claimer(self, queues: Sequence[str], prefetch: int) -> _Claimer:
        self._claimers = [claimer for claimer in self._claimers if not claimer._lifecycle.ended]
        self._claimers.append(_Claimer(self, queues, prefetch))
        return self._claimers[-1]

    def _retire_claimer(self) -> None:
        if self._claimer:
            self._claimer.retire()
            self._claimer = None

    def deliver(self, claim: _HeldJob) -> bool:
        """Calls the queue's consumer. Returns false if the job did not get that far."""
        if not claim.is_deliverable():
            claim.settle(_RELEASE)
            return False
        queue = claim.lease.job.queue
        message = self._accept(claim, self._no_ack[queue])
        if message:
            self.connection._callbacks[queue](message)
        return bool(message)

    def _accept(self, claim: _HeldJob, no_ack: bool) -> Any:
        """Returns the job's message, or `None` if the job has become a dead letter instead."""
        job = claim.lease.job
        # A connection can claim a job again while Celery still has the message of a lost lease.
        delivery_tag = f"{job.id}/{claim.lease.token}"
        try:
            raw = json.loads(job.payload)
            raw["properties"]["delivery_tag"] = delivery_tag
            raw["properties"]["delivery_info"]["redelivered"] = bool(
                job.last_attempt and job.last_attempt.claim > 1
            )
            message = self.Message(raw, channel=self)
        except Exception as error:
            # The error itself can contain the whole payload.
            log.warning(
                "job %s: the payload is not a kombu message: %s", job.id, type(error).__name__
            )
            claim.settle(
                _dead_letter(
                    "the payload is not a kombu message: submit other jobs to another queue"
                )
            )
            return None
        self.qos.claims[delivery_tag] = claim
        if no_ack:
            self.qos.ack(delivery_tag)
        return message

    def close(self) -> None:
        # A forked process has neither the threads nor the leases.
        if self._pid != os.getpid():
            self._claimers, self._claimer = [], None
        for claimer in self._claimers:
            claimer.release_all()
        for claimer in self._claimers:
            claimer.thread.join()
        super().close()


class Transport(virtual.Transport):
    Channel = Channel

    default_port = 9974
    driver_type = "boomerang"
    driver_name = "boomerang-sdk"
    # Celery's worker turns off remote control, because `exchange_type` lacks `fanout`.
    implements = virtual.Transport.implements.extend(asynchronous=True)
    connection_errors = (*virtual.Transport.connection_errors, *RETRYABLE)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.inbox = _Inbox()
        self._hub: Any = None
        self._pid = os.getpid()

    def establish_connection(self) -> Any:
        settings = self.client
        # kombu has chosen the first address. The client moves on to the others by itself.
        addresses = [
            (settings.hostname, settings.port),
            *((url.hostname, url.port) for url in map(url_to_parts, settings.alt)),
        ]
        by_url = {
            self._node_url(host or "localhost", port): (host, port) for host, port in addresses
        }
        self.boomerang = Boomerang(
            list(by_url),
            client=settings.userid,
            password=settings.password if settings.userid else None,
            key=None if settings.userid else settings.password,
            namespace=settings.virtual_host.strip("/") or None,
            ssl_context=_ssl_context(settings.ssl) if settings.ssl else None,
            **{
                name: value
                for name, value in settings.transport_options.items()
                if name in _CLIENT_OPTIONS
            },
        )
        self.boomerang._request(
            "GET", "/v1/session", single_attempt_timeout=settings.connect_timeout or math.inf
        )
        # Celery logs this address as the one that it is connected to.
        settings.hostname, settings.port = by_url[self.boomerang._nodes.url]
        return super().establish_connection()

    def _node_url(self, host: str, port: Optional[int]) -> str:
        scheme = "https" if self.client.ssl else "http"
        return f"{scheme}://{f'[{host}]' if ':' in host else host}:{port or self.default_port}"

    def close_connection(self, connection: Any) -> None:
        # A forked process shares the epoll instance with its parent.
        if self._hub and self._pid == os.getpid():
            self.unregister_from_event_loop(connection, self._hub)
        super().close_connection(connection)
        self.inbox.close()
        self.boomerang.close()

    def drain_events(self, connection: Any, timeout: Optional[float] = None) -> None:
        deadline = math.inf if timeout is None else monotonic() + timeout
        self._start_claiming()
        while count := self.inbox.wait(deadline):
            if sum(self._deliver_next() for _ in range(count)):
                return
        raise socket.timeout()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = loop
        loop.on_tick.add(self._start_claiming)
        # One message per turn, so that the loop sends acknowledgements and notices a shutdown
        # between the tasks of the solo pool.
        loop.add_reader(self.inbox.selectable(), self._deliver_next)

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = None
        loop.on_tick.discard(self._start_claiming)
        loop.remove(self.inbox.selectable())

    def _start_claiming(self) -> None:
        for channel in self.channels:
            channel.start_claiming()

    def _deliver_next(self) -> bool:
        claim = self.inbox.take()
        return claim is not None and claim.claimer.channel.deliver(claim)
