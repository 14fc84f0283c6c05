"""Passes messages between Celery's thread and the background threads, which do the waiting."""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, Protocol

from .._concurrency import Background, Monitor
from .._retries import log
from ..errors import BoomerangError

_OUTBOX_ITEMS_MAX = 10_000
# Limits an outbox to five batches a second, each of which is a disk sync.
_OUTBOX_PAUSE_SECONDS = 0.2
_FLUSH_SECONDS_MAX = 10.0


class Delivery(Protocol):
    def deliver(self) -> bool:
        """Calls the consumer. Returns false if the message did not get that far."""


class Inbox:
    """Holds messages and fatal errors for Celery's thread."""

    def __init__(self) -> None:
        self._state = Monitor()
        self._items: deque[Delivery | BaseException] = deque()
        # For an event loop: the first socket is readable exactly while there are items.
        self._sockets: Sequence[socket.socket] = ()

    def __len__(self) -> int:
        return len(self._items)

    def selectable(self) -> socket.socket:
        with self._state.lock:
            if not self._sockets:
                self._sockets = socket.socketpair()
                if self._items:
                    self._sockets[1].send(b"!")
            return self._sockets[0]

    def put(self, items: Sequence[Delivery | BaseException]) -> None:
        with self._state:
            if self._sockets and items and not self._items:
                self._sockets[1].send(b"!")
            self._items.extend(items)

    def wait(self, deadline: float) -> int:
        """Returns the number of items, which is 0 if the deadline has passed."""
        self._state.until(lambda: self._items, deadline)
        return len(self._items)

    def take(self) -> Delivery | None:
        with self._state.lock:
            if not self._items:
                return None
            item = self._items.popleft()
            if self._sockets and not self._items:
                self._sockets[0].recv(1)
        if isinstance(item, BaseException):
            raise item
        return item

    def close(self) -> None:
        for end in self._sockets:
            end.close()
        self._sockets = ()


class Outbox:
    """Sends items in batches, on a thread that exists only while there are any.

    It drops a batch that cannot be sent, and the oldest items when it is full.
    """

    def __init__(self, name: str, send: Callable[[list[Any]], None]) -> None:
        self._name = name
        self._send = send
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._state = Monitor()
        self._items: deque[Any] = deque(maxlen=_OUTBOX_ITEMS_MAX)
        self._is_sending = False
        self._is_flushing = False

    def add(self, item: object) -> None:
        if self._pid != os.getpid():
            self._reset()
        with self._state:
            self._items.append(item)
            if not self._is_sending:
                Background(self._run)
                self._is_sending = True

    def flush(self) -> None:
        if self._pid == os.getpid():
            with self._state:
                self._is_flushing = True
            self._state.until(lambda: not self._is_sending, monotonic() + _FLUSH_SECONDS_MAX)
            self._is_flushing = False

    def _run(self) -> None:
        while batch := self._take():
            try:
                self._send(batch)
            except Exception as error:
                log.warning(
                    "%d %s dropped: %s",
                    len(batch),
                    self._name,
                    error,
                    exc_info=not isinstance(error, BoomerangError),
                )
            self._state.until(lambda: self._is_flushing, monotonic() + _OUTBOX_PAUSE_SECONDS)

    def _take(self) -> list[Any]:
        with self._state:
            batch = list(self._items)
            self._items.clear()
            self._is_sending = bool(batch)
            return batch
