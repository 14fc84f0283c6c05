"""Node selection, retries and the hedge budget, without I/O. Shared by both clients."""

from __future__ import annotations

import logging
import math
import random
import re
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta

from ._leaders import LeaderTable, LeaderTables
from .errors import NOT_EXECUTED, BoomerangError, MaybeDone, NotLeader, Unreachable

_BACKOFF_BASE = 0.1
_BACKOFF_MAX = 5.0
# The failures of overlapping requests raise the backoff's exponent only this far. One faulty node
# fails them all at once, and the call would otherwise sleep long after the failover.
_OVERLAPPING_FAILURES_MAX = 2
_REDIRECTS_MAX = 3
# Retries without backoff if there is only one address, which may be that of a load balancer.
_RECONNECTS_MAX = 2
# How long calls avoid a silent node, which is one that has stopped responding.
_SILENT_SECONDS = 10.0
# How long batches avoid a leader that has failed. It may be reachable only for other nodes.
_FAILED_SECONDS = 60.0
# The hedge budget also gains one token per second.
_TOKENS_MAX = 20.0
_BYTES_PER_TOKEN = 32 << 10
_TOKENS_PER_CALL = 0.1
_STATE_CHANGES = re.compile(
    r"/v1/(runs/complete|[^/]+/[^/]+/(pause|resume|cancel|retry|trigger|backfill|drain|leave"
    r"|signals/[^/]+|steps/[^/]+/(approve|reject)))$"
)

LONG_POLL_SECONDS_MIN = 1.0
"""A silent node is noticed only when a long poll is overdue, so long polls are short."""

RETRYABLE = (MaybeDone, *NOT_EXECUTED)

log = logging.getLogger("boomerang_sdk")


def backoff(failures: int, minimum: timedelta | None = None) -> float:
    """Returns the jittered delay in seconds after `failures` consecutive failures."""
    delay = min(_BACKOFF_MAX, _BACKOFF_BASE * 2.0 ** min(failures, 16)) * random.uniform(0.5, 1.0)
    return max(delay, minimum.total_seconds()) if minimum else delay


def changes_state(method: str, path: str) -> bool:
    """Whether a request needs a request ID, with which the cluster executes it at most once."""
    return bool(_STATE_CHANGES.match(path)) if method == "POST" else method != "GET"


class Claim:
    """What all copies of a request that claims jobs share."""

    def __init__(self) -> None:
        self.id = secrets.token_hex(16)
        self.is_repeat = False
        """Set once a copy may have claimed jobs. Later copies only ask for those."""
        self.receiver: object = None
        """The copy whose timeout restarts. Only one does, because all copies share the link."""
        self.transfer_seconds = 0.0
        """From the first byte of that copy's response to its latest."""
        self.is_abandoned: Callable[[], bool] = lambda: False
        """Called for each part of that response. If true, the call fails at once."""


def hedge_cost(request_bytes: int) -> int:
    return min(int(_TOKENS_MAX), 1 + request_bytes // _BYTES_PER_TOKEN)


class Nodes:
    """A client's node addresses and hedge budget. Calls start at `url`, which changes on failure.

    It has no lock, which a fork could leave locked. A race between threads can at worst pick
    another node or miscount a token.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        if not urls:
            raise ValueError("url is empty: pass at least one node address")
        for url in urls:
            if not url.startswith(("http://", "https://")):
                raise ValueError(
                    f"invalid node address {url!r}: must start with http:// or https://"
                )
        self.urls = [url.rstrip("/") for url in urls]
        self.url = self.urls[0]
        self.silent_at = dict.fromkeys(self.urls, -math.inf)
        """When each address was last found to be silent."""
        self.reconnect_at = dict.fromkeys(self.urls, -math.inf)
        """Connections that became idle before this time are not reused."""
        self.is_proxy = False
        """Whether responses come through an HTTP proxy, which picks a node for each request."""
        self._responded_at = dict.fromkeys(self.urls, -math.inf)
        self._failed_at = dict.fromkeys(self.urls, -math.inf)
        self.leaders = LeaderTables()
        self._tokens = _TOKENS_MAX
        self._refilled_at = time.monotonic()

    def __len__(self) -> int:
        return len(self.urls)

    def find(self, location: str) -> str | None:
        """Returns the configured address that a redirect's `Location` points to, unless silent."""
        return next(
            (
                url
                for url in self.urls
                if location.startswith(f"{url}/v1/") and not self.is_silent(url)
            ),
            None,
        )

    def is_healthy(self, url: str) -> bool:
        """Whether the address is configured, and has not failed recently."""
        since = time.monotonic() - _FAILED_SECONDS
        return url in self.urls and max(self._failed_at[url], self.silent_at[url]) < since

    def after(self, url: str, busy: Sequence[str] = ()) -> str:
        """Returns the next address, if possible one that is neither silent nor in `busy`."""
        start = self.urls.index(url) + 1
        return min(
            self.urls[start:] + self.urls[:start],
            key=lambda other: (self.is_silent(other), other in busy),
        )

    def rotate_from(self, url: str, *, is_down: bool) -> None:
        """Moves on from `url` to the next node, unless another call has already done so.

        is_down: the node is not just busy, so even a silent one is a better choice.
        """
        if is_down:
            self._failed_at[url] = time.monotonic()
        if url == self.url:
            self.url = self.after(url)
            if is_down and self.url == url:
                self.url = self.urls[(self.urls.index(url) + 1) % len(self)]

    def is_confirmed(self, error: BoomerangError, rejected_by: list[str]) -> bool:
        """Whether a rejection came from two addresses, or on several connections to the only one.

        If not, the next call goes elsewhere.

        rejected_by: the addresses of the earlier rejections. This method adds to it.
        """
        url = error._url
        if len(self) == 1:
            is_repeated = len(rejected_by) >= _RECONNECTS_MAX
        else:
            is_repeated = any(other != url for other in rejected_by)
        if url not in self.urls or is_repeated:
            return True
        if len(self) == 1 or not rejected_by:
            rejected_by.append(url)
        self.reconnect_at[url] = time.monotonic()
        self.rotate_from(url, is_down=True)
        return False

    def record_response(self, url: str, headers: Mapping[str, str], earns_tokens: bool) -> None:
        # A node sends neither header.
        self.is_proxy = "server" in headers or "via" in headers
        self._responded_at[url] = time.monotonic()
        if earns_tokens:
            self._tokens += _TOKENS_PER_CALL

    def is_working_proxy(self, since: float) -> bool:
        """Whether the current address is an HTTP proxy that has responded since then."""
        return self.is_proxy and self._responded_at[self.url] > since

    def record_overtaken(self, url: str, since: float, *, was_sent: bool) -> bool:
        """Notes that a hedge has won against `url`. Returns true if that node is newly silent.

        since: when its response was due.
        was_sent: false if the request had no connection, which says nothing about the open ones.
        """
        is_silent = self._responded_at[url] < since
        if is_silent or (was_sent and len(self) == 1 and not self.is_proxy):
            self.reconnect_at[url] = time.monotonic()
        if not is_silent or self.silent_at[url] >= since:
            return False
        log.warning("%s: no response; moving calls to other connections", url)
        self.silent_at[url] = time.monotonic()
        return True

    def take_tokens(self, count: int) -> bool:
        now = time.monotonic()
        self._tokens = min(_TOKENS_MAX, self._tokens + now - self._refilled_at)
        self._refilled_at = now
        if self._tokens < count:
            return False
        self._tokens -= count
        return True

    def refund(self, tokens: int) -> None:
        self._tokens += tokens

    def is_silent(self, url: str) -> bool:
        return (
            self._responded_at[url] < self.silent_at[url]
            and time.monotonic() < self.silent_at[url] + _SILENT_SECONDS
        )


class Attempts:
    """Retry state of one call.

    idempotent: also retry if the outcome of an attempt is unknown.
    wait: seconds that the node may long-poll, added to the timeouts and to the hedge delay.
    """

    def __init__(
        self,
        nodes: Nodes,
        *,
        idempotent: bool,
        timeout: float,
        attempt_timeout: float,
        hedge_delay: float,
        wait: float,
        redirects: bool,
    ) -> None:
        self.nodes = nodes
        self.url = nodes.url
        self.deadline = time.monotonic() + timeout + wait
        self.hedge_delay = hedge_delay
        self.wait = wait
        self.idempotent = idempotent
        self.backs_off = True
        """If false, the call fails when it would have to wait before a retry."""
        self.waits_for_restart = True
        """If false, the call fails as soon as no node accepts a connection."""
        self.claim: Claim | None = None
        self.outcome_unknown = False
        self.has_paid_for_hedge = False
        self.attempt_timeout = attempt_timeout + wait
        self._failures = 0
        self._overlapping_failures = 0
        self._unreachable: set[str] = set()
        self._redirects_left = _REDIRECTS_MAX if redirects else 0

    @property
    def timeout(self) -> float:
        """Timeout in seconds for the next attempt, capped by the call's deadline."""
        return max(0.001, min(self.attempt_timeout, self.deadline - time.monotonic()))

    def limit_to_one_attempt(self, timeout: float) -> None:
        """Limits the call to `timeout` seconds, and to the retries that need no backoff."""
        self.backs_off = False
        self.attempt_timeout = min(self.attempt_timeout, timeout)
        self.deadline = min(self.deadline, time.monotonic() + timeout)

    @property
    def prefers_redirect(self) -> bool:
        """Whether the next attempt requests a redirect. Otherwise the node forwards the request."""
        return self._redirects_left > 0

    def follow(self, location: str) -> None:
        """Sends the next attempt to the leader, if it is one of the configured nodes.

        Credentials must not go to any other address. So if the leader is not configured, the next
        attempt goes to the same node again, which then forwards it to the leader.
        """
        leader = self.nodes.find(location)
        if leader is None:
            self._redirects_left = 0
        else:
            self._redirects_left -= 1
            self.url = leader

    def route_batch(self, kind: str, queue: str | None, slot: int | None) -> LeaderTable | None:
        """Sends the next attempt to the slot's leader. Returns a table that it must refresh."""
        if slot is None or len(self.nodes) == 1:
            return None
        table = self.nodes.leaders.get(kind, queue)
        url = table.url_of(slot)
        if url and self.nodes.is_healthy(url):
            self.url = url
        return table if table.begin_refresh() else None

    def record_failure(self, error: BoomerangError, *, overlaps: bool = False) -> float:
        """Switches nodes after a retryable error at `url`. Returns the delay before a retry.

        overlaps: another request of the call is still in flight.
        """
        self.outcome_unknown |= isinstance(error, MaybeDone)
        if self.claim:
            self.claim.is_repeat |= self.outcome_unknown
        is_down = isinstance(error, (Unreachable, NotLeader, MaybeDone))
        self.nodes.rotate_from(self.url, is_down=is_down)
        self._failures += 1
        if overlaps and is_down:
            self._overlapping_failures += 1
        if isinstance(error, Unreachable) and not error.status:
            self._unreachable.add(self.url)
        else:
            self._unreachable.discard(self.url)
        if not self.waits_for_restart and len(self._unreachable) == len(self.nodes):
            self.backs_off = False
        # Fall back to forwarding: a node may be able to reach a leader that this client cannot.
        self._redirects_left = 0
        # `Unreachable` has a status if it comes from a proxy, which may have other nodes.
        may_reach_another = is_down and (error.status or not isinstance(error, Unreachable))
        if len(self.nodes) == 1 and may_reach_another and self._failures <= _RECONNECTS_MAX:
            if not (self.nodes.is_proxy and isinstance(error, NotLeader)):
                self.nodes.reconnect_at[self.url] = time.monotonic()
            return 0.0
        if len(self.nodes) == 1 and self.nodes.is_proxy and isinstance(error, NotLeader):
            # Each node may have a proxy of its own, behind a load balancer.
            self.nodes.reconnect_at[self.url] = time.monotonic()
        # Try each of the other nodes once before backing off.
        if is_down and self._failures < len(self.nodes):
            return 0.0
        exponent = max(
            self._failures - self._overlapping_failures,
            min(self._failures, _OVERLAPPING_FAILURES_MAX),
        )
        return backoff(exponent, error.retry_after)

    def retry_delay(self, error: BoomerangError) -> float:
        """Returns the seconds to wait before retrying. Raises if the call must not be retried."""
        if not isinstance(error, RETRYABLE):
            error._url = self.url
            raise error
        # Switch nodes even if this call is not retried: the node may be hung, so the next call
        # should avoid it.
        delay = self.record_failure(error)
        if isinstance(error, MaybeDone) and not self.idempotent:
            raise error
        if time.monotonic() + delay >= self.deadline or (delay and not self.backs_off):
            raise self.reconcile(error)
        log.warning("%s; retrying in %.1f s", error.detail, delay)
        self.url = self.nodes.url
        return delay

    def reconcile(self, error: BoomerangError) -> BoomerangError:
        """Turns "not executed" into `MaybeDone` if another attempt may have been executed."""
        if not self.outcome_unknown or not isinstance(error, NOT_EXECUTED):
            return error
        detail = f"an earlier attempt may have been executed; last error: {error.detail}"
        unknown = MaybeDone(detail, advice=error.advice, retry_after=error.retry_after)
        unknown.__cause__ = error
        return unknown
