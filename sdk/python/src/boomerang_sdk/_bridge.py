"""Lets blocking and async functions call each other, with the caller's context variables.

A blocking function that async code calls runs on a thread. An async function that blocking code
calls runs on the event loop that has started that thread, or else on a shared one.

Where a function takes a `lease`, the call is part of that job's attempt and stops with it.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, partial
from typing import Any, cast
from weakref import WeakKeyDictionary

from ._client import Boomerang
from ._client_async import AsyncBoomerang
from ._concurrency import AsyncInterruptible, AsyncRuntime, Background, Executor, resolve
from ._output import Stopped

_Function = Callable[..., Any]
_Cancellations = list[BaseException] | None

_calling_loop: contextvars.ContextVar[asyncio.AbstractEventLoop | None] = contextvars.ContextVar(
    "calling_loop", default=None
)
# By process ID.
_shared_loops: dict[int, asyncio.AbstractEventLoop] = {}
_async_clients: WeakKeyDictionary[Boomerang, threading.local] = WeakKeyDictionary()


def is_async(function: _Function) -> bool:
    """Also recognizes a decorated coroutine function, and an object with an async `__call__`."""
    if isinstance(function, partial):
        return is_async(function.func)
    candidates = (function, inspect.unwrap(function), type(function).__call__)
    return any(map(inspect.iscoroutinefunction, candidates))


# Threads do not survive a fork, so each process has its own.
@cache
def _executor(pid: int) -> Executor:
    return Executor()


def _shared_loop() -> asyncio.AbstractEventLoop:
    """One loop for all calls, so that they can share connections."""
    if (pid := os.getpid()) not in _shared_loops:
        loop = asyncio.new_event_loop()
        if _shared_loops.setdefault(pid, loop) is loop:
            Background(loop.run_forever)
        else:
            loop.close()
    return _shared_loops[pid]


def _result(outcome: Future[Any]) -> Any:
    # `Future.result` ignores an exception that is falsy, such as one whose length is 0.
    if (error := outcome.exception()) is not None:
        raise error
    return outcome.result()


async def on_thread(
    function: _Function, *arguments: Any, lease: Any = None, cancelled: _Cancellations = None
) -> Any:
    """A thread cannot be interrupted, so a cancellation waits for it.

    If the lease's stop is the cause, this still returns the function's outcome. It does not wait
    once the worker has given up the lease or, without a lease, after a second cancellation.

    cancelled: receives the cancellation if the function has a result, which this then returns.
    """
    loop = asyncio.get_running_loop()
    outcome: Future[Any] = Future()
    ended = loop.create_future()

    def run() -> None:
        _calling_loop.set(loop)
        try:
            outcome.set_result(function(*arguments))
        except BaseException as error:
            outcome.set_exception(error)
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(lambda: resolve(ended))

    _executor(os.getpid()).start(contextvars.copy_context().run, run)
    cancellation = None
    while not outcome.done():
        try:
            await ended
        except asyncio.CancelledError as error:
            if lease._closed if lease else cancellation:
                raise
            cancellation = error
            ended = loop.create_future()
    if cancellation and not (lease and lease.stopped):
        has_failed = outcome.exception() is not None
        if cancelled is None or has_failed or inspect.isawaitable(outcome.result()):
            raise cancellation
        cancelled.append(cancellation)
    return _result(outcome)


def on_loop(function: Callable[..., Awaitable[Any]], *arguments: Any, lease: Any = None) -> Any:
    loop = _calling_loop.get()
    loop = loop if loop and loop.is_running() else _shared_loop()
    if asyncio._get_running_loop() is loop:
        raise RuntimeError("this call would block the event loop: await its `_async` version")
    outcome: Future[Any] = Future()
    interruptible = AsyncInterruptible()

    async def run() -> None:
        try:
            with interruptible:
                if lease:
                    lease._on_stop.append(interruptible.interrupt)
                    if lease.stopped:
                        interruptible.interrupt()
                outcome.set_result(await function(*arguments))
        except BaseException as error:
            is_stop = isinstance(error, asyncio.CancelledError) and lease and lease.stopped
            outcome.set_exception(Stopped(lease.stopped) if is_stop else error)

    asyncio.run_coroutine_threadsafe(run(), loop)
    return _result(outcome)


def adapt(function: _Function, is_awaited: bool, for_async: bool, lease: Any = None) -> _Function:
    """Makes a function, which is async if `is_awaited`, callable from async or blocking code."""
    if is_awaited == for_async:
        return function
    return partial(on_thread if for_async else on_loop, function, lease=lease)


class Middleware:
    def __init__(self, function: _Function) -> None:
        self.function = function
        self.is_async = is_async(function)


def chain(
    layers: Sequence[Middleware],
    last: _Function,
    for_async: bool,
    *arguments: Any,
    lease: Any = None,
) -> _Function:
    """Wraps `last` in middleware. Both `last` and the result are async if `for_async` is true.

    Each layer gets `arguments`, a value, and a `call_next` of its own kind.
    """
    is_awaited = for_async
    for layer in reversed(layers):
        call_next = adapt(last, is_awaited, layer.is_async, lease)
        last = partial(_call_layer, partial(layer.function, *arguments), call_next)
        is_awaited = layer.is_async
    return adapt(last, is_awaited, for_async, lease)


def _call_layer(function: _Function, call_next: _Function, value: Any) -> Any:
    return function(value, call_next)


class Bridge:
    """Calls any function from blocking code. sdk/generate puts it in place of `AsyncBridge`."""

    IS_ASYNC = False

    @staticmethod
    def client(client: Boomerang) -> Boomerang:
        return client

    @staticmethod
    def call(
        function: _Function, *arguments: Any, lease: Any = None, cancelled: _Cancellations = None
    ) -> Any:
        value = function(*arguments)
        return on_loop(lambda: value, lease=lease) if inspect.isawaitable(value) else value


class AsyncBridge:
    IS_ASYNC = True

    @staticmethod
    def client(client: Boomerang) -> AsyncBoomerang:
        """Returns an equal async client. Its connections serve one loop, and so one thread."""
        local = _async_clients.get(client) or _async_clients.setdefault(client, threading.local())
        if not hasattr(local, "client"):
            local.client = AsyncBoomerang(**client._options)
        return cast(AsyncBoomerang, local.client)

    @staticmethod
    async def call(
        function: _Function, *arguments: Any, lease: Any = None, cancelled: _Cancellations = None
    ) -> Any:
        if is_async(function):
            return await AsyncRuntime.resolve(function(*arguments))
        value = await on_thread(function, *arguments, lease=lease, cancelled=cancelled)
        if not inspect.isawaitable(value):
            return value
        if lease and lease.stopped:
            # `on_thread` has absorbed the cancellation that would interrupt this.
            asyncio.ensure_future(value).cancel()
            raise Stopped(lease.stopped)
        return await value
