"""Tests the receiver with forged, expired, duplicate and out-of-order deliveries."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import io
import time
from collections.abc import Callable
from typing import Any
from wsgiref.util import setup_testing_defaults

import fastapi
import flask
import pytest
from fastapi.testclient import TestClient

from boomerang_sdk import Claim, Delivery, Fence, MemoryStore, Receiver, Rejected, Store
from boomerang_sdk.delivery import signing_key, verify

SECRET = "whsec_c2VjcmV0"


def signed_headers(
    body: bytes = b'{"order": 17}', secret: str = SECRET, age: int = 0, **extra: str
) -> dict[str, str]:
    """Builds the headers of a delivery, signed as a node would sign them."""
    headers = {
        "Content-Type": "application/json",
        "X-Boomerang-Task-Id": "t",
        "X-Boomerang-Client-Id": "orders",
        "X-Boomerang-Occurrence": "0",
        "X-Boomerang-Attempt": "1",
        "X-Boomerang-Due": "1000",
        "X-Boomerang-Fence": "1.1",
        "webhook-id": "t.0",
        "webhook-timestamp": str(int(time.time()) - age),
        **{name.replace("_", "-"): value for name, value in extra.items()},
    }
    text = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = base64.b64encode(
        hmac.new(signing_key(secret), text, hashlib.sha256).digest()
    ).decode()
    return {"webhook-signature": f"v1,{signature}", **headers}


BODY = b'{"order": 17}'


def test_standard_webhooks_test_vector_verifies() -> None:
    headers = {
        "webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
        "webhook-timestamp": "1614265330",
        "webhook-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
    }
    keys = [signing_key("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")]
    verify(keys, headers, b'{"test": 2432232314}', now=1614265330, tolerance=0)
    with pytest.raises(Rejected):
        verify(keys, headers, b'{"test": 2432232315}', now=1614265330, tolerance=0)


# The headers are built when the test runs, because their timestamp would age after collection.
@pytest.mark.parametrize(
    ("sign", "body", "status"),
    [
        (signed_headers, BODY, 204),
        (lambda: signed_headers(secret="plain text"), BODY, 204),
        (lambda: signed_headers(age=270), BODY, 204),
        (lambda: signed_headers(age=330), BODY, 401),
        (lambda: signed_headers(age=-330), BODY, 401),
        (signed_headers, BODY + b" ", 401),
        (lambda: signed_headers(secret="whsec_b3RoZXI="), BODY, 401),
        (
            lambda: {**signed_headers(), "webhook-id": "t.1", "X-Boomerang-Occurrence": "1"},
            BODY,
            401,
        ),
        (lambda: signed_headers(X_Boomerang_Task_Id="u"), BODY, 401),
        (lambda: signed_headers(X_Boomerang_Occurrence="1"), BODY, 401),
        (
            lambda: signed_headers(X_Boomerang_Dead_Letter="t@5", X_Boomerang_Dead_Attempts="3"),
            BODY,
            401,
        ),
        (lambda: {**signed_headers(), "webhook-signature": "v1,é"}, BODY, 401),
        (
            lambda: {
                **signed_headers(),
                "webhook-signature": "v1,x " + signed_headers()["webhook-signature"],
            },
            BODY,
            204,
        ),
        (dict, BODY, 401),
        (lambda: signed_headers(X_Boomerang_Fence="1"), BODY, 400),
        (lambda: signed_headers(X_Boomerang_Attempt="x"), BODY, 400),
    ],
)
def test_only_correctly_signed_deliveries_are_accepted(
    sign: Callable[[], dict[str, str]], body: bytes, status: int
) -> None:
    seen: list[Delivery] = []
    response = Receiver(seen.append, secrets=["plain text", SECRET]).handle(sign(), body)
    assert response.status == status, response.body
    assert len(seen) == (status == 204)


def test_delivery_is_parsed_from_headers() -> None:
    extra: dict[str, Any] = {
        "X_Boomerang_Name": "caf%C3%A9 100%25",
        "X_Boomerang_Correlation_Id": "c",
        "traceparent": "00-1-2-01",
        "X_Boomerang_Dead_Letter": "t@5",
        "X_Boomerang_Dead_Attempts": "3",
        "X_Boomerang_Dead_Error": "refused",
        "webhook_id": "t@5",
    }
    delivery = Receiver(print, secrets=SECRET).verify(signed_headers(**extra), BODY)
    assert (delivery.task, delivery.occurrence, delivery.attempt, delivery.fence) == (
        "t",
        0,
        1,
        Fence(1, 1),
    )
    assert (delivery.client, delivery.name, delivery.correlation_id, delivery.traceparent) == (
        "orders",
        "café 100%",
        "c",
        "00-1-2-01",
    )
    assert delivery.due.timestamp() == 1 and delivery.payload == {"order": 17}
    assert delivery.dead_letter and (delivery.dead_letter.attempts, delivery.key) == (3, "t@5")


@pytest.mark.parametrize("secrets", ["", [], "whsec_", "whsec_?", ["good", ""]])
def test_invalid_secrets_are_rejected(secrets: Any) -> None:
    with pytest.raises(ValueError):
        Receiver(print, secrets=secrets)


def delivery(fence: int, task: str = "t") -> Delivery:
    headers = signed_headers(
        X_Boomerang_Fence=f"1.{fence}", X_Boomerang_Task_Id=task, webhook_id=f"{task}.0"
    )
    return Receiver(print, secrets=SECRET).verify(headers, BODY)


def test_store_grants_one_claim_at_a_time_until_success() -> None:
    store = MemoryStore()
    steps: list[tuple[int, str, Claim]] = [
        (2, "claim", "acquired"),
        (2, "claim", "stale"),
        (1, "claim", "stale"),
        (3, "claim", "busy"),
        (2, "failed", "acquired"),
        (3, "claim", "stale"),
        (4, "claim", "acquired"),
        (4, "succeeded", "acquired"),
        (5, "claim", "done"),
        (1, "claim", "done"),
    ]
    for fence, step, expected in steps:
        if step == "claim":
            assert store.claim(delivery(fence)) == expected, (fence, step)
        else:
            store.done(delivery(fence), step == "succeeded")


def test_store_evicts_oldest_finished_delivery() -> None:
    store = MemoryStore(size=2)
    store.claim(delivery(1, "busy"))
    for task in "abc":
        store.claim(delivery(1, task))
        store.done(delivery(1, task), True)
    assert [store.claim(delivery(2, task)) for task in ("a", "b", "c", "busy")] == [
        "acquired",
        "done",
        "done",
        "busy",
    ]


def test_handler_is_retried_after_failure_but_not_after_success() -> None:
    failures: list[Exception] = [
        RuntimeError("a secret"),
        Rejected("no such order", status=503, retry_after="7s"),
    ]
    effects: list[Delivery] = []

    def handler(delivery: Delivery) -> None:
        if failures:
            raise failures.pop(0)
        effects.append(delivery)

    receiver = Receiver(handler, secrets=SECRET)
    responses = [
        receiver.handle(signed_headers(X_Boomerang_Fence=f"1.{fence}"), BODY)
        for fence in (2, 1, 3, 4, 5)
    ]
    assert [response.status for response in responses] == [500, 409, 503, 204, 204]
    assert responses[0].body == "the handler failed: RuntimeError", (
        "the exception's message must not leak"
    )
    assert (responses[2].body, responses[2].headers["Retry-After"]) == ("no such order", "7")
    assert len(effects) == 1


class AsyncStore(MemoryStore):
    """A store with `async` methods, like one backed by a remote database."""

    async def claim(self, delivery: Delivery) -> Claim:  # type: ignore[override]
        return super().claim(delivery)

    async def done(self, delivery: Delivery, succeeded: bool) -> None:  # type: ignore[override]
        super().done(delivery, succeeded)


@pytest.mark.parametrize("store", [MemoryStore(), AsyncStore()])
def test_cancelled_async_handler_releases_its_claim(store: Store) -> None:
    async def run() -> None:
        started, proceed = asyncio.Event(), asyncio.Event()

        async def handler(_: Delivery) -> None:
            started.set()
            await proceed.wait()

        receiver = Receiver(handler, secrets=SECRET, store=store)
        first = asyncio.create_task(
            receiver.handle_async(signed_headers(X_Boomerang_Fence="1.1"), BODY)
        )
        await started.wait()
        assert (
            await receiver.handle_async(signed_headers(X_Boomerang_Fence="1.2"), BODY)
        ).status == 503, "the first attempt is still running"
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        proceed.set()
        assert (
            await receiver.handle_async(signed_headers(X_Boomerang_Fence="1.3"), BODY)
        ).status == 204

    asyncio.run(run())


def test_blocking_receiver_raises_on_async_handler() -> None:
    async def handler(_: Delivery) -> None:
        await asyncio.sleep(0)

    receiver = Receiver(handler, secrets=SECRET)
    for fence in (1, 2):
        with pytest.raises(TypeError, match="handle_async"):
            receiver.handle(signed_headers(X_Boomerang_Fence=f"1.{fence}"), BODY)


def test_readme_integrations_for_fastapi_flask_and_wsgi() -> None:
    seen: list[Any] = []
    receiver = Receiver(
        lambda delivery: seen.append(delivery.payload), secrets=SECRET, store=MemoryStore(0)
    )

    app = fastapi.FastAPI()

    @app.post("/due")
    async def due(request: fastapi.Request) -> fastapi.Response:
        return fastapi.Response(*await receiver.handle_async(request.headers, await request.body()))

    assert TestClient(app).post("/due", headers=signed_headers(), content=BODY).status_code == 204
    assert TestClient(app).post("/due", content=BODY).status_code == 401

    flask_app = flask.Flask(__name__)

    @flask_app.post("/due")
    def view() -> Any:
        return receiver.handle(flask.request.headers, flask.request.get_data())

    assert (
        flask_app.test_client().post("/due", headers=signed_headers(), data=BODY).status_code == 204
    )
    assert flask_app.test_client().post("/due", data=BODY).status_code == 401

    environ = flask.testing.EnvironBuilder(
        flask_app, "/due", method="POST", headers=signed_headers(), data=BODY
    ).get_environ()
    setup_testing_defaults(environ)
    statuses: list[str] = []
    receiver.wsgi(environ, lambda status, _: statuses.append(status))
    assert statuses == ["204 No Content"]
    assert seen == [{"order": 17}] * 3


@pytest.mark.parametrize(("length", "status"), [(-1, "400"), (16 * 1024 * 1024 + 1, "413")])
def test_wsgi_rejects_invalid_length_without_reading(length: int, status: str) -> None:
    body = io.BytesIO(BODY)
    statuses: list[str] = []
    Receiver(print, secrets=SECRET).wsgi(
        {"CONTENT_LENGTH": str(length), "wsgi.input": body}, lambda line, _: statuses.append(line)
    )
    assert (statuses[0][:3], body.tell()) == (status, 0)
