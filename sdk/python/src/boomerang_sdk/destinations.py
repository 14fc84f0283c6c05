"""Types for destinations: named endpoints that callbacks refer to."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Mapping, Optional, Sequence, TypedDict

from ._times import Duration, parse_duration, parse_timestamp
from .types import _optional_duration

if TYPE_CHECKING:
    from . import _wire


class _DestinationUrl(TypedDict):
    url: str


class DestinationSettings(_DestinationUrl, total=False):
    """Options for `put_destination`. Limits apply to the whole cluster, and 0 means unlimited."""

    method: str
    """HTTP only: the method for callbacks that set none. Default: `POST`."""
    timeout: Duration
    """The timeout for callbacks that set none."""
    secrets: Sequence[str]
    """Signing secrets. Each delivery carries one signature per secret, which allows rotation."""
    headers: Mapping[str, str]
    """Additional headers of an HTTP request or a broker's message."""
    credentials: Mapping[str, str]
    """Brokers only: `username` and `password` (and for Kafka `mechanism`), `token` or `nkey`."""
    tls: Mapping[str, str]
    """Brokers only: the PEM texts `ca`, `cert` and `key`."""
    rate_limit: int
    """Maximum number of attempts per `rate_period`, which defaults to 1 s."""
    rate_period: Duration
    concurrency: int
    """Maximum number of attempts in flight."""
    allowed_clients: Sequence[str]
    """The clients that may use the destination, or `*` for all clients of the namespace."""


@dataclass(frozen=True)
class Destination:
    """A stored destination, without its secrets and header values."""

    name: str
    url: str
    method: Optional[str]
    timeout: Optional[timedelta]
    rate_limit: int
    rate_period: timedelta
    concurrency: int
    allowed_clients: list[str]
    header_names: list[str]
    secret_count: int
    credential_names: list[str]
    """Which broker credentials and TLS settings are stored, such as `password` or `tls.ca`."""
    paused: bool
    updated: datetime

    @classmethod
    def of(cls, wire: _wire.Destination) -> Destination:
        return cls(
            name=wire["name"],
            url=wire["url"],
            method=wire.get("method"),
            timeout=_optional_duration(wire.get("timeout")),
            rate_limit=wire["rate_limit"],
            rate_period=parse_duration(wire["rate_period"]),
            concurrency=wire["concurrency"],
            allowed_clients=wire["allowed_clients"],
            header_names=wire["header_names"],
            secret_count=wire["secret_count"],
            credential_names=wire.get("credential_names", []),
            paused=wire["paused"],
            updated=parse_timestamp(wire["updated"]),
        )
