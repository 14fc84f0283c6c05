"""`--reload`: runs the worker command in a subprocess, and restarts it when a source file changes.

This process never imports the app, so no mistake in the app can end it.
"""

from __future__ import annotations

import importlib.util
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic, sleep

from ._processes import ProcessGroup, set_up_logging
from ._retries import log

_SCAN_INTERVAL = 0.25
# Seconds after the grace period. This exceeds the time that a worker takes to release its jobs.
_EXIT_TIMEOUT = 20.0
_IGNORED_DIRECTORIES = ("__pycache__", "node_modules", "site-packages")


def _source_directories(target: str) -> set[str]:
    """The current directory, and that of the app's top-level package or module."""
    directories = {os.getcwd()}
    if spec := importlib.util.find_spec(target.partition(":")[0].partition(".")[0]):
        directories.update(spec.submodule_search_locations or [os.path.dirname(spec.origin or "")])
    return directories


def _scan(directories: set[str]) -> set[tuple[str, int, int]]:
    """Returns the path, modification time and size of each Python file."""
    files = set()
    for root in directories:
        for directory, children, names in os.walk(root):
            children[:] = [
                child
                for child in children
                if not child.startswith(".") and child not in _IGNORED_DIRECTORIES
            ]
            for name in names:
                if name.endswith(".py") and not name.startswith("."):
                    path = os.path.join(directory, name)
                    with suppress(OSError):
                        status = os.stat(path)
                        files.add((path, status.st_mtime_ns, status.st_size))
    return files


def run_with_reload(target: str, arguments: Sequence[str], grace: float) -> None:
    """Returns after SIGTERM or SIGINT, or when the worker is drained with `terminate`."""
    set_up_logging()
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: signals.append(number))
    directories = _source_directories(target)
    files = _scan(directories)
    while not signals:
        worker = ProcessGroup(["-m", "boomerang_sdk", *arguments])
        has_failed = False
        while not signals and not (changes := files ^ _scan(directories)):
            if worker.process.poll() is not None and not has_failed:
                status = worker.kill()
                if worker.process.returncode == 0:
                    return
                has_failed = True
                log.error("worker %s; waiting for a file to change", status)
            sleep(_SCAN_INTERVAL)
        if not signals:
            log.info("reloading file=%s", min(changes)[0])
        _stop(worker, signals, grace)
        previous, files = files, _scan(directories)
        # Python's bytecode cache misses an edit that keeps a file's size, within the same second.
        for path, _, _ in files - previous:
            with suppress(OSError):
                os.remove(importlib.util.cache_from_source(path))


def _stop(worker: ProcessGroup, signals: list[int], grace: float) -> None:
    """Gives running jobs the grace period. The user's second signal ends it, and a third kills."""
    deadline = monotonic() + grace + _EXIT_TIMEOUT
    worker.process.terminate()
    while worker.process.poll() is None and monotonic() < deadline and len(signals) < 3:
        sleep(0.05)
        if len(signals) > 1:
            deadline = min(deadline, monotonic() + _EXIT_TIMEOUT)
            worker.process.terminate()
    worker.kill()
