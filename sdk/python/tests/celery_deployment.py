"""A fixture for test_celery.py, and for the tests of the installed SDK in tests/celery."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import celery_app
from node import ADMIN, PASSWORD, wait_until

from boomerang_sdk import Boomerang, Job

LEASE_SECONDS = 3


class Deployment(ExitStack):
    """A Celery application with its own queue, and its workers."""

    def __init__(self, urls: list[str], directory: Path, **settings: Any) -> None:
        super().__init__()
        self.directory = directory
        self.queue = directory.name
        self.settings = settings
        self.environment = dict(os.environ)
        self.broker = ";".join(
            url.replace("http://", f"boomerang://admin:{PASSWORD}@") for url in urls
        )
        self.app = self.enter_context(celery_app.create_app(self.broker, self.queue, **settings))
        self.record = self.app.tasks["record"]
        self.client = self.enter_context(Boomerang(urls, **ADMIN))
        self.client.put_queue(self.queue, lease="10m")
        (directory / "runs").touch()

    def shorten_leases(self) -> None:
        self.client.put_queue(self.queue, lease=f"{LEASE_SECONDS}s")

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts the `celery` command, which appends to the file `output`."""
        command = [str(Path(sys.executable).with_name("celery")), "--app", "celery_app", *arguments]
        app = json.dumps({"url": self.broker, "queue": self.queue, **self.settings})
        with open(self.directory / "output", "a") as output:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env={**self.environment, "TEST_APP": app},
                stdout=output,
                start_new_session=True,
            )
        self.enter_context(process)
        self.callback(kill, process)
        return process

    def start_worker(self, *flags: str, mingle: bool = False) -> subprocess.Popen[bytes]:
        """mingle: ask the other workers for their revoked tasks, which takes a second."""
        flags += () if mingle else ("--without-mingle",)
        return self.start("worker", "--logfile", "log", *flags)

    def ping(self, *names: str) -> bool:
        """Whether all of these workers respond."""
        replies = self.app.control.ping(list(names), timeout=2)
        return sorted(name for reply in replies for name in reply) == sorted(names)

    def workers(self, queue: str) -> list[Any]:
        return list(self.client._request("GET", "/v1/workers", query={"queue": queue})["workers"])

    def runs(self) -> list[Any]:
        return [json.loads(line) for line in (self.directory / "runs").read_text().split("\n")[:-1]]

    def names(self) -> list[str]:
        return [run["name"] for run in self.runs()]

    def jobs(self, **filter: Any) -> list[Job]:
        conditions: Any = {"queue": self.queue, **filter}
        return list(self.client.list_jobs(conditions))

    def wait_for_successes(self, count: int) -> None:
        wait_until(lambda: self.client.get_queue(self.queue).counts.succeeded == count)


def kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
