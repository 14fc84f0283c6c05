"""Tests the HTTP transport of both clients against a scripted TCP server."""

from __future__ import annotations

import asyncio
import os
import queue
import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Optional

import pytest
from node import ADMIN, CLIENT_OPTIONS, TIMEOUT, AsyncClientAdapter

from boomerang_sdk import (
    AsyncBoomerang,
    Boomerang,
    InvalidRequest,
    MaybeDone,
    Unreachable,
    _http,
    _http_async,
)
from boomerang_sdk._protocol import Route
from boomerang_sdk._sockets import Socket

BODY = b'{"now":0}'
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n" + BODY
CLOSE = b"<close>"
Connect = Callable[..., Any]


class Server(socketserver.ThreadingTCPServer):
    """Sends `responses` in order, one byte at a time. `CLOSE` at the end closes the connection."""

    daemon_threads = True

    def __init__(self, responses: list[bytes], tls: Optional[ssl.SSLContext], tunnel: bool) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.responses = responses
        self.tls = tls
        self.tunnel = tunnel
        self.url = (
            f"{'https' if tls and not tunnel else 'http'}://127.0.0.1:{self.server_address[1]}"
        )
        self.heads: list[str] = []
        self.connections = 0
        self.closed: queue.Queue[None] = queue.Queue()

    def finish_request(self, connection: Any, _: Any) -> None:
        self.connections += 1
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            if self.tunnel and self.read_head(connection):
                connection.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            if self.tls:
                connection = self.tls.wrap_socket(connection, server_side=True)
            while self.read_head(connection):
                response = self.responses.pop(0)
                for byte in response.removesuffix(CLOSE):
                    connection.sendall(bytes([byte]))
                if response.endswith(CLOSE):
                    break
        connection.close()
        self.closed.put(None)

    def read_head(self, connection: socket.socket) -> bool:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            if not (byte := connection.recv(1)):
                return False
            head += byte
        self.heads.append(head.decode())
        return True


@contextmanager
def serving(
    *responses: bytes, tls: Optional[ssl.SSLContext] = None, tunnel: bool = False
) -> Iterator[Server]:
    with Server(list(responses), tls, tunnel) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture(params=[Boomerang, AsyncClientAdapter])
def connect(request: pytest.FixtureRequest) -> Connect:
    def connect(url: str, **options: Any) -> Any:
        client = request.param(url=url, **CLIENT_OPTIONS | options)
        request.addfinalizer(client.close)
        return client

    return connect


def get_once(client: Any, timeout: float = TIMEOUT) -> Any:
    """Sends one request, with no retry."""
    attempts = getattr(client, "client", client)._attempts(idempotent=False)
    attempts.deadline = time.monotonic() + timeout
    return client._attempt(attempts, "GET", "/v1/clock", b"", {})


def tls_context(
    certificate: Path, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH
) -> ssl.SSLContext:
    context = ssl.create_default_context(purpose, cafile=certificate)
    context.load_cert_chain(certificate)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


@pytest.mark.parametrize(
    ("response", "connections"),
    [
        (OK, 1),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + OK, 1),
        (
            b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\n{"\r\n7\r\nnow":0}\r\n'
            b"0\r\nTrailer: x\r\n\r\n",
            1,
        ),
        (OK.replace(b"OK", b"OK\r\nConnection: Close"), 2),
        (OK.replace(b"1.1", b"1.0"), 2),
        (b"HTTP/1.1 200 OK\r\n\r\n" + BODY + CLOSE, 2),
    ],
)
def test_response_framing_and_keep_alive(
    connect: Connect, response: bytes, connections: int
) -> None:
    with serving(response, OK) as server:
        client = connect(f"{server.url}/prefix/")
        assert get_once(client) == get_once(client) == {"now": 0}
        assert server.connections == connections
        assert server.heads[0].startswith(
            f"GET /prefix/v1/clock HTTP/1.1\r\nHost: {server.url[7:]}\r\n"
        )


def test_interrupted_tls_connection_does_not_fail_another(certificate: Path) -> None:
    """OpenSSL keeps errors per thread, and the threads of cancelled hedges are reused."""
    server_context = tls_context(certificate, ssl.Purpose.CLIENT_AUTH)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        deadline = time.monotonic() + TIMEOUT

        def open_pair() -> tuple[Socket, ssl.SSLSocket]:
            client = Socket()
            client.connect("127.0.0.1", listener.getsockname()[1], deadline)
            accepted = threads.submit(
                server_context.wrap_socket, listener.accept()[0], server_side=True
            )
            client.start_tls(tls_context(certificate), "127.0.0.1", deadline)
            accepted.result().sendall(b".")
            assert client.receive(deadline) == b"."
            return client, accepted.result()

        (healthy, healthy_peer), (cancelled, cancelled_peer) = open_pair(), open_pair()
        with healthy_peer, cancelled_peer, closing(healthy):
            cancelled.interrupt()
            with suppress(OSError):
                cancelled.receive(deadline)
            cancelled.close()
            with pytest.raises(TimeoutError):
                healthy.receive(time.monotonic() + 0.2)


@pytest.mark.parametrize(
    ("header", "rejections", "connections"),
    [(b"", 1, 2), (b"Server: nginx\r\n", 2, 1), (b"Server: nginx\r\n", 3, 2)],
)
def test_rejection_reconnects_unless_it_comes_through_an_http_proxy(
    connect: Connect, header: bytes, rejections: int, connections: int
) -> None:
    problem = b'{"status":503,"code":"not_leader","detail":"","advice":""}'
    head = b"HTTP/1.1 503 -\r\nContent-Type: application/problem+json\r\n" + header
    rejection = head + b"Content-Length: %d\r\n\r\n%b" % (len(problem), problem)
    with serving(*[rejection] * rejections, OK) as server:
        connect(server.url).delete_queue("a")
        assert server.connections == connections


def test_connection_closed_while_idle_is_not_reused(connect: Connect) -> None:
    with serving(OK + CLOSE, OK) as server:
        client = connect(server.url)
        get_once(client)
        server.closed.get(timeout=TIMEOUT)
        assert get_once(client) == {"now": 0}


@pytest.mark.parametrize(
    "response",
    [
        CLOSE,
        OK[:-1] + CLOSE,
        b"SSH-2.0\r\n\r\n",
        OK.replace(b": 9", b": -9"),
        OK.replace(b"OK", b"OK\r\nContent-Length: 12"),
        b"HTTP/1.1 200 OK\r\n\r\n" + BODY[:-1] + CLOSE,
        b"HTTP/1.1 409 Conflict\r\nContent-Type: application/problem+json\r\n\r\n{" + CLOSE,
    ],
)
def test_broken_response_is_maybe_done(connect: Connect, response: bytes) -> None:
    with serving(response) as server, pytest.raises(MaybeDone):
        get_once(connect(server.url))


@pytest.mark.parametrize(
    ("start", "repeated", "timeout", "error"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n", b" ", TIMEOUT, "larger than 1 MiB"),
        (b"", b"HTTP/1.1 100 Continue\r\n\r\n", 0.1, "timed out"),
    ],
)
def test_endless_response_fails(
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
    start: bytes,
    repeated: bytes,
    timeout: float,
    error: str,
) -> None:
    for module in (_http, _http_async):
        monkeypatch.setattr(module, "_BODY_BYTES_MAX", 1 << 20)
    deadline = time.monotonic() + TIMEOUT

    def flood(connection: socket.socket, _: Any) -> None:
        with suppress(OSError):
            connection.sendall(start)
            while time.monotonic() < deadline:
                connection.sendall(repeated * 100_000)

    with serving() as server, pytest.raises(MaybeDone, match=error):
        vars(server).update(finish_request=flood)
        get_once(connect(server.url), timeout)
    assert time.monotonic() < deadline


def test_timeout_closes_connection(connect: Connect) -> None:
    with serving(OK, OK[:-1], OK) as server:
        client = connect(server.url)
        get_once(client)
        with pytest.raises(MaybeDone, match="timed out"):
            get_once(client, timeout=2)
        assert get_once(client) == {"now": 0} and server.connections == 2


def test_refused_connection_is_unreachable(connect: Connect) -> None:
    with socket.socket() as reserved, pytest.raises(Unreachable):
        reserved.bind(("127.0.0.1", 0))
        get_once(connect(f"http://127.0.0.1:{reserved.getsockname()[1]}"))


def test_oversized_request_returns_the_nodes_error(connect: Connect, node: str) -> None:
    with pytest.raises(InvalidRequest):
        connect(node, **ADMIN).create_job("x" * 2_000_000)


def test_ipv6_address_is_bracketed_only_in_headers() -> None:
    route = Route("http://[::1]:9974", "")
    assert route.address == ("::1", 9974) and b"\r\nHost: [::1]:9974\r\n" in route.format_request(
        "GET", "/", {}, b""
    )


def test_header_injection_is_rejected(connect: Connect) -> None:
    with pytest.raises(ValueError, match="traceparent"):
        connect("http://one").create_job(traceparent="a\r\nHost: other")


def test_tls_verifies_server_and_sends_client_certificate(
    connect: Connect, certificate: Path
) -> None:
    with serving(OK, OK, tls=tls_context(certificate, ssl.Purpose.CLIENT_AUTH)) as server:
        client = connect(server.url, ssl_context=tls_context(certificate))
        assert get_once(client) == get_once(client) == {"now": 0} and server.connections == 1
        with pytest.raises(Unreachable, match="CERTIFICATE_VERIFY_FAILED"):
            get_once(connect(server.url))
        with pytest.raises(Unreachable, match="mismatch"):
            get_once(
                connect(
                    server.url.replace("127.0.0.1", "localhost"),
                    ssl_context=tls_context(certificate),
                )
            )


def test_proxy_is_taken_from_environment(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(OK) as proxy, serving(OK, OK) as direct:
        monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//a:b%40@"))
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        get_once(connect("http://node.test:1"))
        get_once(connect(direct.url))
        monkeypatch.setenv("no_proxy", "other")
        get_once(connect(direct.url, proxy=""))
        assert (
            proxy.heads[0].startswith("GET http://node.test:1/v1/clock ")
            and "Proxy-Authorization: Basic YTpiQA==" in proxy.heads[0]
        )
        assert len(direct.heads) == 2 and "Proxy" not in "".join(direct.heads)


def test_https_is_tunneled_through_proxy(connect: Connect, certificate: Path) -> None:
    with serving(OK, tls=tls_context(certificate, ssl.Purpose.CLIENT_AUTH), tunnel=True) as proxy:
        get_once(
            connect(
                "https://node.test",
                key="k",
                ssl_context=tls_context(certificate),
                proxy=proxy.url.replace("//", "//a:b@"),
            )
        )
        tunnel, request = proxy.heads
        assert (
            tunnel.startswith("CONNECT node.test:443 ")
            and "Proxy-Authorization" in tunnel
            and "Bearer" not in tunnel
        )
        assert request.startswith("GET /v1/clock ") and "Proxy-Authorization" not in request


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_opens_its_own_connection() -> None:
    with serving(OK, OK, OK) as server, Boomerang(server.url, **CLIENT_OPTIONS) as client:
        get_once(client)
        if (child := os.fork()) == 0:
            try:
                get_once(client)
                client.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        get_once(client)
        assert (len(server.heads), server.connections) == (3, 2)


def test_busy_connections_delay_calls_but_not_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http_async, "_CONNECTIONS_MAX", 1)

    async def run(server: Server) -> None:
        async with AsyncBoomerang(server.url, **CLIENT_OPTIONS) as client:
            hung = asyncio.ensure_future(get_once(client))
            while server.responses[0] != OK:
                await asyncio.sleep(0.01)
            with pytest.raises(Unreachable, match="connections"):
                await get_once(client, timeout=0.05)
            await client._request(
                "GET", "/v1/clock", traffic="heartbeats", single_attempt_timeout=TIMEOUT
            )
            # Cancelling a request closes its connection and frees its place.
            waiting = asyncio.ensure_future(get_once(client))
            hung.cancel()
            assert await waiting == {"now": 0}
            await asyncio.to_thread(server.closed.get, timeout=TIMEOUT)

    with serving(b"", OK, OK) as server:
        asyncio.run(run(server))
