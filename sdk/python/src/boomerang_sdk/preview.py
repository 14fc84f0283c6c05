"""The coming instants of a schedule."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Optional

from ._times import instant_of
from .types import _span

if TYPE_CHECKING:
    from . import _wire


@dataclass(frozen=True)
class PreviewedInstant:
    """An instant that a timetable names."""

    due: datetime
    local: str
    """RFC 3339 with the offset of the timetable's zone."""
    viewer_local: Optional[str]
    abbreviation: str
    dst: Optional[str]
    """`shifted`, `first`, `second` or `offset_changed`, if a change of the clocks concerns it."""
    excluded_by: Optional[str]
    spread: Optional[timedelta]
    """How much later it starts."""

    @classmethod
    def of(cls, wire: _wire.PreviewedInstant) -> PreviewedInstant:
        return cls(
            due=instant_of(wire["due"]),
            local=wire["local"],
            viewer_local=wire.get("viewer_local"),
            abbreviation=wire["abbreviation"],
            dst=wire.get("dst"),
            excluded_by=wire.get("excluded_by"),
            spread=_span(wire.get("spread")),
        )


@dataclass(frozen=True)
class Preview:
    """The next instants of a schedule. One without a timetable has only `times`."""

    times: list[datetime]
    """Those that are due."""
    instants: list[PreviewedInstant]
    """The same with details, and the excluded ones among them."""
    explanation: Optional[str]
    """The timetable in words."""
    zone: Optional[str]
    zones_version: Optional[str]

    @classmethod
    def of(cls, wire: _wire.NextTimes) -> Preview:
        return cls(
            times=[instant_of(one) for one in wire["times"]],
            instants=[PreviewedInstant.of(one) for one in wire.get("instants") or []],
            explanation=wire.get("explanation"),
            zone=wire.get("zone"),
            zones_version=wire.get("zones_version"),
        )
