"""Converts durations and timestamps between Python types and the API's format."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache

Duration = timedelta | str
"""A `timedelta`, or a string with a unit, such as `"90s"`, `"1h30m"` or `"3 days"`."""

Instant = datetime | str
"""A timezone-aware `datetime`, or an RFC 3339 string."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
# The names and milliseconds of each unit, largest first. The first name is used for output.
_UNITS = {
    ("w", "week", "weeks"): 604_800_000,
    ("d", "day", "days"): 86_400_000,
    ("h", "hour", "hours"): 3_600_000,
    ("m", "min", "minute", "minutes"): 60_000,
    ("s", "sec", "second", "seconds"): 1_000,
    ("ms", "millisecond", "milliseconds"): 1,
}
_DURATION = re.compile("".join(rf"(?:([0-9]+) *(?:{'|'.join(names)}) *)?" for names in _UNITS))


def _check_type(value: object, option: str) -> None:
    if isinstance(value, (int, float)):
        raise TypeError(
            f"{option}={value!r} has no unit: "
            f'pass a string such as "90s" or "250ms", or timedelta(seconds={value!r})'
        )
    if not isinstance(value, (str, timedelta)):
        raise TypeError(
            f'{option}={value!r} is not a duration: pass a string such as "90s", or a timedelta'
        )


def duration_to_wire(value: Duration, option: str) -> str:
    """Formats a duration, rounding up to a millisecond so that no task fires early.

    The node validates strings, because one in a workflow may be a reference.
    """
    _check_type(value, option)
    if isinstance(value, str):
        return value
    if value < timedelta():
        raise ValueError(f"{option}={value!r} must not be negative")
    ms = -(-value // _MS)
    return (
        next(f"{ms // size}{names[0]}" for names, size in _UNITS.items() if ms % size == 0)
        if ms
        else "0s"
    )


def timestamp_to_wire(value: Instant) -> str:
    """Formats a timestamp as RFC 3339, rounded up to a millisecond.

    Epoch milliseconds would not work for early dates: the node rejects small numbers, because they
    are usually seconds passed by mistake.
    """
    if isinstance(value, str):
        return value
    if value.tzinfo is None:
        raise ValueError(
            f"{value!r} has no time zone: use an aware datetime, such as datetime.now(timezone.utc)"
        )
    return (_EPOCH - (_EPOCH - value) // _MS * _MS).isoformat(timespec="milliseconds")


@lru_cache(maxsize=256)
def parse_duration(value: str, option: str = "duration") -> timedelta:
    match = _DURATION.fullmatch(value.strip())
    if not match or not match[0]:
        raise ValueError(
            f'{option}={value!r} is not a duration with a unit, such as "90s", "1h30m" or "3 days"'
        )
    return _MS * sum(int(count) * size for count, size in zip(match.groups("0"), _UNITS.values()))


def parse_timestamp(value: int | str) -> datetime:
    if isinstance(value, int):
        return _EPOCH + timedelta(milliseconds=value)
    return datetime.fromisoformat(value)


def to_seconds(value: Duration, option: str) -> float:
    _check_type(value, option)
    return (parse_duration(value, option) if isinstance(value, str) else value).total_seconds()
