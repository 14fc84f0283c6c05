"""Types for schedules, which repeatedly call back, submit a job or start a run."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Mapping, Optional, TypedDict, Union, cast

from ._times import parse_timestamp
from .jobs import JobTemplate
from .types import (
    Callback,
    CallbackDetails,
    Failure,
    Retry,
    TaskState,
    Timetable,
    _callback,
    _decode_field,
    _job_template,
    _optional_timestamp,
    _retry,
)

if TYPE_CHECKING:
    from . import _wire


class _WorkflowName(TypedDict):
    name: str


class WorkflowTarget(_WorkflowName, total=False):
    """The workflow that a schedule runs. Each run uses the latest version."""

    input: Any


class ScheduleOptions(Timetable, total=False):
    """Options for `put_schedule`.

    Set exactly one of `callback`, `job` and `workflow`, and at least one of `cron`, `every` and
    `at`. `TaskOptions` documents the fields that tasks have too.
    """

    callback: Union[str, Callback, None]
    payload: Any
    """With `callback`: `str`, `bytes` or any JSON-serializable value."""
    content_type: Optional[str]
    correlation_id: Optional[str]
    job: Optional[JobTemplate]
    """The job to submit. It gets the schedule's labels and retry policy."""
    workflow: Optional[WorkflowTarget]
    labels: Optional[Mapping[str, str]]
    retry: Optional[Retry]
    dead_letters: Optional[str]


@dataclass(frozen=True)
class ScheduleStored:
    """The result of `put_schedule`. A quorum of nodes has the schedule on disk."""

    id: str
    """ID of the task that stores the schedule."""
    due: Optional[datetime]
    """The next due time, or `None` while the schedule is paused."""
    change: Literal["created", "replaced", "unchanged"]

    @classmethod
    def of(cls, wire: _wire.ScheduleStored) -> ScheduleStored:
        return cls(wire["id"], _optional_timestamp(wire.get("due")), wire["change"])


@dataclass(frozen=True)
class Schedule:
    """A snapshot of a schedule. It has exactly one of `callback`, `job` and `workflow`."""

    name: str
    id: str
    """ID of the task that stores the schedule. It changes when the schedule is replaced."""
    client: str
    state: TaskState
    """The state of the current occurrence."""
    version: int
    labels: dict[str, str]
    created: datetime
    due: Optional[datetime]
    """The next due time, or `None` while the schedule is paused."""
    ended: Optional[datetime]
    pause_note: Optional[str]
    occurrence: int
    """The next occurrence, counted from 0."""
    attempt: int
    """The attempt that is next or in flight, counted from 1."""
    timetable: Timetable
    """The timing fields. Pass `**timetable` to `put_schedule` or `preview_schedule`."""
    callback: Optional[CallbackDetails]
    payload: Any
    content_type: Optional[str]
    correlation_id: Optional[str]
    job: Optional[JobTemplate]
    workflow: Optional[WorkflowTarget]
    retry: Optional[Retry]
    dead_letters: Optional[str]
    last_failure: Optional[Failure]
    """Why the previous attempt failed. Set while the occurrence is being retried."""

    @classmethod
    def of(cls, wire: _wire.Schedule) -> Schedule:
        return cls(
            name=wire["name"],
            id=wire["id"],
            client=wire["client"],
            state=wire["state"],
            version=wire["version"],
            labels=wire["labels"],
            created=parse_timestamp(wire["created"]),
            due=_optional_timestamp(wire.get("due")),
            ended=_optional_timestamp(wire.get("ended")),
            pause_note=wire.get("pause_note"),
            occurrence=wire["occurrence"],
            attempt=wire["attempt"],
            timetable=cast(
                Timetable, {name: value for name, value in wire.items() if name in Timetable.__annotations__ and value is not None}
            ),
            callback=_callback(wire.get("callback")),
            payload=_decode_field(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id"),
            job=_job_template(wire.get("job")),
            workflow=wire.get("workflow"),
            retry=_retry(wire.get("retry")),
            dead_letters=wire.get("dead_letters"),
            last_failure=Failure.of(wire.get("last_failure")),
        )
