"""Definitions of workflows. The builder only collects data: the node checks it, and runs it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, Literal, Mapping, Sequence, TypedDict, Union

from ._requests import to_wire
from ._times import Duration, Instant
from .jobs import Container, Resources
from .types import Retry

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Work(TypedDict, total=False):
    """What a step does: a callback, a job (`handler`, `command`, `container`), a workflow, or a wait."""

    callback: Union[str, Mapping[str, Any]]
    """A URL, or `{"url": ..., "signed": True}`. The body of the answer is the output."""
    handler: Union[str, Callable[..., Any]]
    """Name of a worker's function, or the function itself, which is then in `Workflow.handlers`. Its result is the output."""
    queue: str
    command: Union[str, Sequence[str]]
    container: Container
    env: Mapping[str, str]
    working_dir: str
    user: str
    priority: int
    resources: Resources
    payload: Any
    """JSON for the callback or job, in which references are filled in."""
    workflow: Union[str, Mapping[str, Any]]
    """A name, or `{"name": ..., "version": 2}`."""
    input: Any
    """The input of that workflow."""
    sleep: Duration
    sleep_until: Instant
    signal: str
    token: Mapping[str, Any]
    """`{}`: waits for `complete_step` with the token that another step hands out as `{{steps.ID.token}}`."""
    approval: Mapping[str, Any]
    """`prompt`, and perhaps `approvers`."""
    retry: Retry
    """Default: the server's policy (24 hours) for a callback, otherwise a single attempt."""
    timeout: Duration
    """Of one attempt, or of the wait."""
    output: Mapping[str, Any]
    """A JSON Schema that the output must fit."""


class FinallyOptions(Work, total=False):
    if_: Any
    """A condition like `{"value": price.output("total"), "greater_than": 1000}`; if it is false, the step is skipped."""
    on_failure: Literal["fail_run", "continue", "fail_branch"]


class StepOptions(FinallyOptions, total=False):
    after: Sequence[Union[Step, str]]
    when: Literal["all_succeeded", "all_done", "any_succeeded", "any_failed", "none_failed"]
    """How the steps in `after` must have ended; otherwise this one is omitted."""
    for_each: Union[str, int, Sequence[Any]]
    """A list or a count: one child for each, which can refer to `{{item}}` and `{{index}}`."""
    children: str
    """A reference to a list of `{"template": ..., "item": ...}`, each of which picks one of `templates`."""
    templates: Mapping[str, Work]
    limit: int
    """Most children that run at once."""


class WorkflowOptions(TypedDict, total=False):
    description: str
    events: Sequence[str]
    """Each of these events starts a run."""
    allow_starter: Sequence[str]
    """What a client other than the author may do to a run that it started: `cancel`, `signal`."""
    input: Mapping[str, Any]
    """A JSON Schema that the input must fit."""
    concurrency: Mapping[str, Any]
    """`key` and `limit`: further runs with the same key wait."""
    timeout: Duration
    """Of a whole run."""


def _reference(source: str, path: str) -> str:
    return "{{" + (f"{source}.{path}" if path else source) + "}}"


@dataclass(frozen=True)
class Step:
    """A step that later ones can wait for and refer to."""

    id: str

    def output(self, path: str = "") -> str:
        """A reference to its output, or to a part like `lines.0.total`."""
        return _reference(f"steps.{self.id}.output", path)


class Workflow:
    """A definition for `put_workflow`."""

    def __init__(self, name: str, **options: Unpack[WorkflowOptions]) -> None:
        self.name = name
        self.definition: dict[str, Any] = {**to_wire(options), "steps": []}
        """The JSON that the node is sent."""
        self.handlers: dict[str, Callable[..., Any]] = {}
        """The functions of its steps, for a `Worker`, by names like `WORKFLOW.STEP`."""

    def input(self, path: str = "") -> str:
        """A reference to the input of the run, or to a part of it."""
        return _reference("input", path)

    def step(self, id: str, **options: Unpack[StepOptions]) -> Step:
        """Adds a step. Without `after` it begins when the run does."""
        self.definition["steps"].append({"id": id, **self._written(id, options)})
        return Step(id)

    def finally_(self, **options: Unpack[FinallyOptions]) -> None:
        """Sets the step that runs last, however the run ends."""
        self.definition["finally"] = self._written("finally", options)

    def output(self, value: Any) -> None:
        """Sets the output of the run: JSON with references."""
        self.definition["output"] = value

    def _written(self, id: str, options: Mapping[str, Any]) -> dict[str, Any]:
        wire = to_wire({name.rstrip("_"): value for name, value in options.items()})
        if "after" in wire:
            wire["after"] = [step.id if isinstance(step, Step) else step for step in wire["after"]]
        if "templates" in wire:
            wire["templates"] = {name: self._written(f"{id}.{name}", work) for name, work in wire["templates"].items()}
        if callable(wire.get("handler")):
            name = f"{self.name}.{id}"
            self.handlers[name], wire["handler"] = wire["handler"], name
        return wire
