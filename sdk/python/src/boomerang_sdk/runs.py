"""Types for stored workflows and workflow runs."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Optional, TypedDict, cast

from ._times import parse_timestamp
from .types import CommonFilter, CreateOptions, _optional_timestamp

if TYPE_CHECKING:
    from . import _wire

RunState = Literal["scheduled", "queued", "running", "waiting", "paused", "succeeded", "failed", "cancelled"]
StepState = Literal["pending", "ready", "running", "waiting", "succeeded", "failed", "skipped", "omitted", "cancelled"]


class RunOptions(CreateOptions, total=False):
    """Options for `create_run`."""

    version: Optional[int]
    """The workflow version. Default: the latest."""


class RunFilter(CommonFilter, total=False):
    """Selects the runs that match all given fields."""

    workflow: str
    state: RunState
    awaiting_approval: bool
    """If true, selects only runs with an approval step that is waiting for a decision."""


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
class RunCreated:
    """The result of `create_run`. See `Created` for the fields."""

    id: str
    state: RunState
    due: Optional[datetime]
    duplicate: bool
    replaced: bool
    version: int
    """The workflow version that the run uses."""

    @classmethod
    def of(cls, wire: _wire.RunCreated) -> RunCreated:
        return cls(wire["id"], wire["state"], _optional_timestamp(wire.get("due")), wire["duplicate"], wire["replaced"], wire["version"])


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
class WaitingStep:
    """A step that is waiting for a client's request."""

    step: str
    kind: str
    """`signal`, `token` or `approval`."""
    since: datetime
    may_decide: bool
    """True if the step is an approval that this client may approve or reject."""

    @classmethod
    def of(cls, wire: _wire.WaitingStep) -> WaitingStep:
        return cls(wire["step"], wire["kind"], parse_timestamp(wire["since"]), wire["may_decide"])


@dataclass(frozen=True)
class Run:
    """A snapshot of a workflow run."""

    id: str
    workflow: str
    version: int
    state: RunState
    reason: Optional[str]
    """Why the run failed or was cancelled."""
    client: str
    name: Optional[str]
    labels: dict[str, str]
    key: Optional[str]
    created: datetime
    due: datetime
    started: Optional[datetime]
    ended: Optional[datetime]
    input: Any
    output: Any
    """Omitted in lists, like `input`."""
    concurrency_key: Optional[str]
    started_by: str
    steps: dict[str, int]
    """Number of steps in each state, including child steps."""
    waiting_for: list[WaitingStep]
    """The first 16 steps that are waiting for a signal, a step token or an approval."""

    @classmethod
    def of(cls, wire: _wire.Run) -> Run:
        return cls(
            id=wire["id"],
            workflow=wire["workflow"],
            version=wire["version"],
            state=wire["state"],
            reason=wire.get("reason"),
            client=wire["client"],
            name=wire.get("name"),
            labels=wire["labels"],
            key=wire.get("key"),
            created=parse_timestamp(wire["created"]),
            due=parse_timestamp(wire["due"]),
            started=_optional_timestamp(wire.get("started")),
            ended=_optional_timestamp(wire.get("ended")),
            input=wire.get("input"),
            output=wire.get("output"),
            concurrency_key=wire.get("concurrency_key"),
            started_by=wire["started_by"],
            steps=cast("dict[str, int]", wire["steps"]),
            waiting_for=[WaitingStep.of(item) for item in wire["waiting_for"]],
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
    compensates: Optional[str]
    """If the step is a compensation, the ID of the step that it undoes."""

    @classmethod
    def of(cls, wire: _wire.Step) -> RunStep:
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
            compensates=wire.get("compensates"),
        )


@dataclass(frozen=True)
class RunHistoryEntry:
    """An entry in a run's history."""

    at: datetime
    step: Optional[str]
    what: str
    reason: Optional[str]
    client: Optional[str]

    @classmethod
    def of(cls, wire: _wire.RunHistoryEntry) -> RunHistoryEntry:
        return cls(
            at=parse_timestamp(wire["at"]), step=wire.get("step"), what=wire["what"], reason=wire.get("reason"), client=wire.get("client")
        )


@dataclass(frozen=True)
class RunCancelled:
    """The result of `cancel_run`. The lists may be truncated, but the counts are exact."""

    state: RunState
    """`running` until the run's compensations and `finally` step have finished."""
    in_flight: bool
    """True if a step may still be executing, or may have been delivered."""
    not_started: list[str]
    """Steps that had not started and never will."""
    possibly_in_flight: list[str]
    """Steps that may be in flight: an attempt may have reached the receiver or worker."""
    not_started_count: int
    possibly_in_flight_count: int
    in_progress: bool
    """True if the cancellation is durable but has not reached every step yet.

    The lists are then empty. Call `cancel_run` again to get them.
    """

    @classmethod
    def of(cls, wire: _wire.RunCancelled) -> RunCancelled:
        return cls(
            state=wire["state"],
            in_flight=wire["in_flight"],
            not_started=wire["not_started"],
            possibly_in_flight=wire["possibly_in_flight"],
            not_started_count=wire["not_started_count"],
            possibly_in_flight_count=wire["possibly_in_flight_count"],
            in_progress=wire.get("in_progress", False),
        )
