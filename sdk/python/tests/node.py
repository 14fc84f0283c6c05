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
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Callable, Iterator

from boomerang_sdk import AsyncBoomerang, AsyncEvents, Event, Receiver

PASSWORD = "swordfish"


@contextmanager
def running_node(directory: Path) -> Iterator[str]:
    """Starts a node and yields its HTTP address once it is ready."""
    binary = os.environ.get("BOOMERANG_BIN", "boomerang")
    flags = ["--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--callback-allow", "127.0.0.1", "--admin-password", PASSWORD]
    with open(directory / "log", "w") as log:
        node = subprocess.Popen([binary, "serve", "--data-dir", directory / "data", *flags], stdout=subprocess.PIPE, stderr=log)
    try:
        assert node.stdout is not None
        ready_line = node.stdout.readline()
        assert ready_line, f"the node did not start: {(directory / 'log').read_text()}"
        yield f"http://{json.loads(ready_line)['http']}"
    finally:
        node.terminate()
        node.communicate()


class Cluster:
    """Three nodes, controlled through sdk/scenarios/cluster.py."""

    def __init__(self) -> None:
        launcher = Path(__file__).parents[2] / "scenarios" / "cluster.py"
        self.process: Any = subprocess.Popen([sys.executable, launcher], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def wait_until_ready(self) -> tuple[list[str], str]:
        """Returns the nodes' addresses and the password of `admin`."""
        ready_line = self.process.stdout.readline()
        assert ready_line, "the cluster did not start"
        ready = json.loads(ready_line)
        return ready["urls"], ready["password"]

    def run(self, command: str) -> None:
        print(command, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "ok\n", f"the cluster failed to execute {command}"

    def close(self) -> None:
        self.process.communicate()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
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


class BlockingClient:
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
