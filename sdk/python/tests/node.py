"""Test fixtures: a real node and cluster, a webhook server, and blocking adapters."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from boomerang_sdk import AsyncBoomerang, AsyncEvents, Event, Receiver

PASSWORD = "swordfish"
TIMEOUT = 60
"""Seconds to wait for anything that must happen."""
CLIENT_OPTIONS: dict[str, Any] = {
    "timeout": f"{2 * TIMEOUT}s",
    "attempt_timeout": f"{TIMEOUT}s",
    "hedge_delay": None,
}
"""With these, a slow response neither fails a call nor repeats its request."""
ADMIN: dict[str, Any] = {**CLIENT_OPTIONS, "client": "admin", "password": PASSWORD}


class Cluster:
    """Nodes that the test kit's `cluster run` has started. `urls` are their HTTP addresses."""

    def __init__(self, nodes: int, *server_flags: str) -> None:
        server = os.environ["BOOMERANG_BIN"]
        command = [
            str(Path(server).with_name("cluster")),
            "run",
            "--nodes",
            str(nodes),
            "--program",
            server,
            "--password",
            PASSWORD,
        ]
        command += ["--", "--callback-allow", "127.0.0.1", *server_flags]
        self.launcher: Any = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.urls: list[str] = [node["url"] for node in self.read_status()["nodes"]]

    def read_status(self) -> Any:
        line = self.launcher.stdout.readline()
        assert line, "the cluster launcher exited"
        status = json.loads(line)
        assert "error" not in status, status["error"]
        return status

    def run(self, command: str) -> None:
        print(command, file=self.launcher.stdin, flush=True)
        self.read_status()

    def close(self) -> None:
        self.launcher.communicate()


def environment(url: str) -> dict[str, str]:
    """Returns the environment of a Python process whose `App()` uses the node at `url`."""
    source = str(Path(__file__).parents[1] / "src")
    return {
        **os.environ,
        "PYTHONPATH": source,
        "BOOMERANG_URL": url,
        "BOOMERANG_CLIENT": "admin",
        "BOOMERANG_PASSWORD": PASSWORD,
    }


@contextmanager
def worker_command(url: str, directory: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-B", "-m", "boomerang_sdk", "worker", *arguments]
    with subprocess.Popen(
        command, cwd=directory, env=environment(url), start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(0.01)


class BlockingEvents:
    """Adapts `AsyncEvents` to the interface of `Events`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, events: AsyncEvents) -> None:
        self.run = loop.run_until_complete
        self.events = events
        self.stop = events.stop

    def __iter__(self) -> Iterator[Event]:
        iterator: Any = self.events.__aiter__()
        try:
            while True:
                yield self.run(iterator.__anext__())
        except StopAsyncIteration:
            return
        finally:
            self.run(iterator.aclose())


class AsyncClientAdapter:
    """Adapts `AsyncBoomerang` to the interface of `Boomerang`."""

    def __init__(self, **options: Any) -> None:
        self.loop = asyncio.new_event_loop()
        self.client = AsyncBoomerang(**options)

    def __getattr__(self, name: str) -> Any:
        async def call(*args: Any, **kwargs: Any) -> Any:
            result = getattr(self.client, name)(*args, **kwargs)
            if isinstance(result, AsyncEvents):
                return BlockingEvents(self.loop, result)
            return [item async for item in result] if inspect.isasyncgen(result) else await result

        return lambda *args, **kwargs: self.loop.run_until_complete(call(*args, **kwargs))

    def close(self) -> None:
        self.loop.run_until_complete(self.client.aclose())
        self.loop.close()


@contextmanager
def webhook_server(receiver_for_path: Callable[[str], Receiver]) -> Iterator[str]:
    """Starts an HTTP server that routes each path to a receiver, and yields its URL."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            response = receiver_for_path(self.path).handle(self.headers, body)
            self.send_response(response.status)
            for name, value in response.headers.items():
                self.send_header(name, value)
            text = response.body.encode()
            if response.status != 204:
                self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

        do_PUT = do_POST

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, args=[0.01])
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
