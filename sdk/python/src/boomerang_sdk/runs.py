"""Types for stored workflows and workflow runs."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Optional, TypedDict, cast

from ._times import parse_timestamp
from .types import _optional_timestamp

if TYPE_CHECKING:
    from . import _wire

RunState = Literal["queued", "running", "paused", "succeeded", "failed", "cancelled"]
StepState = Literal["waiting", "ready", "running", "succeeded", "failed", "skipped", "omitted", "cancelled"]


class RunFilter(TypedDict, total=False):
    workflow: str
    state: RunState


class StepFilter(TypedDict, total=False):
    step: str
    state: StepState
    outputs: bool
    """Include each step's output."""


@dataclass(frozen=True)
class StoredWorkflow:
    """One version of a workflow definition."""

    name: str
    version: int
    """Counted from 1."""
    latest_version: int
    description: str
    client: str
    created: Optional[datetime]
    step_count: int
    events: list[str]
    definition: Any
    """Omitted in lists."""

    @classmethod
    def of(cls, wire: _wire.Workflow) -> StoredWorkflow:
        return cls(
            name=wire["name"],
            version=wire["version"],
            latest_version=wire["latest_version"],
            description=wire["description"],
            client=wire["client"],
            created=_optional_timestamp(wire.get("created")),
            step_count=wire["step_count"],
            events=wire["events"],
            definition=wire.get("definition"),
        )


@dataclass(frozen=True)
class StartedRun:
    """The result of `start_workflow`. A quorum of nodes has the run on disk."""

    id: str
    version: int
    duplicate: bool
    """True if a run with the same idempotency key already existed, so no new run was started."""

    @classmethod
    def of(cls, wire: _wire.WorkflowStarted) -> StartedRun:
        return cls(id=wire["id"], version=wire["version"], duplicate=wire["duplicate"])


@dataclass(frozen=True)
class EventRun:
    """The result of `publish_workflow_event` for one workflow."""

    workflow: str
    id: Optional[str]
    """The run's ID, or `None` if the workflow rejected the input."""
    duplicate: bool
    error: Optional[str]

    @classmethod
    def of(cls, wire: _wire.WorkflowEventRun) -> EventRun:
        return cls(workflow=wire["workflow"], id=wire.get("id"), duplicate=wire["duplicate"], error=wire.get("error"))


@dataclass(frozen=True)
class WorkflowRun:
    """A snapshot of a workflow run."""

    id: str
    workflow: str
    version: int
    state: RunState
    reason: Optional[str]
    """Why the run failed or was cancelled."""
    client: str
    created: datetime
    started: Optional[datetime]
    ended: Optional[datetime]
    input: Any
    output: Any
    """Omitted in lists, like `input`."""
    concurrency_key: Optional[str]
    started_by: str
    steps: dict[str, int]
    """Number of steps in each state, including child steps."""

    @classmethod
    def of(cls, wire: _wire.WorkflowRun) -> WorkflowRun:
        return cls(
            id=wire["id"],
            workflow=wire["workflow"],
            version=wire["version"],
            state=wire["state"],
            reason=wire.get("reason"),
            client=wire["client"],
            created=parse_timestamp(wire["created"]),
            started=_optional_timestamp(wire.get("started")),
            ended=_optional_timestamp(wire.get("ended")),
            input=wire.get("input"),
            output=wire.get("output"),
            concurrency_key=wire.get("concurrency_key"),
            started_by=wire["started_by"],
            steps=cast("dict[str, int]", wire["steps"]),
        )


@dataclass(frozen=True)
class RunStep:
    """A snapshot of one step of a workflow run."""

    id: str
    """A child step's ID includes its index, as in `pick[3]`."""
    kind: str
    after: list[str]
    parent: Optional[str]
    state: StepState
    reason: Optional[str]
    """Why the step finished in its state, or what it is waiting for."""
    started: Optional[datetime]
    ended: Optional[datetime]
    attempts: int
    output: Any
    """Set only if the filter enables `outputs`."""
    task: Optional[str]
    job: Optional[str]
    child_run: Optional[str]
    children: int

    @classmethod
    def of(cls, wire: _wire.WorkflowStep) -> RunStep:
        return cls(
            id=wire["id"],
            kind=wire["kind"],
            after=wire["after"],
            parent=wire.get("parent"),
            state=wire["state"],
            reason=wire.get("reason"),
            started=_optional_timestamp(wire.get("started")),
            ended=_optional_timestamp(wire.get("ended")),
            attempts=wire["attempts"],
            output=wire.get("output"),
            task=wire.get("task"),
            job=wire.get("job"),
            child_run=wire.get("child_run"),
            children=wire["children"],
        )


@dataclass(frozen=True)
class RunEntry:
    """An entry in a run's history."""

    at: datetime
    step: Optional[str]
    what: str
    reason: Optional[str]
    client: Optional[str]

    @classmethod
    def of(cls, wire: _wire.WorkflowHistoryEntry) -> RunEntry:
        return cls(
            at=parse_timestamp(wire["at"]), step=wire.get("step"), what=wire["what"], reason=wire.get("reason"), client=wire.get("client")
        )


@dataclass(frozen=True)
class CancelledRun:
    """The steps that were cancelled. The lists may be truncated, but the counts are exact."""

    not_started: list[str]
    """Steps that had not started and never will."""
    possibly_in_flight: list[str]
    """Steps that may be in flight: an attempt may have reached the receiver or worker."""
    not_started_count: int
    possibly_in_flight_count: int
    in_progress: bool
    """True if the cancellation is durable but has not reached every step yet.

    The lists are then empty. Call `cancel_workflow_run` again to get them.
    """

    @classmethod
    def of(cls, wire: _wire.WorkflowCancelled) -> CancelledRun:
        return cls(
            not_started=wire["not_started"],
            possibly_in_flight=wire["possibly_in_flight"],
            not_started_count=wire["not_started_count"],
            possibly_in_flight_count=wire["possibly_in_flight_count"],
            in_progress=wire.get("in_progress", False),
        )
