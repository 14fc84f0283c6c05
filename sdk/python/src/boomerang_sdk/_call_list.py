"""Matches the items of a `call_all` to the children that an earlier attempt has started.

The request that starts the children also stores a summary of the list, as the result of a step.
The other SDKs use the same rules:

1. The list must keep its length, and its place among the calls with its name.
2. If it has the same payloads in any order, each gets the child that was started for it.
3. Otherwise payloads have changed, as by a timestamp or a new field. They are matched by position,
   unless an unchanged payload has moved.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, TypedDict

NAME_BYTES_MAX = 128


class Summary(TypedDict):
    first: int
    """The occurrence of the first call."""
    items: list[str]
    """The hash of each payload."""


class ListChanged(Exception):
    """Says what has changed."""


def summary_name(call_name: str) -> str:
    name = f"{call_name} (list)"
    return name if len(name.encode()) <= NAME_BYTES_MAX else f"{_hash(call_name)} (list)"


def summarize(first: int, payloads: list[Any]) -> Summary:
    """The payloads are JSON, before middleware and the codec."""
    return {"first": first, "items": [_hash(payload) for payload in payloads]}


def match(stored: Summary | None, current: Summary, calls: list[Any]) -> list[int]:
    """Returns the index of each item's call. `calls` has the stored steps, or `None`."""
    new = current["items"]
    if stored is None and not any(calls):
        return list(range(len(new)))
    if stored is None or stored["first"] != current["first"]:
        raise ListChanged("its children are mixed up with those of other calls with this name")
    old = stored["items"]
    if len(old) != len(new):
        raise ListChanged(f"its length was {len(old)}, and is now {len(new)}")
    unused: dict[str, list[int]] = {}
    for index in reversed(range(len(old))):
        unused.setdefault(old[index], []).append(index)
    if sorted(old) == sorted(new):
        return [unused[item].pop() for item in new]
    if any(item != before and item in unused for item, before in zip(new, old)):
        raise ListChanged("items have moved, and payloads have changed")
    return list(range(len(new)))


def _hash(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]
