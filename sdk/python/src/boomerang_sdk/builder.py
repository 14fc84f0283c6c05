"""Builds workflow definitions. The builder only collects data; the server validates and runs it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    TypedDict,
    Unpack,
)

from ._requests import check_options, to_wire
from ._times import Duration, Instant
from .models import Retry, StepJob

if TYPE_CHECKING:
    from ._app import JobDefinition


class StepAction(StepJob, total=False):
    """A step's action: a callback, a job, a child workflow or a wait.

    For a job, set `handler`, `command` or `container`.
    """

    callback: str | Mapping[str, Any]
    """A URL, or a `Callback` with `"signed": True` in place of `secret`.

    The response body becomes the step's output.
    """
    handler: str | JobDefinition[Any, Any] | Callable[..., Any]
    """A handler name, an app's job, or a function, which the builder adds to `Workflow.handlers`.

    The handler's result becomes the step's output.
    """
    payload: Any
    """JSON for the callback or job. References like `{{input}}` are replaced by their values."""
    workflow: str | Mapping[str, Any]
    """The workflow to start as a child run: a name, or `{"name": ..., "version": 2}`."""
    input: Any
    """The input of the child run."""
    sleep: Duration
    sleep_until: Instant
    signal: str
    token: Mapping[str, Any]
    """Pass `{}` to wait for `complete_step`. Other steps get the token as `{{steps.ID.token}}`."""
    approval: Mapping[str, Any]
    """Waits for `approve_step` or `reject_step`. Takes `prompt` and optionally `approvers`."""
    retry: Retry
    """By default, a callback is retried for 24 hours, and a job gets three attempts."""
    timeout: Duration
    """Time limit for one attempt or, if the step waits, for the whole wait."""
    output: Mapping[str, Any]
    """A JSON Schema that the output must match."""


class FinallyOptions(StepAction, total=False):
    if_: Any
    """Skips the step if this condition is false.

    Example: `{"value": price.output("total"), "greater_than": 1000}`.
    """
    on_failure: Literal["fail_run", "continue", "fail_branch"]


class _FanOutOptions(FinallyOptions, total=False):
    for_each: str | int | Sequence[Any]
    """A list or a count. Runs one child step per item. Each can use `{{item}}` and `{{index}}`."""
    children: str
    """A reference to a list of `{"template": ..., "item": ...}` objects.

    Each object starts a child step from the named entry of `templates`.
    """
    templates: Mapping[str, StepAction]
    limit: int
    """Maximum number of child steps that run at once."""


class Compensation(_FanOutOptions, total=False):
    """The action that undoes a step. It must be safe to run for work that did not happen."""

    include_failed: bool
    """Also run if the step itself failed, for example because a timeout can hide a success."""


class StepOptions(_FanOutOptions, total=False):
    after: Sequence[Step | str]
    when: Literal["all_succeeded", "all_done", "any_succeeded", "any_failed", "none_failed"]
    """The required outcome of the steps in `after`. If it is not met, this step is `omitted`."""
    compensate: Compensation
    """Undoes the step if the run later fails or is cancelled."""
    original_id: str
    """The first ID of a renamed step. Its handlers keep the names that older runs call."""


class WorkflowOptions(TypedDict, total=False):
    description: str
    events: Sequence[str]
    """Names of the events that start a run. See `publish_workflow_event`."""
    allow_starter: Sequence[str]
    """What clients other than the author may do to the runs they start: `cancel`, `signal`."""
    input: Mapping[str, Any]
    """A JSON Schema that the input must match."""
    concurrency: Mapping[str, Any]
    """`key` and `limit`: at most `limit` runs with the same key execute at once. The rest wait."""
    timeout: Duration
    """Time limit for a whole run."""


class _QueueHandler(partial[Any]):
    """A step's handler function, with the queue that a worker must poll for it."""

    queue: str


def _queues_of(handlers: Iterable[object]) -> list[str]:
    queues = (each.queue if isinstance(each, _QueueHandler) else "default" for each in handlers)
    return list(dict.fromkeys(queues)) or ["default"]


def _reference(source: str, path: str) -> str:
    return "{{" + (f"{source}.{path}" if path else source) + "}}"


@dataclass(frozen=True)
class Step:
    """A handle to a step, which later steps can depend on and refer to."""

    id: str

    def output(self, path: str = "") -> str:
        """Returns a reference to the step's output, or to a path in it like `lines.0.total`."""
        return _reference(f"steps.{self.id}.output", path)


class Workflow:
    """Builds a workflow definition to pass to `put_workflow`."""

    def __init__(self, name: str, **options: Unpack[WorkflowOptions]) -> None:
        self.name = name
        self.definition: dict[str, Any] = {
            **to_wire(check_options(options, WorkflowOptions)),
            "steps": [],
        }
        """The definition as JSON, as it is sent to the server."""
        self.handlers: dict[str, Callable[..., Any]] = {}
        """The steps' handler functions, keyed by `WORKFLOW.STEP`. Pass them to a `Worker`."""
        self._functions: dict[str, Callable[..., Any]] = {}

    def input(self, path: str = "") -> str:
        """Returns a reference to the run's input, or to a path in it."""
        return _reference("input", path)

    def step(self, id: str, **options: Unpack[StepOptions]) -> Step:
        """Adds a step. Without `after`, it starts as soon as the run does."""
        self.definition["steps"].append({"id": id, **self._step_to_wire(id, options)})
        return Step(id)

    def finally_(self, **options: Unpack[FinallyOptions]) -> None:
        """Sets the step that runs last, regardless of the run's outcome."""
        self.definition["finally"] = self._step_to_wire("finally", options)

    def output(self, value: Any) -> None:
        """Sets the run's output: a JSON value that may contain references."""
        self.definition["output"] = value

    def _step_to_wire(self, id: str, options: Mapping[str, Any]) -> dict[str, Any]:
        if hasattr(options.get("handler"), "_workflow_step"):
            options = options["handler"]._workflow_step(options)
        wire = to_wire({name.rstrip("_"): value for name, value in options.items()})
        id = wire.pop("original_id", id)
        if "after" in wire:
            wire["after"] = [step.id if isinstance(step, Step) else step for step in wire["after"]]
        if "templates" in wire:
            wire["templates"] = {
                name: self._step_to_wire(f"{id}.{name}", action)
                for name, action in wire["templates"].items()
            }
        if "compensate" in wire:
            wire["compensate"] = self._step_to_wire(f"{id}.compensate", wire["compensate"])
        if callable(wire.get("handler")):
            name = f"{self.name}.{id}"
            if self._functions.setdefault(name, wire["handler"]) != wire["handler"]:
                raise ValueError(
                    f"two steps have the handler name {name!r}; give one another id or original_id"
                )
            handler = wire["handler"]
            if "queue" in wire:
                handler = _QueueHandler(handler)
                handler.queue = wire["queue"]
            self.handlers[name] = handler
            wire["handler"] = name
        return wire
