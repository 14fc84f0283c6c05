"""The reference library of Standard Webhooks verifies what a real node delivers, as docs/PROTOCOL.md says."""

from __future__ import annotations

from queue import Queue
from typing import Union

import pytest
from node import PASSWORD, listening
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

from boomerang_sdk import Boomerang
from boomerang_sdk.receiver import Answer, Headers, Receiver

SECRET = "whsec_c2VjcmV0IG9mIHRoZSBzaG9w"


def delivered(node: str, payload: object, secret: str) -> tuple[bytes, dict[str, str]]:
    """The body and the headers of the delivery, unchecked by our own receiver."""
    arrived: Queue[tuple[bytes, dict[str, str]]] = Queue()

    class Recorder(Receiver):
        def answer(self, headers: Headers, body: bytes) -> Answer:
            arrived.put((body, dict(headers.items())))
            return Answer("", 204, {})

    recorder = Recorder(lambda _: None, secrets=secret)
    with listening(lambda _: recorder) as url, Boomerang(node, client="admin", password=PASSWORD) as boomerang:
        boomerang.schedule(payload, callback={"url": url, "secret": secret})
        return arrived.get(timeout=60)


def test_json_is_verified_unless_it_was_changed(node: str) -> None:
    body, headers = delivered(node, {"order": 17}, SECRET)
    assert Webhook(SECRET).verify(body, headers) == {"order": 17}
    with pytest.raises(WebhookVerificationError):
        Webhook(SECRET).verify(body.replace(b"17", b"18"), headers)


@pytest.mark.parametrize(("payload", "sent"), [("grüß dich", "grüß dich".encode()), (b"\xff\x00\x80", b"\xff\x00\x80")])
def test_text_and_binary_bodies_are_verified_without_parsing(node: str, payload: Union[str, bytes], sent: bytes) -> None:
    body, headers = delivered(node, payload, SECRET)
    assert body == sent
    Webhook(SECRET).verify(body, headers, json_parse=False)


def test_a_secret_without_the_prefix_must_be_given_as_bytes(node: str) -> None:
    secret = SECRET.removeprefix("whsec_")
    body, headers = delivered(node, {"order": 17}, secret)
    assert Webhook(secret.encode()).verify(body, headers) == {"order": 17}
    with pytest.raises(WebhookVerificationError):
        Webhook(secret).verify(body, headers)
