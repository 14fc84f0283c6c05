"""A small HTTP/1.1 client with keep-alive connections.

General-purpose HTTP libraries spend several times more CPU on a request than the node does.

A failure raises `Unreachable` if no byte of the request was sent, and `MaybeDone` otherwise.
"""

from __future__ import annotations

import math
import re
import socket
import ssl
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Literal

from ._concurrency import (
    AsyncExecutor,
    AsyncInterruptible,
    AsyncMonitor,
    AsyncPermits,
    AsyncRuntime,
)
from ._hedging_async import AsyncRace, AsyncRaces
from ._protocol import Response, Route, parse_head, parse_length
from ._retries import LONG_POLL_SECONDS_MIN, Attempts
from ._sockets import AsyncSocket
from .errors import BoomerangError, MaybeDone, Unreachable

Traffic = Literal["calls", "heartbeats", "polls"]
"""Each kind has its own connection limit, so none can delay another. `polls` has no limit."""

_CONNECTIONS_MAX = 100
# The limit of dials that no request waits for.
_SPARE_DIALS_MAX = 16
# While dials take this long, only `_SLOW_DIALS_MAX` run at once.
_SLOW_DIAL_SECONDS = 0.5
_SLOW_DIALS_MAX = 4
# Another starts this often, because a load balancer may have sent them all to a silent node.
_SLOW_DIAL_INTERVAL = 1.0
_DIAL_RECHECK_INTERVAL = 0.1
# How long a dial may take, even if its request has less time.
_DIAL_SECONDS_MIN = 10.0
# Well below the 10 s after which a node closes an idle connection, so that a request does not race
# with the close.
_IDLE_SECONDS_MAX = 5.0
_HEAD_BYTES_MAX = 64 << 10
_BODY_BYTES_MAX = 256 << 20


def _unreachable(url: str, cause: object) -> Unreachable:
    return Unreachable(
        f"{url}: {cause}", advice="check that the node is running and that its address is correct"
    )


def _maybe_done(url: str, cause: object) -> MaybeDone:
    return MaybeDone(
        f"{url}: {cause}", advice="check whether the request took effect before retrying"
    )


class AsyncConnection:
    """After a timeout, each method that reads can be called again, and loses nothing."""

    def __init__(self, url: str) -> None:
        self.socket = AsyncSocket()
        self.idle_since = 0.0
        self._url = url
        self._buffer = b""
        self._keep_alive = self._chunked = self._in_trailers = False
        self._body = bytearray()
        # Unread bytes of the body or its current chunk. Infinite if the length is unknown.
        self._unread: float = 0

    @property
    def is_reusable(self) -> bool:
        return self._keep_alive and not self._buffer

    async def open(self, route: Route, context: ssl.SSLContext | None, deadline: float) -> None:
        try:
            await self.socket.connect(*route.address, deadline)
            if route.tunnel_request:
                self.socket.send(route.tunnel_request)
                status = parse_head(await self._read_until(b"\r\n\r\n", deadline)).status
                if status // 100 != 2 or self._buffer:
                    raise ConnectionError(f"the proxy did not open a tunnel: HTTP status {status}")
            if route.is_tls:
                assert context
                await self.socket.start_tls(context, route.host, deadline)
        except OSError as error:
            raise _unreachable(self._url, str(error) or type(error).__name__) from error

    async def read_head(self, deadline: float) -> Response:
        """Returns the response without its body."""
        try:
            response = parse_head(await self._read_until(b"\r\n\r\n", deadline))
            while response.status < 200:
                response = parse_head(await self._read_until(b"\r\n\r\n", deadline))
            headers, has_body = response.headers, response.status not in (204, 304)
            self._chunked = has_body and "transfer-encoding" in headers
            if self._chunked or not has_body:
                self._unread = 0
            else:
                self._unread = (
                    parse_length(headers["content-length"], 10)
                    if "content-length" in headers
                    else math.inf
                )
        except OSError as error:
            raise _maybe_done(self._url, error) from error
        self._keep_alive = (
            self._unread < math.inf and "close" not in headers.get("connection", "").lower()
        )
        return response

    async def read(self, deadline: float) -> bytes:
        """Returns the next part of the body, or no bytes at its end."""
        try:
            if self._chunked and not self._unread and not self._in_trailers:
                # The first line is empty if it is the end of the previous chunk.
                line = await self._read_until(b"\r\n", deadline) or await self._read_until(
                    b"\r\n", deadline
                )
                self._unread = parse_length(line.partition(b";")[0].decode("latin-1").strip(), 16)
                self._in_trailers = not self._unread
            # After the last chunk, skip any trailers.
            while self._in_trailers:
                self._chunked = self._in_trailers = bool(await self._read_until(b"\r\n", deadline))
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

    async def read_all(self, deadline: float | Callable[[], float]) -> bytes:
        """deadline: if it is a function, it is called before each part and after the last."""
        while part := await self.read(deadline() if callable(deadline) else deadline):
            self._body += part
            if len(self._body) > _BODY_BYTES_MAX:
                raise _maybe_done(
                    self._url, f"the response is larger than {_BODY_BYTES_MAX >> 20} MiB"
                )
        body = bytes(self._body)
        self._body.clear()
        return body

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


class _Dial:
    """A connection that is being opened in the background. `_Pool.changed` guards the fields."""

    def __init__(self) -> None:
        self.connection: AsyncConnection | None = None
        self.error: Exception | None = None
        self.is_wanted = True
        self.started_at = monotonic()
        self.interruptible = AsyncInterruptible()


class _Pool:
    """The connections to one node.

    A busy proxy can take seconds to accept a connection, while it serves those that it has. So once
    connecting is slow, a request takes whichever is ready first: its new connection, or one that
    becomes idle. The other one stays in the pool. Few dials start meanwhile, or the proxy would
    never catch up with those of the retries. A lost lease costs more than a late call, so waiting
    heartbeats get at least every second idle connection.
    """

    def __init__(self, route: Route, ssl_context: ssl.SSLContext | None) -> None:
        self.route = route
        self.ssl_context = ssl_context
        # Hedges have their own limits, because the requests that they follow may hold every permit.
        self.limits = {
            (kind, is_hedge): AsyncPermits(_CONNECTIONS_MAX)
            for kind in ("calls", "heartbeats")
            for is_hedge in (False, True)
        }
        # Oldest first. Only atomic operations are used, so it needs no lock.
        self._idle: deque[AsyncConnection] = deque()
        self._closed = False
        self.dials: list[_Dial] = []
        # The dials that have started, oldest first. It omits those that a later one has overtaken,
        # because they are not waiting in the server's queue.
        self._queued: list[_Dial] = []
        # Whether the dial that ended last was slow. Otherwise, all waiting requests would dial as
        # soon as the server has accepted a few.
        self.was_slow = False
        self.waiting_heartbeats: set[AsyncExchange] = set()
        self.was_taken_by_heartbeat = False
        self.changed = AsyncMonitor()
        self._executor = AsyncExecutor()

    def dial(self, url: str, deadline: float) -> _Dial | None:
        """Returns `None` if no further dial may start yet."""
        with self.changed.lock:
            if self._is_limited():
                return None
            dial = _Dial()
            deadline = max(deadline, dial.started_at + _DIAL_SECONDS_MIN)
            self._executor.start(self._run_dial, dial, url, deadline)
            self.dials.append(dial)
            self._queued.append(dial)
            return dial

    def _is_limited(self) -> bool:
        now, queued = monotonic(), self._queued
        if len(queued) < _SLOW_DIALS_MAX or now > queued[-1].started_at + _SLOW_DIAL_INTERVAL:
            return False
        is_slow = self.was_slow or now > queued[0].started_at + _SLOW_DIAL_SECONDS
        return is_slow or sum(not dial.is_wanted for dial in queued) >= _SPARE_DIALS_MAX

    async def _run_dial(self, dial: _Dial, url: str, deadline: float) -> None:
        connection = AsyncConnection(url)
        is_open = False
        try:
            with dial.interruptible:
                await connection.open(self.route, self.ssl_context, deadline)
            is_open = True
        except Exception as error:
            dial.error = error
        finally:
            with self.changed:
                self.dials.remove(dial)
                if dial in self._queued:
                    self.was_slow = monotonic() > dial.started_at + _SLOW_DIAL_SECONDS
                    index = self._queued.index(dial)
                    del self._queued[0 if is_open else index : index + 1]
                if not is_open:
                    connection.socket.close()
                elif dial.is_wanted:
                    dial.connection = connection
                else:
                    self.put(connection)

    def abandon(self, dial: _Dial) -> None:
        with self.changed.lock:
            dial.is_wanted = False
            if dial.connection:
                self.put(dial.connection)
            elif self._closed:
                dial.interruptible.interrupt()

    def take(self, reconnect_at: float) -> AsyncConnection | None:
        oldest = max(monotonic() - _IDLE_SECONDS_MAX, reconnect_at)
        with suppress(IndexError):
            while self._idle[0].idle_since <= oldest:
                self._idle.popleft().socket.close()
            while not (connection := self._idle.pop()).socket.is_idle():
                connection.socket.close()
            return connection
        return None

    def put(self, connection: AsyncConnection) -> None:
        connection.idle_since = monotonic()
        self._idle.append(connection)
        if self.dials or self.waiting_heartbeats:
            self.changed.wake()
        if self._closed:
            self.close()

    def close(self) -> None:
        self._closed = True
        for dial in list(self.dials):
            if not dial.is_wanted:
                dial.interruptible.interrupt()
        with suppress(IndexError):
            while True:
                self._idle.pop().socket.close()


class AsyncExchange:
    """One request and its response. It can be paused, and resumed in another thread or task."""

    def __init__(
        self,
        url: str,
        pool: _Pool,
        request: bytes,
        traffic: Traffic,
        attempts: Attempts,
        is_hedge: bool,
    ) -> None:
        self.url = url
        self.started_at = monotonic()
        self.deadline = self.started_at + attempts.timeout
        self.overdue_at = self.started_at + attempts.hedge_delay
        # How long the node may hold the request. A hedge asks it to respond at once.
        self.wait = (
            0.0 if is_hedge or (attempts.claim and attempts.claim.is_repeat) else attempts.wait
        )
        self.is_sent = False
        self.interruptible = AsyncInterruptible()
        self._pool = pool
        self.request = request
        self._attempts = attempts
        self._limit = pool.limits.get((traffic, is_hedge))
        self._is_heartbeat = traffic == "heartbeats"
        self.needs_new_connection = is_hedge and len(attempts.nodes) == 1
        self._has_permit = False
        self._connection: AsyncConnection | None = None
        self._dial: _Dial | None = None
        self._head: Response | None = None
        self._responded_at = 0.0
        self._is_reusable = False
        self._is_cancelled = False

    @property
    def is_responding(self) -> bool:
        return self._head is not None

    async def run_until_overdue(self) -> Response | None:
        """Returns `None` if the request is overdue, and an `AsyncRace` must continue it."""
        pause_at = self.overdue_at
        try:
            await self.connect(min(pause_at, self.deadline), is_overdue=False)
            self.send()
            # A longer poll pauses before it is overdue, because only a race notices that another
            # call has found its node silent.
            pause_at = (
                pause_at + min(self.wait, LONG_POLL_SECONDS_MIN)
                if self._attempts.idempotent
                else math.inf
            )
            return await self.receive(pause_at)
        except (Unreachable, MaybeDone) as error:
            if pause_at < self.deadline and isinstance(
                error.__cause__, (TimeoutError, socket.timeout)
            ):
                return None
            raise

    async def connect(self, deadline: float, *, is_overdue: bool = True) -> None:
        """Can be called again after a timeout."""
        if self._limit and not self._has_permit:
            if not await self._limit.acquire(deadline):
                detail = f"{self.url}: timed out waiting for one of {_CONNECTIONS_MAX} connections"
                raise Unreachable(detail, advice="make fewer concurrent calls") from TimeoutError()
            self._has_permit = True
        if self._connection:
            self._connection.socket.close()
            self._connection = None
        if self._is_cancelled or self._take_connection():
            return
        if is_overdue or self._pool.dials or self._pool.was_slow:
            await self._await_connection(deadline)
        else:
            self._connection = AsyncConnection(self.url)
            slow_at = monotonic() + _SLOW_DIAL_SECONDS
            try:
                await self._connection.open(self._pool.route, self._pool.ssl_context, deadline)
            finally:
                self._pool.was_slow = monotonic() > slow_at

    def _take_connection(self) -> bool:
        if self._dial and self._dial.connection:
            self._connection = self._dial.connection
            self._dial = None
        elif not self.needs_new_connection and not self._yields_to_heartbeat():
            self._connection = self._pool.take(self._attempts.nodes.reconnect_at[self.url])
            if self._connection:
                self._pool.was_taken_by_heartbeat = self._is_heartbeat
        return self._connection is not None

    def _yields_to_heartbeat(self) -> bool:
        waiting = self._pool.waiting_heartbeats
        if self._is_heartbeat or not waiting or self._pool.was_taken_by_heartbeat:
            return False
        with self._pool.changed.lock:
            return any(not heartbeat.needs_new_connection for heartbeat in waiting)

    async def _await_connection(self, deadline: float) -> None:
        def is_over() -> object:
            return self._is_cancelled or self._take_connection() or (dial and dial.error)

        pool = self._pool
        try:
            if self._is_heartbeat:
                with pool.changed.lock:
                    pool.waiting_heartbeats.add(self)
            while True:
                dial = self._dial = self._dial or pool.dial(self.url, self.deadline)
                until = deadline if dial else min(deadline, monotonic() + _DIAL_RECHECK_INTERVAL)
                if await pool.changed.until(is_over, until) or until == deadline:
                    break
        finally:
            if self._is_heartbeat:
                with pool.changed:
                    pool.waiting_heartbeats.discard(self)
        if self._connection is None and not self._is_cancelled:
            if dial and dial.error:
                raise dial.error
            raise _unreachable(self.url, "connecting timed out") from TimeoutError()

    def send(self) -> None:
        assert self._connection
        self.is_sent = True
        self._abandon_dial()
        self.overdue_at += self.wait
        self._connection.socket.send(self.request)

    async def receive(self, pause_at: float = math.inf) -> Response:
        assert self._connection
        self._head = self._head or await self._connection.read_head(min(pause_at, self.deadline))
        body = await self._connection.read_all(lambda: min(pause_at, self._renew_deadline()))
        self._is_reusable = self._connection.is_reusable
        return Response(self._head.status, self._head.headers, body)

    def _renew_deadline(self) -> float:
        """Restarts the timeout of a claim whose response is arriving.

        On a slow link, a repeat would only download the same jobs again, until their leases expire.
        """
        claim = self._attempts.claim
        if claim and claim.receiver in (None, self):
            now = monotonic()
            self._responded_at = self._responded_at or now
            claim.receiver = self
            claim.transfer_seconds = now - self._responded_at
            self.deadline = now + self._attempts.attempt_timeout
            if claim.is_abandoned():
                raise BoomerangError(
                    "a claim was still arriving at shutdown; its leases will expire"
                )
        return self.deadline

    def cancel(self) -> None:
        """Ends the request from another thread or task. Must not run concurrently with `close`."""
        self._is_cancelled = True
        self.interruptible.interrupt()
        if self.is_sent and self._connection:
            self._connection.socket.interrupt()
        if self._dial:
            self._pool.changed.wake()
        self._release_permit()

    def close(self) -> None:
        claim = self._attempts.claim
        if claim and claim.receiver is self:
            claim.receiver = None
        if self._connection and self._is_reusable and not self._is_cancelled:
            self._pool.put(self._connection)
        elif self._connection:
            self._connection.socket.close()
        self._connection = None
        self._abandon_dial()
        self._release_permit()

    def _abandon_dial(self) -> None:
        if self._dial:
            self._pool.abandon(self._dial)
            self._dial = None

    def _release_permit(self) -> None:
        if self._limit and self._has_permit:
            self._has_permit = False
            self._limit.release()


class _RuntimeState:
    """The part of a client that is valid in only one process and event loop."""

    def __init__(self, routes: Mapping[str, Route], ssl_context: ssl.SSLContext | None) -> None:
        self.runtime = AsyncRuntime.current()
        self.pools = {url: _Pool(route, ssl_context) for url, route in routes.items()}
        self.races = AsyncRaces()


class AsyncHttp:
    """Sends requests to the nodes in `urls`, and hedges them. Never follows a redirect."""

    def __init__(
        self, urls: Sequence[str], ssl_context: ssl.SSLContext | None, proxy: str | None
    ) -> None:
        self._routes = {url: Route(url, proxy) for url in urls}
        # Loading the CA certificates is slow, so do it only if they are needed.
        if ssl_context is None and any(route.is_tls for route in self._routes.values()):
            ssl_context = ssl.create_default_context()
        self._ssl_context = ssl_context
        self._state: _RuntimeState | None = None

    async def request(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        traffic: Traffic,
        attempts: Attempts,
    ) -> Response:
        """If another node than `url` responds, sets `attempts.url` to it."""
        state = self._state
        # Abandon the connections of a parent process or of another event loop. Closing them here
        # could disturb their owner.
        if state is None or state.runtime != AsyncRuntime.current():
            created = _RuntimeState(self._routes, self._ssl_context)
            # Another thread may have been faster.
            if self._state is state:
                self._state = created
            state = self._state or created
        pools = state.pools

        def create(url: str, is_hedge: bool = True) -> AsyncExchange:
            sent_target = target
            sent_headers = headers
            if is_hedge:
                sent_target = re.sub(r"(?<=[?&]wait=)\w+", "0ms", target)
                # A redirect could lead a hedge back to the node that is not responding.
                sent_headers = {name: value for name, value in headers.items() if name != "Prefer"}
                if attempts.claim:
                    attempts.claim.is_repeat = True
                    sent_headers["Boomerang-Repeat"] = "true"
            request = self._routes[url].format_request(method, sent_target, sent_headers, body)
            return AsyncExchange(url, pools[url], request, traffic, attempts, is_hedge)

        exchange = create(url, is_hedge=False)
        try:
            response = await exchange.run_until_overdue()
        except BaseException:
            exchange.close()
            raise
        if response is None:
            return await AsyncRace(state.races, attempts, exchange, create).run()
        exchange.close()
        attempts.nodes.record_response(url, response.headers, earns_tokens=response.status < 400)
        return response

    async def stream(
        self, url: str, target: str, headers: Mapping[str, str], timeout: float
    ) -> tuple[Response, AsyncConnection]:
        """Sends a GET request on a new connection. The caller reads the body and closes it."""
        deadline = monotonic() + timeout
        route = self._routes[url]
        connection = AsyncConnection(url)
        request = route.format_request("GET", target, headers, b"")
        try:
            await connection.open(route, self._ssl_context, deadline)
            connection.socket.send(request)
            return await connection.read_head(deadline), connection
        except BaseException:
            connection.socket.close()
            raise

    def close(self) -> None:
        """Closes idle connections now, and the others when their requests end."""
        state, self._state = self._state, None
        if state and state.runtime == AsyncRuntime.current():
            for pool in state.pools.values():
                pool.close()
