"""Blocking and asyncio versions of a TCP or TLS connection, with the same interface.

Every failure, including a passed `deadline` (a `time.monotonic` value), raises `OSError`. After
a timeout, `receive` can be called again.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import threading
from collections import deque
from collections.abc import Awaitable
from contextlib import suppress
from time import monotonic
from typing import Any

from ._concurrency import resolve, wait_until

_READ_BYTES = 64 << 10
# Reading pauses when this many chunks are unread, so a slow consumer of events uses little memory.
_UNREAD_CHUNKS_MAX = 16
_NO_DATA = memoryview(b"")


def _timeout(deadline: float) -> float:
    seconds = deadline - monotonic()
    if seconds <= 0:
        raise TimeoutError("timed out")
    return min(seconds, threading.TIMEOUT_MAX)


def _is_readable(descriptor: int) -> bool:
    # `select` fails for descriptors above 1,023, and Windows has no `poll`.
    if not hasattr(select, "poll"):
        return bool(select.select([descriptor], [], [], 0)[0])
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(0))


def _clear_tls_errors() -> None:
    """Empties this thread's OpenSSL error queue.

    Python leaves a failed system call there, and then raises it for the thread's next read on any
    TLS connection (CPython issue 148594). It clears the queue when it rejects a list of ciphers.
    """
    with suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")


class Socket:
    def __init__(self) -> None:
        self._socket: Any = None
        self._unsent = _NO_DATA
        self._is_tls = False

    def connect(self, host: str, port: int, deadline: float) -> None:
        self._socket = socket.create_connection((host, port), _timeout(deadline))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def start_tls(self, context: ssl.SSLContext, host: str, deadline: float) -> None:
        self._is_tls = True
        self._socket.settimeout(_timeout(deadline))
        self._socket = context.wrap_socket(self._socket, server_hostname=host)

    def send(self, data: bytes) -> None:
        """Does not block: the data is written while `receive` waits."""
        self._unsent = memoryview(data)

    def receive(self, deadline: float) -> bytes:
        """Returns at least one byte, or none if the peer has closed the connection."""
        # A server may reject a large request and close the connection before it has read the body.
        # Its response is more useful than the write error. If there is none, the read fails.
        with suppress(ConnectionError, ssl.SSLEOFError):
            while self._unsent:
                self._socket.settimeout(_timeout(deadline))
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
        self._unsent = _NO_DATA
        self._socket.settimeout(_timeout(deadline))
        data: bytes = self._socket.recv(_READ_BYTES)
        return data

    def is_idle(self) -> bool:
        """False if the peer has closed the connection or sent unexpected data."""
        if not _is_readable(self._socket.fileno()):
            return True
        # A new TLS connection receives session tickets, which a read consumes.
        try:
            self._socket.setblocking(False)
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, ssl.SSLWantReadError)
        return False

    def interrupt(self) -> None:
        """Ends a `receive` that is in progress. Thread-safe."""
        with suppress(OSError):
            # `SSLSocket.shutdown` would discard the TLS state that the reader is using.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        if self._socket:
            self._socket.close()
        if self._is_tls:
            _clear_tls_errors()


class AsyncSocket(asyncio.BufferedProtocol):
    """Reads into its own buffer. For a plain `Protocol`, asyncio allocates 256 KiB per read."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport: Any = None
        self._descriptor = -1
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._chunks: deque[bytes] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._paused = self._closed = False
        self._error: Exception | None = None

    def get_buffer(self, _: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self._chunks.append(bytes(self._buffer[:count]))
        if self._waiter:
            resolve(self._waiter)
        elif len(self._chunks) >= _UNREAD_CHUNKS_MAX and not self._paused:
            self._paused = True
            self._transport.pause_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._closed, self._error = True, error
        if self._waiter:
            resolve(self._waiter)

    async def connect(self, host: str, port: int, deadline: float) -> None:
        self._transport, _ = await self._within(
            deadline, self._loop.create_connection(lambda: self, host, port)
        )
        self._descriptor = self._transport.get_extra_info("socket").fileno()

    async def start_tls(self, context: ssl.SSLContext, host: str, deadline: float) -> None:
        transport = await self._within(
            deadline, self._loop.start_tls(self._transport, self, context, server_hostname=host)
        )
        if transport is None:
            raise ConnectionError("connection closed during the TLS handshake")
        self._transport = transport

    def send(self, data: bytes) -> None:
        if not self._closed:
            self._transport.write(data)

    async def receive(self, deadline: float) -> bytes:
        # Without the deadline check, a peer that never stops sending would prevent the timeout.
        if not self._chunks and not self._closed and monotonic() < deadline:
            if self._paused:
                self._paused = False
                self._transport.resume_reading()
            self._waiter = self._loop.create_future()
            try:
                await wait_until(self._waiter, deadline)
            finally:
                self._waiter = None
        if self._chunks:
            return self._chunks.popleft()
        if not self._closed:
            raise TimeoutError("timed out")
        if self._error:
            raise ConnectionError(str(self._error))
        return b""

    def is_idle(self) -> bool:
        # Also ask the kernel, because the event loop may not have run since the peer closed.
        return not (
            self._closed
            or self._chunks
            or self._transport.is_closing()
            or _is_readable(self._descriptor)
        )

    def interrupt(self) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self.close)

    def close(self) -> None:
        if self._transport and not self._closed:
            self._closed = True
            with suppress(RuntimeError):  # The event loop is closed.
                self._transport.abort()

    @staticmethod
    async def _within(deadline: float, operation: Awaitable[Any]) -> Any:
        try:
            return await asyncio.wait_for(operation, deadline - monotonic())
        except TimeoutError:
            raise TimeoutError("timed out") from None
