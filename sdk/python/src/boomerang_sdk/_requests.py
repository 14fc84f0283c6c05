"""Request encoding and response decoding, without I/O. Shared by the sync and async clients."""

from __future__ import annotations

import base64
import json
import re
import uuid
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Iterable, Iterator, Mapping, Optional, Union, cast
from urllib.parse import quote

import httpx

from . import errors
from ._times import duration_to_wire, timestamp_to_wire
from .types import Created

if TYPE_CHECKING:
    from . import _wire

_DURATION_FIELDS = {
    "delay", "every", "idempotency_ttl", "timeout", "interval", "interval_max", "lease", "rate_period", "keep",
    "phase", "spread", "grace", "sleep",
}  # fmt: skip

# The node's limits per request. The byte limit leaves a margin for the rest of the body.
_BATCH_TASKS_MAX = 1_000
_BATCH_BYTES_MAX = 1_000_000


def authorization(client: Optional[str], password: Optional[str], key: Optional[str]) -> dict[str, str]:
    if (client is None) != (password is None):
        raise ValueError("client and password must be given together")
    if key is not None and client is not None:
        raise ValueError("pass either client and password, or key, but not both")
    if key is not None:
        return {"Authorization": f"Bearer {key}"}
    if client is not None:
        return {"Authorization": "Basic " + base64.b64encode(f"{client}:{password}".encode()).decode()}
    return {}


def resource_path(kind: str, name: str, suffix: str = "") -> str:
    """Builds `/v1/<kind>/<name><suffix>`, percent-encoding the name or ID."""
    if name in ("", ".", ".."):
        # URL normalization treats these segments as directories, even when percent-encoded.
        raise ValueError(f"invalid name or ID {name!r}: must not be empty, '.' or '..'")
    return f"/v1/{kind}/{quote(name, safe='')}{suffix}"


def is_key(id: str) -> bool:
    """Whether `id` is a key. A retry by key may find another item than the first attempt did."""
    return id.startswith("key:")


def to_wire(options: Mapping[str, Any]) -> dict[str, Any]:
    """Converts options to the API's JSON format.

    Durations and datetimes become strings, and a binary payload becomes `payload_base64`.
    Options set to `None` are omitted, except `payload`.
    """
    wire: dict[str, Any] = {}
    for name, value in options.items():
        if name == "payload":
            if isinstance(value, (bytes, bytearray, memoryview)):
                wire["payload_base64"] = base64.b64encode(value).decode()
            else:
                wire["payload"] = value
        elif value is None:
            continue
        elif name in ("callback", "retry", "job") and isinstance(value, Mapping):
            wire[name] = to_wire(value)
        elif name == "at" and isinstance(value, (list, tuple)):
            wire[name] = [timestamp_to_wire(item) for item in value]
        elif name in _DURATION_FIELDS or isinstance(value, timedelta):
            wire[name] = duration_to_wire(value, name)
        elif isinstance(value, datetime):
            wire[name] = timestamp_to_wire(value)
        else:
            wire[name] = value
    return wire


def new_task(options: Mapping[str, Any]) -> _wire.NewTask:
    """Encodes a task. Adds a random idempotency key if it has none, so that retries are safe."""
    wire = to_wire(options)
    if "idempotency_key" not in wire:
        # Use a short TTL: the key only has to outlive this call's retries, and every retained key
        # takes disk space on each replica.
        wire.update(idempotency_key=str(uuid.uuid4()), idempotency_ttl="1h")
    return cast("_wire.NewTask", wire)


def with_idempotency_key(options: Mapping[str, Any]) -> dict[str, Any]:
    """Encodes options. Adds a random idempotency key if they have none.

    A `key` does not make a retry safe: it could undo another client's later `replace`, or create
    the item again after it has finished.
    """
    return {"idempotency_key": str(uuid.uuid4()), **to_wire(options)}


def batches(tasks: Iterable[Mapping[str, Any]]) -> Iterator[tuple[int, list[_wire.NewTask]]]:
    """Splits tasks into request-sized batches. Yields each with the index of its first task."""
    batch: list[_wire.NewTask] = []
    start = size = 0
    for index, options in enumerate(tasks):
        task = new_task(options)
        task_bytes = len(encode(task)) + 1
        if batch and (len(batch) == _BATCH_TASKS_MAX or size + task_bytes > _BATCH_BYTES_MAX):
            yield start, batch
            batch, start, size = [], index, 0
        batch.append(task)
        size += task_bytes
    if batch:
        yield start, batch


def encode(body: object) -> bytes:
    return json.dumps(body, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def filter_to_wire(filter: Mapping[str, Any]) -> dict[str, Any]:
    """Encodes a filter. Rejects `None`, so that an unset variable cannot silently widen it."""
    for name, value in filter.items():
        if value is None:
            raise ValueError(f"filter field {name!r} is None: omit it to match any value")
    return to_wire(filter)


def query(namespace: Optional[str], filter: Mapping[str, Any]) -> dict[str, Any]:
    """Builds `httpx` query parameters. A list value becomes a repeated parameter."""
    return to_wire({**filter, "namespace": namespace})


def error_from_response(response: httpx.Response) -> errors.BoomerangError:
    if response.headers.get("Content-Type", "").startswith("application/problem+json"):
        return errors.error_from_problem(response.json())
    retry_after = response.headers.get("Retry-After", "")
    return errors.error_from_status(
        response.status_code, response.text, timedelta(seconds=int(retry_after)) if retry_after.isdigit() else None
    )


def error_from_transport(error: httpx.TransportError, url: str) -> errors.BoomerangError:
    text = f"{url}: {str(error) or type(error).__name__}"
    if isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)):
        return errors.Unreachable(text, advice="check that the node is running and that its address is correct")
    return errors.MaybeDone(text, advice="check whether the request took effect before retrying")


def shift_task_index(error: errors.InvalidRequest, start: int) -> errors.InvalidRequest:
    """Makes the `tasks[N]` index in a batch's error refer to the caller's full list.

    start: the index of the batch's first task in that list.
    """
    detail, field = (
        re.sub(r"^tasks\[(\d+)\]", lambda match: f"tasks[{int(match[1]) + start}]", text) for text in (error.detail, error.field or "")
    )
    shifted = errors.InvalidRequest(detail, advice=error.advice, status=error.status)
    shifted.field = field or None
    return shifted


def batch_result(wire: _wire.TaskBatchItem) -> Union[Created, errors.BoomerangError]:
    if "problem" in wire:
        return errors.error_from_problem(cast("_wire.TaskRejected", wire)["problem"])
    return Created.of(wire)


def after_retry(
    previous: Union[Created, errors.BoomerangError], result: Union[Created, errors.BoomerangError]
) -> Union[Created, errors.BoomerangError]:
    """Combines the results of two attempts to create a task.

    After an unknown outcome, a later rejection does not prove that the task was not stored.
    """
    return previous if isinstance(previous, errors.MaybeDone) and isinstance(result, errors.BoomerangError) else result
