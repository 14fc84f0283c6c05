"""Matches the items of a `call_all` to the children that an earlier attempt has started.

The request that starts the children also stores a summary of the list, as the result of a step.
The other SDKs use the same rules:

1. The list must keep its length, and its place among the calls with its name.
2. If it has the same payloads in any order, each gets the child that was started for it.
3. Otherwise payloads have changed, as by a timestamp or a new field. They are matched by position,
   unless a payload or an identifying field shows that items have moved or were replaced. A field is
   identifying if it has another value in each item, as an ID does.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from itertools import islice
from typing import Any, TypedDict

NAME_BYTES_MAX = 128
_FIELDS_MAX = 64


class Summary(TypedDict):
    first: int
    """The occurrence of the first call."""
    items: list[str]
    """The hash of each payload."""
    fields: dict[str, str]
    """For each identifying field, from the hash of its sorted values to that of them in order."""


class ListChanged(Exception):
    """Says what has changed."""


def summary_name(call_name: str) -> str:
    name = f"{call_name} (list)"
    return name if len(name.encode()) <= NAME_BYTES_MAX else f"{_hash(call_name)} (list)"


def summarize(first: int, payloads: list[Any]) -> Summary:
    """The payloads are JSON, before middleware and the codec."""
    fields = {}
    for values in islice(_fields(payloads), _FIELDS_MAX):
        hashes = [_hash(value) for value in values if value is not None]
        if len(set(hashes)) == len(payloads) > 1:
            fields[_hash(sorted(hashes))] = _hash(hashes)
    return {"first": first, "items": [_hash(payload) for payload in payloads], "fields": fields}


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

    changed = [index for index in range(len(new)) if new[index] != old[index]]
    fields = stored["fields"].keys() & current["fields"].keys()
    if any(new[index] in unused for index in changed) or any(
        stored["fields"][field] != current["fields"][field] for field in fields
    ):
        raise ListChanged("items have moved, and payloads have changed")
    # If some payloads are the same, the others should at least have kept an identifying field. But
    # a retry of the job may correct the payload of a failed child.
    is_replaced = len(changed) < len(new) and stored["fields"] and not fields
    if is_replaced and not all(_is_reopened(calls[index]) for index in changed):
        raise ListChanged("items were replaced")
    return list(range(len(new)))


def _is_reopened(call: Any) -> bool:
    return bool(
        call and ("previously_failed" in call or (call["state"] == "pending" and call.get("error")))
    )


def _fields(values: list[Any]) -> Iterator[list[Any]]:
    """For each scalar in the first value, yields what all values have in that place."""
    first = values[0] if values else None
    if isinstance(first, dict):
        for key in sorted(first):
            yield from _fields(
                [item.get(key) if isinstance(item, dict) else None for item in values]
            )
    elif isinstance(first, list):
        for i in range(len(first)):
            yield from _fields(
                [item[i] if isinstance(item, list) and i < len(item) else None for item in values]
            )
    else:
        yield values


def _hash(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]
