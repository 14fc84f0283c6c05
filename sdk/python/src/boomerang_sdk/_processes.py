"""A worker that runs each handler in a child process, which it can kill.

The parent claims jobs and holds their leases, so a handler cannot delay a heartbeat. A child runs
one job at a time, so killing it affects no other job. The child sends requests for its lease over a
socket, and the parent only ever writes a job or a response, so a hung child cannot block it.

The child sends `"ready"` once. For each claim that it then receives, it sends any number of
`(method, arguments, options)`, each answered with `(stopped, seconds_left)`, and finally
`("report", report)`. `None` in place of a claim makes it exit.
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
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from time import monotonic
from typing import Any, Callable, NoReturn, Optional, Union

from . import _output
from ._app import App
from ._app_async import AsyncApp
from ._client import Boomerang
from ._concurrency import AsyncRuntime, Background, Executor, Runtime
from ._lease import Lease
from ._lease_async import AsyncLease
from ._retries import backoff, log
from ._worker import Worker
from .models import Job

# Seconds between checks of whether a handler must stop, or its process has exited.
_CHECK_INTERVAL = 0.05
# Kills the process group `$0` when standard input closes, however the parent has ended.
_WATCHDOG = """trap '' HUP INT TERM; read -r _; kill -s KILL -- "-$0" 2>/dev/null"""


def load_app(target: str) -> Union[App, AsyncApp]:
    """Imports `module:attribute`, and sets up logging unless the module has."""
    module, _, attribute = target.partition(":")
    app = getattr(importlib.import_module(module), attribute or "app", None)
    if not isinstance(app, (App, AsyncApp)):
        sys.exit(
            f"error: {target} is not an App or AsyncApp: pass MODULE:VARIABLE, such as billing:app"
        )
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s"
    )
    return app


class _Child:
    """A process with a process group of its own, which includes its handlers' subprocesses."""

    def __init__(self, target: str) -> None:
        self.connection, theirs = Pipe()
        with theirs:
            code = f"from {__name__} import serve; serve({target!r}, {theirs.fileno()})"
            command = [sys.executable, "-u", "-c", code]
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, str(self.process.pid)],
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        self._lock = threading.Lock()

    def receive(self) -> Any:
        """Returns a message, or `None` if none comes soon. Raises `EOFError` after an exit."""
        if self.connection.poll(_CHECK_INTERVAL):
            return self.connection.recv()
        # A process that the handler has forked may keep the socket open.
        if self.process.returncode is not None and not self.connection.poll():
            raise EOFError
        return None

    def kill(self) -> int:
        """Kills the process group, and returns the child's exit status."""
        with self._lock:
            if self._watchdog.returncode is None:
                self._watchdog.communicate()
                self.process.kill()
        return self.process.wait()


class ProcessWorker(Worker):
    """Claims only as many jobs as it has children that have finished importing the app."""

    def __init__(
        self,
        app: Union[App, AsyncApp],
        target: str,
        processes: int,
        kill_after: float,
        **options: Any,
    ) -> None:
        handlers = dict.fromkeys(app._handlers(), self._run_in_child)
        super().__init__(
            Boomerang(**app.client._options),
            handlers,
            concurrency=processes,
            **{"queues": app._queues(), **options},
        )
        self._registration.prepare = lambda: Runtime.resolve(app.put_schedules())
        self._target = target
        self._processes = processes
        self._kill_after = kill_after
        self._slots.resize(0)
        self._children_changed = self._lifecycle.new_monitor()
        self._ready: set[_Child] = set()
        self._idle: list[_Child] = []
        self._is_closed = False

    def run(self) -> None:
        keepers = [Background(self._keep_child) for _ in range(self._processes)]
        try:
            super().run()
        finally:
            with self._children_changed:
                self._is_closed = True
                children = list(self._ready)
                for child in self._idle:
                    # An idle child then exits normally, and runs its exit handlers.
                    with suppress(OSError):
                        child.connection.send(None)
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
                child = _Child(self._target)
            except OSError as error:
                log.error("cannot start a handler process: %s", error)
                continue
            with suppress(EOFError, OSError):
                # Wait for "ready".
                while not self._is_closed and child.receive() is None:
                    pass
                if self._add(child):
                    failures = 0
                    child.process.wait()
            status = self._remove(child)
            if not self._is_closed:
                log.warning("handler process %d %s; starting another", child.process.pid, status)

    def _add(self, child: _Child) -> bool:
        with self._lifecycle.lock:
            if not self._is_closed:
                self._ready.add(child)
                self._idle.append(child)
                self._slots.resize(len(self._ready))
            return not self._is_closed

    def _remove(self, child: _Child) -> str:
        """Kills a child if it is alive, and describes how it ended."""
        with self._children_changed:
            self._ready.discard(child)
            self._idle = [other for other in self._idle if other is not child]
            self._slots.resize(len(self._ready))
        status = child.kill()
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"

    def _run_in_child(self, job: Job, lease: Lease) -> NoReturn:
        with self._lifecycle.lock:
            if not self._idle:
                raise _output.JobRelease(
                    "the handler process exited before the job started", delay="0s"
                )
            child = self._idle.pop()
        report = None
        try:
            child.connection.send(lease._claim)
            report = self._serve_lease(child, lease)
        except (EOFError, OSError):
            # The socket closes before the process has exited, and a kill would replace its status.
            with suppress(subprocess.TimeoutExpired):
                child.process.wait(self._kill_after)
            lease.check()
            raise _output.JobFailure(f"the handler's process {self._remove(child)}") from None
        finally:
            if report is None:
                self._remove(child)
        with self._lifecycle.lock:
            if child in self._ready:
                self._idle.append(child)
        raise _output.Reported(report)

    def _serve_lease(self, child: _Child, lease: Lease) -> _output.Report:
        """Answers the child's requests until it reports. Raises `Stopped` if it must be killed."""
        kill_at = math.inf
        while True:
            message = child.receive()
            if message and message[0] == "report":
                report: _output.Report = message[1]
                return report
            if message:
                method, arguments, options = message
                getattr(lease, method)(*arguments, **options)
                child.connection.send((lease.stopped, lease._seconds_left))
            if lease.stopped:
                # Another worker may get the job as soon as the lease has expired.
                kill_at = min(kill_at, monotonic() + min(self._kill_after, lease._seconds_left))
                if monotonic() >= kill_at:
                    log.warning(
                        "job %s: killing its handler, which ignored the request to stop (%s)",
                        lease.job.id,
                        lease.stopped,
                    )
                    raise _output.Stopped(lease.stopped)


class _RemoteLease:
    """Makes a lease in the child forward its calls to the real one in the parent."""

    _pid = 0

    def _connect(self, connection: Connection, stop: Callable[..., None]) -> None:
        self._connection: Optional[Connection] = connection
        self._connection_lock = threading.RLock()
        self._pid = os.getpid()
        self._stop_handler = stop

    def _forward(self, method: str, *arguments: Any, **options: Any) -> float:
        """Returns the seconds that remain of the lease."""
        # A process or thread that the handler has left behind must not use the next job's socket.
        if os.getpid() != self._pid:
            return 0.0
        with self._connection_lock:
            if self._connection is None:
                return 0.0
            self._connection.send((method, arguments, options))
            stopped, seconds_left = self._connection.recv()
        if stopped:
            self._stop_handler(stopped)
        return float(seconds_left)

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

    def _cancel(self) -> None:
        self._forward("_cancel")

    def _lose(self) -> None:
        self._forward("_lose")

    def _watch(self, finished: threading.Event) -> None:
        while not finished.wait(_CHECK_INTERVAL):
            self._stop_if_due()


class _ChildLease(_RemoteLease, Lease):
    pass


class _AsyncChildLease(_RemoteLease, AsyncLease):
    pass


def serve(target: str, descriptor: int) -> None:
    """The child's main function."""
    # A service manager may signal every process, but the parent decides when handlers stop.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    os.set_inheritable(descriptor, False)
    connection = Connection(descriptor)
    app: Any = load_app(target)
    handlers = app._handlers()
    executor = Executor()
    # One loop for all jobs, so that they can share connections.
    loop = asyncio.new_event_loop() if isinstance(app, AsyncApp) else None

    async def run_async(lease: Any) -> Any:
        lease._stop_handler = AsyncRuntime.from_any_thread(lease._stop)
        return await lease._run_handler(handlers)

    connection.send("ready")
    while claim := connection.recv():
        lease: Any = (_AsyncChildLease if loop else _ChildLease)(
            app.client, claim, monotonic(), math.inf, lambda: None
        )
        lease._connect(connection, lease._stop)
        finished = threading.Event()
        executor.start(lease._watch, finished)
        report = (
            loop.run_until_complete(run_async(lease))
            if loop
            else contextvars.Context().run(lease._run_handler, handlers)
        )
        finished.set()
        with lease._connection_lock:
            lease._connection = None
            connection.send(("report", report))
