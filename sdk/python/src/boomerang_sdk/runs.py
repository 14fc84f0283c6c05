"""Stored workflows and their runs, as the client answers with them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Optional, TypedDict, cast

from ._times import instant_of
from .types import _instant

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
    """Also reads their outputs."""


@dataclass(frozen=True)
class StoredWorkflow:
    """One version of a definition."""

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
    """Only when a single workflow is read."""

    @classmethod
    def of(cls, wire: _wire.Workflow) -> StoredWorkflow:
        return cls(
            name=wire["name"],
            version=wire["version"],
            latest_version=wire["latest_version"],
            description=wire["description"],
            client=wire["client"],
            created=_instant(wire.get("created")),
            step_count=wire["step_count"],
            events=wire["events"],
            definition=wire.get("definition"),
        )


@dataclass(frozen=True)
class StartedRun:
    """A run that a majority of the nodes has on disk."""

    id: str
    version: int
    duplicate: bool
    """The idempotency key was known, and nothing new was started."""

    @classmethod
    def of(cls, wire: _wire.WorkflowStarted) -> StartedRun:
        return cls(id=wire["id"], version=wire["version"], duplicate=wire["duplicate"])


@dataclass(frozen=True)
class EventRun:
    """What an event has done for one workflow."""

    workflow: str
    id: Optional[str]
    """Of the run; missing if the workflow has refused the input."""
    duplicate: bool
    error: Optional[str]

    @classmethod
    def of(cls, wire: _wire.WorkflowEventRun) -> EventRun:
        return cls(workflow=wire["workflow"], id=wire.get("id"), duplicate=wire["duplicate"], error=wire.get("error"))


@dataclass(frozen=True)
class WorkflowRun:
    """A run of a workflow as it stands now."""

    id: str
    workflow: str
    version: int
    state: RunState
    reason: Optional[str]
    """Why it has failed or was cancelled."""
    client: str
    created: datetime
    started: Optional[datetime]
    ended: Optional[datetime]
    input: Any
    output: Any
    """Missing in lists, as the input is."""
    concurrency_key: Optional[str]
    started_by: str
    steps: dict[str, int]
    """Number of steps in each state, children included."""

    @classmethod
    def of(cls, wire: _wire.WorkflowRun) -> WorkflowRun:
        return cls(
            id=wire["id"],
            workflow=wire["workflow"],
            version=wire["version"],
            state=wire["state"],
            reason=wire.get("reason"),
            client=wire["client"],
            created=instant_of(wire["created"]),
            started=_instant(wire.get("started")),
            ended=_instant(wire.get("ended")),
            input=wire.get("input"),
            output=wire.get("output"),
            concurrency_key=wire.get("concurrency_key"),
            started_by=wire["started_by"],
            steps=cast("dict[str, int]", wire["steps"]),
        )


@dataclass(frozen=True)
class RunStep:
    """A step of a run."""

    id: str
    """Of a child, like `pick[3]`."""
    kind: str
    after: list[str]
    parent: Optional[str]
    state: StepState
    reason: Optional[str]
    """Why it has ended as it has, or what it waits for."""
    started: Optional[datetime]
    ended: Optional[datetime]
    attempts: int
    output: Any
    """Only if the filter asks for `outputs`."""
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
            started=_instant(wire.get("started")),
            ended=_instant(wire.get("ended")),
            attempts=wire["attempts"],
            output=wire.get("output"),
            task=wire.get("task"),
            job=wire.get("job"),
            child_run=wire.get("child_run"),
            children=wire["children"],
        )


@dataclass(frozen=True)
class RunEntry:
    """Something that has happened in a run."""

    at: datetime
    step: Optional[str]
    what: str
    reason: Optional[str]
    client: Optional[str]

    @classmethod
    def of(cls, wire: _wire.WorkflowHistoryEntry) -> RunEntry:
        return cls(
            at=instant_of(wire["at"]), step=wire.get("step"), what=wire["what"], reason=wire.get("reason"), client=wire.get("client")
        )


@dataclass(frozen=True)
class CancelledRun:
    """The definite answer to a cancellation. The lists may be cut short; the counts are not."""

    not_begun: list[str]
    """Steps that never will."""
    may_be_out: list[str]
    """Steps that may have reached their receiver or worker."""
    not_begun_count: int
    may_be_out_count: int

    @classmethod
    def of(cls, wire: _wire.WorkflowCancelled) -> CancelledRun:
        return cls(
            not_begun=wire["not_begun"],
            may_be_out=wire["may_be_out"],
            not_begun_count=wire["not_begun_count"],
            may_be_out_count=wire["may_be_out_count"],
        )
