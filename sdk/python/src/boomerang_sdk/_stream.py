"""Server-sent events (`text/event-stream`). Shared by the sync and async clients."""

from __future__ import annotations

import json
from collections.abc import Iterator

from .errors import error_from_problem
from .models import Event

IDLE_TIMEOUT = 30.0
"""Seconds of silence before the connection is presumed dead. Nodes send a keepalive every 15 s."""

RECONNECT_DELAY = 0.5
"""Seconds to wait before reconnecting after a stream has ended."""


class EventParser:
    """Parses events from arbitrarily split chunks. A truncated final event is discarded."""

    def __init__(self) -> None:
        self._partial_line = b""
        self._fields: dict[bytes, bytes] = {}

    def read(self, chunk: bytes) -> Iterator[Event]:
        """Yields the events that this chunk completes. Raises if the node sent an error."""
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        for line in lines:
            if line:
                name, _, value = line.partition(b":")
                self._fields[name] = value
                continue
            fields, self._fields = self._fields, {}
            if b"data" in fields:
                data = json.loads(fields[b"data"])
                if fields.get(b"event", b"").strip() == b"problem":
                    raise error_from_problem(data)
                yield Event.of(data)
