"""Parses webhook deliveries and verifies their signatures."""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import unquote

from ._times import Duration, parse_timestamp, to_seconds


class Rejected(Exception):
    """Rejects a delivery, which fails the attempt.

    A handler may raise this. Boomerang stores `message` with the failure.

    status: HTTP status of the response. Must not be 2xx. 410 prevents further attempts.
    retry_after: minimum delay before the next attempt. Applies only to status 429 or 503.
    """

    def __init__(
        self, message: str, *, status: int = 422, retry_after: Duration | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = (
            {}
            if retry_after is None
            else {"Retry-After": str(math.ceil(to_seconds(retry_after, "retry_after")))}
        )


class Fence(NamedTuple):
    """A fencing token. It increases with each delivery of an occurrence and compares as a tuple."""

    term: int
    seq: int


@dataclass(frozen=True)
class DeadLetterCopy:
    id: str
    attempts: int
    error: str
    """The error of the last attempt."""


@dataclass(frozen=True)
class Delivery:
    """One attempt to deliver an occurrence of a task."""

    task: str
    occurrence: int
    """Counted from 0."""
    attempt: int
    """Counted from 1."""
    due: datetime
    fence: Fence
    client: str
    """The client that owns the task."""
    name: str | None
    correlation_id: str | None
    traceparent: str | None
    """W3C Trace Context header that identifies this delivery's span."""
    content_type: str
    body: bytes
    """The raw payload."""
    dead_letter: DeadLetterCopy | None
    """Set only if this delivery is the copy of a dead letter."""

    @property
    def key(self) -> str:
        """Idempotency key, shared by all attempts of one occurrence or dead letter."""
        return self.dead_letter.id if self.dead_letter else f"{self.task}.{self.occurrence}"

    @property
    def payload(self) -> Any:
        """The body, decoded by content type: parsed JSON, `str` for `text/*`, otherwise `bytes`.

        Raises `ValueError` if the body does not match its content type.
        """
        media_type = self.content_type.split(";")[0].strip().lower()
        if media_type == "application/json" or media_type.endswith("+json"):
            return json.loads(self.body)
        return self.body.decode() if media_type.startswith("text/") else self.body

    @classmethod
    def of(cls, headers: Mapping[str, str], body: bytes) -> Delivery:
        """Parses a request. Header names must be lowercase. Raises `Rejected` if malformed."""

        def decoded_header(name: str) -> str | None:
            value = headers.get(f"x-boomerang-{name}")
            return None if value is None else unquote(value)

        try:
            term, seq = headers["x-boomerang-fence"].split(".")
            dead_letter_id = decoded_header("dead-letter")
            return cls(
                task=headers["x-boomerang-task-id"],
                occurrence=int(headers["x-boomerang-occurrence"]),
                attempt=int(headers["x-boomerang-attempt"]),
                due=parse_timestamp(int(headers["x-boomerang-due"])),
                fence=Fence(int(term), int(seq)),
                client=decoded_header("client-id") or "",
                name=decoded_header("name"),
                correlation_id=decoded_header("correlation-id"),
                traceparent=headers.get("traceparent"),
                content_type=headers.get("content-type", "application/octet-stream"),
                body=body,
                dead_letter=DeadLetterCopy(
                    dead_letter_id,
                    int(headers["x-boomerang-dead-attempts"]),
                    decoded_header("dead-error") or "",
                )
                if dead_letter_id
                else None,
            )
        except (KeyError, ValueError) as error:
            raise Rejected(
                f"not a Boomerang delivery: missing or invalid header: {error}", status=400
            ) from None


def signing_key(secret: str) -> bytes:
    """Returns a secret's HMAC key: the base64-decoded part after `whsec_`, else its UTF-8 bytes."""
    if not secret:
        raise ValueError("a secret must not be empty")
    if not secret.startswith("whsec_"):
        return secret.encode()
    try:
        key = base64.b64decode(secret[len("whsec_") :], validate=True)
    except binascii.Error:
        key = b""
    if not key:
        raise ValueError("invalid secret: 'whsec_' must be followed by a base64-encoded key")
    return key


def verify(
    keys: Sequence[bytes], headers: Mapping[str, str], body: bytes, *, now: float, tolerance: float
) -> None:
    """Verifies a Standard Webhooks signature.

    Raises `Rejected` unless one of `keys` signed the request within `tolerance` seconds of `now`.
    The request may carry several signatures, of which one must match.
    """
    try:
        id, timestamp, signatures = (
            headers[f"webhook-{name}"] for name in ("id", "timestamp", "signature")
        )
        signed_at = int(timestamp)
    except KeyError, ValueError:
        raise Rejected(
            "missing or invalid webhook-id, webhook-timestamp or webhook-signature header",
            status=401,
        ) from None
    if abs(now - signed_at) > tolerance:
        raise Rejected(
            "webhook-timestamp is outside the tolerance: "
            "the request is too old or a clock is skewed",
            status=401,
        )
    signed = f"{id}.{timestamp}.".encode() + body
    expected = [
        b"v1," + base64.b64encode(hmac.new(key, signed, hashlib.sha256).digest()) for key in keys
    ]
    # Build a list instead of short-circuiting, so that timing does not reveal which pair matched.
    if not any(
        [
            hmac.compare_digest(signature, given.encode())
            for signature in expected
            for given in signatures.split()
        ]
    ):
        raise Rejected("webhook-signature does not match any of the receiver's secrets", status=401)
