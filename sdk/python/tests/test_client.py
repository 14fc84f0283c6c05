"""Tests the client's requests, retries and error handling against a mock node."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, Union
from unittest.mock import Mock

import httpx
import pytest
from mock_http import mocked

from boomerang_sdk import (
    Boomerang,
    BoomerangError,
    Created,
    InvalidRequest,
    JobFailure,
    MaybeDone,
    NewTask,
    NotFound,
    Overloaded,
    Receiver,
    Rejected,
    ScheduleStored,
    Unauthorized,
    Unreachable,
    Worker,
    Workflow,
    _requests,
)

CREATED = {
    "id": "a",
    "due": "2030-01-31T08:00:00.250Z",
    "state": "scheduled",
    "duplicate": False,
    "replaced": False,
}

MockResult = Union[httpx.Response, Exception]


class MockNode:
    """Returns or raises the given results in order, and records the requests."""

    def __init__(self, *results: MockResult) -> None:
        self.results = list(results)
        self.requests: list[httpx.Request] = []

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.requests.append(request)
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    def client(self, *urls: str, **options: Any) -> Boomerang:
        return mocked(Boomerang(urls or "http://one", **options), self)

    def route(self) -> list[tuple[str, bool]]:
        """Returns each request's host, and whether it had the `Prefer: redirect` header."""
        return [
            (request.url.host, request.headers.get("Prefer") == "redirect")
            for request in self.requests
        ]

    def bodies(self) -> list[Any]:
        return [json.loads(request.content) for request in self.requests]


def problem(status: int, code: str, detail: str = "mock detail", **extra: Any) -> httpx.Response:
    headers = {"Content-Type": "application/problem+json", "Retry-After": "9"}
    body = {
        "type": "",
        "title": "",
        "status": status,
        "detail": detail,
        "code": code,
        "advice": "mock advice",
        **extra,
    }
    return httpx.Response(status, headers=headers, json=body)


def redirect(target: str) -> httpx.Response:
    response = problem(307, "not_leader")
    response.headers["Location"] = f"{target}/v1/tasks"
    return response


@pytest.fixture
def sleeps(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Records the client's `time.sleep` calls instead of sleeping."""
    sleeps: list[float] = []
    monkeypatch.setattr(time, "sleep", sleeps.append)
    return sleeps


def test_retries_reuse_idempotency_key_and_honor_retry_after(sleeps: list[float]) -> None:
    node = MockNode(
        MaybeDone("lost"),
        problem(503, "overloaded", retry_after_ms=1300),
        httpx.Response(201, json=CREATED),
    )
    task = node.client().create_task("x", delay=timedelta(seconds=1.5))
    due = datetime(2030, 1, 31, 8, 0, 0, 250_000, UTC)
    assert task == Created(id="a", state="scheduled", due=due, duplicate=False, replaced=False)
    first, second, third = node.bodies()
    assert first == second == third and first["idempotency_key"], (
        "every attempt must send the same body and idempotency key"
    )
    assert first["delay"] == "1500ms"
    assert len(sleeps) == 2 and sleeps[1] == 1.3, (
        f"expected the node's retry delay of 1.3 s, got {sleeps}"
    )


def test_failover_is_immediate_and_sticky(sleeps: list[float]) -> None:
    node = MockNode(Unreachable("connection refused"), httpx.Response(204), httpx.Response(204))
    client = node.client("http://one", "http://two/")
    client.delete_queue("a")
    client.delete_queue("b")
    assert [str(request.url) for request in node.requests] == [
        "http://one/v1/queues/a",
        "http://two/v1/queues/a",
        "http://two/v1/queues/b",
    ]
    assert sleeps == [0]


def test_redirect_resends_same_request_without_delay(sleeps: list[float]) -> None:
    node = MockNode(redirect("http://three"), httpx.Response(201, json=CREATED))
    node.client(
        "http://one", "http://two", "http://three", redirects=True, key="k", namespace="shop"
    ).create_task("x")
    first, second = node.bodies()
    assert first == second and first["idempotency_key"], (
        "the leader must get the same body and idempotency key"
    )
    assert node.requests[1].url == "http://three/v1/tasks?namespace=shop"
    assert node.requests[1].headers["Authorization"] == "Bearer k"
    assert sleeps == []


@pytest.mark.parametrize(
    "target",
    ["https://other", "http://two", "https://two:1", "https://two.other", "https://two@other", ""],
)
def test_redirect_to_unknown_address_is_not_followed(target: str) -> None:
    node = MockNode(redirect(target), httpx.Response(204))
    node.client("https://one", "https://two", redirects=True, key="k").delete_queue("a")
    assert node.route() == [("one", True), ("one", False)]


def test_request_is_forwarded_after_three_redirects() -> None:
    node = MockNode(
        redirect("http://two"), redirect("http://one"), redirect("http://two"), httpx.Response(204)
    )
    node.client("http://one", "http://two", redirects=True).delete_queue("a")
    assert node.route() == [("one", True), ("two", True), ("one", True), ("two", False)]


def test_request_is_forwarded_if_leader_is_unreachable() -> None:
    node = MockNode(redirect("http://two"), Unreachable("connection refused"), httpx.Response(204))
    node.client("http://one", "http://two", redirects=True).delete_queue("a")
    assert node.route() == [("one", True), ("two", True), ("one", False)]


def test_batch_is_always_forwarded() -> None:
    node = MockNode(httpx.Response(200, json={"results": [CREATED], "rejected": 0}))
    node.client(redirects=True).create_tasks([{"payload": "x"}])
    assert node.route() == [("one", False)]


def test_redirects_are_disabled_by_default() -> None:
    node = MockNode(httpx.Response(307, headers={"Location": "http://two/v1/queues/a"}))
    with pytest.raises(BoomerangError):
        node.client("http://one", "http://two").delete_queue("a")
    assert node.route() == [("one", False)]


def test_next_call_uses_another_node_after_lost_response() -> None:
    node = MockNode(MaybeDone("lost"), MaybeDone("lost"))
    client = node.client("http://one", "http://two")
    for _ in range(2):
        with pytest.raises(MaybeDone):
            client.replay_dead_letter("d")
    assert node.route() == [("one", False), ("two", False)]


def test_non_idempotent_request_is_not_retried_if_outcome_is_unknown(sleeps: list[float]) -> None:
    for result in (MaybeDone("lost"), problem(504, "maybe_done")):
        node = MockNode(result)
        with pytest.raises(MaybeDone):
            node.client().replay_dead_letter("d")
    assert sleeps == []


@pytest.mark.parametrize(
    ("results", "error"),
    [
        ([Unreachable("connection refused"), Unreachable("connection refused")], Unreachable),
        ([problem(503, "overloaded", retry_after_ms=60_000)], Overloaded),
        # The first attempt may have stored the task, so `Unreachable` would be misleading.
        ([MaybeDone("lost"), Unreachable("connection refused")], MaybeDone),
    ],
)
def test_error_is_raised_when_retries_time_out(
    results: list[MockResult], error: type[BoomerangError], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The first backoff moves the clock to just before the call's deadline.
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(time, "sleep", lambda _: now.__setitem__(0, 9.99))
    with pytest.raises(error):
        MockNode(*results).client(timeout="10s").create_task("x")


def test_errors_expose_detail_field_status_and_advice() -> None:
    with pytest.raises(InvalidRequest) as caught:
        MockNode(
            problem(
                400,
                "invalid_request",
                "callback.url: must begin with http://",
                field="callback.url",
            )
        ).client().create_task("x")
    error = caught.value
    assert (error.field, error.status, error.advice) == ("callback.url", 400, "mock advice")
    assert str(error) == "callback.url: must begin with http:// (mock advice)"
    with pytest.raises(BoomerangError, match="HTTP status 418: tea"):
        MockNode(httpx.Response(418, text="tea")).client().create_task("x")


def test_create_tasks_splits_batches_by_count_and_size() -> None:
    def batch_response(count: int) -> httpx.Response:
        return httpx.Response(200, json={"results": [CREATED] * count, "rejected": 0})

    node = MockNode(
        batch_response(1000),
        batch_response(1),
        batch_response(1),
        problem(400, "invalid_request", "tasks[0].delay: is invalid", field="tasks[0].delay"),
    )
    large: Any = "x" * 600_000
    with pytest.raises(InvalidRequest) as caught:
        node.client().create_tasks(NewTask(payload=payload) for payload in [1] * 1000 + [large] * 3)
    assert [len(body["tasks"]) for body in node.bodies()] == [1000, 1, 1, 1]
    assert caught.value.field == "tasks[1002].delay", "the index must refer to the caller's list"
    assert caught.value.detail == "tasks[1002].delay: is invalid"
    keys = {task["idempotency_key"] for body in node.bodies() for task in body["tasks"]}
    assert len(keys) == 1003, "each task must have its own idempotency key"


def test_generated_keys_change_their_slot_after_50_ms_or_1000_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def slots(count: int) -> set[int]:
        return {int(_requests.random_key().split("~")[1]) for _ in range(count)}

    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    # The slots must cover each quarter of the 4,096.
    quarters = set()
    for _ in range(200):
        now += 0.051
        (slot,) = slots(10)
        quarters.add(slot // 1024)
    assert quarters == {0, 1, 2, 3}
    assert 1 < len(slots(10_000)) <= 11


def test_create_tasks_retries_only_transient_failures(sleeps: list[float]) -> None:
    def rejected(code: str) -> dict[str, Any]:
        return {
            "problem": {
                "type": "",
                "title": "",
                "status": 503,
                "detail": "",
                "code": code,
                "advice": "",
            }
        }

    rounds = [
        [rejected("overloaded"), CREATED, rejected("invalid_request"), rejected("maybe_done")],
        [CREATED, rejected("not_leader")],
    ]
    node = MockNode(
        *(
            httpx.Response(200, json={"results": results, "rejected": 1})
            for results in [*rounds, [CREATED]]
        )
    )
    results = node.client().create_tasks({"payload": n} for n in range(4))
    assert [[task["payload"] for task in body["tasks"]] for body in node.bodies()] == [
        [0, 1, 2, 3],
        [0, 3],
        [3],
    ]
    assert [type(result) for result in results] == [Created, Created, InvalidRequest, Created]
    busy = MockNode(
        httpx.Response(200, json={"results": [CREATED, rejected("overloaded")], "rejected": 1})
    )
    results = busy.client(timeout="0s").create_tasks([{"payload": 1}, {"payload": 2}])
    assert [type(result) for result in results] == [Created, Overloaded], (
        "the error must be returned after the timeout"
    )


def test_create_tasks_reports_unknown_outcome_of_any_attempt(sleeps: list[float]) -> None:
    def rejected(code: str, **extra: Any) -> httpx.Response:
        return httpx.Response(
            200, json={"results": [{"problem": problem(503, code, **extra).json()}], "rejected": 1}
        )

    for node in (
        MockNode(rejected("overloaded"), *[problem(504, "maybe_done", retry_after_ms=60_000)] * 3),
        MockNode(rejected("maybe_done"), rejected("overloaded", retry_after_ms=60_000)),
    ):
        assert [type(result) for result in node.client().create_tasks([{}])] == [MaybeDone]


@pytest.mark.parametrize("kind", ["task", "job", "run"])
def test_create_with_key_is_retried_with_one_idempotency_key(
    kind: str, sleeps: list[float]
) -> None:
    node = MockNode(MaybeDone("lost"), httpx.Response(200, json={**CREATED, "version": 1}))
    getattr(node.client(), f"create_{kind}")(
        "x", key="order-17", on_conflict="replace", idempotency_key=None
    )
    first, second = node.bodies()
    assert first == second and first["idempotency_key"]


@pytest.mark.parametrize("kind", ["task", "job", "run"])
def test_lost_cancellation_by_key_is_retried_with_one_request_id(
    kind: str, sleeps: list[float]
) -> None:
    node = MockNode(MaybeDone("lost"), problem(404, "not_found"))
    with pytest.raises(NotFound):
        getattr(node.client(), f"cancel_{kind}")("key:order-17")
    assert len({request.headers["Boomerang-Request-Id"] for request in node.requests}) == 1


def test_bulk_change_is_started_once_and_polled(sleeps: list[float]) -> None:
    counts = dict.fromkeys(
        ["found", "done", "not_found", "too_late", "rejected", "started", "updated"], 0
    )
    change = {
        "id": "b",
        "client": "c",
        "resource": "jobs",
        "action": "cancel",
        "dry_run": False,
        **counts,
    }
    node = MockNode(
        MaybeDone("lost"),
        *(httpx.Response(200, json={**change, "state": state}) for state in ("running", "done")),
    )
    assert node.client().cancel_jobs({"label": "a=b"}).state == "done"
    first, second, poll = node.requests
    assert first.headers["Idempotency-Key"] == second.headers["Idempotency-Key"]
    assert poll.url.path == "/v1/bulk/b"


@pytest.mark.parametrize(
    "call",
    [
        lambda client, number: client.create_task(delay=number),
        lambda client, number: client.create_task(callback={"url": "x", "timeout": number}),
        lambda client, number: client.create_job(retry={"attempts": 2, "interval": number}),
        lambda client, number: client.put_schedule("a", job={"lease": number}),
        lambda client, number: client.put_destination("a", rate_period=number),
        lambda client, number: client.wait_for_job("a", timeout=number),
        lambda client, number: Worker(client, {}, heartbeat_interval=number),
        lambda client, number: Worker(client, {}, poll_wait=number),
        lambda client, number: Worker(client, {}).stop(number),
        lambda _, number: Boomerang(timeout=number),
        lambda _, number: JobFailure("x", delay=number),
        lambda _, number: Rejected("x", retry_after=number),
        lambda _, number: Receiver(print, secrets="x", tolerance=number),
        lambda _, number: Workflow("a").step("b", sleep=number),
    ],
)
def test_duration_without_unit_is_rejected(call: Callable[[Any, Any], object]) -> None:
    with pytest.raises(TypeError, match=r"^\w+=3600 has no unit.*timedelta\(seconds=3600\)"):
        call(MockNode().client(), 3600)


def test_local_durations_use_the_syntax_of_the_api() -> None:
    assert JobFailure("x", delay="3 days 1 min 5ms").delay == timedelta(
        days=3, minutes=1, milliseconds=5
    )
    for invalid in ("", "3600", "1s1h", "1 month"):
        with pytest.raises(ValueError, match="delay="):
            JobFailure("x", delay=invalid)


def test_results_decode_known_fields_and_ignore_others() -> None:
    fields = {
        "name": "s",
        "id": "a",
        "client": "c",
        "state": "paused",
        "version": 1,
        "labels": {},
        "occurrence": 0,
        "attempt": 1,
    }
    job = {
        "payload_base64": "AP8=",
        "env": {"lease": "x"},
        "resources": {"cpu_millis": 5, "future": 1},
        "user": None,
        "future": 1,
    }
    wire = {**fields, "created": "1970-01-01T00:00:01.000Z", "every": "1h", "job": job, "future": 1}
    schedule = MockNode(httpx.Response(200, json=wire)).client().get_schedule("s")
    assert schedule.created == datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)
    assert schedule.timetable == {"every": "1h"}
    assert schedule.job == {
        "payload": b"\x00\xff",
        "env": {"lease": "x"},
        "resources": {"cpu_millis": 5},
    }


def test_pages_are_fetched_lazily() -> None:
    task = {
        "client": "c",
        "state": "paused",
        "version": 1,
        "labels": {},
        "created": 0,
        "first_due": 0,
        "occurrence": 0,
        "attempt": 1,
        "every": "1h30m",
    }
    pages = [
        {"tasks": [{"id": "a", **task}], "next": "n"},
        {"tasks": [], "next": "m"},
        {"tasks": [{"id": "b", **task}]},
    ]
    node = MockNode(*(httpx.Response(200, json=page) for page in pages))
    due = datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)
    tasks = node.client(namespace="shop").list_tasks(
        {"due_after": due, "recurring": True, "label": ["a=b", "c=d*"]}, page_size=1
    )
    first = next(tasks)
    assert (first.id, first.every, len(node.requests)) == ("a", timedelta(minutes=90), 1)
    assert [task.id for task in tasks] == ["b"]
    assert node.requests[2].url.params.multi_items() == [
        ("due_after", "1970-01-01T00:00:01.000+00:00"),
        ("recurring", "true"),
        ("label", "a=b"),
        ("label", "c=d*"),
        ("limit", "1"),
        ("cursor", "m"),
        ("namespace", "shop"),
    ]


def test_schedule_names_are_escaped_and_validated() -> None:
    node = MockNode(
        httpx.Response(200, json={"id": "a", "change": "unchanged"}), httpx.Response(204)
    )
    assert node.client().put_schedule("a/b?é", payload=1, every="1h") == ScheduleStored(
        id="a", due=None, change="unchanged"
    )
    assert node.bodies() == [{"payload": 1, "every": "1h"}]
    node.client().delete_schedule("100%")
    assert [request.url.raw_path for request in node.requests] == [
        b"/v1/schedules/a%2Fb%3F%C3%A9",
        b"/v1/schedules/100%25",
    ]
    for name in ("", ".", ".."):
        with pytest.raises(ValueError, match="name"):
            node.client().delete_schedule(name)


def test_purge_rejects_unset_filter_field() -> None:
    node = MockNode()
    unset: Any = None
    with pytest.raises(ValueError, match="client"):
        node.client().purge_dead_letters(filter={"client": unset})


@pytest.mark.parametrize(
    ("options", "header"),
    [
        ({"client": "orders", "password": "é"}, "Basic b3JkZXJzOsOp"),
        ({"key": "k"}, "Bearer k"),
        ({}, None),
    ],
)
def test_credentials_set_authorization_header(options: dict[str, str], header: str | None) -> None:
    node = MockNode(problem(404, "not_found"))
    with pytest.raises(NotFound):
        node.client(**options).get_task("a")
    assert node.requests[0].headers.get("Authorization") == header


@pytest.mark.parametrize(
    "invalid_call",
    [
        lambda: Boomerang("127.0.0.1:9974"),
        lambda: Boomerang([]),
        lambda: Boomerang("http://orders:secret@one"),
        lambda: Boomerang(proxy="socks5://one"),
        lambda: Boomerang(client="orders"),
        lambda: Boomerang(client="orders", password="x", key="y"),
        lambda: MockNode().client().create_task("x", due=datetime(2030, 1, 1)),
    ],
)
def test_invalid_arguments_raise_before_sending(invalid_call: Callable[[], object]) -> None:
    with pytest.raises(ValueError):
        invalid_call()


def test_read_job_log_decodes_character_split_across_chunks() -> None:
    def log_page(encoded: str, end: int) -> httpx.Response:
        return httpx.Response(
            200,
            json={
                "claim": 3,
                "chunks": [{"text_base64": encoded}],
                "next_offset": end,
                "ended": end == 2,
            },
        )

    node = MockNode(log_page("ww==", 1), log_page("tg==", 2))
    assert "".join(chunk.text for chunk in node.client().read_job_log("a")) == "ö"
    assert dict(node.requests[1].url.params) == {"claim": "3", "offset": "1", "wait": "0ms"}


def test_key_callback_is_called_again_after_401_and_before_expiry(sleeps: list[float]) -> None:
    def jwt(seconds_valid: int) -> str:
        claims = json.dumps({"exp": time.time() + seconds_valid}).encode()
        return f"header.{base64.urlsafe_b64encode(claims).decode().rstrip('=')}.signature"

    expiring = jwt(0)
    lasting = jwt(3_600)
    callback = Mock(side_effect=[OSError("no token file"), "revoked\n", expiring, lasting, "wrong"])
    rejection = problem(401, "unauthorized")
    node = MockNode(rejection, *[httpx.Response(204)] * 3, rejection, rejection)
    client = node.client(key=callback)
    for _ in range(3):
        client.delete_queue("a")
    with pytest.raises(Unauthorized):
        client.delete_queue("a")
    keys = [request.headers["Authorization"].removeprefix("Bearer ") for request in node.requests]
    assert keys == ["revoked", expiring, lasting, lasting, lasting, "wrong"]
