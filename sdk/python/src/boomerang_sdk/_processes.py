"""A worker that runs each handler in a child process, which it can kill.

The parent claims jobs and holds their leases, so a handler cannot delay a heartbeat. It has two
sockets to each child:

- `claims` carries jobs to the child. `None` makes it exit.
- `calls` carries the child's requests, `(key, method, arguments, options)`, one at a time. `key`
  identifies an attempt. `method` is a method of its lease, or `ready`, `poll` or `report`. Each
  response has the seconds that remain of that lease, and the stop reasons by key.

The thread that decides to kill a child uses neither socket, so a hung child cannot block it.
"""

from __future__ import annotations

import asyncio
import contextvars
import importlib
import logging
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe
from time import monotonic, sleep
from typing import Any, NoReturn

from . import _output
from ._app import App
from ._concurrency import AsyncExecutor, Background, Executor, log_later
from ._lease import Lease
from ._lease_async import AsyncLease
from ._retries import backoff, log
from ._worker import Worker
from ._worker_async import AsyncWorker
from .models import Job

# Seconds between checks of whether a handler must stop, or its process has exited.
_CHECK_INTERVAL = 0.05
# Kills the process group `$0` when standard input closes, however the parent has ended.
_WATCHDOG = """trap '' HUP INT TERM; read -r _; kill -s KILL -- "-$0" 2>/dev/null"""

# A job's ID and its lease's token.
_Key = tuple[str, str]


def load_app(target: str) -> App:
    """Imports `module:attribute`, and sets up logging unless the module has."""
    module, _, attribute = target.partition(":")
    app = getattr(importlib.import_module(module), attribute or "app", None)
    if not isinstance(app, App):
        sys.exit(f"error: {target} is not an App: pass MODULE:VARIABLE, such as billing:app")
    set_up_logging()
    return app


def set_up_logging() -> None:
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s"
    )


class ProcessGroup:
    """A Python process and its subprocesses. None of them outlives the current process."""

    def __init__(self, arguments: Sequence[str], **options: Any) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-u", *arguments], start_new_session=True, **options
        )
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, str(self.process.pid)],
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        self._lock = threading.Lock()

    def kill(self) -> str:
        """Kills the remaining processes of the group, and describes how the process ended."""
        with self._lock:
            if self._watchdog.returncode is None:
                self._watchdog.communicate()
                self.process.kill()
        status = self.process.wait()
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"


class _Attempt:
    def __init__(self, lease: Lease) -> None:
        self.lease = lease
        self._ending: BaseException | None = None

    def end(self, ending: BaseException) -> None:
        with self.lease._state:
            self._ending = ending

    def wait(self, deadline: float) -> None:
        """Raises the attempt's ending, unless `deadline` passes first."""
        self.lease._state.until(lambda: self._ending, deadline)
        if self._ending:
            raise self._ending

    def wait_for_stop(self) -> None:
        self.lease._state.until(lambda: self._ending or self.lease.stopped)


class _Child(ProcessGroup):
    def __init__(self, target: str, concurrency: int) -> None:
        self.attempts: dict[_Key, _Attempt] = {}
        """The running handlers. The worker's lock guards this."""
        their_claims, self._claims = Pipe()
        their_calls, self.calls = Pipe()
        self._claims_lock = threading.Lock()
        with their_claims, their_calls:
            descriptors = their_claims.fileno(), their_calls.fileno()
            code = f"from {__name__} import serve; serve({target!r}, {concurrency}, *{descriptors})"
            super().__init__(["-c", code], stdin=subprocess.DEVNULL, pass_fds=descriptors)

    def send(self, claim: object) -> None:
        with self._claims_lock, suppress(OSError):
            self._claims.send(claim)

    def receive(self) -> Any:
        """Returns a request, or `None` if none comes soon. Raises `EOFError` after an exit."""
        if self.calls.poll(_CHECK_INTERVAL):
            return self.calls.recv()
        # A process that a handler has forked may keep the socket open.
        if self.process.poll() is not None and not self.calls.poll():
            raise EOFError
        return None


class ProcessWorker(Worker):
    """Claims jobs only for the children that have finished importing the app."""

    def __init__(
        self,
        app: App,
        target: str,
        processes: int,
        kill_after: float,
        concurrency: int = 1,
        **options: Any,
    ) -> None:
        """concurrency: the number of jobs in each process."""
        template = app.worker()
        super().__init__(
            app.client,
            dict.fromkeys(template._handlers, self._run_in_child),
            concurrency=processes * concurrency,
            **{"queues": template._queues, **options},
        )
        self._registration.prepare = app.put_schedules
        self._target = target
        self._processes = processes
        self._jobs_per_child = concurrency
        self._kill_after = kill_after
        self._slots.resize(0)
        self._children_changed = self._lifecycle.new_monitor()
        self._children: set[_Child] = set()
        # The children that take new jobs.
        self._ready: set[_Child] = set()
        self._is_closed = False

    def run(self) -> None:
        keepers = [Background(self._keep_child) for _ in range(self._processes)]
        try:
            super().run()
        finally:
            with self._children_changed:
                self._is_closed = True
                children = list(self._children)
                for child in self._ready:
                    # The child then exits normally, and runs its exit handlers.
                    self._executor.start(child.send, None)
            self._children_changed.until(lambda: not self._ready, monotonic() + self._kill_after)
            for child in children:
                child.kill()
            for keeper in keepers:
                keeper.join()

    def _keep_child(self) -> None:
        """Keeps one child running, and backs off if it fails to start."""
        failures = 0
        while not self._children_changed.until(
            lambda: self._is_closed, monotonic() + (backoff(failures) if failures else 0)
        ):
            failures += 1
            try:
                child = _Child(self._target, self._jobs_per_child)
            except OSError as error:
                log.error("cannot start a handler process: %s", error)
                continue
            with self._lifecycle.lock:
                self._children.add(child)
            with suppress(EOFError, OSError):
                while child in self._ready or not self._is_closed:
                    if request := child.receive():
                        failures = 0
                        child.calls.send(self._answer(child, *request))
            status = self._remove(child)
            if not self._is_closed:
                log.warning("handler process %d %s; starting another", child.process.pid, status)

    def _answer(
        self, child: _Child, key: _Key, method: str, arguments: Any, options: Any
    ) -> tuple[float, dict[_Key, _output.StopReason]]:
        with self._lifecycle.lock:
            if method == "ready" and not self._is_closed:
                self._ready.add(child)
                self._slots.resize(len(self._ready) * self._jobs_per_child)
            # A thread that a handler has left behind may still use the lease of an ended attempt.
            attempt = child.attempts.get(key)
            if attempt and method == "report":
                del child.attempts[key]
                self._children_changed.wake()
                attempt.end(_output.Reported(*arguments))
            elif attempt:
                getattr(attempt.lease, method)(*arguments, **options)
            return attempt.lease._seconds_left if attempt else 0.0, {
                other: running.lease.stopped
                for other, running in child.attempts.items()
                if running.lease.stopped and (method == "poll" or other == key)
            }

    def _retire(self, child: _Child) -> None:
        with self._children_changed:
            self._ready.discard(child)
            self._slots.resize(len(self._ready) * self._jobs_per_child)

    def _remove(self, child: _Child) -> str:
        """Ends a child and its attempts, and describes how it ended."""
        # At shutdown, `run` lets a child that is ready finish its exit handlers.
        if not self._is_closed:
            self._retire(child)
        # The socket closes before the process has exited, and a kill would replace its status.
        with suppress(subprocess.TimeoutExpired):
            child.process.wait(self._kill_after)
        status = child.kill()
        with self._lifecycle.lock:
            self._retire(child)
            self._children.remove(child)
            # The cause of a crash is unknown. If no job lost an attempt, it could recur forever.
            crash = f"the handler's process {status}"
            for attempt in child.attempts.values():
                reason = attempt.lease.stopped
                attempt.end(_output.Stopped(reason) if reason else _output.JobFailure(crash))
            child.attempts.clear()
        return status

    def _run_in_child(self, job: Job, lease: Lease) -> NoReturn:
        attempt = _Attempt(lease)
        with self._lifecycle.lock:
            child = min(self._ready, key=lambda child: len(child.attempts), default=None)
            if child is None or len(child.attempts) >= self._jobs_per_child:
                raise _output.JobRelease(
                    "the handler process exited before the job started", delay="0s"
                )
            child.attempts[job.id, lease.token] = attempt
        self._executor.start(child.send, lease._claim)
        attempt.wait_for_stop()
        attempt.wait(self._kill_deadline(lease))
        self._kill(child, attempt)
        # The handler may have reported its outcome meanwhile.
        attempt.wait(self._kill_deadline(lease))
        raise _output.Stopped(lease.stopped or "shutdown")

    def _kill_deadline(self, lease: Lease) -> float:
        # Another worker may get the job as soon as the lease has expired.
        return monotonic() + min(self._kill_after, lease._seconds_left)

    def _kill(self, child: _Child, stuck: _Attempt) -> None:
        """Stops the child's other jobs as at a shutdown, which releases them, and then kills it."""
        key = stuck.lease.job.id, stuck.lease.token
        with self._lifecycle.lock:
            if key not in child.attempts:
                return
            if child in self._ready:
                log_later(
                    log.warning,
                    "job %s: killing its handler, which ignored the request to stop (%s)",
                    stuck.lease.job.id,
                    stuck.lease.stopped,
                )
            self._retire(child)
            for attempt in child.attempts.values():
                attempt.lease._stop("shutdown")
            self._children_changed.until(
                lambda: child.attempts.keys() <= {key}, self._kill_deadline(stuck.lease)
            )
        child.kill()


class _Parent:
    """A child's connection to the worker."""

    def __init__(self, calls: Connection) -> None:
        self.stop_handlers: dict[_Key, Callable[..., None]] = {}
        self._calls = calls
        self._lock = threading.RLock()
        self._pid = os.getpid()

    def call(self, key: _Key | None, method: str, *arguments: Any, **options: Any) -> float:
        """Returns the seconds that remain of the lease."""
        # A process that a handler has forked must not use the socket.
        if os.getpid() != self._pid:
            return 0.0
        with self._lock:
            self._calls.send((key, method, arguments, options))
            seconds_left, stopped = self._calls.recv()
        for other, reason in stopped.items():
            if stop := self.stop_handlers.get(other):
                stop(reason)
        return float(seconds_left)

    def watch(self) -> None:
        """Passes stops on to the handlers that do not call their leases."""
        while True:
            sleep(_CHECK_INTERVAL)
            if self.stop_handlers:
                self.call(None, "poll")


class _RemoteLease:
    """Makes a lease in the child forward its calls to the real one in the parent."""

    def __init__(self, parent: _Parent, client: Any, claim: Any) -> None:
        self._parent = parent
        self._key = claim["job"]["id"], claim["token"]
        self._forward = partial(parent.call, self._key)
        super().__init__(client, claim, monotonic(), math.inf)  # type: ignore[call-arg]

    def _report(self, report: _output.Report) -> None:
        del self._parent.stop_handlers[self._key]
        self._forward("report", report)

    def log(self, line: str, *, stderr: bool = False) -> None:
        self._forward("log", str(line), stderr=stderr)

    def progress(self, value: Any) -> None:
        self._forward(
            "_set_progress", _output.encode_field("progress", value, _output.PROGRESS_BYTES_MAX)
        )

    @property
    def _seconds_left(self) -> float:
        return self._forward("_stop_if_due")

    def _stop_if_due(self) -> None:
        self._forward("_stop_if_due")

    def _cancel(self, timed_out: bool) -> None:
        self._forward("_cancel", timed_out)

    def _lose(self) -> None:
        self._forward("_lose")


class _ChildLease(_RemoteLease, Lease):
    pass


class _AsyncChildLease(_RemoteLease, AsyncLease):
    pass


def serve(target: str, concurrency: int, *descriptors: int) -> None:
    """The child's main function."""
    # A service manager may signal every process, but the parent decides when handlers stop.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    claims, calls = Connection(descriptors[0]), Connection(descriptors[1])
    template = load_app(target)._preferred_worker()
    parent = _Parent(calls)

    def next_claim() -> Any:
        with suppress(EOFError):
            return claims.recv()

    def run(claim: Any) -> None:
        lease = _ChildLease(parent, template._client, claim)
        parent.stop_handlers[lease._key] = lease._stop
        lease._report(lease._run_handler(template._handlers))

    async def run_async(claim: Any) -> None:
        lease = _AsyncChildLease(parent, template._client, claim)
        parent.stop_handlers[lease._key] = lease._stop
        lease._report(await lease._run_handler(template._handlers))

    async def serve_async() -> None:
        # Handlers may occupy all threads of the loop's default pool.
        reader = ThreadPoolExecutor(1)
        while claim := await asyncio.wrap_future(reader.submit(next_claim)):
            AsyncExecutor().start(run_async, claim)

    Background(parent.watch)
    parent.call(None, "ready")
    if isinstance(template, AsyncWorker):
        asyncio.run(serve_async())
        return
    executor = Executor()
    while claim := next_claim():
        if concurrency == 1:
            # On the main thread, a handler can use signals.
            contextvars.Context().run(run, claim)
        else:
            executor.start(run, claim)
