"""Tests the `boomerang_node` fixture and its virtual clock."""

from __future__ import annotations

import asyncio
import socket
import tempfile
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
from node import webhook_server

from boomerang_sdk import Delivery, Receiver
from boomerang_sdk.testing import DevNode

SECRET = "whsec_c2NlbmFyaW9z"


def test_reminder_is_delivered_after_30_days(boomerang_node: DevNode) -> None:
    deliveries: list[Delivery] = []
    receiver = Receiver(deliveries.append, secrets=SECRET)
    with webhook_server(lambda _: receiver) as url:
        start = boomerang_node.now()
        boomerang_node.client.create_task("renew", delay="30d", callback={"url": url, "secret": SECRET})
        boomerang_node.advance("29d")
        assert deliveries == []
        assert boomerang_node.advance(timedelta(days=1)) >= start + timedelta(days=30)
        assert [delivery.payload for delivery in deliveries] == ["renew"]


@pytest.mark.boomerang_node(start="2100-03-01T00:00:00Z")
def test_async_advance_lets_the_event_loop_receive(boomerang_node: DevNode) -> None:
    received: list[bytes] = []

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(await reader.readuntil(b"renew"))
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()

    async def run() -> None:
        async with await asyncio.start_server(receive, "127.0.0.1", 0) as server, boomerang_node.async_client() as client:
            await client.create_task("renew", delay="30d", callback=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
            await boomerang_node.advance_to_async(datetime(2100, 3, 30, tzinfo=timezone.utc))
            assert not received
            assert (await boomerang_node.advance_async("2d")).month == 4
            assert len(received) == 1

    asyncio.run(run())


def test_close_leaves_nothing_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with DevNode() as node:
        assert list(tmp_path.iterdir())
    assert not list(tmp_path.iterdir())
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", int(node.url.rsplit(":", 1)[1])))


def test_failed_start_explains_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(RuntimeError, match=r"(?s)it exited.*--no-such-flag"):
        DevNode(args=["--no-such-flag"])
    hanging = tmp_path / "hanging"
    monkeypatch.setenv("BOOMERANG_BIN", str(hanging))
    with pytest.raises(RuntimeError, match="set BOOMERANG_BIN"):
        DevNode()
    hanging.write_text("#!/bin/sh\nexec sleep 600\n")
    hanging.chmod(0o755)
    with pytest.raises(RuntimeError, match=r"not ready after 0\.1 s"):
        DevNode(timeout="100ms")
    assert list(tmp_path.iterdir()) == [hanging]
