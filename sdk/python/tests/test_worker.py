"""Tests how both workers report and claim jobs. The shared scenarios cover the rest."""

from __future__ import annotations

import asyncio
import contextvars
import json
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
from mock_http import intercepted
from node import ADMIN, wait_until

from boomerang_sdk import AsyncBoomerang, AsyncWorker, Boomerang, Job, Overloaded, Worker, _load

PREVIOUS_JOB: contextvars.ContextVar[str] = contextvars.ContextVar("previous_job")


class Harness:
    """Runs a worker whose handler sleeps for `payload` seconds, and records what it does."""

    def __init__(self, node: str, is_async: bool) -> None:
        self.node = node
        self.is_async = is_async
        self.client = Boomerang(node, **ADMIN)
        self.queue = str(uuid.uuid4())
        self.requests: list[tuple[str, Any]] = []
        self.reject_reports = 0
        self.result: Any = None
        self.running: set[str] = set()
        self.running_max = 0
        self.threads: set[threading.Thread] = set()

    def work(self, payloads: list[float], job: Any = {}, **options: Any) -> list[Job]:
        """Creates a job for each payload, and runs the worker until all have succeeded."""
        jobs: list[Any] = [{"payload": payload, "queue": self.queue, **job} for payload in payloads]
        created: list[Any] = self.client.create_jobs(jobs)
        options = {"queues": self.queue, "poll_wait": "100ms", "load_max": 100, **options}
        client: Any = (AsyncBoomerang if self.is_async else Boomerang)(self.node, **ADMIN)
        intercepted(client, self.intercept)

        async def run_async() -> None:
            worker = AsyncWorker(client, {"": self.handle_async}, **options)
            async with client:
                await asyncio.gather(worker.run(), stop_when_done(worker))

        async def stop_when_done(worker: Any) -> None:
            try:
                await asyncio.to_thread(
                    wait_until,
                    lambda: self.client.get_queue(self.queue).counts.succeeded == len(payloads),
                )
            finally:
                worker.stop()

        if self.is_async:
            asyncio.run(run_async())
        else:
            with client, ThreadPoolExecutor(1) as thread:
                worker = Worker(client, {"": self.handle}, **options)
                running = thread.submit(worker.run)
                asyncio.run(stop_when_done(worker))
                running.result()
        return [self.client.get_job(item.id) for item in created]

    def intercept(self, request: httpx.Request, send: Callable[[], Any]) -> Any:
        # `/v1/workers/ID/report` becomes `workers/report`.
        action = "/".join(request.url.path.split("/")[2::2])
        self.requests.append((action, json.loads(request.content or "null")))
        if action == "workers/report" and self.reject_reports:
            self.reject_reports -= 1
            raise Overloaded("busy")
        return send()

    def bodies(self, action: str) -> list[Any]:
        return [body for name, body in self.requests if name == action]

    def begin(self, job: Job) -> None:
        assert PREVIOUS_JOB.get(None) is None, "a context variable leaked from another job"
        PREVIOUS_JOB.set(job.id)
        self.threads.add(threading.current_thread())
        self.running.add(job.id)
        self.running_max = max(self.running_max, len(self.running))

    def handle(self, job: Job, _: object) -> Any:
        self.begin(job)
        time.sleep(job.payload)
        self.running.remove(job.id)
        return self.result

    async def handle_async(self, job: Job, _: object) -> Any:
        self.begin(job)
        await asyncio.sleep(job.payload)
        self.running.remove(job.id)
        return self.result


@pytest.fixture(params=[False, True], ids=["threads", "asyncio"])
def harness(busy_node: str, request: pytest.FixtureRequest) -> Iterator[Harness]:
    harness = Harness(busy_node, request.param)
    with harness.client:
        yield harness


def test_reports_claim_replacements_within_concurrency(harness: Harness) -> None:
    jobs = harness.work([0.002] * 100, concurrency=4, heartbeat_interval="1m", job={"lease": "10m"})
    assert {job.attempt for job in jobs} == {1} and harness.running_max <= 4
    reports = harness.bodies("workers/report")
    assert sum(len(body["reports"]) for body in reports) == 100
    assert all(body.get("claim", {}).get("slots", 0) <= 4 for body in reports)
    assert not [action for action, _ in harness.requests if action.startswith("jobs/")], (
        "quick jobs need no requests of their own"
    )
    first_report_of_last_jobs = harness.requests.index(("workers/report", reports[-8]))
    assert [action for action, _ in harness.requests[:first_report_of_last_jobs]].count(
        "workers/poll"
    ) < 10
    assert len(harness.threads) < 20, "handler threads must be reused"


def test_claims_start_with_one_job_and_grow(harness: Harness) -> None:
    harness.work([0.1] * 16, concurrency=8)
    slots = [body["slots"] for body in harness.bodies("workers/poll")]
    assert slots[0] == 1 and max(slots) > 1


def test_report_does_not_claim_slots_of_a_waiting_poll(harness: Harness) -> None:
    harness.work([0.3], concurrency=2, poll_wait="1s")
    assert harness.bodies("workers/poll")[1]["slots"] == 1
    # The report claims both only if it happens to be sent between two polls.
    assert (
        harness.bodies("workers/report")[0]["claim"]["slots"] == 1
        or len(harness.bodies("workers/poll")) > 2
    )


def test_claims_do_not_overcommit_resources(harness: Harness) -> None:
    harness.work(
        [0.002, 0.01] * 5,
        job={"resources": {"cpu_millis": 400}},
        concurrency=8,
        capacity={"cpu_millis": 1_000},
    )
    assert harness.running_max <= 2


def test_rejected_report_is_resent_for_each_job(harness: Harness) -> None:
    harness.reject_reports = 1
    assert {job.attempt for job in harness.work([0] * 6, concurrency=3)} == {1}
    assert len(harness.bodies("jobs/complete")) == len(
        harness.bodies("workers/report")[0]["reports"]
    )


def test_large_reports_are_split(harness: Harness) -> None:
    harness.result = "x" * 60_000
    assert all(job.result == harness.result for job in harness.work([0] * 40, concurrency=40))
    assert not harness.bodies("jobs/complete")


def test_overloaded_worker_offers_no_resources_until_it_recovers(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_load, "PROC_DIR", tmp_path)
    (tmp_path / "meminfo").write_text("MemTotal: 1000 kB\nMemAvailable: 600 kB\n")
    # The counters do not advance, so the second measurement finds the CPU idle.
    (tmp_path / "stat").write_text("cpu  95 0 0 5 0 0 0 0 0 0\ncpu0 0\ncpu1 0\n")
    harness.work(
        [0],
        job={"resources": {"cpu_millis": 1}},
        capacity={"cpu_millis": 1_000},
        load_max=90,
        heartbeat_interval="900ms",
    )
    offers = [body["free"]["cpu_millis"] for body in harness.bodies("workers/poll")]
    assert offers[0] == 0 and 1_000 in offers
    assert harness.bodies("workers/heartbeat")[0]["memory_bytes"] == 400 << 10


def test_job_with_unknown_handler_is_released(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A worker with too many handlers registers none, and so gets every job.
    monkeypatch.setattr("boomerang_sdk._worker._HANDLERS_BYTES_MAX", 0)
    monkeypatch.setattr("boomerang_sdk._worker_async._HANDLERS_BYTES_MAX", 0)
    id = harness.client.create_job(queue=harness.queue, handler="new").id
    harness.work([0])
    job = harness.client.get_job(id)
    assert job.attempt == 1 and job.last_attempt
    assert (job.last_attempt.state, job.last_attempt.error) == (
        "released",
        "this worker has no handler 'new'",
    )


def test_prefetched_jobs_behind_slow_one_are_released_and_lose_no_attempt(harness: Harness) -> None:
    jobs = harness.work([0] * 20 + [2.5] + [0] * 20, prefetch=8)
    assert harness.running_max == 1 and {job.attempt for job in jobs} == {1}
    slow, behind = jobs[20:22]
    assert behind.last_attempt and behind.last_attempt.claim == 2
    heartbeats = [
        item for body in harness.bodies("jobs") for item in (body or {}).get("requests", [])
    ]
    assert slow.id in {item["job_id"] for item in heartbeats}, "its start was not announced"
    # It sends none while it waits, and must confirm its start on its second claim.
    tokens = [item["token"] for item in heartbeats if item["job_id"] == behind.id]
    assert set(tokens) == {behind.last_attempt.token}


def test_stopping_worker_releases_prefetched_jobs(busy_node: str) -> None:
    queue = str(uuid.uuid4())
    with Boomerang(busy_node, **ADMIN) as client:
        client.create_jobs([{"payload": number, "queue": queue} for number in range(40)])

        def handle(job: Job, _: object) -> None:
            if job.payload == 20:
                worker.stop()

        worker = Worker(client, {"": handle}, queues=queue, prefetch=8, poll_wait="100ms")
        worker.run()
        counts = client.get_queue(queue).counts
        assert (counts.succeeded, counts.running, counts.pending) == (21, 0, 19)
        assert {job.attempt for job in client.list_jobs({"queue": queue})} == {1}
