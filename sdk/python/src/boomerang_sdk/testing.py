"""Starts a temporary node with a virtual clock, so that tests can skip ahead in time."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
import warnings
import weakref
from collections.abc import AsyncIterator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import datetime
from importlib import metadata
from typing import IO, Unpack

from ._app import App
from ._client import Boomerang
from ._client_async import AsyncBoomerang
from ._framework import WorkerOptions
from ._times import Duration, Instant, timestamp_to_wire, to_seconds

# A worker's shutdown waits for its current poll.
_WORKER_OPTIONS: WorkerOptions = {"poll_wait": "100ms", "load_max": 100}

# Runs the command in `$@` until it exits, or until standard input has a line or closes, and then
# removes the directory `$0`. Standard input closes however this process ends, even by SIGKILL.
_SUPERVISOR = """
exec 3<&0
"$@" 3<&- & node=$!
{ read -r _ <&3; kill -KILL $node; } >/dev/null 2>&1 &
wait $node 2>/dev/null
kill $! 2>/dev/null
rm -rf "$0"
"""


class DevNode:
    """A `boomerang dev --virtual-clock` process with free ports and a temporary data directory.

    The node is ready when the constructor returns. Use it in a `with` block, or call `close`.
    It never outlives this process. Between advances, its clock runs at normal speed. It keeps
    finished jobs.
    """

    def __init__(
        self,
        *,
        start: Instant | None = None,
        replay: bool = True,
        args: Sequence[str] = (),
        timeout: Duration = "30s",
    ) -> None:
        """
        start: the clock's initial time. Default: the real time.
        replay: whether a handler runs from the top after each step, as if its worker had crashed.
        args: more arguments for `boomerang dev`.
        timeout: how long the node may take to start.

        The server is `BOOMERANG_BIN`, or else the one in the package `boomerang-server`, or else
        `boomerang` on `PATH`. Raises `RuntimeError` if it does not start, or if its version is not
        the SDK's. With `BOOMERANG_BIN`, another version only causes a warning.
        """
        seconds = to_seconds(timeout, "timeout")
        binary = _find_server(seconds)
        clock = (
            "--virtual-clock" if start is None else f"--virtual-clock={timestamp_to_wire(start)}"
        )
        self._log = tempfile.TemporaryFile()
        directory = tempfile.mkdtemp(prefix="boomerang-")
        addresses = ["--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"]
        command = [
            binary,
            "dev",
            clock,
            "--data-dir",
            f"{directory}/data",
            *addresses,
            "--keep-jobs",
            *args,
        ]
        if replay:
            command.append("--replay-steps")
        # The node would read these variables as its settings.
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("BOOMERANG_") or name == "BOOMERANG_LOG"
        }
        # In its own session, the supervisor survives Ctrl-C and can clean up.
        process = subprocess.Popen(
            ["/bin/sh", "-c", _SUPERVISOR, directory, *command],
            env=environment,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            start_new_session=True,
        )
        # Also runs at exit, if the caller never closes the node.
        self._clean_up = weakref.finalize(self, _clean_up, os.getpid(), process, self._log)
        try:
            self.url = self._wait_until_ready(process, seconds)
            """The node's HTTP address."""
        except BaseException:
            self._clean_up()
            raise
        self.client = Boomerang(self.url, proxy="")
        """A blocking client, which is closed with the node."""

    def __enter__(self) -> DevNode:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the node and deletes its data."""
        self.client.close()
        self._clean_up()

    @property
    def log(self) -> str:
        """What the node has logged so far. Not available after `close`."""
        descriptor = self._log.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")

    def async_client(self) -> AsyncBoomerang:
        """Returns a new async client, for use in an `async with` block."""
        return AsyncBoomerang(self.url, proxy="")

    @contextmanager
    def serve(self, app: App, **options: Unpack[WorkerOptions]) -> Iterator[None]:
        """Connects `app` to this node and runs a worker for it, until the `with` block ends.

        The worker is ready on entry, so an advance runs every job that becomes due.
        """
        original = app.client
        app.client = self.client
        try:
            worker = app.worker(**_WORKER_OPTIONS | options)
            with ThreadPoolExecutor(1) as thread:
                running = thread.submit(worker.run)
                try:
                    worker.ready()
                    yield
                finally:
                    worker.stop("0s")
                running.result()
        finally:
            app.client = original

    @asynccontextmanager
    async def serve_async(self, app: App, **options: Unpack[WorkerOptions]) -> AsyncIterator[None]:
        """Like `serve`, on the running event loop. Advance the clock with `advance_async`."""
        original = app.client
        app.client = self.client
        try:
            async with app.async_client:
                worker = app.async_worker(**_WORKER_OPTIONS | options)
                running = asyncio.create_task(worker.run())
                try:
                    await worker.ready()
                    yield
                finally:
                    worker.stop("0s")
                    await running
        finally:
            app.client = original

    def now(self) -> datetime:
        return self.client.get_clock()

    def advance(self, duration: Duration, *, timeout: Duration = "1m") -> datetime:
        """Advances the clock, waits for the deliveries on the way, and returns the new time.

        timeout: real time after which the advance stops with `Conflict`, at most 1 h.
        """
        return self.client.advance_clock(by=duration, timeout=timeout)

    def advance_to(self, time: Instant, *, timeout: Duration = "1m") -> datetime:
        """Like `advance`, but to a given time."""
        return self.client.advance_clock(to=time, timeout=timeout)

    async def advance_async(self, duration: Duration, *, timeout: Duration = "1m") -> datetime:
        """Like `advance`, but lets receivers and workers on this event loop run meanwhile."""
        async with self.async_client() as client:
            return await client.advance_clock(by=duration, timeout=timeout)

    async def advance_to_async(self, time: Instant, *, timeout: Duration = "1m") -> datetime:
        async with self.async_client() as client:
            return await client.advance_clock(to=time, timeout=timeout)

    def _wait_until_ready(self, process: subprocess.Popen[bytes], seconds: float) -> str:
        assert process.stdout
        timed_out = threading.Event()

        def give_up() -> None:
            timed_out.set()
            _stop(process)

        timer = threading.Timer(seconds, give_up)
        timer.start()
        try:
            # The node prints its addresses as one line of JSON once it accepts requests.
            line = process.stdout.readline()
        finally:
            timer.cancel()
        try:
            return f"http://{json.loads(line)['http']}"
        except ValueError, LookupError, TypeError:
            if timed_out.is_set():
                cause = f"it was not ready after {seconds:g} s"
            else:
                cause = f"it printed {line!r}" if line else "it exited"
            raise RuntimeError(
                f"the Boomerang node did not start: {cause}. Its log:\n{self.log}"
            ) from None


def _find_server(timeout: float) -> str:
    chosen = os.environ.get("BOOMERANG_BIN")
    name = chosen or _packaged_server() or "boomerang"
    binary = shutil.which(name)
    if binary is None:
        fix = (
            "install the SDK with its extra [server], add the server to PATH, "
            "or set BOOMERANG_BIN to its path"
        )
        raise RuntimeError(f"cannot find the Boomerang server {name!r}: {fix}")
    mismatch = _version_mismatch(binary, timeout)
    if mismatch and not chosen:
        raise RuntimeError(f"{mismatch}, or set BOOMERANG_BIN to use this server anyway")
    if mismatch:
        warnings.warn(f"{mismatch}, and unset BOOMERANG_BIN", stacklevel=3)
    return binary


def _packaged_server() -> str | None:
    """Finds the program even if its virtual environment is not activated."""
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("boomerang-server") or []:
            if file.name == "boomerang":
                return shutil.which(os.path.normpath(file.locate()))
    return None


def _version_mismatch(binary: str, timeout: float) -> str | None:
    try:
        expected = metadata.version("boomerang-sdk")
        printed = subprocess.run(
            [binary, "--version"], capture_output=True, text=True, timeout=timeout
        ).stdout
    except metadata.PackageNotFoundError, OSError, subprocess.TimeoutExpired:
        # A source tree has no version, and starting a broken server gives the better error.
        return None
    actual = printed.removeprefix("boomerang ").strip()
    # Python spells 1.0.0-beta.1 as 1.0.0b1.
    if not actual or re.sub(r"-(a|b|rc)[a-z]*\.", r"\1", actual) == expected:
        return None
    return (
        f"the Boomerang server {binary} has version {actual}, but boomerang-sdk has {expected}: "
        f"install boomerang-server=={expected}"
    )


def _stop(process: subprocess.Popen[bytes]) -> None:
    assert process.stdin
    # Closing the pipe would not be enough, because a forked child may hold a copy of it.
    with suppress(BrokenPipeError):
        process.stdin.write(b"\n")


def _clean_up(owner: int, process: subprocess.Popen[bytes], log: IO[bytes]) -> None:
    # A forked child must not stop its parent's node.
    if os.getpid() == owner:
        with log, process:
            _stop(process)
