"""Plays sdk/scenarios, whose README tells what a step means, with both clients."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import inspect
import json
import queue
import re
import threading
import time
import uuid
from datetime import datetime, timezone
from itertools import islice
from pathlib import Path
from typing import Any, Iterator

import pytest
from crew import Crew
from node import PASSWORD, listening

from boomerang_sdk import AsyncBoomerang, AsyncEvents, Boomerang, BoomerangError, Delivery, Event, Fence, Receiver, Refused, Workflow
from boomerang_sdk._times import seconds_of

SCENARIOS = sorted((Path(__file__).parents[2] / "scenarios").rglob("*.json"))
SECRET = "whsec_c2NlbmFyaW9z"


class Inbox:
    """What has been delivered to one scenario."""

    def __init__(self) -> None:
        self.deliveries: queue.Queue[Delivery] = queue.Queue()
        self.receiver = Receiver(self.take, secrets=SECRET)
        self.refuse = 0
        self.fences: dict[str, Fence] = {}
        # What was not as it has to be with every delivery.
        self.wrong: list[str] = []

    def take(self, delivery: Delivery) -> None:
        if datetime.now(timezone.utc) < delivery.due:
            self.wrong.append(f"it came early: {delivery}")
        if delivery.fence <= self.fences.get(delivery.key, Fence(0, 0)):
            self.wrong.append(f"its fence has not grown: {delivery}")
        self.fences[delivery.key] = delivery.fence
        self.deliveries.put(delivery)
        if self.refuse:
            self.refuse -= 1
            raise Refused("as the scenario wants it", status=500)


class BlockingEvents:
    """`AsyncEvents`, read like `Events`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, events: AsyncEvents) -> None:
        self.run = loop.run_until_complete
        self.events = events
        self.stop = events.stop

    def __iter__(self) -> Iterator[Event]:
        each: Any = self.events.__aiter__()
        try:
            while True:
                yield self.run(each.__anext__())
        except StopAsyncIteration:
            return
        finally:
            self.run(each.aclose())


class Blocking:
    """An `AsyncBoomerang`, called like a `Boomerang`."""

    def __init__(self, **options: Any) -> None:
        self.loop = asyncio.new_event_loop()
        self.client = AsyncBoomerang(**options)

    def __getattr__(self, name: str) -> Any:
        async def call(*given: Any, **named: Any) -> Any:
            answer = getattr(self.client, name)(*given, **named)
            if isinstance(answer, AsyncEvents):
                return BlockingEvents(self.loop, answer)
            return [one async for one in answer] if inspect.isasyncgen(answer) else await answer

        return lambda *given, **named: self.loop.run_until_complete(call(*given, **named))

    def close(self) -> None:
        self.loop.run_until_complete(self.client.aclose())
        self.loop.close()


INBOXES: dict[str, Inbox] = {}
"""By the path of their URL."""


@pytest.fixture(scope="module")
def receiver() -> Iterator[str]:
    with listening(lambda path: INBOXES[path].receiver) as url:
        yield url


@pytest.mark.parametrize("kind", [Boomerang, Blocking])
@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(node: str, receiver: str, kind: Any, path: Path, request: pytest.FixtureRequest) -> None:
    unique = str(uuid.uuid4())
    inbox = INBOXES[f"/{unique}"] = Inbox()
    clients = {
        "admin": kind(url=node, client="admin", password=PASSWORD),
        "stranger": kind(url=node, client="admin", password="wrong"),
        "worker": Crew(node, is_async=kind is Blocking),
    }
    for client in clients.values():
        request.addfinalizer(client.close)
    kept = {"receiver": f"{receiver}/{unique}", "secret": SECRET, "unique": unique}
    for number, step in enumerate(json.loads(path.read_text())["steps"]):
        try:
            play(step, clients, inbox, kept)
        except AssertionError as error:
            raise AssertionError(f"step {number}, {json.dumps(step)}: {error}") from None
    assert not inbox.wrong, inbox.wrong
    assert inbox.deliveries.empty(), f"nobody has waited for {inbox.deliveries.get()}"


def play(step: dict[str, Any], clients: dict[str, Any], inbox: Inbox, kept: dict[str, Any]) -> None:
    if "refuse" in step:
        inbox.refuse = step["refuse"]
        return
    within = seconds_of(step.get("within", "0s"))
    if "delivery" in step:
        try:
            delivery = inbox.deliveries.get(timeout=within)
        except queue.Empty:
            raise AssertionError("nothing has come") from None
        check(filled(step["delivery"], kept), plain(delivery), "delivery")
        return
    end = time.monotonic() + within
    while True:
        try:
            client, arguments = clients[step.get("as", "admin")], filled(step.get("with", {}), kept)
            if step["do"] == "events":
                answer = {"answer": plain(first_events(client.events(**arguments), len(step["answer"]), within))}
            else:
                answer = call(client, step["do"], arguments)
            wanted = {"problem": None, **{name: step[name] for name in ("answer", "problem") if name in step}}
            check(filled(wanted, kept), answer, step["do"])
            break
        except AssertionError:
            if time.monotonic() > end:
                raise
            # A node tells how an attempt has ended before that is stored: no event says that it can be read.
            time.sleep(0.05)
    for name, place in step.get("keep", {}).items():
        value = answer["answer"]
        for part in place.split("."):
            value = value[int(part) if part.isdigit() else part]
        kept[name] = value


def call(client: Any, method: str, arguments: dict[str, Any]) -> dict[str, Any]:
    try:
        answer = getattr(client, method)(**(built(**arguments) if method == "put_workflow" else given(arguments)))
        return {"answer": plain(list(answer) if inspect.isgenerator(answer) else answer)}
    except BoomerangError as error:
        return plain(error)  # type: ignore[no-any-return]


def first_events(events: Any, count: int, within: float) -> list[Event]:
    """Fewer when the time is up."""
    end = threading.Timer(within, events.stop)
    end.start()
    try:
        return list(islice(events, count))
    finally:
        end.cancel()


def built(name: str, steps: list[Any], output: Any = None, secret: Any = None, **options: Any) -> dict[str, Any]:
    workflow = Workflow(name, **options)
    for step in steps:
        workflow.step(**step)
    if output:
        workflow.output(output)
    return {"workflow": workflow, "secret": secret}


def given(arguments: Any) -> Any:
    """Arguments as somebody who uses the client writes them."""
    if isinstance(arguments, list):
        return [given(one) for one in arguments]
    if isinstance(arguments, dict) and "payload_base64" in arguments:
        payload = base64.b64decode(arguments["payload_base64"])
        return {"payload": payload, **{name: value for name, value in arguments.items() if name != "payload_base64"}}
    if isinstance(arguments, dict) and "from" in arguments:
        return {f"{name}_" if name == "from" else name: value for name, value in arguments.items()}
    return arguments


def plain(value: Any) -> Any:
    """What the client gives back, with the names of the API."""
    if isinstance(value, list):
        return [plain(one) for one in value]
    if isinstance(value, BoomerangError):
        return {"problem": {"code": value.code, "field": getattr(value, "field", None), **vars(value)}}
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if not dataclasses.is_dataclass(value):
        return value
    members = {field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, Event):
        members["event"] = members.pop("kind")
    if isinstance(value, Delivery):
        members["payload"] = value.payload
    if isinstance(members.get("payload"), bytes):
        members["payload_base64"] = base64.b64encode(members.pop("payload")).decode()
    return members


def filled(value: Any, kept: dict[str, Any]) -> Any:
    if isinstance(value, str):
        return re.sub(r"(?<!\{)\{(\w+)\}", lambda name: str(kept[name[1]]), value)
    if isinstance(value, list):
        return [filled(one, kept) for one in value]
    return {name: filled(one, kept) for name, one in value.items()} if isinstance(value, dict) else value


def check(wanted: Any, found: Any, path: str) -> None:
    """Looks at what is wanted only."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        for name, one in wanted.items():
            check(one, found.get(name), f"{path}.{name}")
    elif isinstance(wanted, list) and isinstance(found, list):
        assert len(found) == len(wanted), f"{path} has {len(found)} members, not {len(wanted)}: {found}"
        for number, one in enumerate(wanted):
            check(one, found[number], f"{path}.{number}")
    else:
        assert found == wanted, f"{path} is {found!r}, not {wanted!r}"
