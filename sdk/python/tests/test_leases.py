"""Tests how both workers keep their leases, and what they log."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, Optional

import httpx
import pytest
from mock_http import intercepted
from node import ADMIN, TIMEOUT, wait_until

from boomerang_sdk import (
    AsyncBoomerang,
    AsyncWorker,
    Boomerang,
    BoomerangError,
    JobFailure,
    MaybeDone,
    Worker,
)

HEARTBEATS = "/v1/jobs/heartbeats"


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError


ERRORS = {
    "exception": KeyError("boom"),
    "unprintable": Unprintable(),
    "deliberate": JobFailure("declined"),
    "permanent": JobFailure("declined", permanent=True),
}


class Harness(ExitStack):
    """Runs a worker whose handler holds a job until it is stopped, unless the payload says more."""

    def __init__(self, node: str, is_async: bool) -> None:
        super().__init__()
        self.node = node
        self.is_async = is_async
        self.client = self.enter_context(Boomerang(node, **ADMIN))
        self.queue = str(uuid.uuid4())
        self.slow_queue = str(uuid.uuid4())
        for queue in (self.queue, self.slow_queue):
            # A short heartbeat interval then does not shorten the leases.
            self.client.put_queue(queue, on_worker_dead="wait")
        self.leases: dict[str, Any] = {}
        self.heartbeats: list[list[str]] = []
        """The job IDs of each request that was answered."""
        self.fault: Callable[[httpx.Request], Optional[float]] = lambda _: None
        """Returns the seconds after which a request fails, if it must."""
        self.recovered = threading.Event()
        self.loop = asyncio.new_event_loop()
        self.callback(self.loop.close)

    def start(self, **options: Any) -> None:
        client: Any = (AsyncBoomerang if self.is_async else Boomerang)(self.node, **ADMIN)
        intercepted(client, self.send_async if self.is_async else self.send)
        self.worker: Any = (AsyncWorker if self.is_async else Worker)(
            client,
            {"act": self.handle_async if self.is_async else self.handle},
            queues=[self.queue, self.slow_queue],
            poll_wait="100ms",
            **{"concurrency": 1_000, "heartbeat_interval": "300ms", **options},
        )

        async def run_async() -> None:
            async with client:
                await self.worker.run()

        def run() -> None:
            if self.is_async:
                self.loop.run_until_complete(run_async())
            else:
                with client:
                    self.worker.run()

        self.thread = threading.Thread(target=run)
        self.thread.start()
        self.callback(self.stop)

    def stop(self) -> None:
        self.recovered.set()
        self.call(self.worker.stop, "0s")
        self.thread.join()

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        if self.is_async:
            self.loop.call_soon_threadsafe(function, *arguments)
        else:
            function(*arguments)

    def create(self, count: int = 1, **options: Any) -> list[str]:
        job: Any = {"queue": self.queue, "handler": "act", "lease": "10m", **options}
        created: list[Any] = self.client.create_jobs([job] * count)
        return [item.id for item in created]

    def hold(self, count: int = 1, **options: Any) -> list[str]:
        ids = self.create(count, **options)
        wait_until(lambda: self.leases.keys() >= set(ids))
        return ids

    def heartbeats_until(self, ids: list[str], times: int) -> list[list[str]]:
        """Returns the requests from now until each job has had this many heartbeats."""
        start = len(self.heartbeats)
        for id in ids:
            wait_until(lambda: sum(id in batch for batch in self.heartbeats[start:]) >= times)  # noqa: B023
        return self.heartbeats[start:]

    def handle(self, job: Any, lease: Any) -> Any:
        return self.act(job, lease) or lease.sleep("10m")

    async def handle_async(self, job: Any, lease: Any) -> Any:
        return self.act(job, lease) or await lease.sleep("10m")

    def act(self, job: Any, lease: Any) -> Optional[str]:
        self.leases[job.id] = lease
        if job.payload in ERRORS:
            raise ERRORS[job.payload]
        return {"oversized": "x" * 100_000, "succeed": "done"}.get(job.payload)

    def send(self, request: httpx.Request, send: Callable[[], Any]) -> Any:
        delay = self.fault(request)
        if delay is not None and not self.recovered.wait(delay):
            raise MaybeDone("injected")
        return self.record(request, send())

    async def send_async(self, request: httpx.Request, send: Callable[[], Any]) -> Any:
        delay = self.fault(request)
        fails_at = time.monotonic() + (delay or 0)
        while delay is not None and not self.recovered.is_set():
            if time.monotonic() >= fails_at:
                raise MaybeDone("injected")
            await asyncio.sleep(0.02)
        return self.record(request, await send())

    def record(self, request: httpx.Request, response: Any) -> Any:
        if request.url.path == HEARTBEATS and response.status == 200:
            items = json.loads(request.content)["requests"]
            self.heartbeats.append([item["job_id"] for item in items])
        return response


@pytest.fixture(params=[False, True], ids=["threads", "asyncio"])
def harness(busy_node: str, request: pytest.FixtureRequest) -> Iterator[Harness]:
    with Harness(busy_node, request.param) as harness:
        yield harness


def test_threads_and_requests_do_not_grow_with_held_jobs(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("_upkeep", "_upkeep_async"):
        # A busy test machine must not count as a slow shard.
        monkeypatch.setattr(f"boomerang_sdk.{module}._SLOW_AFTER", TIMEOUT)
    threads_before = threading.active_count()
    harness.start()
    ids = [id for _ in range(10) for id in harness.hold(30)]
    for lease in harness.leases.values():
        harness.call(lease.log, "line")
        # Together, these exceed the size of a request.
        harness.call(lease.progress, b"\xff" * 4096)
    harness.heartbeats_until(ids, 2)
    assert len(harness.heartbeats_until(ids, 3)) <= 12, "300 jobs need two requests each time"
    running = (
        len(asyncio.all_tasks(harness.loop))
        if harness.is_async
        else threading.active_count() - threads_before
    )
    assert running - len(ids) < 40
    for id in (ids[0], ids[-1]):
        assert harness.client.get_job(id).progress == b"\xff" * 4096
        wait_until(lambda: list(harness.client.read_job_log(id)))  # noqa: B023


def test_progress_of_one_job_does_not_extend_the_others(harness: Harness) -> None:
    harness.start(heartbeat_interval="5m")
    id, _ = harness.hold(2)
    started_at = time.monotonic()
    for number in range(1, 31):
        harness.call(harness.leases[id].progress, number)
        time.sleep(0.01)
    wait_until(lambda: harness.client.get_job(id).progress == 30)
    assert all(batch == [id] for batch in harness.heartbeats)
    assert len(harness.heartbeats) <= 1 + 2 * (time.monotonic() - started_at)


def test_slow_shard_does_not_cost_other_jobs(harness: Harness) -> None:
    harness.start()
    slow = harness.hold(40, queue=harness.slow_queue)
    (healthy,) = harness.hold()
    wait_until(lambda: any({healthy, slow[0]} <= set(batch) for batch in harness.heartbeats))

    def fault(request: httpx.Request) -> Optional[float]:
        if request.url.path == HEARTBEATS:
            return 0.1 if any(id.encode() in request.content for id in slow) else None
        return TIMEOUT if any(id in request.url.path for id in slow) else None

    harness.fault = fault
    for id in [*slow, healthy]:
        harness.call(harness.leases[id].log, "x" * 600_000 if id == healthy else "line")
    harness.heartbeats_until([healthy], 3)
    wait_until(lambda: sum(len(c.text) for c in harness.client.read_job_log(healthy)) == 600_001)
    harness.recovered.set()
    start = len(harness.heartbeats)
    wait_until(lambda: any(len(batch) == 41 for batch in harness.heartbeats[start:]))


def test_deadlines_are_enforced_while_heartbeats_hang(harness: Harness) -> None:
    harness.fault = lambda request: 2 * TIMEOUT if request.url.path == HEARTBEATS else None
    harness.start()
    (expiring,) = harness.hold(lease="3s", retry={"attempts": 1})
    (timed,) = harness.hold(timeout="1s", retry={"attempts": 1})
    wait_until(lambda: harness.leases[expiring].stopped and harness.leases[timed].stopped)
    assert [harness.leases[id].stopped for id in (expiring, timed)] == ["lease_lost", "timeout"]


def test_stale_lease_affects_no_other_job(harness: Harness) -> None:
    harness.start()
    stale, healthy = harness.hold(2, retry={"attempts": 1})
    harness.client._request(
        "POST", f"/v1/jobs/{stale}/complete", {"token": harness.leases[stale].token}
    )
    wait_until(lambda: harness.leases[stale].stopped == "lease_lost")
    harness.heartbeats_until([healthy], 2)
    assert not harness.leases[healthy].stopped


@pytest.mark.parametrize("batches_fail", [False, True])
def test_each_failed_attempt_is_logged_once(
    harness: Harness, caplog: pytest.LogCaptureFixture, batches_fail: bool
) -> None:
    caplog.set_level(logging.INFO, "boomerang_sdk")

    def fault(request: httpx.Request) -> None:
        if batches_fail and request.url.path.endswith("/report"):
            raise BoomerangError("injected")

    harness.fault = fault
    harness.start()
    retried = [(logging.WARNING, "will be retried", 1), (logging.ERROR, "final", 2)]
    final = [(logging.ERROR, "final", 1)]
    cases = {
        "exception": ("KeyError: 'boom'", retried),
        "unprintable": ("Unprintable", retried),
        "deliberate": ("declined", retried),
        "permanent": ("declined", final),
        "oversized": ("the limit is 65536", final),
        "hold": ("stopped: timeout", retried),
        "succeed": ("", []),
    }
    ids = {
        payload: harness.create(
            payload=payload,
            retry={"attempts": 2, "interval": "10ms"},
            timeout="200ms" if payload == "hold" else None,
        )[0]
        for payload in cases
    }
    for id in ids.values():
        assert harness.client.wait_for_job(id, timeout="1m").ended
    harness.stop()
    for payload, (error, expected) in cases.items():
        records = [record for record in caplog.records if ids[payload] in record.getMessage()]
        records.sort(key=lambda record: record.levelno)
        assert len(records) == len(expected), payload
        for record, (level, text, attempt) in zip(records, expected):
            message, _, fields = record.getMessage().partition(" job=")
            assert record.levelno == level and record.exc_info and text in message
            assert f"queue={harness.queue} handler=act attempt={attempt} error=" in fields
            assert error in fields


def test_timeout_that_the_server_sees_first_is_no_cancellation(harness: Harness) -> None:
    harness.start()
    (id,) = harness.hold(timeout="3s", retry={"attempts": 1})
    lease = harness.leases[id]
    # As if the poll's response had taken this long to arrive.
    lease._timeout_at += 600
    wait_until(lambda: lease.stopped)
    assert lease.stopped == "timeout"


def test_cancellation_and_release_are_not_failures(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "boomerang_sdk")
    harness.start(concurrency=2)
    cancelled, released = harness.hold(2)
    harness.client.cancel_job(cancelled)
    wait_until(lambda: f"job cancelled job={cancelled}" in caplog.text)
    harness.client.drain_worker(harness.worker.id, terminate=True)
    wait_until(lambda: harness.worker._lifecycle.stopping)
    harness.stop()
    assert released not in caplog.text
    assert {record.levelno for record in caplog.records} == {logging.INFO}
    assert [caplog.messages[0], caplog.messages[-1]] == [
        f"worker started id={harness.worker.id} queues={harness.queue},{harness.slow_queue} "
        "handlers=act concurrency=2",
        f"worker stopped id={harness.worker.id} reason=drained",
    ]


@pytest.mark.parametrize(
    ("host", "prefix"),
    [("web-1.local", "web-1.local"), (".Zoë's Mac", "Zo--s-Mac"), ("", "host"), ("x" * 255, "x+")],
)
def test_default_id_names_the_host_and_process(
    node: str, monkeypatch: pytest.MonkeyPatch, host: str, prefix: str
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: host)
    with Boomerang(node, **ADMIN) as client:
        id = Worker(client, {}).id
        assert re.fullmatch(rf"{prefix}-{os.getpid()}-[0-9a-f]{{6}}", id)
        client._request("PUT", f"/v1/workers/{id}", {"queues": [str(uuid.uuid4())]})
        client._request("POST", f"/v1/workers/{id}/leave")
