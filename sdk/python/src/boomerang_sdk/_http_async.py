"""A small HTTP/1.1 client with keep-alive connections.

General-purpose HTTP libraries spend several times more CPU on a request than the node does.

A failure raises `Unreachable` if no byte of the request was sent, and `MaybeDone` otherwise.
"""

from __future__ import annotations

import math
import ssl
from collections import deque
from contextlib import suppress
from time import monotonic
from typing import Literal, Mapping, Optional, Sequence

from ._concurrency import AsyncPermits, AsyncRuntime
from ._protocol import Response, Route, parse_head, parse_length
from ._sockets import AsyncSocket
from .errors import MaybeDone, Unreachable

Traffic = Literal["calls", "heartbeats", "polls"]
"""Each kind has its own connection limit, so none can delay another. `polls` has no limit."""

_CONNECTIONS_MAX = 100
# Well below the 10 s after which a node closes an idle connection, so that a request does not race
# with the close.
_IDLE_SECONDS_MAX = 5.0
_HEAD_BYTES_MAX = 64 << 10
_BODY_BYTES_MAX = 256 << 20


def _unreachable(url: str, cause: object) -> Unreachable:
    return Unreachable(f"{url}: {cause}", advice="check that the node is running and that its address is correct")


def _maybe_done(url: str, cause: object) -> MaybeDone:
    return MaybeDone(f"{url}: {cause}", advice="check whether the request took effect before retrying")


class AsyncConnection:
    def __init__(self, url: str) -> None:
        self.socket = AsyncSocket()
        self.idle_since = 0.0
        self._url = url
        self._buffer = b""
        self._keep_alive = self._chunked = False
        # Unread bytes of the body or its current chunk. Infinite if the length is unknown.
        self._unread: float = 0

    @property
    def is_reusable(self) -> bool:
        return self._keep_alive and not self._buffer

    async def open(self, route: Route, context: Optional[ssl.SSLContext], deadline: float) -> None:
        try:
            await self.socket.connect(*route.address, deadline)
            if route.tunnel_request:
                await self.socket.send(route.tunnel_request, deadline)
                status = parse_head(await self._read_until(b"\r\n\r\n", deadline)).status
                if status // 100 != 2 or self._buffer:
                    raise ConnectionError(f"the proxy did not open a tunnel: HTTP status {status}")
            if route.is_tls:
                assert context
                await self.socket.start_tls(context, route.host, deadline)
        except OSError as error:
            raise _unreachable(self._url, str(error) or type(error).__name__) from error

    async def send(self, request: bytes, deadline: float) -> Response:
        """Sends a request and returns the response without its body."""
        try:
            await self.socket.send(request, deadline)
            response = parse_head(await self._read_until(b"\r\n\r\n", deadline))
            while response.status < 200:
                response = parse_head(await self._read_until(b"\r\n\r\n", deadline))
            headers, has_body = response.headers, response.status not in (204, 304)
            self._chunked = has_body and "transfer-encoding" in headers
            if self._chunked or not has_body:
                self._unread = 0
            else:
                self._unread = parse_length(headers["content-length"], 10) if "content-length" in headers else math.inf
        except OSError as error:
            raise _maybe_done(self._url, error) from error
        self._keep_alive = self._unread < math.inf and "close" not in headers.get("connection", "").lower()
        return response

    async def read(self, deadline: float) -> bytes:
        """Returns the next part of the body, or no bytes at its end."""
        try:
            if self._chunked and not self._unread:
                # The first line is empty if it is the end of the previous chunk.
                line = await self._read_until(b"\r\n", deadline) or await self._read_until(b"\r\n", deadline)
                self._unread = parse_length(line.partition(b";")[0].decode("latin-1").strip(), 16)
                # After the last chunk, skip any trailers.
                while self._chunked and not self._unread:
                    self._chunked = bool(await self._read_until(b"\r\n", deadline))
            if not self._unread:
                return b""
            data = self._buffer or await self.socket.receive(deadline)
            if not data and self._unread < math.inf:
                raise ConnectionError("connection closed before the end of the response")
        except OSError as error:
            raise _maybe_done(self._url, error) from error
        count = int(min(len(data), self._unread))
        self._buffer = data[count:]
        self._unread -= count
        return data[:count]

    async def read_all(self, deadline: float) -> bytes:
        body = bytearray()
        while part := await self.read(deadline):
            body += part
            if len(body) > _BODY_BYTES_MAX:
                raise _maybe_done(self._url, f"the response is larger than {_BODY_BYTES_MAX >> 20} MiB")
        return bytes(body)

    async def _read_until(self, separator: bytes, deadline: float) -> bytes:
        while separator not in self._buffer:
            if len(self._buffer) > _HEAD_BYTES_MAX:
                raise ConnectionError("the response's headers are too large")
            data = await self.socket.receive(deadline)
            if not data:
                raise ConnectionError("connection closed before the end of the response")
            self._buffer += data
        text, _, self._buffer = self._buffer.partition(separator)
        return text


class _Pool:
    """The connections to one node."""

    def __init__(self) -> None:
        self.runtime = AsyncRuntime.current()
        self.limits = {"calls": AsyncPermits(_CONNECTIONS_MAX), "heartbeats": AsyncPermits(_CONNECTIONS_MAX)}
        # Oldest first. Only atomic operations are used, so it needs no lock.
        self._idle: deque[AsyncConnection] = deque()
        self._closed = False

    def take(self) -> Optional[AsyncConnection]:
        oldest = monotonic() - _IDLE_SECONDS_MAX
        with suppress(IndexError):
            while self._idle[0].idle_since < oldest:
                self._idle.popleft().socket.close()
            while not (connection := self._idle.pop()).socket.is_idle():
                connection.socket.close()
            return connection
        return None

    def put(self, connection: AsyncConnection) -> None:
        connection.idle_since = monotonic()
        self._idle.append(connection)
        if self._closed:
            self.close()

    def close(self) -> None:
        self._closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().socket.close()


class AsyncHttp:
    """Sends requests to the nodes in `urls`. Never retries and never follows a redirect."""

    def __init__(self, urls: Sequence[str], ssl_context: Optional[ssl.SSLContext], proxy: Optional[str]) -> None:
        self._routes = {url: Route(url, proxy) for url in urls}
        # Loading the CA certificates is slow, so do it only if they are needed.
        if ssl_context is None and any(route.is_tls for route in self._routes.values()):
            ssl_context = ssl.create_default_context()
        self._ssl_context = ssl_context
        self._pools: dict[str, _Pool] = {}

    async def request(
        self, method: str, url: str, target: str, headers: Mapping[str, str], body: bytes, timeout: float, traffic: Traffic
    ) -> Response:
        deadline, route = monotonic() + timeout, self._routes[url]
        request = route.format_request(method, target, headers, body)
        pool = self._pools.get(url)
        # Abandon the connections of a parent process or of another event loop. Closing them here
        # could disturb their owner.
        if pool is None or pool.runtime != AsyncRuntime.current():
            pool = self._pools[url] = _Pool()
        limit = pool.limits.get(traffic)
        if limit and not await limit.acquire(deadline):
            raise Unreachable(f"{url}: timed out waiting for one of {_CONNECTIONS_MAX} connections", advice="make fewer concurrent calls")
        connection = None
        try:
            connection = pool.take()
            if connection is None:
                connection = AsyncConnection(url)
                await connection.open(route, self._ssl_context, deadline)
            status, response_headers, _ = await connection.send(request, deadline)
            response = Response(status, response_headers, await connection.read_all(deadline))
            if connection.is_reusable:
                reusable, connection = connection, None
                pool.put(reusable)
            return response
        finally:
            if connection:
                connection.socket.close()
            if limit:
                limit.release()

    async def stream(self, url: str, target: str, headers: Mapping[str, str], timeout: float) -> tuple[Response, AsyncConnection]:
        """Sends a GET request on a new connection. The caller reads the body and closes it."""
        deadline, route, connection = monotonic() + timeout, self._routes[url], AsyncConnection(url)
        request = route.format_request("GET", target, headers, b"")
        try:
            await connection.open(route, self._ssl_context, deadline)
            return await connection.send(request, deadline), connection
        except BaseException:
            connection.socket.close()
            raise

    def close(self) -> None:
        """Closes idle connections now, and the others when their requests end."""
        pools, self._pools = self._pools, {}
        for pool in pools.values():
            if pool.runtime == AsyncRuntime.current():
                pool.close()
