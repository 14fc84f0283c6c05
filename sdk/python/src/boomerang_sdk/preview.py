"""Previews of a schedule's upcoming due times."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Optional

from ._times import parse_timestamp
from .types import _optional_duration

if TYPE_CHECKING:
    from . import _wire


@dataclass(frozen=True)
class PreviewedTime:
    """One time that a timetable matches."""

    due: datetime
    local: str
    """The time in RFC 3339 format, with the offset of the timetable's zone."""
    viewer_local: Optional[str]
    abbreviation: str
    dst: Optional[str]
    """`shifted`, `first`, `second` or `offset_changed` if a daylight saving change affects it."""
    excluded_by: Optional[str]
    spread: Optional[timedelta]
    """How long after `due` the occurrence starts."""

    @classmethod
    def of(cls, wire: _wire.PreviewedTime) -> PreviewedTime:
        return cls(
            due=parse_timestamp(wire["due"]),
            local=wire["local"],
            viewer_local=wire.get("viewer_local"),
            abbreviation=wire["abbreviation"],
            dst=wire.get("dst"),
            excluded_by=wire.get("excluded_by"),
            spread=_optional_duration(wire.get("spread")),
        )


@dataclass(frozen=True)
class Preview:
    """The upcoming due times of a schedule."""

    times: list[datetime]
    """The due times, without excluded ones."""
    instants: list[PreviewedTime]
    """Every matching time with its details, including excluded ones."""
    explanation: Optional[str]
    """A human-readable description of the timetable."""
    zone: Optional[str]
    zones_version: Optional[str]

    @classmethod
    def of(cls, wire: _wire.NextTimes) -> Preview:
        return cls(
            times=[parse_timestamp(item) for item in wire["times"]],
            instants=[PreviewedTime.of(item) for item in wire.get("instants") or []],
            explanation=wire.get("explanation"),
            zone=wire.get("zone"),
            zones_version=wire.get("zones_version"),
        )
