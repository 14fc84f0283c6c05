"""Processes, clusters, ports and polling, shared with tests/integrations and tools/bench/peers."""

import atexit
import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

ROOT = Path(__file__).resolve().parents[2]
BIN = Path(os.environ["BIN"])
TIMEOUT_SECONDS = 180
PASSWORD = "cluster-test-password"


def run(*command, check=True, timeout=TIMEOUT_SECONDS, **options):
    """Runs a command to completion. With `check`, a failure raises an error with its output."""
    command = [str(word) for word in command]
    result = subprocess.run(command, capture_output=True, text=True, timeout=timeout, **options)
    if check and result.returncode != 0:
        raise AssertionError(f"{command}: exit {result.returncode}\n{result.stdout}{result.stderr}")
    return result


def temp_dir(add_cleanup):
    """Creates a directory. `add_cleanup` is a test case's `addCleanup` or `addClassCleanup`."""
    directory = tempfile.TemporaryDirectory(prefix="boomerang-deploy-")
    add_cleanup(directory.cleanup)
    return Path(directory.name)


def free_port():
    """Reserves a port until the tests end, for a server that sets `SO_REUSEADDR`.

    The socket stays bound but never listens. If it were closed, the OS could assign the port again.
    """
    reservation = socket.socket()
    atexit.register(reservation.close)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return reservation.getsockname()[1]


def until(description, probe, timeout=TIMEOUT_SECONDS):
    """Returns the first true result of `probe`. Connection errors count as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            result = probe()
            if result:
                return result
        except OSError as error:
            result = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {description}; last result: {result!r}")
        time.sleep(0.1)


class Process:
    """A background process in its own process group, which the cleanup kills.

    The kernel kills it if the thread that started it ends, so that an interrupted run leaves no
    process or namespace behind.
    """

    def __init__(self, add_cleanup, *command, **options):
        self._log = tempfile.NamedTemporaryFile(prefix="boomerang-deploy-", suffix=".log")
        self.child = subprocess.Popen(
            ["/usr/bin/setpriv", "--pdeathsig=KILL", *(str(word) for word in command)],
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            **options,
        )
        add_cleanup(self._log.close)
        add_cleanup(self.stop, signal.SIGKILL)

    def output(self):
        """Everything that the process has written to stdout and stderr."""
        return Path(self._log.name).read_text(errors="replace")

    def stop(self, signal_number=signal.SIGTERM):
        """Signals the process group, and returns the exit code."""
        if self.child.poll() is None:
            os.killpg(self.child.pid, signal_number)
        return self.child.wait(TIMEOUT_SECONDS)


class Cluster:
    """Ready nodes, started by the test kit's `cluster run` with `options`.

    Each of `nodes` has the fields that the launcher prints, such as `id`, `url`, `tcp` and `log`.
    The launcher kills the nodes when its input closes, which also happens if the caller is killed.
    """

    def __init__(self, add_cleanup, size, *server_flags, options=(), password=PASSWORD, env=None):
        command = (BIN / "cluster", "run", "--nodes", size, "--password", password, *options)
        self._launcher = subprocess.Popen(
            [str(word) for word in (*command, "--", *server_flags)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=env,
        )
        add_cleanup(self._launcher.communicate)
        self._read_status()

    def execute(self, command):
        """Waits for a command of the launcher, such as `kill 2`, `kill_leader` or `start`."""
        print(command, file=self._launcher.stdin, flush=True)
        self._read_status()

    def _read_status(self):
        line = self._launcher.stdout.readline()
        assert line, "the cluster launcher exited; its error is above"
        status = json.loads(line)
        assert "error" not in status, status["error"]
        self.nodes = [SimpleNamespace(**node) for node in status["nodes"]]
