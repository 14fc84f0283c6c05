"""A webhook receiver that verifies, parses and deduplicates deliveries."""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from http.client import responses
from typing import Any, NamedTuple, Protocol

from ._times import Duration, to_seconds
from ._tracing import continue_trace
from .delivery import Delivery, Rejected, signing_key, verify
from .store import MemoryStore, Store

log = logging.getLogger("boomerang_sdk")


class Headers(Protocol):
    """The request headers of any web framework, or a plain dictionary."""

    def items(self) -> Iterable[tuple[str, str]]: ...


class ReceiverResponse(NamedTuple):
    """The HTTP response to a delivery.

    The field order matches both Flask's view return value and Starlette's `Response` arguments.
    """

    body: str
    status: int
    headers: dict[str, str]


class Receiver:
    """Verifies each delivery's signature, drops duplicates and calls `handler`.

    Boomerang delivers at least once. After the handler has succeeded, the receiver acknowledges
    duplicates without calling it again. It rejects a delivery whose fencing token is not newer than
    the last one it saw. An exception in the handler fails the attempt, and Boomerang retries
    according to the task's retry policy.

    secrets: the secrets of the tasks' callback or destination. Pass several while rotating secrets.
    store: holds the deduplication state. Default: a `MemoryStore`, which is lost on restart.
    tolerance: maximum difference between a signature's timestamp and the current time.
    """

    def __init__(
        self,
        handler: Callable[[Delivery], object],
        *,
        secrets: str | Sequence[str],
        store: Store | None = None,
        tolerance: Duration = "5m",
    ) -> None:
        self._handler = handler
        self._keys = [
            signing_key(secret) for secret in ([secrets] if isinstance(secrets, str) else secrets)
        ]
        if not self._keys:
            raise ValueError(
                "secrets is empty: at least one secret is required to verify deliveries"
            )
        self._store: Store = MemoryStore() if store is None else store
        self._tolerance = to_seconds(tolerance, "tolerance")

    def verify(self, headers: Headers, body: bytes) -> Delivery:
        """Verifies and parses a request, or raises `Rejected`. Does not call the handler.

        Use this if you deduplicate deliveries yourself.
        """
        lowercase = {name.lower(): value for name, value in headers.items()}
        verify(self._keys, lowercase, body, now=time.time(), tolerance=self._tolerance)
        delivery = Delivery.of(lowercase, body)
        # The key comes from unsigned headers, which a replay could change to evade deduplication.
        if delivery.key != lowercase["webhook-id"]:
            raise Rejected("webhook-id does not match the X-Boomerang headers", status=401)
        return delivery

    def handle(self, headers: Headers, body: bytes) -> ReceiverResponse:
        """Handles one request and returns the response to send. `body` must be the raw bytes."""
        # With a blocking handler and store, the coroutine never suspends, so it needs no loop.
        coroutine = self.handle_async(headers, body)
        try:
            coroutine.send(None)
        except StopIteration as stop:
            response: ReceiverResponse = stop.value
            return response
        coroutine.close()
        raise TypeError("the handler or store is asynchronous: call handle_async instead of handle")

    async def handle_async(self, headers: Headers, body: bytes) -> ReceiverResponse:
        """Like `handle`, but supports an `async` handler or store."""
        try:
            delivery = self.verify(headers, body)
        except Rejected as rejected:
            log.warning("delivery rejected: %s", rejected)
            return _rejection(rejected)
        claim = await _maybe_await(self._store.claim(delivery))
        if claim == "done":
            return _ACKNOWLEDGED
        if claim == "stale":
            return _rejection(
                Rejected(
                    "stale delivery: the same or a newer attempt of this occurrence was "
                    "already received",
                    status=409,
                )
            )
        if claim == "busy":
            return _rejection(
                Rejected(
                    "an earlier attempt of this occurrence is still being handled",
                    status=503,
                    retry_after="1s",
                )
            )
        succeeded = False
        try:
            with continue_trace(delivery.traceparent):
                await _maybe_await(self._handler(delivery))
            succeeded = True
            return _ACKNOWLEDGED
        except Rejected as rejected:
            return _rejection(rejected)
        except Exception as error:
            log.exception("handler failed for delivery %s", delivery.key)
            return _rejection(Rejected(f"the handler failed: {type(error).__name__}", status=500))
        finally:
            # Release the claim on cancellation too, or every retry would be rejected as busy.
            await _maybe_await(self._store.done(delivery, succeeded))

    def wsgi(
        self,
        environ: dict[str, Any],
        start_response: Callable[[str, list[tuple[str, str]]], object],
    ) -> list[bytes]:
        """Serves the receiver as a WSGI application."""
        headers = {
            name.removeprefix("HTTP_").replace("_", "-"): value
            for name, value in environ.items()
            if name.startswith("HTTP_")
        }
        headers["content-type"] = environ.get("CONTENT_TYPE", "")
        size = int(environ.get("CONTENT_LENGTH") or 0)
        if size < 0:
            # `read` would take a negative size to mean no limit.
            response = _rejection(Rejected("Content-Length is negative", status=400))
        elif size > _BODY_BYTES_MAX:
            response = _rejection(
                Rejected("request body exceeds the 16 MiB payload limit", status=413)
            )
        else:
            response = self.handle(headers, environ["wsgi.input"].read(size))
        start_response(
            f"{response.status} {responses.get(response.status, 'Rejected')}",
            [*response.headers.items()],
        )
        return [response.body.encode()]


# The largest payload that Boomerang delivers.
_BODY_BYTES_MAX = 16 * 1024 * 1024

_ACKNOWLEDGED = ReceiverResponse("", 204, {})


async def _maybe_await(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


def _rejection(rejected: Rejected) -> ReceiverResponse:
    return ReceiverResponse(
        str(rejected),
        rejected.status,
        {"Content-Type": "text/plain; charset=utf-8", **rejected.headers},
    )
