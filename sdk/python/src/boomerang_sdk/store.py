"""Deduplication state for `Receiver`."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Awaitable
from typing import Literal, Protocol

from .delivery import Delivery, Fence

Claim = Literal["acquired", "done", "busy", "stale"]
"""The result of `Store.claim`.

- `acquired`: the caller must handle the delivery now.
- `done`: a delivery with this key has already succeeded.
- `busy`: a delivery with this key is being handled.
- `stale`: a delivery with this key and an equal or higher fencing token arrived earlier.
"""


class Store(Protocol):
    """Tracks deliveries by `key`, so that none is handled again after it has succeeded.

    After `claim` returns `acquired`, it must not do so for that key again until `done` is
    called. A store that several processes share must also recover from a crash between the two
    calls, for example by expiring claims that are older than the longest handler run.
    """

    def claim(self, delivery: Delivery) -> Claim | Awaitable[Claim]: ...

    def done(self, delivery: Delivery, succeeded: bool) -> Awaitable[None] | None:
        """Releases the claim. If the handler failed, a later delivery can claim the key again."""


class MemoryStore:
    """An in-process `Store` that retains the last `size` finished deliveries.

    A duplicate of an evicted delivery is handled again. Choose a `size` larger than the number of
    deliveries that arrive during a task's retry period.
    """

    def __init__(self, size: int = 100_000) -> None:
        self._size = size
        self._lock = threading.Lock()
        self._busy: dict[str, Fence] = {}
        # Maps each key to its highest fencing token and whether it succeeded, oldest first.
        self._finished: OrderedDict[str, tuple[Fence, bool]] = OrderedDict()

    def claim(self, delivery: Delivery) -> Claim:
        key, fence = delivery.key, delivery.fence
        with self._lock:
            finished_fence, is_done = self._finished.get(key, (None, False))
            if is_done:
                return "done"
            highest_fence = self._busy.get(key, finished_fence)
            if highest_fence is not None and fence <= highest_fence:
                return "stale"
            claim: Claim = "busy" if key in self._busy else "acquired"
            self._busy[key] = fence
            return claim

    def done(self, delivery: Delivery, succeeded: bool) -> None:
        with self._lock:
            fence = self._busy.pop(delivery.key, delivery.fence)
            self._finished.pop(delivery.key, None)
            self._finished[delivery.key] = (fence, succeeded)
            while len(self._finished) > self._size:
                self._finished.popitem(last=False)
