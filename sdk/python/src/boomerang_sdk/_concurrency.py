"""Thread and asyncio versions of the concurrency primitives that clients and workers use.

Each pair has the same interface, so sdk/generate can derive the blocking code from the async code.
A `deadline` is a `time.monotonic` value.

Blocking primitives are looked up in their modules when they are needed, because gevent and eventlet
may replace them after this module has been imported.
"""

from __future__ import annotations

import asyncio
import bisect
import contextvars
import inspect
import itertools
import math
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

_IDLE_THREAD_SECONDS = 10.0
# How many iterations of the event loop a branch has to reach its next step before another branch
# continues. Each `gather` or task on the way takes one or two.
_TURN_ITERATIONS = 10
_WAITING_MODULES = {
    "asyncio.locks",
    "asyncio.queues",
    "asyncio.taskgroups",
    f"{__package__}._context_async",
}

# Prevents garbage collection: the event loop holds only weak references to tasks.
_tasks: set[asyncio.Task[None]] = set()


def _start_task(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    task = asyncio.create_task(coroutine)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


def _is_busy(task: asyncio.Task[Any]) -> bool:
    """False if the task has ended, is in a step, or waits for other tasks."""
    coroutine: Any = task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        if frame.f_globals.get("__name__") in _WAITING_MODULES:
            return False
        coroutine = coroutine.cr_await
    return not task.done()


def _remaining(deadline: float) -> float | None:
    return None if deadline == math.inf else min(deadline - time.monotonic(), threading.TIMEOUT_MAX)


def resolve(future: asyncio.Future[Any], value: object = None) -> None:
    if not future.done():
        future.set_result(value)


async def wait_until(future: asyncio.Future[Any], deadline: float) -> Any:
    """Awaits `future`, which resolves to `None` at `deadline`. Much cheaper than `wait_for`."""
    if deadline == math.inf:
        return await future
    timer = future.get_loop().call_later(deadline - time.monotonic(), resolve, future)
    try:
        return await future
    finally:
        timer.cancel()


class Runtime:
    BRANCHES_SHARE_THREADS = True
    """Whether a branch of a handler may be unable to start until another has ended."""

    @staticmethod
    def check_worker_handler(handler: Callable[..., Any]) -> None:
        """Raises `TypeError` unless a worker can run this handler."""
        if inspect.iscoroutinefunction(handler):
            raise TypeError(
                "the blocking worker cannot run coroutine handlers: use the async worker"
            )

    @staticmethod
    def current() -> object:
        """Identifies the process or event loop. Connections and locks are valid in only one."""
        return os.getpid()

    @staticmethod
    def current_task() -> object:
        """Identifies a branch of a handler: a function in a thread pool, or else a thread."""
        frame = inspect.currentframe()
        while frame and frame.f_globals.get("__name__") != "concurrent.futures.thread":
            frame = frame.f_back
        return frame or threading.current_thread()

    @staticmethod
    def has_busy_sibling() -> bool:
        """Whether an error in this branch would cancel another that is at work outside a step."""
        return False

    @staticmethod
    def on_branch_error(
        variable: contextvars.ContextVar[Any], value: object, callback: Callable[[], None]
    ) -> None:
        """Calls `callback` when an awaited task, in which `variable` is `value`, raises an error.

        The blocking version does nothing, because it cannot find the futures of a thread pool.
        """

    @staticmethod
    def resolve(value: Any) -> Any:
        """Returns the result of a function that may be either blocking or a coroutine function."""
        return asyncio.run(value) if inspect.iscoroutine(value) else value

    @staticmethod
    def from_any_thread(function: Callable[..., None]) -> Callable[..., None]:
        """Wraps a method that uses a monitor, so that other threads can call it."""
        return function

    @staticmethod
    def run_shielded(function: Callable[[], None], cleanup: Callable[[], None]) -> None:
        """Runs `function` and then `cleanup`, even if `function` fails or is interrupted.

        The async version returns at once. It starts `function` in the next turn of the event loop,
        as a task that cancelling the caller does not affect.
        """
        try:
            function()
        finally:
            cleanup()


class AsyncRuntime:
    BRANCHES_SHARE_THREADS = False

    @staticmethod
    def check_worker_handler(handler: Callable[..., Any]) -> None:
        """Accepts any function, because a plain one may return an awaitable."""

    @staticmethod
    def current() -> object:
        return os.getpid(), asyncio.get_running_loop()

    @staticmethod
    def current_task() -> object:
        return asyncio.current_task()

    @staticmethod
    def has_busy_sibling() -> bool:
        # No public API leads from a task to its `TaskGroup`.
        callbacks = getattr(asyncio.current_task(), "_callbacks", None) or ()
        groups = (getattr(callback, "__self__", None) for callback, _ in callbacks)
        return any(
            _is_busy(task)
            for group in groups
            if type(group).__name__ == "TaskGroup"
            for task in getattr(group, "_tasks", ())
            if task is not asyncio.current_task()
        )

    @staticmethod
    def on_branch_error(
        variable: contextvars.ContextVar[Any], value: object, callback: Callable[[], None]
    ) -> None:
        def check(task: asyncio.Task[Any]) -> None:
            if not task.cancelled() and isinstance(task.exception(), Exception):
                callback()

        for task in asyncio.all_tasks():
            if task.get_context().get(variable) is value:
                graph = asyncio.capture_call_graph(task, limit=0)
                if graph and graph.awaited_by:
                    task.add_done_callback(check)

    @staticmethod
    async def resolve(value: Any) -> Any:
        return await value if inspect.isawaitable(value) else value

    @staticmethod
    def from_any_thread(function: Callable[..., None]) -> Callable[..., None]:
        loop = asyncio.get_running_loop()
        thread = threading.get_ident()

        def call(*arguments: object, **options: object) -> None:
            if threading.get_ident() == thread:
                function(*arguments, **options)
            else:
                loop.call_soon_threadsafe(partial(function, *arguments, **options))

        return call

    @staticmethod
    def run_shielded(
        function: Callable[[], Coroutine[Any, Any, None]], cleanup: Callable[[], None]
    ) -> None:
        _start_task(function()).add_done_callback(lambda _: cleanup())


class Monitor:
    """Guards shared state. Change the state inside `with`; leaving the block wakes all waiters.

    To change it without waking anyone, use `with monitor.lock`.

    shared: a monitor whose lock this one shares, so that different waiters can be woken separately.
    """

    def __init__(self, shared: Monitor | None = None) -> None:
        self.lock: threading.RLock = shared.lock if shared else threading.RLock()
        self._condition: threading.Condition | None = None

    def __enter__(self) -> None:
        self.lock.acquire()

    def __exit__(self, *_: object) -> None:
        if self._condition:
            self._condition.notify_all()
        self.lock.release()

    def wake(self) -> None:
        with self:
            pass

    def until(self, predicate: Callable[[], object], deadline: float = math.inf) -> bool:
        """Waits until `predicate` is true. Returns false if `deadline` passes first."""
        with self.lock:
            self._condition = self._condition or threading.Condition(self.lock)
            return bool(self._condition.wait_for(predicate, _remaining(deadline)))


class AsyncMonitor:
    lock = nullcontext()

    def __init__(self, shared: AsyncMonitor | None = None) -> None:
        self._waiters: list[asyncio.Future[None]] = []
        self._loop: asyncio.AbstractEventLoop | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.wake()

    def wake(self) -> None:
        """Any thread may call this, such as one that runs a blocking handler."""
        if self._loop and self._loop is not asyncio._get_running_loop():
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self.wake)
            return
        for waiter in self._waiters:
            resolve(waiter)

    async def until(self, predicate: Callable[[], object], deadline: float = math.inf) -> bool:
        self._loop = asyncio.get_running_loop()
        while not predicate():
            if time.monotonic() >= deadline:
                return False
            waiter = self._loop.create_future()
            self._waiters.append(waiter)
            try:
                await wait_until(waiter, deadline)
            finally:
                self._waiters.remove(waiter)
        return True


class Turns:
    """Lets concurrent branches continue in the order of their keys.

    Threads have no order to preserve: the next may overtake one that has had its turn.
    """

    def reserve(self, key: Any) -> Any:
        """Returns a ticket, for `take` and `leave`."""

    def take(self, ticket: Any) -> None:
        """Waits until the branches with lower keys have continued."""

    def leave(self, ticket: Any) -> None:
        pass


class AsyncTurns:
    def __init__(self) -> None:
        self._tickets: list[tuple[Any, int]] = []
        self._numbers = itertools.count()
        self._waiters: dict[tuple[Any, int], asyncio.Future[None]] = {}
        self._has_branches = False
        # The iterations of the event loop until the next turn, or 0 if none is scheduled.
        self._countdown = 0

    def reserve(self, key: Any) -> Any:
        self._has_branches |= bool(self._tickets)
        ticket = key, next(self._numbers)
        bisect.insort(self._tickets, ticket)
        return ticket

    async def take(self, ticket: Any) -> None:
        self._waiters[ticket] = waiter = asyncio.get_running_loop().create_future()
        self._wake_first_soon()
        await waiter

    def leave(self, ticket: Any) -> None:
        self._tickets.remove(ticket)
        self._waiters.pop(ticket, None)
        self._wake_first_soon()

    def _wake_first_soon(self) -> None:
        """Runs after the tasks that are ready, which may reserve lower keys."""
        if self._waiters:
            if not self._countdown:
                asyncio.get_running_loop().call_soon(self._count_down)
            self._countdown = _TURN_ITERATIONS if self._has_branches else 1

    def _count_down(self) -> None:
        self._countdown -= 1
        if self._countdown:
            asyncio.get_running_loop().call_soon(self._count_down)
        elif self._tickets and (waiter := self._waiters.get(self._tickets[0])):
            resolve(waiter)


class Promise:
    """Passes one value to one waiter. Only the first `set` has an effect."""

    def __init__(self) -> None:
        self._values: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.set = self._values.put
        self.get = self._values.get


class AsyncPromise:
    def __init__(self) -> None:
        self._future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def set(self, value: object) -> None:
        resolve(self._future, value)

    def get(self) -> asyncio.Future[Any]:
        return self._future


class Permits:
    """A semaphore."""

    def __init__(self, count: int) -> None:
        self._semaphore = threading.Semaphore(count)
        self.release = self._semaphore.release

    def acquire(self, deadline: float) -> bool:
        """Returns false if `deadline` passes first."""
        return self._semaphore.acquire(timeout=_remaining(deadline))


class AsyncPermits:
    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: deque[asyncio.Future[bool | None]] = deque()

    async def acquire(self, deadline: float) -> bool:
        if self._free:
            self._free -= 1
            return True
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            return bool(await wait_until(waiter, deadline))
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled() and waiter.result():
                self.release()
            raise

    def release(self) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(True)
                return
        self._free += 1


class Flag(threading.Event):
    """A one-way flag that any thread can set."""


class AsyncFlag:
    """Unlike `asyncio.Event`, it can be set from another thread. It supports one waiter."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiter: asyncio.Future[None] | None = None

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


def log_later(method: Callable[..., None], *arguments: object) -> None:
    """For code that holds a lock, which a job may be waiting for inside a logging handler."""
    Background(method, *arguments)


class AsyncBackground:
    def __init__(
        self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: object
    ) -> None:
        self._task = _start_task(function(*arguments))

    async def join(self) -> None:
        await asyncio.shield(self._task)


class Executor:
    """Starts functions at once on daemon threads, and reuses the threads."""

    def __init__(self) -> None:
        # The inbox of each idle thread. Only atomic list operations are used, so it needs no lock.
        self._idle: list[queue.SimpleQueue[Any]] = []

    def start(self, function: Callable[..., None], *arguments: object) -> None:
        try:
            inbox = self._idle.pop()
        except IndexError:
            inbox = queue.SimpleQueue()
            threading.Thread(
                target=self._run, args=[inbox], name="boomerang-worker", daemon=True
            ).start()
        inbox.put((function, *arguments))

    def _run(self, inbox: queue.SimpleQueue[Any]) -> None:
        while True:
            try:
                # A new context keeps one job's context variables from reaching the next job.
                contextvars.Context().run(*inbox.get(timeout=_IDLE_THREAD_SECONDS))
                self._idle.append(inbox)
            except queue.Empty:
                # If the inbox is not in the list, `start` has taken it and is about to fill it.
                with suppress(ValueError):
                    self._idle.remove(inbox)
                    return


class AsyncExecutor:
    def start(self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        _start_task(function(*arguments))


class Interruptible:
    """Marks the `with` block that `interrupt` cancels."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    def interrupt(self) -> None:
        """Does nothing, because Python threads cannot be interrupted."""


class AsyncInterruptible:
    _task: asyncio.Task[Any] | None = None

    def __enter__(self) -> None:
        self._task = asyncio.current_task()

    def __exit__(self, *_: object) -> None:
        self._task = None

    def interrupt(self) -> None:
        # Defer the cancellation until the task is suspended. A task that cancels itself could
        # otherwise leave the block first, and be cancelled outside it.
        if task := self._task:
            task.get_loop().call_soon_threadsafe(lambda: self._task and self._task.cancel())
