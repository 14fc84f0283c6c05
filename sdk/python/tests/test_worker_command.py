"""Tests `python -m boomerang_sdk worker` with real processes."""

from __future__ import annotations

import os
import py_compile
import re
import signal
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from node import ADMIN, TIMEOUT, environment, wait_until, worker_command

from boomerang_sdk import Boomerang, Job, _reload
from boomerang_sdk._processes import ProcessGroup

APPS = """
import asyncio, contextlib, logging, os, re, subprocess, time
from boomerang_sdk import App

app = App()
async_app = App()

def wait_for_gate():
    open("entered", "w").close()
    while not os.path.exists("gate"):
        time.sleep(0.01)

@app.job()
def act(ctx, action):
    children = [subprocess.Popen(["sleep", "600"]).pid] if action in ("hang", "ignore") else []
    ctx.progress([os.getpid(), *children])
    logging.info("doing %s", action)
    if action == "hang":
        # Holds the interpreter's lock, so no other thread of this process runs.
        re.match("(a+)+$", "a" * 64 + "b")
    if action == "ignore":
        time.sleep(600)
    if action == "crash":
        os._exit(3)
    if action == "raise":
        raise KeyError(action)
    if action == "version":
        return VERSION
    if action == "late":
        wait_for_gate()
        return os.getpid()
    if action == "steps":
        ctx.sleep("1ms")
    if action == "catch":
        try:
            ctx.step("wait", wait_for_gate)
        except Exception:
            open("caught", "w").close()
    while action == "gate" and not os.path.exists("gate"):
        ctx.check()
        time.sleep(0.01)
    return ctx.step("pid", os.getpid)

@async_app.job(name="act")
async def act_async(ctx, action):
    ctx.progress([os.getpid()])
    if action == "block":
        await ctx.step("block", time.sleep, 600)
    while action == "ignore":
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
    while action == "gate" and not os.path.exists("gate"):
        await asyncio.sleep(0.01)
    return await ctx.step("pid", os.getpid)

mixed_app = App()
mixed_app.job(name="act")(act.handler)
mixed_app.job(name="other")(act_async.handler)
"""


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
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

    def start(self, *arguments: str, heartbeat_interval: str = "200ms") -> subprocess.Popen[bytes]:
        common = ["--queue", self.queue, "--heartbeat-interval", heartbeat_interval]
        return self.enter_context(worker_command(self.url, self.directory, *arguments, *common))

    def extend_apps(self, code: str) -> None:
        (self.directory / "apps.py").write_text(APPS + code)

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


@pytest.mark.parametrize("options", ["--processes 1", "--reload", "--reload --processes 1"])
def test_killed_command_leaves_no_process(harness: Harness, options: str) -> None:
    worker = harness.start("apps:app", *options.split())
    # Only a handler in a process of its own can report progress while it hangs.
    pids = harness.pids(harness.enqueue("hang" if "--processes" in options else "ignore"))
    worker.kill()
    wait_until(lambda: not any(map(is_running, pids)))


@pytest.mark.parametrize("mode", ["--processes", "--concurrency"])
@pytest.mark.parametrize("app", ["app", "async_app", "mixed_app"])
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


def test_cancellation_during_a_step_is_not_the_failure_of_that_step(harness: Harness) -> None:
    # No heartbeat comes first, so the response to the step's result reports the cancellation.
    harness.start("apps:app", "--processes", "1", heartbeat_interval="10s")
    cancelled = harness.enqueue("catch")
    wait_until((harness.directory / "entered").exists)
    harness.client.cancel_job(cancelled)
    (harness.directory / "gate").touch()
    assert harness.finished(cancelled).state == "cancelled"
    assert not (harness.directory / "caught").exists()


@pytest.mark.parametrize("app", ["app", "async_app", "mixed_app"])
def test_each_process_runs_its_share_of_jobs(harness: Harness, app: str) -> None:
    harness.start(f"apps:{app}", "--processes", "2", "--concurrency", "3")
    ids = [harness.enqueue("gate") for _ in range(6)]
    pids = [harness.pids(id)[0] for id in ids]
    assert list(Counter(pids).values()) == [3, 3]
    waiting = harness.enqueue("quick")
    assert harness.client.wait_for_job(waiting, timeout="300ms").last_attempt is None
    (harness.directory / "gate").touch()
    assert [harness.finished(id).result for id in ids] == pids
    assert harness.finished(waiting).result in pids


@pytest.mark.parametrize(
    ("app", "action"), [("app", "hang"), ("app", "ignore"), ("async_app", "ignore")]
)
def test_siblings_of_a_killed_handler_lose_no_attempt(
    harness: Harness, app: str, action: str
) -> None:
    harness.start(f"apps:{app}", "--processes", "1", "--concurrency", "3", "--kill-after", "100ms")
    siblings = [harness.enqueue("gate") for _ in range(2)]
    (old_pid,) = {harness.pids(id)[0] for id in siblings}
    stuck = harness.enqueue(action)
    harness.pids(stuck)
    harness.client.cancel_job(stuck)
    assert harness.finished(stuck).state == "cancelled" and not is_running(old_pid)
    (harness.directory / "gate").touch()
    for job in map(harness.finished, siblings):
        assert (job.state, job.attempt) == ("succeeded", 1) and job.result != old_pid


def test_outcome_that_arrives_during_a_kill_is_kept(harness: Harness) -> None:
    worker = harness.start(
        "apps:app", "--processes", "1", "--concurrency", "2", "--grace", "0s", "--kill-after", "2s"
    )
    late, stuck = harness.enqueue("late"), harness.enqueue("ignore")
    assert harness.pids(late)[0] == harness.pids(stuck)[0]
    worker.terminate()
    wait_until(lambda: "killing its handler" in Path(f"/proc/{worker.pid}/fd/2").read_text())
    (harness.directory / "gate").touch()
    assert worker.wait(TIMEOUT) == 0
    assert [harness.client.get_job(id).state for id in (late, stuck)] == ["succeeded", "queued"]


def test_outcome_that_arrives_just_before_a_kill_saves_the_process(harness: Harness) -> None:
    harness.extend_apps("""
from boomerang_sdk._processes import ProcessWorker

def kill_late(self, child, stuck, kill=ProcessWorker._kill):
    open("gate", "w").close()
    while child.attempts:
        time.sleep(0.01)
    kill(self, child, stuck)

ProcessWorker._kill = kill_late
""")
    harness.start("apps:app", "--processes", "1", "--kill-after", "100ms")
    late = harness.enqueue("late")
    (pid,) = harness.pids(late)
    harness.client.cancel_job(late)
    assert harness.finished(harness.enqueue("quick")).result == pid


@pytest.mark.parametrize(("app", "action"), [("mixed_app", "late"), ("async_app", "block")])
def test_command_exits_despite_a_stuck_thread(harness: Harness, app: str, action: str) -> None:
    harness.extend_apps(
        "from boomerang_sdk import _worker_async; _worker_async._RELEASE_TIMEOUT = 0.1"
    )
    worker = harness.start(f"apps:{app}", "--grace", "0s")
    harness.pids(harness.enqueue(action))
    worker.terminate()
    assert worker.wait(15) == 0


@pytest.mark.parametrize(("grace", "signals"), [(0, 0), (600, 2), (600, 3)])
def test_reload_kills_a_worker_that_does_not_exit(
    monkeypatch: pytest.MonkeyPatch, grace: float, signals: int
) -> None:
    monkeypatch.setattr(_reload, "_EXIT_TIMEOUT", 600 if signals == 3 else 0.1)
    code = "import signal, time; signal.signal(15, signal.SIG_IGN); print(); time.sleep(15)"
    worker = ProcessGroup(["-c", code], stdout=subprocess.PIPE)
    with worker.process as process:
        assert process.stdout and process.stdout.readline()
        _reload._stop(worker, [signal.SIGINT] * signals, grace)
    assert process.returncode == -signal.SIGKILL


def test_crash_fails_and_logs_every_job_of_its_process(
    harness: Harness, capfd: pytest.CaptureFixture[str]
) -> None:
    worker = harness.start("apps:app", "--processes", "1", "--concurrency", "2")
    raised = harness.finished(harness.enqueue("raise")).id
    sibling = harness.enqueue("gate")
    harness.pids(sibling)
    crashed = harness.enqueue("crash")
    assert [harness.finished(id).state for id in (sibling, crashed)] == ["failed", "failed"]
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0
    log = capfd.readouterr().err
    for id, error in [(raised, "KeyError"), (sibling, "status 3"), (crashed, "status 3")]:
        (line,) = [line for line in log.splitlines() if id in line]
        assert "ERROR boomerang_sdk: final attempt failed" in line and error in line
    assert "in act\n" in log, "the child's traceback must be logged"
    (name,) = re.findall(rf"started id=(\S+-{worker.pid}-\w+) .* handlers=act concurrency=2", log)
    assert f"worker stopped id={name} reason=shutdown" in log


def test_failure_is_shown_without_logging_configuration(harness: Harness) -> None:
    id = harness.enqueue("raise")
    code = f"""
from apps import app
app.execute_middleware(lambda ctx, payload, call_next: worker.stop() or call_next(payload))
worker = app.worker(queues={harness.queue!r}, poll_wait="100ms")
worker.run()
"""
    process = subprocess.run(
        [sys.executable, "-c", code],
        cwd=harness.directory,
        env=environment(harness.url),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert process.stderr.count(f"final attempt failed job={id}") == 1, process.stderr


@pytest.mark.parametrize("options", [[], ["--processes", "1"]])
def test_reload_is_graceful_and_survives_a_syntax_error(
    harness: Harness, options: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    def wait_for_log(text: str) -> None:
        wait_until(lambda: text in log())

    def log() -> str:
        # Unlike `capfd.readouterr`, this does not truncate the file while others write to it.
        return Path(f"/proc/{command.pid}/fd/2").read_text()

    source = harness.directory / "nested" / "settings.py"
    source.parent.mkdir()
    source.write_text("VERSION = 1")
    # A cache that no edit invalidates, like one from the same second.
    py_compile.compile(str(source), invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    harness.extend_apps("from nested.settings import VERSION")
    command = harness.start("apps:app", "--reload", "--grace", "10m", *options)
    running = harness.enqueue("gate")
    (old_pid,) = harness.pids(running)

    source.write_text("VERSION = (")
    wait_for_log(f"reloading file={source}")
    (harness.directory / "gate").touch()
    assert harness.finished(running).result == old_pid
    wait_for_log("waiting for a file to change")
    assert "SyntaxError" in log() and not is_running(old_pid)

    source.write_text("VERSION = 2")
    assert harness.finished(harness.enqueue("version")).result == 2
    pid = harness.finished(harness.enqueue("quick")).result
    command.send_signal(signal.SIGINT)
    assert command.wait(TIMEOUT) == 0 and not is_running(pid)
    assert capfd.readouterr().err.count("reloading") == 2


def test_wrong_app_is_explained(harness: Harness, capfd: pytest.CaptureFixture[str]) -> None:
    assert harness.start("apps:act").wait(TIMEOUT) == 1
    assert "apps:act is not an App" in capfd.readouterr().err
