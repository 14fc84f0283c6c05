"""Runs the scenarios against the clients. sdk/scenarios/README.md describes the format."""

from __future__ import annotations

import base64
import dataclasses
import inspect
import json
import queue
import re
import threading
import time
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any, Optional

import pytest
from node import ADMIN, AsyncClientAdapter, Cluster, webhook_server
from scenario_worker import ScenarioWorker

from boomerang_sdk import (
    Boomerang,
    BoomerangError,
    Delivery,
    Event,
    Fence,
    Receiver,
    Rejected,
    Workflow,
)
from boomerang_sdk._times import to_seconds

SCENARIOS = sorted((Path(__file__).parents[2] / "scenarios").rglob("*.json"))
SECRET = "whsec_c2NlbmFyaW9z"


class Inbox:
    """Collects the deliveries of one scenario."""

    def __init__(self) -> None:
        self.deliveries: queue.Queue[Delivery] = queue.Queue()
        self.receiver = Receiver(self.handle, secrets=SECRET)
        self.rejections_left = 0
        self.fences: dict[str, Fence] = {}
        # Violations of the invariants that every delivery must satisfy.
        self.violations: list[str] = []

    def handle(self, delivery: Delivery) -> None:
        if datetime.now(UTC) < delivery.due:
            self.violations.append(f"delivered before its due time: {delivery}")
        if delivery.fence <= self.fences.get(delivery.key, Fence(0, 0)):
            self.violations.append(f"fencing token did not increase: {delivery}")
        self.fences[delivery.key] = delivery.fence
        self.deliveries.put(delivery)
        if self.rejections_left:
            self.rejections_left -= 1
            raise Rejected("rejected by the scenario", status=500)


INBOXES: dict[str, Inbox] = {}
"""Keyed by the path of the callback URL."""


@pytest.fixture(scope="module")
def receiver() -> Iterator[str]:
    with webhook_server(lambda path: INBOXES[path].receiver) as url:
        yield url


def cases() -> Iterator[Any]:
    for path in SCENARIOS:
        name = f"{path.parent.name}/{path.stem}"
        yield pytest.param(path, AsyncClientAdapter, id=f"{name}-async")
        # The blocking client is generated from the async one. They differ only where they wait:
        # in workers, event streams and iterators.
        if path.parent.name in ("jobs", "steps") or path.stem in ("events", "list"):
            yield pytest.param(path, Boomerang, id=f"{name}-blocking")


@pytest.mark.parametrize(("path", "client_class"), list(cases()))
def test_scenario(
    node: str, receiver: str, client_class: Any, path: Path, request: pytest.FixtureRequest
) -> None:
    unique = str(uuid.uuid4())
    inbox = INBOXES[f"/{unique}"] = Inbox()
    cluster = Cluster(3, "--shards", "1") if path.parent.name == "cluster" else None
    if cluster:
        request.addfinalizer(cluster.close)
    options: dict[str, Any] = (
        {**ADMIN, "url": cluster.urls, "hedge_delay": "400ms"}
        if cluster
        else {**ADMIN, "url": [node]}
    )
    clients = {
        "admin": client_class(**options),
        "wrong_password": client_class(**options | {"password": "wrong"}),
        "worker": ScenarioWorker(options, is_async=client_class is AsyncClientAdapter),
    }
    for client in clients.values():
        request.addfinalizer(client.close)
    variables = {"receiver": f"{receiver}/{unique}", "secret": SECRET, "unique": unique}
    for number, step in enumerate(json.loads(path.read_text())["steps"]):
        try:
            run_step(step, clients, inbox, variables, cluster)
        except AssertionError as error:
            raise AssertionError(f"step {number}, {json.dumps(step)}: {error}") from None
    assert not inbox.violations, inbox.violations
    assert inbox.deliveries.empty(), f"unexpected delivery: {inbox.deliveries.get()}"


def run_step(
    step: dict[str, Any],
    clients: dict[str, Any],
    inbox: Inbox,
    variables: dict[str, Any],
    cluster: Optional[Cluster],
) -> None:
    if "cluster" in step:
        assert cluster, "only the scenarios in cluster/ can control nodes"
        cluster.run(step["cluster"])
        return
    if "reject" in step:
        inbox.rejections_left = step["reject"]
        return
    within = to_seconds(step.get("within", "0s"), "within")
    if "delivery" in step:
        try:
            delivery = inbox.deliveries.get(timeout=within)
        except queue.Empty:
            raise AssertionError("timed out waiting for a delivery") from None
        assert_matches(substitute(step["delivery"], variables), to_api_json(delivery), "delivery")
        return
    deadline = time.monotonic() + within
    while True:
        try:
            client = clients[step.get("as", "admin")]
            arguments = substitute(step.get("with", {}), variables)
            if step["do"] == "events":
                result = {
                    "expect": to_api_json(
                        first_events(client.events(**arguments), len(step["expect"]), within)
                    )
                }
            else:
                result = call(client, step["do"], arguments)
            expected = {
                "problem": None,
                **{name: step[name] for name in ("expect", "problem") if name in step},
            }
            assert_matches(substitute(expected, variables), result, step["do"])
            break
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            # Poll, because no event signals that an outcome is readable: the node emits an
            # attempt's event before it stores the outcome.
            time.sleep(0.05)
    for name, path in step.get("save", {}).items():
        value = result["expect"]
        for part in path.split("."):
            value = value[int(part) if part.isdigit() else part]
        variables[name] = value


def call(client: Any, method: str, arguments: dict[str, Any]) -> dict[str, Any]:
    try:
        result = getattr(client, method)(
            **(
                put_workflow_arguments(**arguments)
                if method == "put_workflow"
                else to_python_arguments(arguments)
            )
        )
        return {"expect": to_api_json(list(result) if inspect.isgenerator(result) else result)}
    except BoomerangError as error:
        return to_api_json(error)  # type: ignore[no-any-return]


def first_events(events: Any, count: int, within: float) -> list[Event]:
    """Reads `count` events, or fewer if `within` seconds pass first."""
    timer = threading.Timer(within, events.stop)
    timer.start()
    try:
        return list(islice(events, count))
    finally:
        timer.cancel()


def put_workflow_arguments(
    name: str, steps: list[Any], output: Any = None, secret: Any = None, **options: Any
) -> dict[str, Any]:
    workflow = Workflow(name, **options)
    for step in steps:
        workflow.step(**step)
    if output:
        workflow.output(output)
    return {"workflow": workflow, "secret": secret}


def to_python_arguments(arguments: Any) -> Any:
    """Converts a scenario's arguments from the API's JSON format to Python keyword arguments."""
    if isinstance(arguments, list):
        return [to_python_arguments(item) for item in arguments]
    if isinstance(arguments, dict) and "payload_base64" in arguments:
        payload = base64.b64decode(arguments["payload_base64"])
        return {
            "payload": payload,
            **{name: value for name, value in arguments.items() if name != "payload_base64"},
        }
    if isinstance(arguments, dict) and "from" in arguments:
        return {f"{name}_" if name == "from" else name: value for name, value in arguments.items()}
    return arguments


def to_api_json(value: Any) -> Any:
    """Converts a client result or error to JSON values with the API's field names."""
    if isinstance(value, list):
        return [to_api_json(item) for item in value]
    if isinstance(value, BoomerangError):
        return {
            "problem": {"code": value.code, "field": getattr(value, "field", None), **vars(value)}
        }
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if not dataclasses.is_dataclass(value):
        return value
    fields = {
        field.name: to_api_json(getattr(value, field.name)) for field in dataclasses.fields(value)
    }
    if isinstance(value, Event):
        fields["event"] = fields.pop("kind")
    if isinstance(value, Delivery):
        fields["payload"] = value.payload
    if isinstance(fields.get("payload"), bytes):
        fields["payload_base64"] = base64.b64encode(fields.pop("payload")).decode()
    return fields


def substitute(value: Any, variables: dict[str, Any]) -> Any:
    if isinstance(value, str):
        return re.sub(r"(?<!\{)\{(\w+)\}", lambda name: str(variables[name[1]]), value)
    if isinstance(value, list):
        return [substitute(item, variables) for item in value]
    return (
        {name: substitute(item, variables) for name, item in value.items()}
        if isinstance(value, dict)
        else value
    )


def assert_matches(expected: Any, actual: Any, path: str) -> None:
    """Compares recursively, ignoring dictionary keys that `expected` does not have."""
    if isinstance(expected, dict) and isinstance(actual, str) and "contains" in expected:
        assert expected["contains"] in actual, f"{path} is {actual!r}, expected {expected!r}"
    elif isinstance(expected, dict) and isinstance(actual, dict):
        for name, item in expected.items():
            assert_matches(item, actual.get(name), f"{path}.{name}")
    elif isinstance(expected, list) and isinstance(actual, list):
        assert len(actual) == len(expected), (
            f"{path} has {len(actual)} items, expected {len(expected)}: {actual}"
        )
        for number, item in enumerate(expected):
            assert_matches(item, actual[number], f"{path}.{number}")
    else:
        assert actual == expected, f"{path} is {actual!r}, expected {expected!r}"
