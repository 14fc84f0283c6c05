"""What the client sends and makes of answers, before a node that is made up."""

from __future__ import annotations

import json
import time
from datetime import datetime, timedelta, timezone
from typing import Any, Callable, Union

import httpx
import pytest

from boomerang_sdk import (
    Boomerang,
    BoomerangError,
    InvalidRequest,
    MaybeDone,
    NewTask,
    NotFound,
    Overloaded,
    Scheduled,
    SchedulePut,
    Unreachable,
)

SCHEDULED = {"id": "a", "due": "2030-01-31T08:00:00.250Z", "duplicate": False}

Step = Union[httpx.Response, Exception]


class Node:
    """Answers with one step after the other, and remembers what it was asked."""

    def __init__(self, *steps: Step) -> None:
        self.steps = list(steps)
        self.asked: list[httpx.Request] = []

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.asked.append(request)
        step = self.steps.pop(0)
        if isinstance(step, Exception):
            raise step
        return step

    def client(self, *urls: str, **options: Any) -> Boomerang:
        return Boomerang(urls or "http://one", http=httpx.Client(transport=httpx.MockTransport(self)), **options)

    def route(self) -> list[tuple[str, bool]]:
        """The host of each request, and whether it asked for a redirect."""
        return [(request.url.host, request.headers.get("Prefer") == "redirect") for request in self.asked]

    def bodies(self) -> list[Any]:
        return [json.loads(request.content) for request in self.asked]


def problem(status: int, code: str, detail: str = "it is so", **more: Any) -> httpx.Response:
    headers = {"Content-Type": "application/problem+json", "Retry-After": "9"}
    body = {"type": "", "title": "", "status": status, "detail": detail, "code": code, "advice": "do better", **more}
    return httpx.Response(status, headers=headers, json=body)


def redirect(to: str) -> httpx.Response:
    answer = problem(307, "not_leader")
    answer.headers["Location"] = f"{to}/v1/tasks"
    return answer


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Those of the client, which are not waited for."""
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    return pauses


def test_a_lost_answer_and_a_busy_node_cost_no_second_task(pauses: list[float]) -> None:
    node = Node(httpx.ReadTimeout("lost"), problem(503, "overloaded", retry_after_ms=1300), httpx.Response(201, json=SCHEDULED))
    task = node.client().schedule("x", delay=timedelta(seconds=1.5))
    assert task == Scheduled("a", datetime(2030, 1, 31, 8, 0, 0, 250_000, timezone.utc), False)
    first, second, third = node.bodies()
    assert first == second == third and first["idempotency_key"], "each attempt says the same, with a key"
    assert first["delay"] == 1500
    assert len(pauses) == 2 and pauses[1] == 1.3, f"it wants to be asked again after 1.3 s, and it waited for {pauses}"


def test_the_next_node_is_asked_at_once_and_stays_the_first_choice(pauses: list[float]) -> None:
    node = Node(httpx.ConnectError("nobody there"), httpx.Response(204), httpx.Response(204))
    client = node.client("http://one", "http://two/")
    client.cancel_task("a")
    client.cancel_task("b")
    assert [str(request.url) for request in node.asked] == ["http://one/v1/tasks/a", "http://two/v1/tasks/a", "http://two/v1/tasks/b"]
    assert pauses == [0]


def test_a_redirect_is_followed_at_once_with_the_same_request(pauses: list[float]) -> None:
    node = Node(redirect("http://three"), httpx.Response(201, json=SCHEDULED))
    node.client("http://one", "http://two", "http://three", redirects=True, key="k", namespace="shop").schedule("x")
    first, second = node.bodies()
    assert first == second and first["idempotency_key"], "the leader gets the same task, with the same key"
    assert node.asked[1].url == "http://three/v1/tasks?namespace=shop"
    assert node.asked[1].headers["Authorization"] == "Bearer k"
    assert pauses == []


@pytest.mark.parametrize("to", ["https://other", "http://two", "https://two:1", "https://two.other", "https://two@other", ""])
def test_a_redirect_to_an_unknown_address_is_not_followed(to: str) -> None:
    node = Node(redirect(to), httpx.Response(204))
    eager = httpx.Client(transport=httpx.MockTransport(node), follow_redirects=True)
    Boomerang(["https://one", "https://two"], redirects=True, key="k", http=eager).cancel_task("a")
    assert node.route() == [("one", True), ("one", False)]


def test_after_three_redirects_the_request_is_forwarded() -> None:
    node = Node(redirect("http://two"), redirect("http://one"), redirect("http://two"), httpx.Response(204))
    node.client("http://one", "http://two", redirects=True).cancel_task("a")
    assert node.route() == [("one", True), ("two", True), ("one", True), ("two", False)]


def test_a_request_is_forwarded_to_a_leader_that_is_out_of_reach() -> None:
    node = Node(redirect("http://two"), httpx.ConnectError("nobody there"), httpx.Response(204))
    node.client("http://one", "http://two", redirects=True).cancel_task("a")
    assert node.route() == [("one", True), ("two", True), ("one", False)]


def test_a_batch_is_always_forwarded() -> None:
    node = Node(httpx.Response(200, json={"results": [SCHEDULED], "refused": 0}))
    node.client(redirects=True).schedule_many([{"payload": "x"}])
    assert node.route() == [("one", False)]


def test_redirects_are_neither_asked_for_nor_followed_by_default() -> None:
    node = Node(httpx.Response(307, headers={"Location": "http://two/v1/tasks/a"}))
    with pytest.raises(BoomerangError):
        node.client("http://one", "http://two").cancel_task("a")
    assert node.route() == [("one", False)]


def test_the_call_after_a_lost_answer_goes_to_another_node() -> None:
    node = Node(httpx.ReadTimeout("lost"), httpx.ReadTimeout("lost"))
    client = node.client("http://one", "http://two")
    for _ in range(2):
        with pytest.raises(MaybeDone):
            client.cancel_task("a")
    assert node.route() == [("one", False), ("two", False)]


def test_what_may_be_done_is_not_done_again(pauses: list[float]) -> None:
    for step in (httpx.ReadTimeout("lost"), problem(504, "maybe_done")):
        node = Node(step)
        with pytest.raises(MaybeDone):
            node.client().cancel_task("a")
    assert pauses == []


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ([httpx.ConnectError("nobody there"), httpx.ConnectError("nobody there")], Unreachable),
        ([problem(503, "overloaded", retry_after_ms=60_000)], Overloaded),
        # The first attempt may have stored it: to say that nothing was done would be wrong.
        ([httpx.ReadTimeout("lost"), httpx.ConnectError("nobody there")], MaybeDone),
    ],
)
def test_when_its_time_is_up_the_last_error_is_raised(
    steps: list[Step], error: type[BoomerangError], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(time, "sleep", lambda _: now.__setitem__(0, 9.99))
    with pytest.raises(error):
        Node(*steps).client(timeout=10).schedule("x")


def test_errors_say_what_is_wrong_and_where() -> None:
    with pytest.raises(InvalidRequest) as caught:
        Node(problem(400, "invalid_request", "callback.url: must begin with http://", field="callback.url")).client().schedule("x")
    error = caught.value
    assert (error.field, error.status, error.advice) == ("callback.url", 400, "do better")
    assert str(error) == "callback.url: must begin with http:// (do better)"
    with pytest.raises(BoomerangError, match="HTTP status 418: tea"):
        Node(httpx.Response(418, text="tea")).client().schedule("x")


def test_many_tasks_go_in_requests_that_a_node_takes() -> None:
    def answer(count: int) -> httpx.Response:
        return httpx.Response(200, json={"results": [SCHEDULED] * count, "refused": 0})

    node = Node(answer(1000), answer(1), answer(1), problem(400, "invalid_request", "tasks[0].delay: is wrong", field="tasks[0].delay"))
    large: Any = "x" * 600_000
    with pytest.raises(InvalidRequest) as caught:
        node.client().schedule_many(NewTask(payload=payload) for payload in [1] * 1000 + [large] * 3)
    assert [len(body["tasks"]) for body in node.bodies()] == [1000, 1, 1, 1]
    assert caught.value.field == "tasks[1002].delay", "it is counted in the list that was given"
    assert caught.value.detail == "tasks[1002].delay: is wrong"
    keys = {task["idempotency_key"] for body in node.bodies() for task in body["tasks"]}
    assert len(keys) == 1003, "each task has a key of its own"


def test_of_many_tasks_those_are_sent_again_that_there_was_no_room_for(pauses: list[float]) -> None:
    def refused(code: str) -> dict[str, Any]:
        return {"problem": {"type": "", "title": "", "status": 503, "detail": "", "code": code, "advice": ""}}

    rounds = [[refused("overloaded"), SCHEDULED, refused("invalid_request"), refused("maybe_done")], [SCHEDULED, refused("not_leader")]]
    node = Node(*(httpx.Response(200, json={"results": results, "refused": 1}) for results in [*rounds, [SCHEDULED]]))
    results = node.client().schedule_many({"payload": n} for n in range(4))
    assert [[task["payload"] for task in body["tasks"]] for body in node.bodies()] == [[0, 1, 2, 3], [0, 3], [3]]
    assert [type(result) for result in results] == [Scheduled, Scheduled, InvalidRequest, Scheduled]
    busy = Node(httpx.Response(200, json={"results": [SCHEDULED, refused("overloaded")], "refused": 1}))
    results = busy.client(timeout=0).schedule_many([{"payload": 1}, {"payload": 2}])
    assert [type(result) for result in results] == [Scheduled, Overloaded], "when no time is left, it is told"


def test_pages_are_asked_for_when_they_are_needed() -> None:
    task = {"client": "c", "state": "paused", "version": 1, "labels": {}, "first_due": 0, "occurrence": 0, "attempt": 1, "every": "1h30m"}
    pages = [{"tasks": [{"id": "a", **task}], "next": "n"}, {"tasks": [], "next": "m"}, {"tasks": [{"id": "b", **task}]}]
    node = Node(*(httpx.Response(200, json=page) for page in pages))
    due = datetime(1970, 1, 1, 0, 0, 1, tzinfo=timezone.utc)
    tasks = node.client(namespace="shop").list_tasks({"due_after": due, "recurring": True, "label": ["a=b", "c=d*"]}, page_size=1)
    first = next(tasks)
    assert (first.id, first.every, len(node.asked)) == ("a", timedelta(minutes=90), 1)
    assert [task.id for task in tasks] == ["b"]
    assert node.asked[2].url.params.multi_items() == [
        ("due_after", "1970-01-01T00:00:01.000+00:00"), ("recurring", "true"), ("label", "a=b"), ("label", "c=d*"),
        ("limit", "1"), ("cursor", "m"), ("namespace", "shop"),
    ]  # fmt: skip


def test_schedules_have_any_name() -> None:
    node = Node(httpx.Response(200, json={"id": "a", "change": "none"}), httpx.Response(204))
    assert node.client().put_schedule("a/b?é", 1, every="1h") == SchedulePut("a", None, "none")
    assert node.bodies() == [{"payload": 1, "every": "1h"}]
    node.client().delete_schedule("100%")
    assert [request.url.raw_path for request in node.asked] == [b"/v1/schedules/a%2Fb%3F%C3%A9", b"/v1/schedules/100%25"]
    for name in ("", ".", ".."):
        with pytest.raises(ValueError, match="name"):
            node.client().delete_schedule(name)


def test_dead_letters_are_dealt_with_until_there_are_no_more() -> None:
    node = Node(httpx.Response(200, json={"purged": 256, "next": "n"}), httpx.Response(200, json={"purged": 1}))
    assert node.client().purge_dead_letters(filter={"task": "t"}) == 257
    assert node.bodies() == [{"filter": {"task": "t"}}, {"filter": {"task": "t", "cursor": "n"}}]
    with pytest.raises(TypeError):
        node.client().purge_dead_letters()
    unset: Any = None
    with pytest.raises(ValueError, match="client"):
        node.client().purge_dead_letters(filter={"client": unset})


@pytest.mark.parametrize(
    ("options", "header"),
    [({"client": "orders", "password": "é"}, "Basic b3JkZXJzOsOp"), ({"key": "k"}, "Bearer k"), ({}, None)],
)
def test_credentials(options: dict[str, str], header: str | None) -> None:
    node = Node(problem(404, "not_found"))
    with pytest.raises(NotFound):
        node.client(**options).get_task("a")
    assert node.asked[0].headers.get("Authorization") == header


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: Boomerang("127.0.0.1:9974"),
        lambda: Boomerang([]),
        lambda: Boomerang(client="orders"),
        lambda: Boomerang(client="orders", password="x", key="y"),
        lambda: Node().client().schedule("x", due=datetime(2030, 1, 1)),
    ],
)
def test_what_makes_no_sense_is_told_before_anything_is_sent(wrong: Callable[[], object]) -> None:
    with pytest.raises(ValueError):
        wrong()


def test_a_character_that_is_split_between_parts_of_a_log_stays_whole() -> None:
    def part(encoded: str, end: int) -> httpx.Response:
        return httpx.Response(200, json={"run": 3, "chunks": [{"text_base64": encoded}], "next_offset": end, "ended": end == 2})

    node = Node(part("ww==", 1), part("tg==", 2))
    assert "".join(chunk.text for chunk in node.client().read_log("a")) == "ö"
    assert dict(node.asked[1].url.params) == {"run": "3", "offset": "1", "wait": "0ms"}
