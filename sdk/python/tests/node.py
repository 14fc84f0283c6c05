"""Test fixtures: a real Boomerang node and a webhook server."""

from __future__ import annotations

import json
import os
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Callable, Iterator

from boomerang_sdk import Receiver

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
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
