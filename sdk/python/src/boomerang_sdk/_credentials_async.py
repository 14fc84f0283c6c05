from __future__ import annotations

import base64
import json
import math
import time
from collections.abc import Awaitable, Callable

from ._concurrency import AsyncPermits, AsyncRuntime
from .errors import Unreachable

# A JWT is renewed when this much of the lifetime that it had on arrival has passed.
_RENEW_FRACTION = 0.8


def _seconds_valid(key: str) -> float:
    """Returns infinity unless the key is a JWT that expires."""
    try:
        return (
            float(json.loads(base64.urlsafe_b64decode(key.split(".")[1] + "=="))["exp"])
            - time.time()
        )
    except LookupError, TypeError, ValueError:
        return math.inf


class AsyncRenewableKey:
    """Caches the key that a callback returns. Concurrent requests share one call."""

    def __init__(self, callback: Callable[[], Awaitable[str] | str]) -> None:
        self._callback = callback
        self._renewal = AsyncPermits(1)
        self._header = ""
        self._renew_at = -math.inf

    async def header(self, timeout: float) -> str:
        """Returns the `Authorization` header. A failure is retried like a failed connection."""
        if time.time() < self._renew_at:
            return self._header
        if not await self._renewal.acquire(time.monotonic() + timeout):
            raise Unreachable("timed out waiting for the key callback")
        try:
            if time.time() >= self._renew_at:
                key: str = await AsyncRuntime.resolve(self._callback())
                self._header = f"Bearer {key.strip()}"
                self._renew_at = time.time() + _seconds_valid(key) * _RENEW_FRACTION
            return self._header
        except Exception as error:
            raise Unreachable(f"the key callback failed: {error!r}") from error
        finally:
            self._renewal.release()

    def reject(self, header: str) -> None:
        if header == self._header:
            self._renew_at = -math.inf
