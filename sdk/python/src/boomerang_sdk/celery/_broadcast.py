"""Sends a message to everyone who is listening, for remote control, events and `Broadcast` queues.

An exchange has one transient queue, which keeps finished jobs briefly and cancels expired ones. A
listener registers as a worker of that queue, with its address as a label. A sender lists those
workers, and creates one job for each that requires its label. The jobs expire, so little
accumulates for a listener that is gone or stuck. A message arrives at most once.

The address of a reply follows from its routing key, so a listener for replies does not register. A
liveness probe therefore leaves neither a queue nor a worker behind.
"""

from __future__ import annotations

import math
import secrets
import socket
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from time import monotonic
from typing import Any, NamedTuple

from kombu.utils import json

from .._client import Boomerang
from .._concurrency import Background
from .._requests import resource_path
from .._retries import LONG_POLL_SECONDS_MIN, RETRYABLE, Claim, backoff, log
from ..errors import BoomerangError
from ..models import NewJob
from ._mailboxes import Inbox
from ._messages import digest, job_queue, with_suffix

CONTROL_SUFFIX = ".pidbox"
"""Ends the names of the exchanges and queues for commands and for their replies."""

# Outlasts a failover, and is shorter than the minute after which a waiting job raises an alarm. The
# lease is as long, so a claimed job has expired by the time that it could be claimed again.
_EXPIRES_AFTER = "30s"
# A longer text is split into several jobs. A worker's reply can list 50,000 revoked tasks.
_PART_BYTES_MAX = 200_000
_INCOMPLETE_TEXTS_MAX = 64
_JOBS_PER_POLL = 32
# A listener claims nothing while its consumer is this far behind.
_INBOX_ITEMS_MAX = 1_000
_REGISTRATION_INTERVAL_SECONDS = 10.0
_LISTENERS_CACHE_SECONDS = 5.0

# A monitor that starts sends a command to all workers, which then look for it at once.
_command_received_at = -math.inf


def _queue_of(exchange: str) -> str:
    return job_queue(f"transient.{exchange}")


class Subscriber(NamedTuple):
    """A registered listener. The fields are its labels."""

    address: str
    queue_digest: str
    routing_key: str


class Sender:
    def __init__(self, client: Boomerang) -> None:
        self._client = client
        self._cache: dict[str, tuple[float, list[Subscriber]]] = {}

    def subscribers(self, exchange: str) -> list[Subscriber]:
        return [
            Subscriber(*(labels[name] for name in Subscriber._fields))
            for page in self._client._pages("/v1/workers", {"queue": _queue_of(exchange)}, 1_000)
            for worker in page["workers"]
            for labels in [worker["profile"].get("capacity", {}).get("labels", {})]
            if worker["state"] == "active" and labels.keys() >= set(Subscriber._fields)
        ]

    def recent_subscribers(self, exchange: str) -> list[Subscriber]:
        now = monotonic()
        listed_at, subscribers = self._cache.get(exchange, (-math.inf, []))
        if listed_at <= max(now - _LISTENERS_CACHE_SECONDS, _command_received_at):
            subscribers = self.subscribers(exchange)
            self._cache[exchange] = now, subscribers
        return subscribers

    def send(self, exchange: str, key: str, messages: Mapping[str, list[Any]]) -> None:
        """
        key: makes it safe to repeat the call.
        messages: by address.
        """
        jobs: list[NewJob] = []
        for address, batch in messages.items():
            text = json.dumps(batch)
            starts = range(0, len(text), _PART_BYTES_MAX) if batch else ()
            parts = [text[start : start + _PART_BYTES_MAX] for start in starts]
            jobs.extend(
                {
                    "queue": _queue_of(exchange),
                    "payload": f"{key} {index} {len(parts)} {part}",
                    "idempotency_key": f"{key}/{index}/{address}",
                    "resources": {"labels": {"address": address}},
                    "expires_after": _EXPIRES_AFTER,
                    "lease": _EXPIRES_AFTER,
                }
                for index, part in enumerate(parts)
            )
        for result in self._client.create_jobs(jobs):
            if isinstance(result, BoomerangError):
                raise result


class _Received(NamedTuple):
    listener: Listener
    message: Any

    def deliver(self) -> bool:
        if self.listener.closed.is_set():
            return False
        self.listener.callback(self.message)
        return True


class Listener:
    """Receives the messages for one binding of a kombu queue, on one thread."""

    def __init__(
        self,
        client: Boomerang,
        inbox: Inbox,
        callback: Callable[[Any], None],
        *,
        queue: str,
        exchange: str,
        routing_key: str | None,
    ) -> None:
        """routing_key: the pattern to subscribe to, or `None` to listen for replies."""
        self.callback = callback
        self.closed = threading.Event()
        self._client = client
        self._inbox = inbox
        self._id = with_suffix(queue, secrets.token_hex(3))
        self._queues = [_queue_of(exchange)]
        self._is_control = exchange.endswith(CONTROL_SUFFIX)
        self._subscriber = (
            None if routing_key is None else Subscriber(self._id, digest(queue), routing_key)
        )
        self._address = self._id if self._subscriber else digest(queue)
        self._parts: OrderedDict[str, dict[int, str]] = OrderedDict()
        # Makes `close` wait for a registration or report, though not for a long poll.
        self._lock = threading.Lock()
        self._register_at = -math.inf
        self._register_if_due()
        Background(self._run)

    def close(self) -> None:
        self.closed.set()
        with self._lock:
            subscriber, self._subscriber = self._subscriber, None
            try:
                if subscriber:
                    self._send("POST", "/leave")
            except BoomerangError as error:
                log.warning("worker %s: failed to deregister: %s", self._id, error.detail)

    def _run(self) -> None:
        failures = 0
        rejected_by: list[str] = []
        while not self.closed.is_set():
            try:
                self._register_if_due()
                if len(self._inbox) < _INBOX_ITEMS_MAX:
                    self._poll()
                else:
                    self.closed.wait(0.1)
                failures = 0
                rejected_by.clear()
            except Exception as error:
                if self.closed.is_set():
                    return
                # A plain `BoomerangError` is a proxy's response, or a failure of the node.
                if not isinstance(error, BoomerangError) or (
                    type(error) is not BoomerangError
                    and not isinstance(error, RETRYABLE)
                    and self._client._nodes.is_confirmed(error, rejected_by)
                ):
                    self._inbox.put([error])
                    return
                failures += 1
                log.warning("worker %s: %s; retrying", self._id, error.detail)
                self.closed.wait(backoff(failures, error.retry_after))

    def _register_if_due(self) -> None:
        """Registering again serves as the heartbeat."""
        with self._lock:
            now = monotonic()
            if self._subscriber and now >= self._register_at:
                profile = {
                    "queues": self._queues,
                    "host": socket.gethostname()[:128],
                    "capacity": {"labels": self._subscriber._asdict()},
                }
                self._send("PUT", "", profile)
                self._register_at = now + _REGISTRATION_INTERVAL_SECONDS

    def _poll(self) -> None:
        global _command_received_at
        claim = {
            "queues": self._queues,
            "slots": _JOBS_PER_POLL,
            "free": {"labels": {"address": self._address}},
            "wait": f"{LONG_POLL_SECONDS_MIN:.0f}s",
        }
        leases = self._send("POST", "/poll", claim, claim=Claim(), wait=LONG_POLL_SECONDS_MIN)[
            "leases"
        ]
        if not leases:
            return
        with self._lock:
            # The next listener for replies has the same address.
            outcome = "release" if self.closed.is_set() else "complete"
            if outcome == "complete":
                if self._is_control:
                    _command_received_at = monotonic()
                self._inbox.put(
                    [
                        _Received(self, message)
                        for lease in leases
                        for message in self._assemble(lease["job"])
                    ]
                )
            reports = [
                {
                    "job_id": lease["job"]["id"],
                    "outcome": outcome,
                    "report": {"token": lease["token"]},
                }
                for lease in leases
            ]
            self._send("POST", "/report", {"reports": reports})

    def _assemble(self, job: Mapping[str, Any]) -> Iterable[Any]:
        """Returns the messages once all parts of their text have arrived."""
        try:
            key, index, count, text = job["payload"].split(" ", 3)
            parts = self._parts.setdefault(key, {})
            parts[int(index)] = text
            if len(parts) == int(count):
                del self._parts[key]
                return list(json.loads("".join(part for _, part in sorted(parts.items()))))
        except KeyError, AttributeError, TypeError, ValueError:
            log.warning("job %s: the payload is not a broadcast", job["id"])
        if len(self._parts) > _INCOMPLETE_TEXTS_MAX:
            self._parts.popitem(last=False)
        return ()

    def _send(self, method: str, suffix: str, body: object = None, /, **options: Any) -> Any:
        path = resource_path("workers", self._id, suffix)
        return self._client._request(method, path, body, idempotent=True, **options)
