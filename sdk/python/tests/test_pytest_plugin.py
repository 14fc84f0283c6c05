"""Tests the `boomerang_node` fixture and its virtual clock."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import subprocess
import sys
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from node import wait_until, webhook_server

from boomerang_sdk import Conflict, Delivery, Receiver
from boomerang_sdk.testing import DevNode

SDK = Path(__file__).parents[1]
SERVER = os.environ["BOOMERANG_BIN"]
SECRET = "whsec_c2NlbmFyaW9z"


def test_reminder_is_delivered_after_30_days(request: pytest.FixtureRequest) -> None:
    boomerang_node: DevNode = request.getfixturevalue("boomerang_node")
    deliveries: list[Delivery] = []
    receiver = Receiver(deliveries.append, secrets=SECRET)
    with webhook_server(lambda _: receiver) as url:
        start = boomerang_node.now()
        boomerang_node.client.create_task(
            "renew", delay="30d", callback={"url": url, "secret": SECRET}
        )
        boomerang_node.advance("29d")
        assert deliveries == []
        assert boomerang_node.advance(timedelta(days=1)) >= start + timedelta(days=30)
        assert [delivery.payload for delivery in deliveries] == ["renew"]


def test_advance_stops_at_its_timeout(boomerang_node: DevNode) -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung, pytest.raises(Conflict):
        boomerang_node.client.create_task(
            delay="1d", callback=f"http://127.0.0.1:{hung.getsockname()[1]}"
        )
        boomerang_node.advance("2d", timeout="200ms")


@pytest.mark.boomerang_node(start="2100-03-01T00:00:00Z")
def test_async_advance_lets_the_event_loop_receive(boomerang_node: DevNode) -> None:
    received: list[bytes] = []

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(await reader.readuntil(b"renew"))
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()

    async def run() -> None:
        async with (
            await asyncio.start_server(receive, "127.0.0.1", 0) as server,
            boomerang_node.async_client() as client,
        ):
            await client.create_task(
                "renew",
                delay="30d",
                callback=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}",
            )
            await boomerang_node.advance_to_async(datetime(2100, 3, 30, tzinfo=UTC))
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


def test_node_does_not_outlive_a_killed_process(tmp_path: Path) -> None:
    script = (
        "import os, boomerang_sdk.testing as t; node = t.DevNode(); "
        "print(node.url, flush=True); os.kill(os.getpid(), 9)"
    )
    environment = {**os.environ, "PYTHONPATH": str(SDK / "src"), "TMPDIR": str(tmp_path)}
    url = subprocess.run(
        [sys.executable, "-c", script], env=environment, stdout=subprocess.PIPE, text=True
    ).stdout
    wait_until(lambda: not list(tmp_path.iterdir()))
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", int(url.rsplit(":", 1)[1])))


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


def install(environment: Path, name: str, version: str, *files: str) -> None:
    """Records a package as pip does in a virtual environment."""
    info = environment / "lib" / f"{name}-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (info / "RECORD").write_text("".join(f"{file},,\n" for file in files))


def install_packages(
    environment: Path, monkeypatch: pytest.MonkeyPatch, *, sdk: str, server: str
) -> Path:
    """Returns the server, which reports the given version and is not on `PATH`."""
    install(environment, "boomerang_sdk", sdk)
    install(environment, "boomerang_server", server, "../boomerang")
    program = environment / "boomerang"
    program.write_text(
        f'#!/bin/sh\n[ "$1" != --version ] || exec echo boomerang {server}\necho packaged >&2\n'
        f'exec "{SERVER}" "$@"\n'
    )
    program.chmod(0o755)
    monkeypatch.syspath_prepend(environment / "lib")
    monkeypatch.delenv("BOOMERANG_BIN")
    return program


def test_packaged_server_is_found_without_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_packages(tmp_path, monkeypatch, sdk="1.2.3b4", server="1.2.3-beta.4")
    with DevNode() as node:
        assert node.log.startswith("packaged")


def test_version_mismatch_names_the_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = install_packages(tmp_path, monkeypatch, sdk="1.2.3", server="1.0.0")
    mismatch = re.escape(
        f"{program} has version 1.0.0, but boomerang-sdk has 1.2.3: install boomerang-server==1.2.3"
    )
    with pytest.raises(RuntimeError, match=mismatch):
        DevNode()
    monkeypatch.setenv("BOOMERANG_BIN", str(program))
    with pytest.warns(UserWarning, match=mismatch):
        DevNode().close()


def test_server_extra_pins_the_version_of_the_sdk() -> None:
    project = (SDK / "pyproject.toml").read_text()
    (version,) = re.findall(r'^version = "(.*)"', project, re.M)
    assert f'server = ["boomerang-server=={version}"]' in project
