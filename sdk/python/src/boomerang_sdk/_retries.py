"""Which node is asked, and whether and when again. Knows no transport, so both clients share it."""

from __future__ import annotations

import logging
import random
import time
from typing import Optional, Sequence

from .errors import NOTHING_DONE, BoomerangError, MaybeDone, Unreachable

_PAUSE_FIRST = 0.1
_PAUSE_MAX = 5.0
_REDIRECTS_MAX = 3

log = logging.getLogger("boomerang_sdk")


def backoff(failures: int) -> float:
    """Seconds to pause after so many failures in a row."""
    return min(_PAUSE_MAX, _PAUSE_FIRST * 2.0 ** min(failures, 16)) * random.uniform(0.5, 1.0)


class Nodes:
    """Addresses of nodes. All calls of a client begin with the one that answered last."""

    def __init__(self, urls: Sequence[str]) -> None:
        if not urls:
            raise ValueError("there is no address of a node")
        for url in urls:
            if not url.startswith(("http://", "https://")):
                raise ValueError(f"{url!r} is no address of a node: it must begin with http:// or https://")
        self._urls = [url.rstrip("/") for url in urls]
        self._current = 0

    def __len__(self) -> int:
        return len(self._urls)

    @property
    def url(self) -> str:
        return self._urls[self._current]

    def find(self, location: str) -> Optional[str]:
        """The address of the node that a redirect points to, if it is one of these."""
        return next((url for url in self._urls if location.startswith(f"{url}/v1/")), None)

    def leave(self, url: str) -> None:
        """Goes on to the next one, unless another call has done so already."""
        if url == self.url:
            self._current = (self._current + 1) % len(self)


class Attempts:
    """The attempts of one call.

    `repeatable`: to do it twice is the same as to do it once.
    """

    def __init__(self, nodes: Nodes, *, repeatable: bool, timeout: float, attempt_timeout: float, redirects: bool = False) -> None:
        self._nodes = nodes
        self._repeatable = repeatable
        self._attempt_timeout = attempt_timeout
        self._end = time.monotonic() + timeout
        self._failed = 0
        self._maybe_done = False
        self._redirects_left = _REDIRECTS_MAX if redirects else 0
        self.url = nodes.url

    @property
    def timeout(self) -> float:
        """Seconds that the attempt may take."""
        return max(0.001, min(self._attempt_timeout, self._end - time.monotonic()))

    @property
    def prefers_redirect(self) -> bool:
        """Whether the attempt asks for a redirect; otherwise the node forwards the request."""
        return self._redirects_left > 0

    def follow(self, location: str) -> None:
        """Goes to the leader if it is a configured node: no other gets the credentials. Otherwise the same node is to forward."""
        leader = self._nodes.find(location)
        if leader is None:
            self._redirects_left = 0
        else:
            self._redirects_left -= 1
            self.url = leader

    def pause_after(self, error: BoomerangError) -> float:
        """Seconds until the next attempt; raises the error if there is none."""
        self._maybe_done |= isinstance(error, MaybeDone)
        if not isinstance(error, NOTHING_DONE) and not isinstance(error, MaybeDone):
            raise error
        # Also if this call ends here: the node may be frozen, and the next call goes to another.
        self._nodes.leave(self.url)
        if isinstance(error, MaybeDone) and not self._repeatable:
            raise error
        self._failed += 1
        # Another node may reach a leader that this client cannot.
        self._redirects_left = 0
        if isinstance(error, Unreachable) and self._failed < len(self._nodes):
            # Somebody else may be there.
            pause = 0.0
        else:
            pause = max(backoff(self._failed), error.retry_after or 0.0)
        if time.monotonic() + pause >= self._end:
            if self._maybe_done and not isinstance(error, MaybeDone):
                raise MaybeDone(f"an answer was lost, and then: {error.detail}", advice=error.advice) from error
            raise error
        log.warning("%s; asking again in %.1f s", error.detail, pause)
        self.url = self._nodes.url
        return pause
