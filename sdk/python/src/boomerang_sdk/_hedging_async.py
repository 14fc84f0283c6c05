"""Hedged requests: what happens to a call once its first request is overdue.

Until then, the request runs in the caller's thread or task. A race moves it to the background, so
that the caller can start further requests and wait for whichever ends first.

A hedge costs a token from the budget in `Nodes`, except for a call's first one that leaves a silent
node. A node is silent if a hedge has overtaken it, and it has answered nothing else meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING

from ._concurrency import AsyncExecutor, AsyncMonitor
from ._protocol import Response
from ._requests import error_from_response
from ._retries import RETRYABLE, Attempts, hedge_cost, log
from .errors import BoomerangError

if TYPE_CHECKING:
    from ._http_async import AsyncExchange

_IN_FLIGHT_MAX = 3
# How often an overdue call checks whether it may hedge.
_RECHECK_SECONDS = 0.1


def _retryable_error(outcome: Response | Exception) -> BoomerangError | None:
    try:
        if isinstance(outcome, Response) and outcome.status >= 400:
            outcome = error_from_response(outcome)
    except BoomerangError as error:
        outcome = error
    return outcome if isinstance(outcome, RETRYABLE) else None


class AsyncRaces:
    """What the races of a client share. They have one lock, so that each can wake the others."""

    def __init__(self) -> None:
        self.executor = AsyncExecutor()
        self.state = AsyncMonitor()
        self.waiting: set[AsyncMonitor] = set()


class AsyncRace:
    """The concurrent requests of one call.

    If the call must not be hedged, they race only to connect, and only the winner is sent.
    """

    def __init__(
        self,
        races: AsyncRaces,
        attempts: Attempts,
        first: AsyncExchange,
        create: Callable[[str], AsyncExchange],
    ) -> None:
        self._races = races
        self._attempts = attempts
        self._nodes = attempts.nodes
        self._first = first
        self._create = create
        self._state = AsyncMonitor(races.state)
        # Oldest first. A request stays here until the caller has taken its outcome.
        self._in_flight: list[AsyncExchange] = []
        self._outcomes: dict[AsyncExchange, Response | Exception] = {}
        self._last_url = first.url
        # When to replace a request that has failed. That is a retry, so it needs no token.
        self._retry_at: float | None = None
        self._tokens_spent = 0
        self._has_left_silent_node = False

    async def run(self) -> Response:
        """Returns the first final response, or else the outcome of the last request to fail."""
        with self._state.lock:
            self._races.waiting.add(self._state)
            try:
                self._start(self._first)
                while True:
                    ended = self._ended()
                    if ended is None:
                        await self._hedge_or_wait()
                    elif response := self._take_outcome(ended):
                        return response
            finally:
                self._races.waiting.remove(self._state)
                for exchange in list(self._in_flight):
                    self._cancel(exchange)

    def _ended(self) -> AsyncExchange | None:
        return next((exchange for exchange in self._in_flight if exchange in self._outcomes), None)

    def _take_outcome(self, exchange: AsyncExchange) -> Response | None:
        """Returns `None` after a retryable failure while other requests are in flight."""
        outcome = self._outcomes.pop(exchange)
        error = _retryable_error(outcome)
        if isinstance(outcome, Response):
            if error is None:
                self._declare_winner(exchange)
            has_hedged = self._tokens_spent or self._has_left_silent_node
            self._nodes.record_response(
                exchange.url, outcome.headers, earns_tokens=error is None and not has_hedged
            )
        self._in_flight.remove(exchange)
        self._attempts.url = exchange.url
        if error and self._in_flight:
            log.debug("%s; waiting for another copy of the request", error.detail)
            self._retry_at = monotonic() + self._attempts.record_failure(error, overlaps=True)
            return None
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def _hedge_or_wait(self) -> None:
        """Starts the next request if it is due and paid for. Otherwise waits for a change."""
        attempts = self._attempts
        newest = self._in_flight[-1]
        due = self._retry_at or newest.overdue_at
        now = monotonic()
        if now >= attempts.deadline or (newest.is_sent and not attempts.idempotent):
            await self._state.until(self._ended)
        elif now < due and (self._retry_at or not self._may_leave_silent_node()):
            await self._state.until(
                lambda: self._ended() or (not self._retry_at and self._may_leave_silent_node()), due
            )
        elif not self._retry_at and not self._pay_for_hedge():
            await self._state.until(
                lambda: self._ended() or self._may_leave_silent_node(), now + _RECHECK_SECONDS
            )
        else:
            if len(self._in_flight) == _IN_FLIGHT_MAX:
                # The oldest request stays, or a call that is merely slow could never finish.
                self._cancel(self._in_flight[1])
            self._retry_at = None
            self._last_url = self._nodes.after(
                self._last_url, busy=[exchange.url for exchange in self._in_flight]
            )
            exchange = self._create(self._last_url)
            # If connecting is what takes long, any connection will do.
            exchange.needs_new_connection &= newest.is_sent
            # A proxy that works picks a node for each request, and may be slow to accept another.
            due_at = newest.started_at + newest.wait
            if self._in_flight == [newest] and self._nodes.is_working_proxy(due_at):
                exchange.needs_new_connection = False
            log.debug("%s: no response yet; also trying %s", newest.url, exchange.url)
            self._start(exchange)

    def _may_leave_silent_node(self) -> bool:
        """Whether the node has turned out to be silent while this call was waiting for it."""
        newest = self._in_flight[-1]
        return (
            not self._has_left_silent_node
            and self._nodes.silent_at[newest.url] >= newest.started_at
        )

    def _pay_for_hedge(self) -> bool:
        if self._may_leave_silent_node():
            self._has_left_silent_node = True
            return True
        # The call may only be waiting for a slow link, which further copies would have to share.
        cost = hedge_cost(len(self._first.request))
        if any(exchange.is_responding for exchange in self._in_flight):
            return False
        if (cost > 1 and self._attempts.has_paid_for_hedge) or not self._nodes.take_tokens(cost):
            return False
        self._attempts.has_paid_for_hedge = True
        self._tokens_spent += cost
        return True

    def _declare_winner(self, winner: AsyncExchange) -> None:
        """Cancels the other requests, and makes later calls avoid the overtaken nodes."""
        overtaken = self._in_flight[: self._in_flight.index(winner)]
        if winner is not self._first:
            self._nodes.url = winner.url
        # A fast hedge is refunded: in an overload, it would be as slow as the request before it.
        if overtaken and monotonic() < winner.overdue_at:
            self._nodes.refund(self._tokens_spent)
        due_at = self._first.started_at + (self._first.wait if self._first.is_sent else 0)
        for exchange in overtaken:
            is_marked_silent = self._nodes.silent_at[exchange.url] >= exchange.started_at
            if not is_marked_silent and self._nodes.record_overtaken(
                exchange.url, due_at, was_sent=exchange.is_sent
            ):
                for state in self._races.waiting:
                    state.wake()
        for exchange in list(self._in_flight):
            if exchange is not winner:
                self._cancel(exchange)
        self._retry_at = None

    def _cancel(self, exchange: AsyncExchange) -> None:
        self._in_flight.remove(exchange)
        self._attempts.outcome_unknown |= exchange.is_sent
        exchange.cancel()

    def _start(self, exchange: AsyncExchange) -> None:
        self._in_flight.append(exchange)
        self._races.executor.start(self._run_exchange, exchange)

    async def _run_exchange(self, exchange: AsyncExchange) -> None:
        outcome: Response | Exception
        try:
            with exchange.interruptible:
                if not exchange.is_sent:
                    if exchange in self._in_flight:
                        await exchange.connect(exchange.deadline)
                    with self._state.lock:
                        if exchange not in self._in_flight:
                            return
                        if not self._attempts.idempotent:
                            self._declare_winner(exchange)
                        exchange.send()
                        # A copy that took over this connection would be cancelled, and close it.
                        for other in self._in_flight:
                            other.needs_new_connection |= other.url == exchange.url
                outcome = await exchange.receive()
        except Exception as error:
            outcome = error
        finally:
            with self._state.lock:
                exchange.close()
        with self._state:
            self._outcomes[exchange] = outcome
