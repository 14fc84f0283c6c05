"""All in which the two workers differ: one has threads where the other has tasks."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from typing import Any, Callable, Coroutine, Optional


def _left(deadline: float) -> Optional[float]:
    return None if deadline == math.inf else min(deadline - time.monotonic(), threading.TIMEOUT_MAX)


class Monitor:
    """Guard of shared state. Changes are made within `with`, whose end wakes all who wait."""

    def __init__(self) -> None:
        self._condition = threading.Condition()

    def __enter__(self) -> None:
        self._condition.acquire()

    def __exit__(self, *_: object) -> None:
        self._condition.notify_all()
        self._condition.release()

    def until(self, holds: Callable[[], object], deadline: float = math.inf) -> bool:
        """Whether it came true by the deadline, an instant of `time.monotonic`."""
        with self._condition:
            return bool(self._condition.wait_for(holds, _left(deadline)))


class AsyncMonitor:
    def __init__(self) -> None:
        self._changed: Optional[asyncio.Future[None]] = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None

    async def until(self, holds: Callable[[], object], deadline: float = math.inf) -> bool:
        while not holds():
            if time.monotonic() >= deadline:
                return False
            self._changed = self._changed or asyncio.get_running_loop().create_future()
            await asyncio.wait([self._changed], timeout=_left(deadline))
        return True


class Background:
    """A function that runs beside its caller, and does not keep the process alive."""

    def __init__(self, function: Callable[..., None], *arguments: object) -> None:
        # Not `Thread.join`, after which a thread may count as ended if a `KeyboardInterrupt` came in between.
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
        """Nothing can interrupt a thread."""


class AsyncBackground:
    # The loop holds its tasks only weakly.
    _alive: set[asyncio.Task[None]] = set()

    def __init__(self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        self._task = asyncio.create_task(function(*arguments))
        self._alive.add(self._task)
        self._task.add_done_callback(self._alive.discard)

    async def join(self) -> None:
        await asyncio.shield(self._task)

    def interrupt(self) -> None:
        # After its first step: a task that is cancelled before that runs none of its `except` clauses.
        self._task.get_loop().call_soon(self._task.cancel)
