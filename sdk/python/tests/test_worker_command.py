"""Tests `python -m boomerang_sdk worker` with real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Iterator

import pytest
from node import ADMIN, TIMEOUT, wait_until, worker_command

from boomerang_sdk import Boomerang, Job

APPS = """
import asyncio, logging, os, re, subprocess, time
from boomerang_sdk import App, AsyncApp

app = App()
async_app = AsyncApp()

@app.job()
def act(ctx, action):
    children = [subprocess.Popen(["sleep", "600"]).pid] if action == "hang" else []
    ctx.progress([os.getpid(), *children])
    logging.info("doing %s", action)
    if action == "hang":
        # Holds the interpreter's lock, so no other thread of this process runs.
        re.match("(a+)+$", "a" * 64 + "b")
    if action == "crash":
        os._exit(3)
    if action == "steps":
        ctx.sleep("1ms")
    while action == "gate" and not os.path.exists("gate"):
        ctx.check()
        time.sleep(0.01)
    return ctx.step("pid", os.getpid)

@async_app.job(name="act")
async def act_async(ctx, action):
    ctx.progress([os.getpid()])
    if action == "gate":
        await asyncio.sleep(600)
    return await ctx.step("pid", os.getpid)
"""


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class Harness(ExitStack):
    def __init__(self, url: str, directory: Path) -> None:
        super().__init__()
        self.url = url
        self.directory = directory
        self.queue = str(uuid.uuid4())
        self.client = self.enter_context(Boomerang(url, **ADMIN))
        self.client.put_queue(self.queue, on_worker_dead="wait", retry={"attempts": 1})
        (directory / "apps.py").write_text(APPS)

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        common = ["--queue", self.queue, "--heartbeat-interval", "200ms"]
        return self.enter_context(worker_command(self.url, self.directory, *arguments, *common))

    def enqueue(self, action: str, **options: Any) -> str:
        return self.client.create_job(action, queue=self.queue, handler="act", **options).id

    def pids(self, id: str) -> list[int]:
        """Waits until the job's handler has started, and returns its processes."""
        wait_until(lambda: self.client.get_job(id).progress)
        return list(self.client.get_job(id).progress)

    def finished(self, id: str) -> Job:
        return self.client.wait_for_job(id, timeout="1m")

    def error(self, id: str) -> str:
        attempt = self.client.list_job_attempts(id)[0]
        return f"{attempt.state}: {attempt.error}"


@pytest.fixture
def harness(node: str, tmp_path: Path) -> Iterator[Harness]:
    with Harness(node, tmp_path) as harness:
        yield harness


def test_hung_and_crashed_handlers_affect_no_other_job(harness: Harness) -> None:
    harness.start("apps:app", "--processes", "2", "--kill-after", "100ms")
    healthy = harness.enqueue("gate")
    (healthy_pid,) = harness.pids(healthy)

    timed_out = harness.enqueue("hang", timeout="3s")
    assert harness.finished(timed_out).state == "failed" and "timed_out" in harness.error(timed_out)
    cancelled = harness.enqueue("hang")
    pids = harness.pids(timed_out) + harness.pids(cancelled)
    harness.client.cancel_job(cancelled)
    assert harness.finished(cancelled).state == "cancelled"
    wait_until(lambda: not any(map(is_running, pids)))

    crashed = harness.enqueue("crash")
    assert harness.finished(crashed).state == "failed" and "exited with status 3" in harness.error(
        crashed
    )
    assert [chunk.text for chunk in harness.client.read_job_log(crashed)] == [
        "INFO root: doing crash\n"
    ]
    idle_pid = harness.finished(harness.enqueue("steps")).result
    os.kill(idle_pid, signal.SIGKILL)
    wait_until(lambda: not Path(f"/proc/{idle_pid}").exists())
    assert harness.finished(harness.enqueue("quick")).state == "succeeded"

    (harness.directory / "gate").touch()
    job = harness.finished(healthy)
    assert (job.result, job.attempt) == (healthy_pid, 1)


def test_shutdown_finishes_or_releases_jobs(harness: Harness) -> None:
    worker = harness.start(
        "apps:app", "--processes", "3", "--grace", "10m", "--kill-after", "100ms"
    )
    finishing = harness.enqueue("gate")
    hung = harness.enqueue("hang")
    pids = harness.pids(finishing) + harness.pids(hung)
    children = [
        int(pid)
        for path in Path(f"/proc/{worker.pid}/task").glob("*/children")
        for pid in path.read_text().split()
    ]
    # A service manager signals every process.
    for pid in [worker.pid, pids[0]]:
        os.kill(pid, signal.SIGTERM)
    (harness.directory / "gate").touch()
    assert harness.finished(finishing).state == "succeeded"
    worker.send_signal(signal.SIGINT)
    assert worker.wait(TIMEOUT) == 0
    job = harness.client.get_job(hung)
    assert (job.state, job.attempt) == ("queued", 1)
    wait_until(lambda: not any(map(is_running, pids + children)))


def test_killed_command_leaves_no_process(harness: Harness) -> None:
    worker = harness.start("apps:app", "--processes", "1")
    pids = harness.pids(harness.enqueue("hang"))
    worker.kill()
    wait_until(lambda: not any(map(is_running, pids)))


@pytest.mark.parametrize("mode", ["--processes", "--concurrency"])
@pytest.mark.parametrize("app", ["app", "async_app"])
def test_handler_that_obeys_a_stop_keeps_its_process(harness: Harness, app: str, mode: str) -> None:
    worker = harness.start(
        f"apps:{app}", mode, "1", *(["--kill-after", "20s"] if mode == "--processes" else [])
    )
    cancelled = harness.enqueue("gate")
    (pid,) = harness.pids(cancelled)
    harness.client.cancel_job(cancelled)
    assert harness.finished(harness.enqueue("quick")).result == pid
    assert (pid == worker.pid) == (mode == "--concurrency")
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0 and not is_running(pid)


def test_wrong_app_is_explained(harness: Harness, capfd: pytest.CaptureFixture[str]) -> None:
    assert harness.start("apps:act").wait(TIMEOUT) == 1
    assert "apps:act is not an App" in capfd.readouterr().err
