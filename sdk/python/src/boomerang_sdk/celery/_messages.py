"""Converts kombu's messages and names to those of jobs."""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from kombu.utils import json as kombu_json

# The node's limit on a job's name, on a label's value, and on the names of queues and workers.
_NAME_BYTES_MAX = 128
_INVALID_IN_NAME = re.compile(r"^[^A-Za-z0-9_]|[^A-Za-z0-9_.:@-]")
# Smaller payloads stay readable in the panel. Larger ones are usually canvases, which repeat
# themselves.
_COMPRESS_ABOVE_BYTES = 256 << 10


def shorten(text: object) -> str:
    return str(text).encode()[:_NAME_BYTES_MAX].decode(errors="ignore")


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def with_suffix(name: str, suffix: str) -> str:
    """Returns a valid name for a queue or worker, which resembles `name`."""
    return f"{_INVALID_IN_NAME.sub('_', name or '_')[: _NAME_BYTES_MAX - len(suffix) - 1]}-{suffix}"


def job_queue(name: str) -> str:
    is_valid = len(name) <= _NAME_BYTES_MAX and not _INVALID_IN_NAME.search(name)
    return name if is_valid else with_suffix(name, digest(name))


def future_eta(headers: Mapping[str, Any]) -> datetime | None:
    """Returns `None` for an `eta` in the past, which would put the job ahead of the whole queue."""
    try:
        eta = datetime.fromisoformat(headers["eta"].replace("Z", "+00:00"))
    except KeyError, AttributeError, ValueError:
        return None
    # Celery's worker also reads a time without a zone as UTC.
    eta = eta if eta.tzinfo else eta.replace(tzinfo=UTC)
    return eta if eta > datetime.now(UTC) else None


def to_payload(message: Mapping[str, Any]) -> str | bytes:
    """Embeds a JSON body as a value instead of a string, if it can be restored exactly."""
    fields = dict(message)
    if message["content-type"] == "application/json":
        with suppress(ValueError, TypeError):
            value = json.loads(message["body"])
            if json.dumps(value) == message["body"]:
                del fields["body"]
                fields = {"json": value, **fields}
    # Python's escape for a lone surrogate is also JSON's.
    payload: bytes = kombu_json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode(
        errors="backslashreplace"
    )
    return zlib.compress(payload) if len(payload) > _COMPRESS_ABOVE_BYTES else payload.decode()


def from_payload(payload: str | bytes) -> Any:
    fields = json.loads(zlib.decompress(payload) if isinstance(payload, bytes) else payload)
    body = json.dumps(fields.pop("json")) if "json" in fields else fields.pop("body")
    # kombu's decoder restores the types in the headers. Those in the body are left to the consumer.
    return {**kombu_json.loads(json.dumps(fields)), "body": body}
