"""Tests how concurrent create calls share requests, against a real node."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import threading
import uuid
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
from mock_http import intercepted, mocked
from node import ADMIN, TIMEOUT, wait_until

from boomerang_sdk import (
    AsyncBoomerang,
    Boomerang,
    BoomerangError,
    Conflict,
    Created,
    InvalidRequest,
    MaybeDone,
    _coalescer,
    _coalescer_async,
)


class Recorder:
    """A client that records its create requests, and can hold them or lose a response."""

    def __init__(self, node: str) -> None:
        self.client = intercepted(AsyncBoomerang(node, **ADMIN), self.intercept)
        self.queue = str(uuid.uuid4())
        self.sizes: list[int] = []
        """The number of items in each request. A single request counts as 1."""
        self.to_hold = self.to_lose = 0
        self.released = asyncio.Event()

    async def intercept(self, request: httpx.Request, send: Callable[[], Any]) -> Any:
        if request.method == "POST":
            body = json.loads(request.content)
            self.sizes.append(len(body.get("jobs") or body.get("tasks") or [body]))
            assert request.url.path.endswith("/batch") == (self.sizes[-1] > 1)
        if self.to_hold:
            self.to_hold -= 1
            await self.released.wait()
        response = await send()
        if self.to_lose:
            self.to_lose -= 1
            raise MaybeDone("lost")
        return response

    def create(self, payload: Any = "", **options: Any) -> asyncio.Task[Created]:
        return asyncio.create_task(
            self.client.create_job(payload, **{"queue": self.queue, **options})
        )

    async def payloads(self) -> list[Any]:
        return sorted([job.payload async for job in self.client.list_jobs({"queue": self.queue})])


def with_recorder(test: Callable[[Recorder], Awaitable[None]]) -> Callable[[str], None]:
    async def run(node: str) -> None:
        recorder = Recorder(node)
        async with recorder.client:
            await asyncio.wait_for(test(recorder), TIMEOUT)

    def run_test(busy_node: str) -> None:
        asyncio.run(run(busy_node))

    return run_test


async def turns() -> None:
    """Lets the event loop run a few turns, which is too short for any timer."""
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a batch wait for a request slot, however slow the requests ahead of it are."""
    for module in (_coalescer, _coalescer_async):
        monkeypatch.setattr(module, "_SLOT_WAIT_MAX", 600)


def test_request_limit_follows_the_fastest_recent_response() -> None:
    limit = _coalescer_async._RequestLimit()
    steps = [(0, 15, 0.031, 2), (1, 1, 0.5, 12), (2, 1, 0.009, 2), (29, 16, 0.031, 2)]
    for now, count, elapsed, expected in [*steps, (31, 16, 0.5, 16)]:
        for _ in range(count):
            limit.record(elapsed, now)
        assert limit.value == expected, f"after {now} s"


@with_recorder
async def test_lone_call_is_sent_at_once(recorder: Recorder) -> None:
    call = recorder.create()
    await turns()
    assert recorder.sizes == [1]
    await call
    # Once the caller has proved sequential, its call does not even wait for the end of the turn.
    await asyncio.gather(*(recorder.create() for _ in range(3)))
    await asyncio.gather(*(recorder.create() for _ in range(3)))
    assert recorder.sizes == [1, 1, 2, 3]


@with_recorder
async def test_sequential_calls_start_no_task(recorder: Recorder) -> None:
    senders = []

    def intercept(_: httpx.Request, send: Callable[[], Any]) -> Any:
        senders.append(asyncio.current_task())
        return send()

    intercepted(recorder.client, intercept)
    for _ in range(3):
        await recorder.client.create_job(queue=recorder.queue)
    assert senders[1:] == [asyncio.current_task()] * 2


@with_recorder
async def test_concurrent_calls_share_a_request_and_get_their_own_results(
    recorder: Recorder,
) -> None:
    jobs = await asyncio.gather(*(recorder.create(n) for n in range(5)))
    tasks = await asyncio.gather(
        *(
            recorder.client.create_task(n, delay="1h", callback="http://127.0.0.1:1")
            for n in range(3)
        )
    )
    assert recorder.sizes == [5, 3]
    assert [(await recorder.client.get_job(job.id)).payload for job in jobs] == [0, 1, 2, 3, 4]
    assert [(await recorder.client.get_task(task.id)).payload for task in tasks] == [0, 1, 2]


@with_recorder
async def test_queues_and_traces_are_not_mixed(recorder: Recorder) -> None:
    trace = "0af7651916cd43dd8448eb211c80319c"
    calls = [
        recorder.create(),
        recorder.create(queue=f"{recorder.queue}-2"),
        recorder.create(traceparent=f"00-{trace}-b7ad6b7169203331-01"),
    ]
    jobs = [
        await recorder.client.get_job(job.id)
        for job in await asyncio.gather(*calls, recorder.create())
    ]
    assert recorder.sizes == [2, 1, 1]
    assert [trace in (job.traceparent or "") for job in jobs] == [False, False, True, False]


@with_recorder
async def test_errors_match_those_of_lone_calls(recorder: Recorder) -> None:
    def task(**options: Any) -> Awaitable[Created]:
        return recorder.client.create_task(
            **{"delay": "1h", "callback": "http://127.0.0.1:1", **options}
        )

    await recorder.create(key="taken")
    cases: list[tuple[Any, dict[str, Any]]] = [
        (recorder.create, {"priority": 99}),
        (recorder.create, {"delay": "soon"}),
        (recorder.create, {"payload": "x" * 600_000}),
        (recorder.create, {"key": "taken", "on_conflict": "reject"}),
        (task, {"callback": None}),
        (task, {"callback": "ftp://example.org"}),
    ]
    for create, options in cases:
        with pytest.raises(BoomerangError) as lone:
            await create(**options)
        results: Any = await asyncio.gather(
            create(), create(**options), create(), return_exceptions=True
        )
        before, error, after = results
        assert (type(error), vars(error)) == (type(lone.value), vars(lone.value))
        assert not before.duplicate and not after.duplicate


def test_call_is_not_rejected_with_the_error_of_another_item() -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        problem = {
            "code": "invalid_request",
            "detail": "jobs[1].priority: too high",
            "advice": "",
            "status": 400,
        }
        if request.url.path.endswith("/batch"):
            return httpx.Response(200, json={"results": [{"problem": problem}] * 2})
        return httpx.Response(
            201, json={"id": "a", "state": "queued", "duplicate": False, "replaced": False}
        )

    async def run() -> None:
        client = mocked(AsyncBoomerang(), respond)
        assert [
            job.id for job in await asyncio.gather(client.create_job(), client.create_job())
        ] == ["a", "a"]

    asyncio.run(run())


@with_recorder
async def test_calls_with_one_key_behave_as_if_sent_separately(recorder: Recorder) -> None:
    def task(**options: Any) -> Awaitable[Created]:
        return recorder.client.create_task(delay="1h", callback="http://127.0.0.1:1", **options)

    creators: list[Any] = [recorder.create, task]
    for create in creators:
        for name in ("key", "idempotency_key"):
            first, second = await asyncio.gather(
                *(create(**{name: recorder.queue}) for _ in range(2))
            )
            assert first.id == second.id and (first.duplicate, second.duplicate) == (False, True)
        key = f"{recorder.queue}-2"
        results = await asyncio.gather(
            *(create(key=key, on_conflict="reject") for _ in range(2)), return_exceptions=True
        )
        assert [type(result) for result in results] == [Created, Conflict]
        results = await asyncio.gather(*(create(key=key, on_conflict="replace") for _ in range(2)))
        assert [result.replaced for result in results] == [True, True]


@with_recorder
async def test_lost_batch_is_retried_without_duplicates(recorder: Recorder) -> None:
    recorder.to_lose = 1
    await asyncio.gather(*(recorder.create(n) for n in range(3)))
    assert recorder.sizes == [3, 1, 1, 1] and await recorder.payloads() == [0, 1, 2]


@pytest.mark.usefixtures("patient")
@with_recorder
async def test_cancelled_caller_does_not_affect_others(recorder: Recorder) -> None:
    recorder.to_hold = 2
    calls = []
    for payloads in ([0, 1], [2], [3], [4], [5]):
        calls += [recorder.create(payload) for payload in payloads]
        await turns()
    # Each of these opened its batch. The first batch has been sent, and the other is waiting.
    calls.pop(3).cancel()
    calls.pop(0).cancel()
    await turns()
    recorder.released.set()
    await asyncio.gather(*calls)
    assert recorder.sizes == [2, 1, 2] and await recorder.payloads() == [0, 1, 2, 4, 5]


@with_recorder
async def test_slow_requests_do_not_block_later_calls(recorder: Recorder) -> None:
    recorder.to_hold = 2
    slow = []
    for _ in range(2):
        slow.append(recorder.create())
        await turns()
    await recorder.create()
    recorder.released.set()
    await asyncio.gather(*slow)


@with_recorder
async def test_batches_are_limited_by_count_and_size(recorder: Recorder) -> None:
    await asyncio.gather(*(recorder.create() for _ in range(260)))
    await asyncio.gather(
        *(recorder.create("x" * size) for size in (100_000, 100_000, 100_000, 400_000))
    )
    assert recorder.sizes == [250, 10, 2, 1, 1]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("interrupt", [False, True])
def test_threads_share_a_request_and_survive_its_senders_interruption(
    busy_node: str, interrupt: bool
) -> None:
    paths: list[str] = []
    released = threading.Event()

    def intercept(request: httpx.Request, send: Callable[[], Any]) -> Any:
        paths.append(request.url.path)
        assert released.wait(TIMEOUT)
        if interrupt and request.url.path.endswith("/batch"):
            raise KeyboardInterrupt
        return send()

    client: Any = intercepted(Boomerang(busy_node, **ADMIN), intercept)
    queue = str(uuid.uuid4())
    calls = []
    # Two calls fill the request slots. The third opens a batch, and sends it for the last three.
    with client, ThreadPoolExecutor(5) as threads:
        for _ in range(5):
            calls.append(threads.submit(client.create_job, queue=queue))
            wait_until(
                lambda: (
                    paths
                    and len(paths)
                    + sum(len(batch.calls) for batch in [*client._coalescer._open.values()])
                    == len(calls)
                )
            )
        released.set()
        assert [call.exception(60) is not None for call in calls] == [
            False,
            False,
            interrupt,
            False,
            False,
        ]
        assert paths == ["/v1/jobs", "/v1/jobs", "/v1/jobs/batch", *["/v1/jobs"] * 2 * interrupt]


def test_create_jobs_keeps_input_order_across_queues(busy_node: str) -> None:
    queues = [str(uuid.uuid4()), str(uuid.uuid4())]
    with Boomerang(busy_node, **ADMIN) as client:
        results: list[Any] = client.create_jobs(
            {"payload": n, "queue": queues[n % 2]} for n in range(4)
        )
        assert [
            (job.payload, job.queue) for job in (client.get_job(result.id) for result in results)
        ] == list(enumerate(queues * 2))
        with pytest.raises(InvalidRequest) as caught:
            client.create_jobs(
                [{"queue": queues[0]}, {"queue": queues[1]}, {"queue": queues[0], "priority": 99}]
            )
        assert caught.value.field == "jobs[2].priority"


@pytest.mark.usefixtures("patient")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_does_not_join_its_parents_batch(busy_node: str) -> None:
    parent = os.getpid()
    released = threading.Event()

    def hold_in_parent(_: httpx.Request, send: Callable[[], Any]) -> Any:
        assert os.getpid() != parent or released.wait(TIMEOUT)
        return send()

    def started_calls() -> int:
        return (
            sum(client._coalescer._in_flight.values()) + len(client._coalescer._open)
            if client._coalescer
            else 0
        )

    client: Any = intercepted(Boomerang(busy_node, **ADMIN), hold_in_parent)
    with client, ThreadPoolExecutor(3) as threads:
        # Two requests are held, and the third call waits in an open batch.
        for count in (1, 2, 3):
            threads.submit(client.create_job)
            wait_until(lambda: started_calls() == count)  # noqa: B023
        child = multiprocessing.get_context("fork").Process(target=client.create_job, daemon=True)
        child.start()
        child.join(TIMEOUT)
        released.set()
        assert child.exitcode == 0


def test_batch_goes_to_its_leader_until_that_fails() -> None:
    hosts: list[str] = []
    leaders = [{"url": "http://b", "slots": 1}, {"url": "http://other", "slots": 1}, {"slots": 1}]

    def respond(request: httpx.Request) -> httpx.Response:
        hosts.append(request.url.host)
        if hosts == ["a", "b", "a", "a", "b"]:
            raise MaybeDone("lost")
        created = {"id": "j", "state": "queued", "duplicate": False, "replaced": False}
        return httpx.Response(200, json={"results": [created], "leaders": leaders})

    client = mocked(Boomerang(["http://a", "http://b"]), respond)
    for slot in (0, 3, 4, 5, 6, 6):
        client.create_jobs([{"idempotency_key": f"~{slot}~k"}])
    assert "".join(hosts) == "abaabaa"
