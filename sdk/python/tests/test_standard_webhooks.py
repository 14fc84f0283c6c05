"""Verifies a real node's deliveries with the Standard Webhooks reference library.

docs/reference/protocol.md guarantees this compatibility.
"""

from __future__ import annotations

from queue import Queue
from typing import Union

import pytest
from node import ADMIN, TIMEOUT, webhook_server
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

from boomerang_sdk import Boomerang
from boomerang_sdk.receiver import Headers, Receiver, ReceiverResponse

SECRET = "whsec_c2VjcmV0IG9mIHRoZSBzaG9w"


def capture_delivery(node: str, payload: object, secret: str) -> tuple[bytes, dict[str, str]]:
    """Schedules a task and returns the raw body and headers of its delivery, unverified."""
    arrived: Queue[tuple[bytes, dict[str, str]]] = Queue()

    class Recorder(Receiver):
        def handle(self, headers: Headers, body: bytes) -> ReceiverResponse:
            arrived.put((body, dict(headers.items())))
            return ReceiverResponse("", 204, {})

    recorder = Recorder(lambda _: None, secrets=secret)
    with webhook_server(lambda _: recorder) as url, Boomerang(node, **ADMIN) as boomerang:
        boomerang.create_task(payload, callback={"url": url, "secret": secret})
        return arrived.get(timeout=TIMEOUT)


def test_json_body_verifies_unless_tampered_with(node: str) -> None:
    body, headers = capture_delivery(node, {"order": 17}, SECRET)
    assert Webhook(SECRET).verify(body, headers) == {"order": 17}
    with pytest.raises(WebhookVerificationError):
        Webhook(SECRET).verify(body.replace(b"17", b"18"), headers)


@pytest.mark.parametrize(
    ("payload", "sent"), [("grüß dich", "grüß dich".encode()), (b"\xff\x00\x80", b"\xff\x00\x80")]
)
def test_text_and_binary_bodies_verify_without_json_parsing(
    node: str, payload: Union[str, bytes], sent: bytes
) -> None:
    body, headers = capture_delivery(node, payload, SECRET)
    assert body == sent
    Webhook(SECRET).verify(body, headers, json_parse=False)


def test_unprefixed_secret_must_be_passed_as_bytes(node: str) -> None:
    secret = SECRET.removeprefix("whsec_")
    body, headers = capture_delivery(node, {"order": 17}, secret)
    assert Webhook(secret.encode()).verify(body, headers) == {"order": 17}
    with pytest.raises(WebhookVerificationError):
        Webhook(secret).verify(body, headers)
