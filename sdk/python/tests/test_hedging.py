"""Tests hedged requests of both clients and workers, against servers that can stay silent."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, Optional
from unittest.mock import Mock, patch

import httpx
import pytest
from node import ADMIN, PASSWORD, TIMEOUT, wait_until

from boomerang_sdk import (
    AsyncBoomerang,
    AsyncWorker,
    Boomerang,
    MaybeDone,
    Unauthorized,
    Worker,
    _http,
    _retries,
)

Reply = Optional[tuple[int, bytes]]
"""A status and a body. `None` stays silent until the client closes the connection."""

NOW: Reply = (200, b'{"now":"2030-01-01T00:00:00Z"}')
IDLE: Reply = (200, b'{"terminate":false,"leases":[]}')


def problem(code: str, retry_after_ms: int = 600_000) -> Reply:
    return 503, json.dumps(
        {
            "status": 503,
            "code": code,
            "detail": code,
            "advice": "",
            "retry_after_ms": retry_after_ms,
        }
    ).encode()


class Request(NamedTuple):
    method: str
    path: str
    body: bytes
    port: int
    headers: Any

    @property
    def claim(self) -> tuple[Optional[str], Optional[str]]:
        return self.headers["Boomerang-Request-Id"], self.headers["Boomerang-Repeat"]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def respond(self) -> None:
        request = Request(
            self.command,
            self.path,
            self.rfile.read(int(self.headers["Content-Length"] or 0)),
            self.client_address[1],
            self.headers,
        )
        self.server.requests.append(request)
        reply = self.server.reply(request)
        with suppress(OSError):
            if reply is None:
                self.rfile.read()
                self.server.cancelled.append(request)
                return
            status, body = reply
            kind = b"problem+json" if status >= 400 and body else b"json"
            message = (
                b"HTTP/1.1 %d -\r\n%bContent-Type: application/%b\r\nContent-Length: %d\r\n\r\n%b"
                % (status, self.server.headers, kind, len(body), body)
            )
            while self.server.is_slow and len(message) > 1_000:
                self.wfile.write(message[:1_000])
                message = message[1_000:]
                time.sleep(0.02)
            self.wfile.write(message)

    do_GET = do_POST = do_PUT = do_DELETE = respond


class Server(ThreadingHTTPServer):
    request_queue_size = 512
    headers = b""
    is_slow = False
    """Whether to send at most 50 kB per second."""

    def __init__(self, reply: Callable[[Request], Reply]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.reply = reply
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[Request] = []
        self.cancelled: list[Request] = []


class Harness:
    """Starts servers, and runs either kind of client in the background."""

    def __init__(self, stack: ExitStack, is_async: bool) -> None:
        self.stack = stack
        self.is_async = is_async
        self.threads = stack.enter_context(ThreadPoolExecutor(256))
        self.loop = asyncio.new_event_loop()
        stack.callback(self.loop.close)
        stack.callback(self.threads.submit(self.loop.run_forever).result)
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)

    def serve(self, reply: Callable[[Request], Reply]) -> Server:
        server = self.stack.enter_context(Server(reply))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.stack.callback(server.shutdown)
        return server

    def script(self, *replies: Reply) -> Server:
        """The last reply is repeated."""
        remaining = list(replies)
        return self.serve(lambda _: remaining.pop(0) if len(remaining) > 1 else remaining[0])

    def client(self, *urls: str, **options: Any) -> Any:
        # With these timeouts, only a hedge can get a call past a silent server.
        options = {"timeout": "1m", "attempt_timeout": "1m", "hedge_delay": "250ms", **options}
        client: Any = (AsyncBoomerang if self.is_async else Boomerang)(urls, **options)
        self.stack.callback(self.call, client.aclose if self.is_async else client.close)
        return client

    def start(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if self.is_async:
            return asyncio.run_coroutine_threadsafe(method(*arguments, **options), self.loop)
        return self.threads.submit(method, *arguments, **options)

    def worker(self, client: Any, **options: Any) -> Any:
        return (AsyncWorker if self.is_async else Worker)(client, {}, **options)

    def call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return self.start(method, *arguments, **options).result()


@pytest.fixture(params=[False, True], ids=["threads", "asyncio"])
def harness(request: pytest.FixtureRequest) -> Iterator[Harness]:
    with ExitStack() as stack:
        yield Harness(stack, request.param)


@pytest.fixture
def no_refill(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the budget from growing with time."""
    take_tokens = _retries.Nodes.take_tokens

    def take(nodes: _retries.Nodes, count: int) -> bool:
        nodes._refilled_at = time.monotonic()
        return take_tokens(nodes, count)

    monkeypatch.setattr(_retries.Nodes, "take_tokens", take)


def slowly(seconds: float, reply: Reply = NOW) -> Callable[[Request], Reply]:
    def respond(_: Request) -> Reply:
        time.sleep(seconds)
        return reply

    return respond


def test_large_request_is_hedged_only_once(harness: Harness) -> None:
    server = harness.serve(slowly(0.6, (200, b"{}")))
    client = harness.client(server.url, hedge_delay="50ms")
    harness.call(client.signal_job, "job", "go", "x" * 40_000)
    assert len(server.requests) <= 2


def test_hedge_wins_and_later_calls_avoid_the_silent_node(harness: Harness) -> None:
    silent = harness.script(None)
    healthy = harness.script(NOW, NOW, problem("overloaded", 1), NOW)
    client = harness.client(silent.url, healthy.url)
    for _ in range(3):
        harness.call(client.get_clock)
    wait_until(lambda: silent.cancelled)
    assert len(silent.requests) == 1, "the rotation after an overload must skip the silent node too"


def test_call_leaves_a_node_without_a_quorum_even_for_a_silent_one(harness: Harness) -> None:
    recovered = harness.script(None, NOW)
    cut_off = harness.script(NOW, problem("not_leader"))
    client = harness.client(recovered.url, cut_off.url)
    for _ in range(2):
        harness.call(client.get_clock)
    assert len(cut_off.requests) == 2


def test_prompt_calls_start_no_thread_or_task(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("Executor", "AsyncExecutor"):
        monkeypatch.delattr(f"boomerang_sdk._concurrency.{name}.start")
    harness.call(harness.client(harness.script(NOW).url, hedge_delay="30s").get_clock)


def test_slow_call_finishes_with_at_most_three_requests_in_flight(harness: Harness) -> None:
    def reply(request: Request) -> Reply:
        if request != server.requests[0]:
            return None
        wait_until(lambda: len(server.cancelled) >= 2)
        return NOW

    server = harness.serve(reply)
    harness.call(harness.client(server.url).get_clock)
    assert server.cancelled[:2] == server.requests[1:3]


def test_single_address_is_hedged_on_new_connections(harness: Harness) -> None:
    server = harness.script(NOW, None, None, None, NOW)
    client = harness.client(server.url)
    for _ in range(2):
        harness.call(client.get_clock)
    ports = [request.port for request in server.requests]
    assert ports[0] == ports[1] and len(set(ports[1:5])) == 4


@pytest.mark.parametrize("code", ["not_leader", "maybe_done"])
def test_rejection_is_retried_at_once_despite_retry_after(harness: Harness, code: str) -> None:
    servers = [harness.script(reply) for reply in (problem(code), problem(code), NOW)]
    harness.call(harness.client(*(server.url for server in servers), hedge_delay=None).get_clock)
    balancer = harness.script(problem(code), problem(code), NOW)
    harness.call(harness.client(balancer.url, hedge_delay=None).get_clock)
    assert len({request.port for request in balancer.requests}) == 3


def test_failed_hedges_do_not_lengthen_the_backoff(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    exponents: list[int] = []

    def backoff(failures: int, _: object) -> float:
        exponents.append(failures)
        return 0.001

    monkeypatch.setattr(_retries, "backoff", backoff)
    cut_off = harness.script(*[problem("not_leader", 1)] * 5, NOW)
    harness.call(harness.client(harness.script(None).url, cut_off.url).get_clock)
    assert max(exponents) == 2


@pytest.mark.parametrize("rejection", [problem("not_leader"), problem("overloaded", 1)])
def test_rejected_hedge_does_not_wait_for_the_silent_node(
    harness: Harness, rejection: Reply
) -> None:
    harness.call(
        harness.client(harness.script(None).url, harness.script(rejection, NOW).url).get_clock
    )


def test_overload_stops_hedging_and_leaves_the_outcome_unknown(harness: Harness) -> None:
    silent = harness.script(None)
    overloaded = harness.script(problem("overloaded"))
    client = harness.client(silent.url, overloaded.url, attempt_timeout="2s", timeout="2s")
    with pytest.raises(MaybeDone):
        harness.call(client.get_clock)
    assert (len(silent.requests), len(overloaded.requests)) == (1, 1)


def test_item_rejected_by_a_hedge_has_an_unknown_outcome(harness: Harness) -> None:
    _, rejection = problem("overloaded") or (0, b"")
    rejecting = harness.script((200, b'{"results":[{"problem":%b}]}' % rejection))
    client = harness.client(harness.script(None).url, rejecting.url)
    assert [type(result) for result in harness.call(client.create_jobs, [{}])] == [MaybeDone]


@pytest.mark.usefixtures("no_refill")
def test_budget_limits_hedges_when_every_node_is_slow(harness: Harness) -> None:
    servers = [harness.serve(slowly(0.2)) for _ in range(2)]
    client = harness.client(*(server.url for server in servers), hedge_delay="100ms")
    for _ in range(10):
        for call in [harness.start(client.get_clock) for _ in range(30)]:
            call.result()
    hedges = sum(len(server.requests) for server in servers) - 300
    # The budget starts with 20 tokens, and gains 0.1 per call.
    assert 20 < hedges <= 20 + 300 * 0.1


@pytest.mark.usefixtures("no_refill")
def test_all_concurrent_calls_leave_a_silent_node(harness: Harness) -> None:
    silent = harness.script(None)
    # No hedge wins before the budget is spent and every call is waiting.
    opened = threading.Event()
    healthy = harness.serve(lambda _: NOW if opened.wait(TIMEOUT) else None)
    client = harness.client(silent.url, healthy.url)
    calls = [harness.start(client.get_clock) for _ in range(200)]
    wait_until(lambda: client._http._state and len(client._http._state.races.waiting) == 200)
    assert len(healthy.requests) <= 20
    opened.set()
    for call in calls:
        call.result()


def test_unsafe_call_and_disabled_hedging_send_one_request(harness: Harness) -> None:
    slow = harness.serve(slowly(0.5))
    other = harness.script(NOW)
    harness.call(harness.client(slow.url, other.url).suspend_job, "a", "1.1")
    harness.call(harness.client(slow.url, other.url, hedge_delay=None).get_clock)
    assert (len(slow.requests), other.requests) == (2, [])
    with pytest.raises(ValueError, match="hedge_delay"):
        harness.client(slow.url, hedge_delay="0s")


def test_copies_of_a_state_change_share_a_request_id(harness: Harness) -> None:
    def ids_of(method: str, *arguments: str) -> set[Optional[str]]:
        server = harness.script(problem("maybe_done"), None, NOW)
        harness.call(getattr(harness.client(server.url, hedge_delay="50ms"), method), *arguments)
        return {request.claim[0] for request in server.requests}

    changes = [
        ("resume_worker", "a"),
        ("delete_queue", "a"),
        ("signal_job", "key:a", "b"),
        ("approve_step", "a", "b"),
        ("complete_step", "a"),
    ]
    ids = [id for change in changes for id in ids_of(*change)]
    assert all(ids) and len(ids) == len(set(ids)) == len(changes)
    assert ids_of("get_clock") == {None}


@pytest.mark.parametrize("status", [502, 503, 504])
def test_proxy_error_is_retried_at_once(
    harness: Harness, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(_retries, "backoff")
    harness.call(
        harness.client(
            harness.script((status, b""), (status, b""), NOW).url, hedge_delay=None
        ).delete_queue,
        "a",
    )


@pytest.mark.usefixtures("no_refill")
def test_hedge_that_wins_quickly_costs_no_token(harness: Harness) -> None:
    client = harness.client(harness.script(None, None, NOW).url, hedge_delay="1s")
    harness.call(client.get_clock)
    assert client._nodes._tokens == pytest.approx(20, abs=0.1)


def test_waits_lengthen_with_their_number_and_leave_a_silent_node(harness: Harness) -> None:
    silent = harness.script(None)
    opened = threading.Event()
    healthy = harness.serve(
        lambda request: (
            (200, b'{"state":"succeeded"}')
            if "wait=0ms" in request.path and opened.wait(TIMEOUT)
            else None
        )
    )
    client = harness.client(silent.url, healthy.url)
    calls = [
        harness.start(client._request, "GET", "/v1/jobs/a", query={"wait": "3600000ms"}, wait=3_600)
    ]
    calls += [harness.start(client._wait_for, "jobs", "a", {}, None) for _ in range(150)]
    wait_until(lambda: len(silent.requests) >= len(calls))
    opened.set()
    for call in calls:
        call.result(TIMEOUT / 2)
    waits = sorted(
        int(request.path.partition("wait=")[2].removesuffix("ms"))
        for request in silent.requests
        if "=0ms" not in request.path
    )
    # A poll lasts 10 ms for each wait in progress, and at least 1 s. The last is the one of 1 h.
    assert waits[0] == 1_000 < waits[-2] <= 1_500


def test_claim_is_repeated_from_its_first_unknown_outcome(harness: Harness) -> None:
    codes = ["not_leader", "maybe_done", "overloaded", "unauthorized"]
    server = harness.script(*(problem(code, 1) for code in codes), IDLE)
    harness.call(
        harness.worker(harness.client(server.url, hedge_delay=None))._api._send_claim,
        "/poll",
        {},
        TIMEOUT,
    )
    id = server.requests[0].claim[0]
    assert (
        id
        and [request.claim for request in server.requests] == [(id, None)] * 2 + [(id, "true")] * 3
    )


def test_slow_claim_arrives_and_shrinks_later_claims(harness: Harness, node: str) -> None:
    with Boomerang(node, **ADMIN) as admin:
        created = admin.create_job(queue=str(uuid.uuid4()), lease="1h", payload="x" * 25_000)
        job = admin._request("GET", f"/v1/jobs/{created.id}")
    leases = [
        {"token": "1.1", "valid_for_ms": 3_600_000, "job": {**job, "id": id}} for id in "abcd"
    ]
    # The first poll quickly gets small jobs, which lifts the limit. The second gets large ones.
    small = [{**leases[0], "job": {**job, "id": id, "payload": ""}} for id in "efgh"]
    responses: dict[str | None, list[Any]] = {}
    unsent = [leases, small]
    reports: list[object] = []
    slots: list[int] = []

    def reply(request: Request) -> Reply:
        body = json.loads(request.body or "{}")
        reports.extend(body.get("reports", []))
        claimed = []
        if request.path.endswith("/poll"):
            if request.claim[0] not in responses:
                responses[request.claim[0]] = unsent.pop() if unsent else []
            claimed = responses[request.claim[0]]
            if len(reports) >= len(small + leases):
                slots.append(body["slots"])
        results = [{"state": "succeeded"} for _ in body.get("reports", [])]
        return 200, json.dumps({"terminate": False, "leases": claimed, "results": results}).encode()

    server = harness.serve(reply)
    server.is_slow = True
    client = harness.client(server.url, attempt_timeout="1s")
    worker = harness.worker(client, concurrency=len(leases), poll_wait="100ms")
    running = harness.start(worker.run)
    try:
        wait_until(lambda: len(slots) >= 3)
    finally:
        worker.stop()
        running.result(TIMEOUT)
    assert max(slots) < len(leases)


def test_stopping_worker_abandons_slow_claim(harness: Harness) -> None:
    is_responding = threading.Event()

    def reply(request: Request) -> Reply:
        padding = ""
        if request.path.endswith("/poll"):
            is_responding.set()
            padding = "x" * 5_000_000
        return 200, json.dumps({"terminate": False, "leases": [], "padding": padding}).encode()

    server = harness.serve(reply)
    server.is_slow = True
    worker = harness.worker(harness.client(server.url))
    running = harness.start(worker.run)
    assert is_responding.wait(TIMEOUT)
    worker.stop("0s")
    running.result(TIMEOUT)


@pytest.mark.parametrize("addresses", [1, 2])
def test_only_a_confirmed_rejection_ends_a_worker(harness: Harness, addresses: int) -> None:
    rejection = problem("unauthorized", 1)
    # One rejection fewer than confirms it: three do on one address, and one from each of two.
    replies = [rejection] * (3 - addresses) + [IDLE]
    servers = [
        harness.serve(lambda _: replies.pop(0) if replies else rejection) for _ in range(addresses)
    ]
    worker = harness.worker(harness.client(*(server.url for server in servers), hedge_delay=None))
    with pytest.raises(Unauthorized):
        harness.call(worker.run)
    registrations = [
        request.port for server in servers for request in server.requests if request.method == "PUT"
    ]
    assert worker._lifecycle.registered and len(set(registrations)) == 4 - addresses


def test_long_poll_is_hedged_only_after_its_wait(harness: Harness) -> None:
    other = harness.script(NOW)
    client = harness.client(harness.serve(slowly(0.5)).url, other.url)
    harness.call(client._request, "GET", "/v1/clock", wait=30)
    assert not other.requests


@pytest.mark.parametrize("may_hedge", [False, True])
def test_calls_share_a_working_connection_while_none_can_be_opened(
    harness: Harness, may_hedge: bool
) -> None:
    """A proxy that is short of CPU time serves its connections, but is slow to accept new ones."""
    delays = iter([0, 1.5])
    server = harness.serve(lambda request: slowly(next(delays, 0))(request))
    client = harness.client(server.url, hedge_delay="1s")
    harness.call(client.get_clock)
    client._nodes.take_tokens = lambda _: may_hedge
    server.shutdown()
    server.socket.listen(0)
    # This fills the queue of connections that wait to be accepted.
    with socket.create_connection(server.socket.getsockname()):
        for call in [harness.start(client.get_clock) for _ in range(2)]:
            call.result()
        started = time.monotonic()
        for _ in range(40):
            for call in [harness.start(client.get_clock) for _ in range(3)]:
                call.result()
        # Beyond the limit, one more starts per second.
        limit = 30 + time.monotonic() - started
        assert len(client._http._state.pools[server.url].dials) < limit


def test_heartbeats_get_every_second_free_connection(harness: Harness) -> None:
    may_respond = threading.Event()

    def reply(request: Request) -> Reply:
        if request.path == "/held":
            may_respond.wait(2 * TIMEOUT)
        return NOW

    def start(path: str, traffic: str = "calls") -> Any:
        return harness.start(client._request, "POST", path, b"{}", traffic=traffic)

    server = harness.serve(reply)
    client = harness.client(server.url, hedge_delay="1m")
    calls = [start("/held")]
    wait_until(lambda: server.requests)
    pool = client._http._state.pools[server.url]
    # No further connection opens, so all requests take turns on this one.
    pool.was_slow = True
    pool._executor = Mock()
    pool._is_limited = lambda: False
    for traffic in ["calls"] * 20 + ["heartbeats"] * 5:
        calls.append(start(f"/{traffic}", traffic))
        wait_until(lambda: len(pool.dials) == len(calls) - 1)
    may_respond.set()
    for call in calls:
        call.result(TIMEOUT)
    paths = [request.path for request in server.requests]
    assert paths[1] == "/heartbeats"
    assert paths[1:10].count("/heartbeats") == 5


def test_hedge_uses_the_open_connections_of_an_http_proxy_that_responds(harness: Harness) -> None:
    def is_reused() -> bool:
        replies = iter([None])
        server = harness.serve(lambda _: next(replies, NOW))
        server.headers = b"Server: nginx\r\n"
        client = harness.client(server.url, hedge_delay="1s")
        held = harness.start(client.get_clock)
        wait_until(lambda: server.requests)
        harness.call(client.get_clock)
        held.result(TIMEOUT)
        return server.requests[1].port == server.requests[2].port

    # After a pause of the machine, the hedge can come before the response.
    assert any(is_reused() for _ in range(3))


def test_dials_are_limited_only_while_they_queue() -> None:
    pool = _http._Pool(None, None)  # type: ignore[arg-type]
    pool._executor = Mock()

    def start_all() -> int:
        return sum(pool.dial("", 0) is not None for _ in range(100))

    with patch.object(_http, "monotonic", return_value=0.0) as clock:
        assert start_all() == 100
        clock.return_value = 0.9
        assert start_all() == 0
        # A load balancer may have sent them all to a silent node.
        clock.return_value = 1.1
        assert start_all() == 1


def test_unsafe_call_fails_over_while_connecting(harness: Harness, certificate: Path) -> None:
    # The kernel accepts the connection, but nothing answers the TLS handshake.
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        slow = harness.serve(slowly(0.6))
        other = harness.script(NOW)
        context = ssl.create_default_context(cafile=certificate)
        client = harness.client(
            f"https://127.0.0.1:{frozen.getsockname()[1]}", slow.url, other.url, ssl_context=context
        )
        harness.call(client.suspend_job, "a", "1.1")
    assert (len(slow.requests), other.requests) == (1, [])


def test_request_larger_than_the_socket_buffers_is_hedged_and_resumed(harness: Harness) -> None:
    body = bytes(range(256)) * 100_000
    silent = harness.script(None)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        client = harness.client(f"http://127.0.0.1:{frozen.getsockname()[1]}", silent.url)
        client._nodes._tokens = 1
        call = harness.start(client._request, "POST", "/", body, idempotent=True)
        wait_until(lambda: silent.requests)
        connection, _ = frozen.accept()
        with connection, connection.makefile("rb") as reader:
            while reader.readline() != b"\r\n":
                pass
            assert reader.read(len(body)) == body
            connection.sendall(b"HTTP/1.1 204 -\r\n\r\n")
            call.result()


@pytest.fixture
def cluster(harness: Harness, busy_node: str) -> Iterator[Any]:
    """A worker with one slot that reaches a real node through two proxies. The first can freeze."""
    http = harness.stack.enter_context(
        httpx.Client(base_url=busy_node, auth=("admin", PASSWORD), trust_env=False, timeout=TIMEOUT)
    )
    admin = harness.stack.enter_context(Boomerang(busy_node, **ADMIN))
    queue = str(uuid.uuid4())
    state = SimpleNamespace(
        admin=admin, queue=queue, started=[], freezes=lambda request, response: False
    )
    state.frozen = threading.Event()
    state.thawed = threading.Event()
    state.may_finish = threading.Event()

    def forward(request: Request) -> Any:
        headers = {
            name: value
            for name, value in request.headers.items()
            if name.startswith(("Boomerang-", "Content-Type"))
        }
        response = http.request(request.method, request.path, content=request.body, headers=headers)
        return response.status_code, response.content

    def forward_until_frozen(request: Request) -> Any:
        if state.frozen.is_set():
            state.thawed.wait(2 * TIMEOUT)
            return problem("not_leader")
        reply = forward(request)
        if state.freezes(request, reply[1]):
            state.frozen.set()
            state.thawed.wait(2 * TIMEOUT)
        return reply

    def handle(job: Any, _: object) -> None:
        state.started.append(job.id)
        state.may_finish.wait(2 * TIMEOUT)

    async def handle_async(job: Any, lease: object) -> None:
        await asyncio.to_thread(handle, job, lease)

    state.healthy = harness.serve(forward)
    client = harness.client(
        harness.serve(forward_until_frozen).url, state.healthy.url, hedge_delay="1s"
    )
    options: Any = {"queues": queue, "poll_wait": "200ms", "heartbeat_interval": "1m"}
    worker: Any = (
        AsyncWorker(client, {"": handle_async}, **options)
        if harness.is_async
        else Worker(client, {"": handle}, **options)
    )
    running = harness.start(worker.run)
    state.create = lambda **options: admin.create_job(queue=queue, **{"lease": "10m", **options}).id
    state.first_attempt_succeeded = lambda id: (
        (job := admin.wait_for_job(id, timeout="30s")).state == "succeeded" and job.attempt == 1
    )
    yield state
    state.thawed.set()
    state.may_finish.set()
    harness.loop.call_soon_threadsafe(worker.stop)
    running.result()


def test_worker_keeps_its_lease_and_resumes_polling(cluster: Any) -> None:
    running = cluster.create(lease="6s")
    wait_until(lambda: cluster.started)
    cluster.frozen.set()
    wait_until(
        lambda: sum(running.encode() in request.body for request in cluster.healthy.requests) >= 3
    )
    cluster.may_finish.set()
    assert cluster.first_attempt_succeeded(running) and cluster.first_attempt_succeeded(
        cluster.create()
    )


@pytest.mark.parametrize("action", ["/poll", "/report"])
def test_job_whose_claim_response_is_lost_runs_once(cluster: Any, action: str) -> None:
    cluster.freezes = lambda request, response: (
        request.path.endswith(action) and b'"token"' in response
    )
    ids = [cluster.create(retry={"attempts": 1}) for _ in range(2)]
    cluster.may_finish.set()
    assert all(map(cluster.first_attempt_succeeded, ids))
    assert cluster.frozen.is_set() and cluster.started == ids
