"""What goes into a request, and what comes out of an answer, without sending anything."""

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
from ._times import instant_to_wire, span_to_wire
from .types import Scheduled

if TYPE_CHECKING:
    from . import _wire

# Where a plain number is meant to be seconds.
_SPANS = {
    "delay", "every", "idempotency_ttl", "timeout", "interval", "interval_max", "lease", "rate_period", "keep",
    "phase", "spread", "grace", "sleep",
}  # fmt: skip

# What the node takes in one request, with room for the rest of the body.
_BATCH_TASKS = 1_000
_BATCH_BYTES = 1_000_000


def authorization(client: Optional[str], password: Optional[str], key: Optional[str]) -> dict[str, str]:
    if (client is None) != (password is None):
        raise ValueError("client and password belong together")
    if key is not None and client is not None:
        raise ValueError("either a client and its password, or a key")
    if key is not None:
        return {"Authorization": f"Bearer {key}"}
    if client is not None:
        return {"Authorization": "Basic " + base64.b64encode(f"{client}:{password}".encode()).decode()}
    return {}


def path_to(kind: str, name: str, then: str = "") -> str:
    """Where something of this kind is that has a name or an id."""
    if name in ("", ".", ".."):
        # On the way, such a part of an address is taken for a folder, however it is written.
        raise ValueError(f"there is nothing by the name of {name!r}")
    return f"/v1/{kind}/{quote(name, safe='')}{then}"


def to_wire(options: Mapping[str, Any]) -> dict[str, Any]:
    """Times as numbers, a payload in the member that can hold it; what is `None` is left out."""
    wire: dict[str, Any] = {}
    for name, value in options.items():
        if name == "payload":
            if isinstance(value, (bytes, bytearray, memoryview)):
                wire["payload_base64"] = base64.b64encode(value).decode()
            else:
                wire["payload"] = value
        elif value is None:
            continue
        elif name in ("callback", "retry", "schedule", "timetable") and isinstance(value, Mapping):
            wire[name] = to_wire(value)
        elif name == "every" and isinstance(value, (list, tuple)):
            wire[name] = [to_wire(one) for one in value]
        elif name == "at" and isinstance(value, (list, tuple)):
            wire[name] = [instant_to_wire(one) for one in value]
        elif name in _SPANS or isinstance(value, timedelta):
            wire[name] = span_to_wire(value)
        elif isinstance(value, datetime):
            wire[name] = instant_to_wire(value)
        else:
            wire[name] = value
    return wire


def new_task(options: Mapping[str, Any]) -> _wire.NewTask:
    """With an idempotency key, by which it can be sent again and is stored once."""
    wire = to_wire(options)
    if "idempotency_key" not in wire:
        # It has to outlive the attempts of one call, and each that is remembered takes room on every node.
        wire.update(idempotency_key=str(uuid.uuid4()), idempotency_ttl="1h")
    return cast("_wire.NewTask", wire)


def keyed(options: Mapping[str, Any]) -> dict[str, Any]:
    """With an idempotency key, like a task."""
    return {"idempotency_key": str(uuid.uuid4()), **to_wire(options)}


def batches(tasks: Iterable[Mapping[str, Any]]) -> Iterator[tuple[int, list[_wire.NewTask]]]:
    """As many as fit into one request, and the place of the first of them."""
    batch: list[_wire.NewTask] = []
    start = size = 0
    for place, options in enumerate(tasks):
        task = new_task(options)
        bytes_of_task = len(encode(task)) + 1
        if batch and (len(batch) == _BATCH_TASKS or size + bytes_of_task > _BATCH_BYTES):
            yield start, batch
            batch, start, size = [], place, 0
        batch.append(task)
        size += bytes_of_task
    if batch:
        yield start, batch


def encode(body: object) -> bytes:
    return json.dumps(body, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def filter_to_wire(filter: Mapping[str, Any]) -> dict[str, Any]:
    """Refuses `None`: a variable that is not set must not mean everybody's."""
    for name, value in filter.items():
        if value is None:
            raise ValueError(f"{name} of a filter is None; leave it out for any")
    return to_wire(filter)


def query(namespace: Optional[str], filter: Mapping[str, Any]) -> dict[str, Any]:
    """As `httpx` takes it: a list is a name that is given several times."""
    return to_wire({**filter, "namespace": namespace})


def error_in(answer: httpx.Response) -> errors.BoomerangError:
    if answer.headers.get("Content-Type", "").startswith("application/problem+json"):
        return errors.error_of(answer.json())
    after = answer.headers.get("Retry-After", "")
    return errors.error_of_answer(answer.status_code, answer.text, float(after) if after.isdigit() else None)


def error_of_transport(error: httpx.TransportError, url: str) -> errors.BoomerangError:
    text = f"{url}: {str(error) or type(error).__name__}"
    if isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)):
        return errors.Unreachable(text, advice="see whether a node is there, and whether its address is right")
    return errors.MaybeDone(text, advice="look whether it was done before asking again")


def in_whole_list(error: errors.InvalidRequest, start: int) -> errors.InvalidRequest:
    """The path of a field in a batch as one in the list that the batch was taken from, `start` tasks into it."""
    detail, field = (
        re.sub(r"^tasks\[(\d+)\]", lambda place: f"tasks[{int(place[1]) + start}]", text) for text in (error.detail, error.field or "")
    )
    moved = errors.InvalidRequest(detail, advice=error.advice, status=error.status)
    moved.field = field or None
    return moved


def result(wire: _wire.OneOfBatch) -> Union[Scheduled, errors.BoomerangError]:
    if "problem" in wire:
        return errors.error_of(cast("_wire.Refused", wire)["problem"])
    return Scheduled.of(wire)
