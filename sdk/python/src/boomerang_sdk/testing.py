"""Starts a temporary node with a virtual clock, so that tests can skip ahead in time."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import threading
import weakref
from datetime import datetime
from pathlib import Path
from typing import Optional, Sequence

from ._client import Boomerang
from ._client_async import AsyncBoomerang
from ._times import Duration, Instant, timestamp_to_wire, to_seconds


class DevNode:
    """A `boomerang dev --virtual-clock` process with free ports and a temporary data directory.

    The node is ready when the constructor returns. Use it in a `with` block, or call `close`.
    Between advances, its clock runs at normal speed.
    """

    def __init__(self, *, start: Optional[Instant] = None, args: Sequence[str] = (), timeout: Duration = "30s") -> None:
        """
        start: the clock's initial time. Default: the real time.
        args: more arguments for `boomerang dev`.
        timeout: how long the node may take to start.

        The server is `BOOMERANG_BIN`, or else `boomerang` on `PATH`. Raises `RuntimeError`, with
        the node's log, if it does not start.
        """
        name, seconds = os.environ.get("BOOMERANG_BIN") or "boomerang", to_seconds(timeout, "timeout")
        binary = shutil.which(name)
        if binary is None:
            raise RuntimeError(f"cannot find the Boomerang server {name!r}: add it to PATH, or set BOOMERANG_BIN to its path")
        clock = "--virtual-clock" if start is None else f"--virtual-clock={timestamp_to_wire(start)}"
        self._directory = Path(tempfile.mkdtemp(prefix="boomerang-"))
        addresses = ["--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"]
        command = [binary, "dev", clock, "--data-dir", str(self._directory / "data"), *addresses, *args]
        # The node would read these variables as its settings.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BOOMERANG_") or name == "BOOMERANG_LOG"}
        processes: list[subprocess.Popen[bytes]] = []
        # Also runs at exit, if the caller never closes the node.
        self._clean_up = weakref.finalize(self, _clean_up, os.getpid(), processes, self._directory)
        try:
            with open(self._directory / "log", "wb") as log:
                processes.append(subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log))
            self.url = self._wait_until_ready(processes[0], seconds)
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
        return (self._directory / "log").read_text(encoding="utf-8", errors="replace")

    def async_client(self) -> AsyncBoomerang:
        """Returns a new async client, for use in an `async with` block."""
        return AsyncBoomerang(self.url, proxy="")

    def now(self) -> datetime:
        return self.client.get_clock()

    def advance(self, duration: Duration) -> datetime:
        """Advances the clock, waits for the deliveries on the way, and returns the new time."""
        return self.client.advance_clock(by=duration)

    def advance_to(self, time: Instant) -> datetime:
        """Like `advance`, but to a given time."""
        return self.client.advance_clock(to=time)

    async def advance_async(self, duration: Duration) -> datetime:
        """Like `advance`, but lets receivers and workers on this event loop run meanwhile."""
        async with self.async_client() as client:
            return await client.advance_clock(by=duration)

    async def advance_to_async(self, time: Instant) -> datetime:
        async with self.async_client() as client:
            return await client.advance_clock(to=time)

    def _wait_until_ready(self, process: subprocess.Popen[bytes], seconds: float) -> str:
        assert process.stdout
        timed_out = threading.Event()

        def give_up() -> None:
            timed_out.set()
            process.kill()

        timer = threading.Timer(seconds, give_up)
        timer.start()
        try:
            # The node prints its addresses as one line of JSON once it accepts requests.
            line = process.stdout.readline()
        finally:
            timer.cancel()
        try:
            return f"http://{json.loads(line)['http']}"
        except (ValueError, LookupError, TypeError):
            cause = f"it was not ready after {seconds:g} s" if timed_out.is_set() else f"it printed {line!r}" if line else "it exited"
            raise RuntimeError(f"the Boomerang node did not start: {cause}. Its log:\n{self.log}") from None


def _clean_up(owner: int, processes: list[subprocess.Popen[bytes]], directory: Path) -> None:
    # A forked child must not stop its parent's node.
    if os.getpid() != owner:
        return
    for process in processes:
        # The data is about to be deleted, so a graceful shutdown would only cost time.
        with process:
            process.kill()
    shutil.rmtree(directory, ignore_errors=True)
