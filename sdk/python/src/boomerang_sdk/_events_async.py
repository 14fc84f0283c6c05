from __future__ import annotations

from collections.abc import AsyncIterator
from time import monotonic
from typing import TYPE_CHECKING

from . import _requests, _stream
from ._concurrency import AsyncFlag
from ._http_async import AsyncConnection
from .errors import BoomerangError
from .models import Event, EventFilter, EventPage

if TYPE_CHECKING:
    from ._client_async import AsyncBoomerang


class AsyncEvents:
    """A live event stream. Iteration ends on `break`, `stop` or an error.

    Iterating again after `break` or an error resumes after the last event.

    after: the ID of the event to resume after.
    include_past: if `after` is None, start with the past events that the node still retains.
    """

    def __init__(
        self, client: AsyncBoomerang, filter: EventFilter, after: str | None, include_past: bool
    ) -> None:
        self._client = client
        self._filter = filter
        self._after = after
        self._include_past = include_past
        self._stopped = AsyncFlag()
        self._connection: AsyncConnection | None = None

    def stop(self) -> None:
        """Ends the iteration, even while it is waiting for an event or a retry. Thread-safe."""
        self._stopped.set()
        connection = self._connection
        if connection:
            connection.socket.interrupt()

    async def __aiter__(self) -> AsyncIterator[Event]:
        attempts = self._client._attempts(idempotent=True)
        while not self._stopped.is_set():
            error: BoomerangError | None = None
            connection = None
            connected = False
            try:
                if self._after is None:
                    page = await self._first_page(attempts.timeout)
                    for event in page.events:
                        if self._stopped.is_set():
                            return
                        self._after = event.id
                        yield event
                    self._after = page.next
                    attempts = self._client._attempts(idempotent=True)
                response, connection = await self._client._open_event_stream(
                    attempts, self._filter, self._after
                )
                if response.status // 100 != 2:
                    raise _requests.error_from_response(
                        response._replace(
                            body=await connection.read_all(monotonic() + attempts.timeout)
                        )
                    )
                connected = True
                self._connection = connection
                parser = _stream.EventParser()
                while not self._stopped.is_set() and (
                    chunk := await connection.read(monotonic() + _stream.IDLE_TIMEOUT)
                ):
                    for event in parser.read(chunk):
                        if self._stopped.is_set():
                            return
                        self._after = event.id
                        yield event
            except BoomerangError as api_error:
                error = api_error
            finally:
                if connection:
                    connection.socket.close()
            if self._stopped.is_set():
                return
            delay = 0.0
            if connected:
                # The connection succeeded, so reset the retry deadline and the backoff.
                attempts = self._client._attempts(idempotent=True)
                delay = _stream.RECONNECT_DELAY
            await self._stopped.wait(max(delay, attempts.retry_delay(error)) if error else delay)

    async def _first_page(self, timeout: float) -> EventPage:
        """Fetches a cursor to resume from, in case the stream closes before its first event."""
        # If the caller wants no past events, filter by the kind `unknown`, which no event has. The
        # page is then empty, and its cursor is the current position.
        query = _requests.filter_to_wire(
            self._filter if self._include_past else {"event": "unknown"}
        )
        return EventPage.of(
            await self._client._request(
                "GET", "/v1/events", query=query, single_attempt_timeout=timeout
            )
        )
