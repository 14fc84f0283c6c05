"""Thread and asyncio versions of the concurrency primitives that workers and event streams use.

Each pair has the same interface, so generate.py can derive the blocking worker from the async one.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from typing import Any, Callable, Coroutine, Optional


def _remaining(deadline: float) -> Optional[float]:
    return None if deadline == math.inf else min(deadline - time.monotonic(), threading.TIMEOUT_MAX)


class Monitor:
    """Guards shared state. Change the state inside `with`; leaving the block wakes all waiters."""

    def __init__(self) -> None:
        self._condition = threading.Condition()

    def __enter__(self) -> None:
        self._condition.acquire()

    def __exit__(self, *_: object) -> None:
        self._condition.notify_all()
        self._condition.release()

    def until(self, predicate: Callable[[], object], deadline: float = math.inf) -> bool:
        """Waits until `predicate` is true. Returns false if `deadline` passes first.

        deadline: a `time.monotonic` value.
        """
        with self._condition:
            return bool(self._condition.wait_for(predicate, _remaining(deadline)))


class AsyncMonitor:
    def __init__(self) -> None:
        self._changed: Optional[asyncio.Future[None]] = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None

    async def until(self, predicate: Callable[[], object], deadline: float = math.inf) -> bool:
        while not predicate():
            if time.monotonic() >= deadline:
                return False
            self._changed = self._changed or asyncio.get_running_loop().create_future()
            await asyncio.wait([self._changed], timeout=_remaining(deadline))
        return True


class Flag(threading.Event):
    """A one-way flag that any thread can set."""


class AsyncFlag:
    """Unlike `asyncio.Event`, it can be set from another thread. It supports one waiter."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiter: Optional[asyncio.Future[None]] = None

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        waiter = self._waiter
        if waiter is not None:
            waiter.get_loop().call_soon_threadsafe(waiter.cancel)

    async def wait(self, timeout: float) -> None:
        self._waiter = waiter = asyncio.get_running_loop().create_future()
        try:
            if not self._is_set:
                await asyncio.wait([waiter], timeout=timeout)
        finally:
            self._waiter = None


class Background:
    """Runs a function on a daemon thread, which does not keep the process alive."""

    def __init__(self, function: Callable[..., None], *arguments: object) -> None:
        # Used instead of `Thread.join`, which can mark a running thread as finished when a
        # `KeyboardInterrupt` interrupts the wait.
        self._ended = threading.Event()

        def run() -> None:
            try:
                function(*arguments)
            finally:
                self._ended.set()

        threading.Thread(target=run, name=function.__qualname__, daemon=True).start()

    def join(self) -> None:
        self._ended.wait()

    def interrupt(self) -> None:
        """Does nothing, because Python threads cannot be interrupted."""


class AsyncBackground:
    # Prevents garbage collection: the event loop holds only weak references to tasks.
    _alive: set[asyncio.Task[None]] = set()

    def __init__(self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        self._task = asyncio.create_task(function(*arguments))
        self._alive.add(self._task)
        self._task.add_done_callback(self._alive.discard)

    async def join(self) -> None:
        await asyncio.shield(self._task)

    def interrupt(self) -> None:
        # Defer the cancellation until the task has started. A task that is cancelled earlier never
        # runs its `except` clauses.
        self._task.get_loop().call_soon(self._task.cancel)
