"""kombu's connection and channel."""

from __future__ import annotations

import atexit
import math
import os
import re
import ssl
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from time import monotonic
from typing import Any

from amqp import RecoverableConnectionError
from celery._state import get_current_worker_task
from celery.worker import state as worker_state
from kombu import serialization
from kombu.exceptions import KombuError
from kombu.transport import base, virtual
from kombu.utils.functional import maybe_list
from kombu.utils.url import url_to_parts

from .._client import Boomerang
from .._requests import random_key, resource_path
from .._retries import RETRYABLE, Attempts, log
from .._worker import _JOBS_PER_REQUEST
from ..errors import BoomerangError, NotFound
from ..models import NewJob
from . import _tasks
from ._broadcast import CONTROL_SUFFIX, Listener, Sender
from ._claims import COMPLETE, Claimer, HeldJob, QoS, dead_letter
from ._mailboxes import Inbox, Outbox
from ._messages import digest, from_payload, future_eta, job_queue, shorten, to_payload

_CLIENT_OPTIONS = ("timeout", "attempt_timeout", "hedge_delay", "proxy")
_KEY_PROPERTY = "boomerang_idempotency_key"
# Outlasts a leader's failover. After that, Celery's retry policy decides.
_PUBLISH_TIMEOUT = "5s"
# Outlasts a node's restart. If a task cannot publish its retry or its successor, Celery drops that.
_TASK_PUBLISH_SECONDS = 60.0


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


class _Publisher(Boomerang):
    """The client for calls that an application may be making in a web request."""

    def _attempts(self, **options: Any) -> Attempts:
        attempts = super()._attempts(**options)
        if get_current_worker_task():
            attempts.deadline = max(attempts.deadline, monotonic() + _TASK_PUBLISH_SECONDS)
        else:
            attempts.waits_for_restart = False
        return attempts


class Channel(virtual.Channel):
    QoS = QoS

    reverse_priorities = False
    """Transport option: run priority 0 first, as Redis does."""
    from_transport_options = (*virtual.Channel.from_transport_options, "reverse_priorities")

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._pid = os.getpid()
        self._claimers: list[Claimer] = []
        # Claims for the current consumers. It is replaced when their queues change.
        self._claimer: Claimer | None = None
        # Hold the messages of `basic_get`, by queue.
        self._getters: dict[str, Claimer] = {}
        self._no_ack: dict[str, bool] = {}
        # By consumer tag.
        self._listeners: dict[str, list[Listener]] = {}
        self._knows_task_queues = False

    def prepare_message(self, *arguments: Any, **options: Any) -> Any:
        message = super().prepare_message(*arguments, **options)
        # kombu passes the same properties when it repeats a publish after a connection error, so
        # the key stays the same. The task ID would not do, because `Task.retry` reuses it.
        message["properties"].setdefault(_KEY_PROPERTY, random_key())
        return message

    def encode_body(self, body: Any, encoding: str | None = None) -> Any:
        """Leaves text as it is, so that it is readable in the panel."""
        return (body, "utf-8") if isinstance(body, str) else super().encode_body(body, encoding)

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **options: Any) -> None:
        # If kombu reconnects while it declares the queue, it still publishes on the old channel.
        if self.closed:
            raise RecoverableConnectionError("the channel is closed")
        is_task = "task" in message["headers"]
        if exchange and is_task:
            self._declare_task_queues()
        self._inplace_augment_message(message, exchange, routing_key)
        queues = [queue for queue in self._lookup(exchange, routing_key) if queue]
        if exchange in self.connection.event_exchanges:
            self.connection.events.add(message)
        elif self.typeof(exchange).type == "fanout":
            self._broadcast(exchange, message)
        elif exchange and exchange.endswith(CONTROL_SUFFIX) and not is_task:
            self._send_to(exchange, message, [digest(f"{routing_key}.{exchange}")])
        elif is_task and not queues:
            raise LookupError(
                f"no queue is bound to exchange {exchange!r} with routing key "
                f"{routing_key!r}: add one to task_queues"
            )
        for queue in queues:
            self._put(queue, message)

    def _broadcast(self, exchange: str, message: Any) -> None:
        command = self._command(message) if exchange.endswith(CONTROL_SUFFIX) else {}
        # Workers ignore the commands for others. If each has a liveness probe, those are most.
        wanted = {digest(f"{name}.{exchange}") for name in command.get("destination") or ()}
        addresses = [
            subscriber.address
            for subscriber in self.connection.sender.subscribers(exchange)
            if not wanted or subscriber.queue_digest in wanted
        ]
        self._send_to(exchange, message, addresses)
        if command.get("method") in ("revoke", "terminate") and not wanted:
            _tasks.revoke(self, maybe_list(command["arguments"].get("task_id")) or ())

    def _command(self, message: Any) -> Any:
        with suppress(KombuError):
            body = self.decode_body(message["body"], message["properties"]["body_encoding"])
            # This process has just serialized the message, so any serializer is safe.
            return serialization.loads(
                body, message["content-type"], message["content-encoding"], force=True
            )
        return {}

    def _send_to(self, exchange: str, message: Any, addresses: Sequence[str]) -> None:
        key = message["properties"][_KEY_PROPERTY]
        self.connection.sender.send(exchange, key, {address: [message] for address in addresses})

    def _declare_task_queues(self) -> None:
        """Boomerang stores no bindings, so a producer takes them from Celery's `task_queues`."""
        if not self._knows_task_queues:
            for app in _tasks.apps():
                for queue in list(app.amqp.queues.values()):
                    queue(self).declare()
            self._knows_task_queues = True

    def _put(self, queue: str, message: Any, **_: Any) -> None:
        headers = message["headers"]
        properties = dict(message["properties"])
        job: dict[str, Any] = {
            "queue": job_queue(queue),
            "idempotency_key": properties.pop(_KEY_PROPERTY),
            "priority": self._get_message_priority(message, self.reverse_priorities) or None,
        }
        if "task" in headers:
            job.update(
                name=shorten(headers["task"]),
                labels={"task_id": shorten(headers.get("id"))},
                due=future_eta(headers),
            )
            if _tasks.has_tombstone(self.connection.publisher, headers):
                message = {**message, _tasks.REVOKED_FIELD: True}
                job["due"] = None
        self.connection.publisher.create_job(
            to_payload({**message, "properties": properties}), **job
        )

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _new_queue(
        self,
        queue: str,
        auto_delete: bool = False,
        exclusive: bool = False,
        arguments: Any = None,
        **_: Any,
    ) -> None:
        """The first job creates the queue."""
        may_listen = queue.endswith(CONTROL_SUFFIX) or queue.startswith(
            self.connection.event_prefixes
        )
        if auto_delete and "x-expires" in (arguments or {}) and not may_listen:
            raise NotImplementedError(
                f"queue {queue!r}: Boomerang has no temporary queues, "
                "so the rpc:// result backend is unavailable; use another one"
            )
        if auto_delete or exclusive:
            self.connection.short_lived_queues.add(queue)

    def queue_bind(
        self, queue: str, exchange: Any = None, routing_key: str = "", *rest: Any, **options: Any
    ) -> None:
        if self._is_subscription(queue, exchange or ""):
            pattern = {"fanout": "#", "topic": routing_key}.get(self.typeof(exchange).type)
            self.connection.subscriptions.setdefault(queue, set()).add((exchange, pattern))
        else:
            super().queue_bind(queue, exchange, routing_key, *rest, **options)

    def _is_subscription(self, queue: str, exchange: str) -> bool:
        """The queue's name alone does not tell, because a task queue can have any."""
        transport = self.connection
        if exchange in transport.event_exchanges:
            return queue.startswith(transport.event_prefixes)
        is_control = exchange.endswith(CONTROL_SUFFIX) and queue.endswith(f".{exchange}")
        if self.typeof(exchange).type == "fanout":
            return is_control or queue in transport.short_lived_queues
        return is_control and exchange.startswith("reply.")

    def queue_delete(self, queue: str, *arguments: Any, **options: Any) -> None:
        self.connection.short_lived_queues.discard(queue)
        if self.connection.subscriptions.pop(queue, None) is None:
            super().queue_delete(queue, *arguments, **options)

    def _size(self, queue: str) -> int:
        if queue not in self.connection.subscriptions:
            with suppress(NotFound):
                return int(self.connection.publisher.get_queue(job_queue(queue)).counts.due)
        return 0

    def _purge(self, queue: str) -> int:
        purged = 0
        response = {"more": True}
        with suppress(NotFound):
            while response["more"]:
                response = self.connection.boomerang._request(
                    "POST", resource_path("queues", job_queue(queue), "/purge")
                )
                purged += response["purged"]
        return purged

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if queue not in self._getters:
            self._getters[queue] = self._start_claimer([queue], 0)
        while held := self._getters[queue].claim_one():
            if not held.settle_if_obsolete() and (message := self._accept(held, no_ack)):
                return message
        return None

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any
    ) -> None:
        if queue in self.connection.subscriptions:
            self._listen(queue, callback, consumer_tag)
            return
        super().basic_consume(queue, no_ack, callback, consumer_tag, **options)
        self.connection._callbacks[queue] = callback
        self._no_ack[queue] = no_ack
        self._retire_claimer()

    def _listen(self, queue: str, callback: Any, consumer_tag: str) -> None:
        transport = self.connection

        def receive(raw: Any) -> None:
            callback(self.Message(raw, channel=self))
            if queue.endswith(CONTROL_SUFFIX):
                _tasks.cancel_revoked_retries(self)

        for exchange, routing_key in transport.subscriptions[queue]:
            listener = Listener(
                transport.publisher,
                transport.inbox,
                receive,
                queue=queue,
                exchange=exchange,
                routing_key=routing_key,
            )
            self._listeners.setdefault(consumer_tag, []).append(listener)

    def stop_listening(self) -> None:
        for consumer_tag in list(self._listeners):
            self.basic_cancel(consumer_tag)

    def basic_cancel(self, consumer_tag: str) -> None:
        for listener in self._listeners.pop(consumer_tag, ()):
            # The registration of a forked process's listener belongs to its parent.
            if self._pid == os.getpid():
                listener.close()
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

    def _start_claimer(self, queues: Sequence[str], prefetch: int) -> Claimer:
        self._claimers = [claimer for claimer in self._claimers if not claimer._lifecycle.ended]
        self._claimers.append(Claimer(self, queues, prefetch))
        return self._claimers[-1]

    def _retire_claimer(self) -> None:
        if self._claimer:
            self._claimer.retire()
            self._claimer = None

    def deliver(self, held: HeldJob) -> bool:
        message = self._accept(held, self._no_ack[held.queue])
        if message:
            self.connection._callbacks[held.queue](message)
        return bool(message)

    def _accept(self, held: HeldJob, no_ack: bool) -> Any:
        """Returns the job's message, or `None` if the job has become a dead letter instead."""
        job = held.lease.job
        # A connection can claim a job again while Celery still has the message of a lost lease.
        delivery_tag = f"{job.id}/{held.lease.token}"
        try:
            raw = from_payload(job.payload)
            failure = raw.pop(_tasks.FAILURE_FIELD, None)
            if failure and not _tasks.was_retried(self.connection.publisher, job):
                held.set_failure(dead_letter(**failure))
                held.settle(COMPLETE)
                return None
            if raw.pop(_tasks.REVOKED_FIELD, False):
                worker_state.revoked.add(raw["headers"]["id"])
            raw["properties"]["delivery_tag"] = delivery_tag
            raw["properties"]["delivery_info"]["redelivered"] = job.claim > 1
            message = self.Message(raw, channel=self)
        except Exception:
            # The exception is not logged, because it can contain the whole payload.
            held.settle(
                dead_letter(
                    "the payload is not a kombu message: submit other jobs to another queue"
                )
            )
            return None
        message.held_job = held
        self.qos.held[delivery_tag] = held
        if no_ack:
            self.qos.ack(delivery_tag)
        return message

    def close(self) -> None:
        self.stop_listening()
        # A forked process has neither the threads nor the leases.
        if self._pid != os.getpid():
            self._claimers, self._claimer = [], None
        if self._claimers and not self.closed:
            _tasks.announce_revoked_prefetched(self)
        for claimer in self._claimers:
            claimer.release_all()
        for claimer in self._claimers:
            claimer.thread.join()
        super().close()


class Transport(virtual.Transport):
    Channel = Channel

    default_port = 9974
    driver_type = _tasks.DRIVER_TYPE
    driver_name = "boomerang-sdk"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*virtual.Transport.connection_errors, *RETRYABLE)
    # Without this, kombu repeats a publish at most once, whatever the retry policy says.
    recoverable_connection_errors = connection_errors

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.inbox = Inbox()
        self.events = Outbox("events", self._send_events)
        self.failure_records = Outbox("task failures", self._send_failure_records)
        self.short_lived_queues: set[str] = set()
        """The queues that are declared to end with their consumers."""
        self.subscriptions: dict[str, set[tuple[str, str | None]]] = {}
        """The exchanges and routing keys of the queues that listen to broadcasts."""
        self._hub: Any = None
        self._pid = os.getpid()

    @cached_property
    def event_exchanges(self) -> set[str]:
        return {"celeryev", *(app.conf.event_exchange for app in _tasks.apps())}

    @cached_property
    def event_prefixes(self) -> tuple[str, ...]:
        return ("celeryev.", *(f"{app.conf.event_queue_prefix}." for app in _tasks.apps()))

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
        options: dict[str, Any] = {
            "client": settings.userid,
            "password": settings.password if settings.userid else None,
            "key": None if settings.userid else settings.password,
            "namespace": settings.virtual_host.strip("/") or None,
            "ssl_context": _ssl_context(settings.ssl) if settings.ssl else None,
            **{
                name: value
                for name, value in settings.transport_options.items()
                if name in _CLIENT_OPTIONS
            },
        }
        self.boomerang = Boomerang(list(by_url), **options)
        self.publisher = _Publisher(list(by_url), **{"timeout": _PUBLISH_TIMEOUT, **options})
        self.sender = Sender(self.publisher)
        timeout = None if get_current_worker_task() else settings.connect_timeout or math.inf
        self.publisher._request("GET", "/v1/session", single_attempt_timeout=timeout)
        self.boomerang._nodes = self.publisher._nodes
        # Celery logs this address as the one that it is connected to.
        settings.hostname, settings.port = by_url[self.publisher._nodes.url]
        _connected.add(self)
        return super().establish_connection()

    def _node_url(self, host: str, port: int | None) -> str:
        scheme = "https" if self.client.ssl else "http"
        return f"{scheme}://{f'[{host}]' if ':' in host else host}:{port or self.default_port}"

    def close_connection(self, connection: Any) -> None:
        # A forked process shares the epoll instance with its parent.
        if self._hub and self._pid == os.getpid():
            self.unregister_from_event_loop(connection, self._hub)
        _connected.discard(self)
        self.finish()
        super().close_connection(connection)
        self.inbox.close()
        self.boomerang.close()
        self.publisher.close()

    def finish(self) -> None:
        """Flushes events and failures, and deregisters listeners so they are not marked dead."""
        self.events.flush()
        self.failure_records.flush()
        for channel in self.channels:
            channel.stop_listening()

    def _send_events(self, messages: list[Any]) -> None:
        topic = virtual.exchange.TopicExchange(None)
        by_exchange: dict[str, list[tuple[str, Any]]] = {}
        for message in messages:
            route = message["properties"]["delivery_info"]
            by_exchange.setdefault(route["exchange"], []).append((route["routing_key"], message))
        for exchange, routed in by_exchange.items():
            batches = {
                subscriber.address: [event for key, event in routed if re.match(pattern, key)]
                for subscriber in self.sender.recent_subscribers(exchange)
                for pattern in [topic.key_to_pattern(subscriber.routing_key)]
            }
            self.sender.send(exchange, random_key(), batches)

    def _send_failure_records(self, records: list[NewJob]) -> None:
        for result in self.boomerang.create_jobs(records):
            if isinstance(result, BoomerangError):
                log.warning("task failure not recorded: %s", result.detail)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        deadline = math.inf if timeout is None else monotonic() + timeout
        self._start_claiming()
        while count := self.inbox.wait(deadline):
            if sum(self._deliver_next() for _ in range(count)):
                return
        raise TimeoutError()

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
        delivery = self.inbox.take()
        return delivery is not None and delivery.deliver()


_connected: weakref.WeakSet[Transport] = weakref.WeakSet()


@atexit.register
def _finish_all() -> None:
    """Flower and most producers never close their connections."""
    for transport in list(_connected):
        transport.finish()
