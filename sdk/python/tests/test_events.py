"""Tests event streams: reconnection against a mock node, and `stop` against a real node."""

from __future__ import annotations

import asyncio
import json
import queue
import threading
from collections.abc import Iterator
from typing import Any, Optional, Union

import httpx
import pytest
from mock_http import mocked
from node import ADMIN, TIMEOUT

from boomerang_sdk import AsyncBoomerang, Boomerang, Event, MaybeDone, Unauthorized, Unreachable
from boomerang_sdk._concurrency import Flag

# Contains characters that `str.splitlines` treats as line breaks, but server-sent events do not.
NAME = "a\u2028b\u0085c\x0c"


def sse_event(id: str) -> bytes:
    event = {"id": id, "event": "failed", "at": 0, "node": 1, "count": 1, "name": NAME}
    return f"id: {id}\nevent: failed\ndata: {json.dumps(event, ensure_ascii=False)}\n\n".encode()


def sse_problem(code: str) -> bytes:
    problem = {"type": "", "title": "", "status": 0, "detail": "", "code": code, "advice": ""}
    return f"event: problem\ndata: {json.dumps(problem)}\n\n".encode()


def stream(*items: Union[bytes, Exception]) -> httpx.Response:
    def chunks() -> Iterator[bytes]:
        for item in items:
            if isinstance(item, Exception):
                raise item
            yield item

    return httpx.Response(200, content=chunks())


@pytest.fixture
def sleeps(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    sleeps: list[float] = []
    monkeypatch.setattr(Flag, "wait", lambda _, seconds: sleeps.append(seconds))
    return sleeps


def mock_client(
    *results: Union[httpx.Response, Exception],
) -> tuple[Boomerang, list[httpx.Request]]:
    """Returns a client whose mock node produces `results` in order, and the recorded requests."""
    requests: list[httpx.Request] = []

    def respond(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        result = results[len(requests) - 1]
        if isinstance(result, Exception):
            raise result
        return result

    return mocked(Boomerang("http://one"), respond), requests


def test_reconnect_neither_loses_nor_repeats_events(sleeps: list[float]) -> None:
    client, requests = mock_client(
        httpx.Response(200, json={"events": [], "next": "0"}),
        stream(b"retry: 500\n\n:\n\n"),
        stream(
            sse_event("1")[:30],
            sse_event("1")[30:],
            sse_event("2") + sse_event("3")[:40],
            MaybeDone("connection reset"),
        ),
        Unreachable("connection refused"),
        stream(sse_problem("overloaded")),
        stream(sse_event("3") + sse_event("4"), sse_problem("unauthorized")),
    )
    seen = []
    with pytest.raises(Unauthorized):
        for event in client.events({"event": ["failed", "retried"], "label": "team=blue"}):
            seen.append((event.id, event.name))
    assert seen == [("1", NAME), ("2", NAME), ("3", NAME), ("4", NAME)]
    assert [request.headers.get("Last-Event-ID") for request in requests] == [
        None,
        "0",
        "0",
        "2",
        "2",
        "2",
    ]
    assert requests[1].url.params.multi_items() == [
        ("event", "failed"),
        ("event", "retried"),
        ("label", "team=blue"),
    ]
    assert len(sleeps) == 4 and min(sleeps) > 0, f"every reconnect must be delayed: {sleeps}"


def test_new_iteration_resumes_after_last_event() -> None:
    page = {"events": [json.loads(sse_event("1").split(b"data: ")[1])], "next": "7"}
    client, requests = mock_client(
        httpx.Response(200, json=page),
        stream(sse_event("2"), sse_event("3")),
        stream(sse_event("3")),
    )
    events = client.events({"task": "t"}, include_past=True)
    assert [next(iter(events)).id for _ in range(3)] == ["1", "2", "3"]
    assert [request.headers.get("Last-Event-ID") for request in requests] == [None, "1", "2"]
    assert requests[0].url.params["task"] == "t"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("after", [None, "0"])
def test_stop_interrupts_backoff(is_async: bool, after: Optional[str]) -> None:
    def overloaded(_: httpx.Request) -> httpx.Response:
        threading.Timer(0.05, events.stop).start()
        return httpx.Response(503, headers={"Retry-After": "600"})

    async def read_async() -> None:
        assert [event async for event in events] == []

    client: Any = (AsyncBoomerang if is_async else Boomerang)(timeout="1h")
    events = mocked(client, overloaded).events(after=after)
    ended = threading.Event()

    def read() -> None:
        if is_async:
            asyncio.run(read_async())
        else:
            list(events)
        ended.set()

    threading.Thread(target=read, daemon=True).start()
    assert ended.wait(TIMEOUT), "the reader is still waiting to reconnect after stop()"


STOP_TIMEOUT = 10
"""Shorter than the 15 s between keepalives, which would also wake the reader."""


def test_stop_wakes_blocked_reader(node: str) -> None:
    with Boomerang(node, **ADMIN) as client:
        # Start after the first retained event, so that the rest arrive through the stream.
        events = client.events(after=client.list_events(limit=1).next)
        seen: queue.Queue[Event] = queue.Queue()

        def read() -> None:
            for event in events:
                seen.put(event)

        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        seen.get(timeout=TIMEOUT)
        events.stop()
        thread.join(STOP_TIMEOUT)
        assert not thread.is_alive(), "the reader is still blocked after stop()"


def test_stop_wakes_blocked_async_reader(node: str) -> None:
    async def run() -> None:
        async with AsyncBoomerang(node, **ADMIN) as client:
            events = client.events(after=(await client.list_events(limit=1)).next)
            seen: asyncio.Queue[Event] = asyncio.Queue()

            async def read() -> None:
                async for event in events:
                    seen.put_nowait(event)

            reader = asyncio.create_task(read())
            await asyncio.wait_for(seen.get(), TIMEOUT)
            events.stop()
            await asyncio.wait_for(reader, STOP_TIMEOUT)

    asyncio.run(run())
