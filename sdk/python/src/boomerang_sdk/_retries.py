"""Node selection, retries and backoff, without I/O. Shared by the sync and async clients."""

from __future__ import annotations

import logging
import random
import time
from datetime import timedelta
from typing import Optional, Sequence

from .errors import NOT_EXECUTED, BoomerangError, MaybeDone, Unreachable

_BACKOFF_BASE = 0.1
_BACKOFF_MAX = 5.0
_REDIRECTS_MAX = 3

log = logging.getLogger("boomerang_sdk")


def backoff(failures: int, minimum: Optional[timedelta] = None) -> float:
    """Returns the jittered delay in seconds after `failures` consecutive failures."""
    delay = min(_BACKOFF_MAX, _BACKOFF_BASE * 2.0 ** min(failures, 16)) * random.uniform(0.5, 1.0)
    return max(delay, minimum.total_seconds()) if minimum else delay


class Nodes:
    """A client's node addresses. Calls start at the current node, which changes on failure."""

    def __init__(self, urls: Sequence[str]) -> None:
        if not urls:
            raise ValueError("url is empty: pass at least one node address")
        for url in urls:
            if not url.startswith(("http://", "https://")):
                raise ValueError(f"invalid node address {url!r}: must start with http:// or https://")
        self.urls = [url.rstrip("/") for url in urls]
        self._current = 0

    def __len__(self) -> int:
        return len(self.urls)

    @property
    def url(self) -> str:
        return self.urls[self._current]

    def find(self, location: str) -> Optional[str]:
        """Returns the configured address that a redirect's `Location` points to, if any."""
        return next((url for url in self.urls if location.startswith(f"{url}/v1/")), None)

    def rotate_from(self, url: str) -> None:
        """Moves on from `url` to the next node, unless another call has already done so."""
        if url == self.url:
            self._current = (self._current + 1) % len(self)


class Attempts:
    """Retry state of one call.

    idempotent: also retry if the outcome of an attempt is unknown.
    """

    def __init__(self, nodes: Nodes, *, idempotent: bool, timeout: float, attempt_timeout: float, redirects: bool = False) -> None:
        self._nodes = nodes
        self._idempotent = idempotent
        self._attempt_timeout = attempt_timeout
        self._deadline = time.monotonic() + timeout
        self._failures = 0
        self._outcome_unknown = False
        self._redirects_left = _REDIRECTS_MAX if redirects else 0
        self.url = nodes.url

    @property
    def timeout(self) -> float:
        """Timeout in seconds for the next attempt, capped by the call's deadline."""
        return max(0.001, min(self._attempt_timeout, self._deadline - time.monotonic()))

    @property
    def prefers_redirect(self) -> bool:
        """Whether the next attempt requests a redirect. Otherwise the node forwards the request."""
        return self._redirects_left > 0

    def follow(self, location: str) -> None:
        """Sends the next attempt to the leader, if it is one of the configured nodes.

        Credentials must not go to any other address. So if the leader is not configured, the next
        attempt goes to the same node again, which then forwards it to the leader.
        """
        leader = self._nodes.find(location)
        if leader is None:
            self._redirects_left = 0
        else:
            self._redirects_left -= 1
            self.url = leader

    def retry_delay(self, error: BoomerangError) -> float:
        """Returns the seconds to wait before retrying. Raises if the call must not be retried."""
        self._outcome_unknown |= isinstance(error, MaybeDone)
        if not isinstance(error, NOT_EXECUTED) and not isinstance(error, MaybeDone):
            raise error
        # Switch nodes even if this call is not retried: the node may be hung, so the next call
        # should avoid it.
        self._nodes.rotate_from(self.url)
        if isinstance(error, MaybeDone) and not self._idempotent:
            raise error
        self._failures += 1
        # Fall back to forwarding: a node may be able to reach a leader that this client cannot.
        self._redirects_left = 0
        if isinstance(error, Unreachable) and self._failures < len(self._nodes):
            # Try each of the other nodes once before backing off.
            delay = 0.0
        else:
            delay = backoff(self._failures, error.retry_after)
        if time.monotonic() + delay >= self._deadline:
            if self._outcome_unknown and not isinstance(error, MaybeDone):
                raise MaybeDone(f"an earlier attempt may have been executed; last error: {error.detail}", advice=error.advice) from error
            raise error
        log.warning("%s; retrying in %.1f s", error.detail, delay)
        self.url = self._nodes.url
        return delay
