"""Request encoding and response decoding, without I/O. Shared by the sync and async clients."""

from __future__ import annotations

import base64
import difflib
import itertools
import json
import re
import secrets
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from . import errors
from ._protocol import Response, basic_credentials
from ._times import duration_to_wire, timestamp_to_wire
from .models import DURATION_FIELDS, OBJECT_FIELDS, Created

# The API's schemas do not describe workflow steps, which have `sleep`.
_DURATION_FIELDS = {*DURATION_FIELDS, "sleep"}
_OBJECT_FIELDS = set(OBJECT_FIELDS)

# The node's limits per request. The byte limit leaves a margin for the rest of the body.
_BATCH_ITEMS_MAX = 1_000
BATCH_BYTES_MAX = 1_000_000

# See `random_key`.
_SLOTS = 4_096
_SLOT_WINDOW_SECONDS = 0.05

_Options = TypeVar("_Options", bound=Mapping[str, Any])

_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def authorization(client: str | None, password: str | None, key: str | None) -> dict[str, str]:
    if (client is None) != (password is None):
        raise ValueError("client and password must be given together")
    if key is not None and client is not None:
        raise ValueError("pass either client and password, or key, but not both")
    if key is not None:
        return {"Authorization": f"Bearer {key}"}
    if client is not None:
        return {"Authorization": basic_credentials(client, password or "")}
    return {}


def resource_path(kind: str, name: str, suffix: str = "") -> str:
    """Builds `/v1/<kind>/<name><suffix>`, percent-encoding the name or ID."""
    return f"/v1/{kind}/{_path_segment(name)}{suffix}"


def queue_key_path(queue: str, key: str) -> str:
    return resource_path("queues", queue, f"/keys/{_path_segment(key)}")


def _path_segment(name: str) -> str:
    if name in ("", ".", ".."):
        # URL normalization treats these segments as directories, even when percent-encoded.
        raise ValueError(f"invalid name or ID {name!r}: must not be empty, '.' or '..'")
    return quote(name, safe="")


def is_key(id: str) -> bool:
    return id.startswith("key:")


def check_options(options: _Options, kind: Any) -> _Options:
    """Returns `options` if the `TypedDict` `kind` has all of them."""
    known = kind.__annotations__
    for name in options:
        if name not in known:
            similar = difflib.get_close_matches(name, known, 1)
            raise TypeError(
                f"unknown option {name!r}: "
                + (f"did you mean {similar[0]!r}?" if similar else f"see {kind.__name__}")
            )
    return options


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
        elif name in _OBJECT_FIELDS and isinstance(value, Mapping):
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


def _new_slot_window() -> tuple[int, float, Iterator[int]]:
    """Returns a slot, the time until which keys may name it, and a counter of those keys."""
    return secrets.randbelow(_SLOTS), time.monotonic() + _SLOT_WINDOW_SECONDS, itertools.count()


_slot_window = _new_slot_window()

open_batches: weakref.WeakSet[object] = weakref.WeakSet()
"""The batches that still take calls. They keep the current slot, so that each has only one."""


def random_key() -> str:
    """Generates an idempotency key of the form `~SLOT~RANDOM`.

    The slot selects the shard, so items that are created together share a Raft log entry. If two
    threads start a window at once, their keys are still unique.
    """
    global _slot_window
    _, ends_at, count = _slot_window
    if (time.monotonic() >= ends_at and not open_batches) or next(count) >= _BATCH_ITEMS_MAX - 1:
        _slot_window = _new_slot_window()
    return f"~{_slot_window[0]}~{secrets.token_hex(16)}"


def new_task(options: Mapping[str, Any]) -> dict[str, Any]:
    """Encodes a task. Adds a random idempotency key if it has none, so that retries are safe."""
    wire = to_wire(options)
    if "idempotency_key" not in wire:
        # Use a short TTL: the key only has to outlive this call's retries, and every retained key
        # takes disk space on each replica.
        wire.update(idempotency_key=random_key(), idempotency_ttl="1h")
    return wire


def with_idempotency_key(options: Mapping[str, Any]) -> dict[str, Any]:
    """Encodes options. Adds a random idempotency key if they have none.

    A `key` does not make a retry safe: it could undo another client's later `replace`, or create
    the item again after it has finished.
    """
    return {"idempotency_key": random_key(), **to_wire(options)}


def batches(
    items: Iterable[Mapping[str, Any]],
) -> Iterator[tuple[str | None, list[int], list[bytes]]]:
    """Splits tasks or jobs in the API's format into request-sized batches, each for one queue.

    Yields the queue, the positions of the batch's items in `items`, and the encoded items.
    """
    pending: dict[str | None, tuple[list[int], list[bytes]]] = {}
    sizes: dict[str | None, int] = {}
    for position, item in enumerate(items):
        queue = queue_of(item)
        body = encode(item)
        if queue in pending and (
            len(pending[queue][0]) == _BATCH_ITEMS_MAX
            or sizes[queue] + len(body) >= BATCH_BYTES_MAX
        ):
            yield (queue, *pending.pop(queue))
            del sizes[queue]
        positions, bodies = pending.setdefault(queue, ([], []))
        positions.append(position)
        bodies.append(body)
        sizes[queue] = sizes.get(queue, 0) + len(body) + 1
    for queue, batch in pending.items():
        yield (queue, *batch)


def split(items: Iterable[_Options], bytes_max: int) -> list[list[_Options]]:
    """Splits items into consecutive lists whose JSON has at most `bytes_max`, or one item."""
    lists: list[list[_Options]] = []
    size = 0
    for item in items:
        length = len(encode(item))
        if not lists or size + length > bytes_max:
            lists.append([])
            size = 0
        lists[-1].append(item)
        size += length
    return lists


def queue_of(item: Mapping[str, Any]) -> str | None:
    """Returns the queue of the item's batch. The node rejects a queue that is not a string."""
    queue = item.get("queue")
    return queue if isinstance(queue, str) else None


def batch_body(
    kind: str, queue: str | None, items: Sequence[bytes], with_leaders: bool = False
) -> bytes:
    """kind: the name of the list, such as `tasks`."""
    queue_field = b"" if queue is None else b'"queue":%b,' % encode(queue)
    fields = queue_field + (b'"with_leaders":true,' if with_leaders else b"")
    return b'{%b"%b":[%b]}' % (fields, kind.encode(), b",".join(items))


def encode(body: object) -> bytes:
    return _ENCODER.encode(body).encode()


def decode(response: Response) -> Any:
    try:
        return json.loads(response.body.decode())
    except ValueError as error:
        # For example, a proxy has truncated the response, or has replaced it with an HTML page.
        raise errors.MaybeDone(
            f"the response with HTTP status {response.status} is not valid JSON: {error}"
        ) from None


def filter_to_wire(filter: Mapping[str, Any]) -> dict[str, Any]:
    """Encodes a filter. Rejects `None`, so that an unset variable cannot silently widen it."""
    for name, value in filter.items():
        if value is None:
            raise ValueError(f"filter field {name!r} is None: omit it to match any value")
    return to_wire(filter)


def target(path: str, query: Mapping[str, Any]) -> str:
    """Appends query parameters to a path. A list value becomes a repeated parameter."""
    pairs = [
        (name, str(item).lower() if isinstance(item, bool) else item)
        for name, value in to_wire(query).items()
        for item in (value if isinstance(value, (list, tuple)) else [value])
    ]
    return f"{path}?{urlencode(pairs)}" if pairs else path


def error_from_response(response: Response) -> errors.BoomerangError:
    if response.headers.get("content-type", "").startswith("application/problem+json"):
        return errors.error_from_problem(decode(response))
    retry_after = response.headers.get("retry-after", "")
    return errors.error_from_status(
        response.status,
        response.body.decode(errors="replace"),
        timedelta(seconds=int(retry_after)) if retry_after.isdecimal() else None,
    )


def map_batch_index(
    error: errors.InvalidRequest, positions: Sequence[int]
) -> errors.InvalidRequest:
    """Makes the `tasks[N]` or `jobs[N]` index in a batch's error refer to the caller's full list.

    positions: the index of each of the batch's items in that list.
    """

    def replace(match: re.Match[str]) -> str:
        return f"{match[1]}[{positions[int(match[2])]}]"

    detail, field = (
        re.sub(r"^(tasks|jobs)\[(\d+)\]", replace, text)
        for text in (error.detail, error.field or "")
    )
    mapped = errors.InvalidRequest(detail, advice=error.advice, status=error.status)
    mapped.field = field or None
    return mapped


def batch_result(wire: Mapping[str, Any]) -> Created | errors.BoomerangError:
    if "problem" in wire:
        return errors.error_from_problem(wire["problem"])
    return Created.of(wire)


def after_retry(
    previous: Created | errors.BoomerangError, result: Created | errors.BoomerangError
) -> Created | errors.BoomerangError:
    """Combines the results of two attempts to create a task or job.

    After an unknown outcome, a later rejection does not prove that the item was not stored.
    """
    return (
        previous
        if isinstance(previous, errors.MaybeDone) and isinstance(result, errors.BoomerangError)
        else result
    )
