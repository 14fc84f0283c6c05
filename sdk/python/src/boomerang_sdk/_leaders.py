"""Finds the node that stores a batch, so that the batch need not be forwarded."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any

_REFRESH_SECONDS = 2.0
# Limits the memory of a client that uses many queues.
_TABLES_MAX = 256
_SLOT = re.compile(r"~([0-9]{1,4})~")


def slot_of(item: Mapping[str, Any]) -> int | None:
    """Returns the slot that a task's or job's idempotency key names, unless it has another key."""
    match = _SLOT.match(str(item.get("idempotency_key")))
    return int(match[1]) if match and not (item.get("key") or item.get("concurrency_key")) else None


class LeaderTable:
    """The leader of each slot's tasks, or jobs of one queue. An outdated table costs only time."""

    def __init__(self) -> None:
        self.leaders: Sequence[Mapping[str, Any]] = ()
        self._refresh_at = -math.inf

    def begin_refresh(self) -> bool:
        """Returns true if the caller must ask for the leaders, and set `leaders`."""
        is_outdated = monotonic() >= self._refresh_at
        if is_outdated:
            self._refresh_at = monotonic() + _REFRESH_SECONDS
        return is_outdated

    def url_of(self, slot: int) -> str | None:
        leaders = self.leaders
        position = slot % max(1, sum(leader["slots"] for leader in leaders))
        for leader in leaders:
            position -= leader["slots"]
            if position < 0:
                return leader.get("url")
        return None


class LeaderTables:
    def __init__(self) -> None:
        self._tables: dict[tuple[str, str | None], LeaderTable] = {}

    def get(self, kind: str, queue: str | None) -> LeaderTable:
        if len(self._tables) > _TABLES_MAX:
            self._tables.clear()
        return self._tables.setdefault((kind, queue), LeaderTable())
