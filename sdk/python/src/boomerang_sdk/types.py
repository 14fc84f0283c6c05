"""Types for tasks, dead letters and events, and those that tasks, jobs and runs share.

Inputs are typed dictionaries, and results are dataclasses.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, Mapping, Optional, Sequence, TypedDict, Union, cast

from ._times import Duration, Instant, parse_duration, parse_timestamp

if TYPE_CHECKING:
    from . import _wire
    from .jobs import JobTemplate

State = Literal["scheduled", "queued", "running", "retrying", "waiting", "paused", "succeeded", "failed", "cancelled"]
"""The state of a task, job or run."""
TaskState = Literal["scheduled", "queued", "running", "retrying", "paused", "succeeded", "failed", "cancelled"]
OnConflict = Literal["keep", "replace", "reject"]
Missed = Literal["once", "skip", "all"]
Overlap = Literal["buffer_one", "skip", "buffer_all", "allow", "cancel_previous"]
Backoff = Literal["fixed", "exponential"]
Outcome = Literal["unknown", "succeeded", "failed", "cancelled", "skipped", "merged"]
EventKind = Literal[
    "unknown", "created", "changed", "paused", "resumed", "cancelled", "dispatched", "succeeded", "retried", "failed", "missed",
    "leadership_gained", "leadership_lost", "node_up", "node_down", "worker_up", "worker_dead", "run_started", "run_changed", "run_ended",
]  # fmt: skip


class _CallbackSettings(TypedDict, total=False):
    url: str
    """Starts with `http://`, `https://`, `grpc://`, `tcp://`, `udp://`, `queue://`, `workflow://`
    or `destination://`.
    """
    destination: str
    """Name of a destination, instead of `url`. It is looked up for each attempt."""
    path: str
    """Appended to the destination's URL, such as `/orders/17`."""
    method: str
    """HTTP only: `POST` (the default), `PUT`, `PATCH`, `DELETE` or `GET`."""
    timeout: Duration
    """How long the receiver has to respond. Default: the node's setting, normally 10 s."""
    acknowledge: bool
    """UDP only: require a response datagram. Otherwise a lost datagram goes undetected."""
    http2: bool
    """Plaintext HTTP only: use HTTP/2 with prior knowledge."""
    follow_redirects: bool
    """HTTP only. By default, a redirect fails the attempt."""


class Callback(_CallbackSettings, total=False):
    """Where and how a task is delivered. Set either `url` or `destination`.

    A URL string is accepted wherever this type is.
    """

    headers: Mapping[str, str]
    """HTTP only: additional request headers. The API never returns their values."""
    secret: str
    """HTTP only: the secret that signs deliveries. The API never returns it.

    Either `whsec_` followed by base64, or any other string of up to 256 bytes.
    """


class CallbackDetails(_CallbackSettings, total=False):
    """A stored callback, without its secret and header values."""

    header_names: list[str]


class _RetryAttempts(TypedDict):
    attempts: int


class Retry(_RetryAttempts, total=False):
    """A retry policy. `attempts` is the total number of attempts, from 1 to 1,000.

    If the last attempt of a delivery fails, the occurrence becomes a dead letter.
    """

    backoff: Backoff
    """Default: `exponential`, which doubles the delay after each attempt."""
    interval: Duration
    """Delay after the first attempt. Default: 1 s."""
    interval_max: Duration
    """Maximum delay between attempts. Default: one hour."""
    jitter_percent: int
    """Maximum random increase of a delay. Default: 20 for exponential callback retries, else 0."""


class Timetable(TypedDict, total=False):
    """Rules for a schedule's due times.

    The schedule is due at every time that matches `cron`, `every` or `at` and no `except_*` rule.
    """

    cron: str
    """A cron expression with five fields, or six with seconds first. `;` separates several."""
    every: Duration
    """An interval, counted from `start` or else from the creation of the schedule."""
    phase: Duration
    """Counts `every` from the Unix epoch plus this offset instead."""
    at: Sequence[Instant]
    except_cron: str
    """Excludes the times that match this cron expression. `;` separates several."""
    except_schedules: Sequence[str]
    """Names of other schedules of the same client, whose due times are excluded."""
    except_dates: Sequence[str]
    """Names of date lists whose dates are excluded. An administrator maintains these lists."""
    zone: str
    """A time zone like `Europe/Berlin`. Default: UTC."""
    dst_gap: Literal["shift", "skip"]
    """How to handle a fixed time that a daylight saving change skips.

    Default: `shift`, which moves it to the end of the gap.
    """
    dst_overlap: Literal["first", "both"]
    """How to handle a fixed time that a daylight saving change repeats. Default: `first`."""
    spread: Duration
    """Delays each occurrence by a deterministic offset of up to this duration."""
    start: Instant
    until: Instant
    count: int
    missed: Missed
    missed_max: int
    grace: Duration
    """How late an occurrence may start before it counts as missed."""
    overlap: Overlap
    """What to do if the previous occurrence is unfinished at a due time. Default: `buffer_one`."""
    buffer_max: int


class CreateOptions(TypedDict, total=False):
    """Options for creating a task, job or run. `None` is the same as omitting the option."""

    name: Optional[str]
    """A human-readable name to search by, of up to 128 bytes. Need not be unique."""
    labels: Optional[Mapping[str, str]]
    """Up to 16 key-value pairs to filter by."""
    delay: Optional[Duration]
    """Time from now until the item is due. By default, it is due immediately."""
    due: Optional[Instant]
    """An absolute due time, instead of `delay`. A time in the past is due immediately."""
    idempotency_key: Optional[str]
    """Repeating a request with the same idempotency key returns the original item.

    By default, the client generates a random one for each call. Pass your own to deduplicate across
    calls and processes.
    """
    key: Optional[str]
    """Your own name for the item, such as `order-17`. Methods accept `key:order-17` as its ID.

    At most one unfinished item has the key, per client and per queue or workflow.
    """
    on_conflict: Optional[OnConflict]
    """What to do if an unfinished item has the `key`.

    `keep` (the default) returns that item, and `reject` raises `Conflict`. `replace` replaces its
    content and due time. If it has already started, it finishes, and a new item follows it.
    """


class TaskOptions(CreateOptions, total=False):
    """Options for `create_task`."""

    every: Optional[Duration]
    """Repeats the task at this interval. For cron expressions, use `put_schedule`.

    The first occurrence is one interval from now, unless `delay` or `due` is given.
    """
    count: Optional[int]
    """With `every`: the task finishes after this many due times."""
    until: Optional[Instant]
    """With `every`: no occurrence is due after this time."""
    missed: Optional[Missed]
    """With `every`: how to handle due times at which the task could not start.

    `once` (the default) merges them into one occurrence, `skip` drops them, and `all` runs each.
    """
    missed_max: Optional[int]
    """With `missed="all"`: how many of the most recent missed occurrences to run. Default: 100."""
    overlap: Optional[Literal["buffer_one", "allow"]]
    """With `every`: `allow` starts an occurrence even if the previous one is unfinished."""
    callback: Union[str, Callback, None]
    """Where to deliver the task. Required unless the client has a default callback."""
    retry: Optional[Retry]
    """Default: the client's retry policy.

    If the client has none, a callback is retried for 24 hours, or less for a recurring task.
    """
    dead_letters: Optional[str]
    """A URL that receives a copy of each dead letter."""
    content_type: Optional[str]
    """The payload's content type, which is sent to the receiver.

    With a JSON type, a `str` payload is encoded as a JSON string. `bytes` are sent unchanged.
    """
    correlation_id: Optional[str]
    """Your own identifier for the task's context, such as an order ID. Sent to the receiver."""
    idempotency_ttl: Optional[Duration]
    """How long your `idempotency_key` is retained. Default: one day."""


class NewTask(TaskOptions, total=False):
    """One task for `create_tasks`."""

    payload: Any
    """`str`, `bytes` or any JSON-serializable value."""


class TaskUpdate(TypedDict, total=False):
    """The fields that `update_task` updates. Omitted fields keep their values."""

    payload: Any
    content_type: Optional[str]
    delay: Optional[Duration]
    """Time from now until the next occurrence. Later occurrences follow at the task's interval."""
    due: Optional[Instant]
    """The due time of the next occurrence, instead of `delay`."""
    callback: Union[str, Callback, None]
    """Replaces the whole callback, including its secret and headers."""
    retry: Optional[Retry]
    dead_letters: Optional[str]
    """A URL that receives a copy of each dead letter. An empty string turns the copies off."""


class CommonFilter(TypedDict, total=False):
    """The filter fields that tasks, jobs and runs share."""

    finished: bool
    """Selects items that have succeeded, failed or been cancelled, or the others. Default: both."""
    name: str
    """The exact name."""
    name_prefix: str
    label: Union[str, Sequence[str]]
    """`key=value` or `key=prefix*`. If several are given, an item must match all of them."""
    key: str
    client: str
    """Name of the client that owns the item."""


class TaskFilter(CommonFilter, total=False):
    """Selects the tasks that match all given fields."""

    state: TaskState
    recurring: bool
    due_after: Instant
    due_before: Instant
    at: Instant
    """Starts a list at this due time. Not available for bulk changes or lists sorted by name."""
    name_part: str
    """Substring of the task name."""
    callback: str
    """Prefix of the callback URL, ignoring any password in the URL."""


# Uses the functional syntax because `class` is a Python keyword.
DeadLetterFilter = TypedDict(
    "DeadLetterFilter",
    {
        "client": str,
        "task": str,
        "failed_after": Instant,
        "failed_before": Instant,
        # Failure class of the last attempt, such as `refused` or `timeout`.
        "class": str,
        # Error message of the last attempt. Numbers and IDs in it match any others.
        "error": str,
        # Exact task name.
        "name": str,
        "name_prefix": str,
        # Exact callback URL.
        "callback": str,
    },
    total=False,
)


class EventFilter(TypedDict, total=False):
    """Selects the events that match all given fields."""

    event: Union[EventKind, Sequence[EventKind]]
    """One or more event kinds. An event must match any one of them."""
    client: str
    """Name of the client that owns the task."""
    task: str
    """A task ID, or `@` followed by a schedule name."""
    label: Union[str, Sequence[str]]
    """Same as `TaskFilter.label`."""


@dataclass(frozen=True)
class Created:
    """The result of creating a task, job or run. A quorum of nodes has it on disk."""

    id: str
    state: Optional[State]
    """`None` if the request repeats one whose task is no longer retained."""
    due: Optional[datetime]
    duplicate: bool
    """True if this item already had the `key` or `idempotency_key`, so nothing was stored.

    That includes an item that this call created before the client retried a lost response.
    """
    replaced: bool
    """True if the item replaced or follows another one with the same `key`."""

    @classmethod
    def of(cls, wire: Union[_wire.TaskCreated, _wire.JobCreated]) -> Created:
        return cls(wire["id"], wire.get("state"), _optional_timestamp(wire.get("due")), wire["duplicate"], wire["replaced"])


@dataclass(frozen=True)
class Rescheduled:
    """The result of `update_job` or `update_run`."""

    due: datetime

    @classmethod
    def of(cls, wire: _wire.Rescheduled) -> Rescheduled:
        return cls(parse_timestamp(wire["due"]))


@dataclass(frozen=True)
class Cancelled:
    """The result of cancelling a task, job or run."""

    state: State
    """`cancelled`, or `running` until a job's worker has stopped or a run has cleaned up."""
    in_flight: bool
    """True if an attempt or step may still be executing, or may have been delivered."""

    @classmethod
    def of(cls, wire: Union[_wire.TaskCancelled, _wire.JobCancelled]) -> Cancelled:
        return cls(wire["state"], wire["in_flight"])


@dataclass(frozen=True)
class Retried:
    """The result of retrying a task, job or run."""

    state: State
    due: datetime

    @classmethod
    def of(cls, wire: Union[_wire.TaskRetried, _wire.JobRetried, _wire.RunRetried]) -> Retried:
        return cls(wire["state"], parse_timestamp(wire["due"]))


@dataclass(frozen=True)
class BulkChange:
    """The progress of cancelling or retrying all items that match a filter."""

    id: str
    client: str
    resource: str
    """`tasks`, `jobs` or `runs`."""
    action: str
    dry_run: bool
    state: str
    """`running`, then `done`, `stopped` or `failed`."""
    found: int
    """Matching items that needed the action. This is the result of a dry run."""
    done: int
    not_found: int
    """Items that finished between being found and being changed."""
    too_late: int
    """Items that were not changed because an attempt may be in flight."""
    rejected: int
    """Items that were not changed because of a quota or a conflict."""
    started: datetime
    updated: datetime
    error: Optional[str]
    """Why the bulk change failed or is stalled."""

    @classmethod
    def of(cls, wire: _wire.BulkChange) -> BulkChange:
        return cls(
            id=wire["id"],
            client=wire["client"],
            resource=wire["resource"],
            action=wire["action"],
            dry_run=wire["dry_run"],
            state=wire["state"],
            found=wire["found"],
            done=wire["done"],
            not_found=wire["not_found"],
            too_late=wire["too_late"],
            rejected=wire["rejected"],
            started=parse_timestamp(wire["started"]),
            updated=parse_timestamp(wire["updated"]),
            error=wire.get("error"),
        )


@dataclass(frozen=True)
class Triggered:
    """The result of `trigger_task` or `trigger_schedule`."""

    id: str
    """The task's own ID or, for a recurring task, the ID of a new task with the same payload."""
    due: datetime

    @classmethod
    def of(cls, wire: _wire.TriggerResult) -> Triggered:
        return cls(wire["id"], parse_timestamp(wire["due"]))


@dataclass(frozen=True)
class Failure:
    """Why an attempt failed."""

    kind: str
    """Such as `refused`, `timeout` or `bad_status`. `DeadLetterFilter` calls this `class`."""
    error: str
    at: Optional[datetime]
    http_status: Optional[int]
    response_body: Optional[str]
    """The first 1,024 bytes of an HTTP receiver's response."""

    @classmethod
    def of(cls, wire: Optional[_wire.AttemptFailure]) -> Optional[Failure]:
        if not wire:
            return None
        return cls(wire["class"], wire["error"], _optional_timestamp(wire.get("at")), wire.get("http_status"), wire.get("response_body"))


@dataclass(frozen=True)
class TaskAttempt:
    """One try to deliver an occurrence. See `Failure` for the fields of a failed attempt."""

    occurrence: int
    """Counted from 0."""
    attempt: int
    """Counted from 1."""
    state: TaskState
    """`running`, `succeeded`, `failed` or `cancelled`."""
    started: Optional[datetime]
    ended: Optional[datetime]
    kind: Optional[str]
    error: Optional[str]
    http_status: Optional[int]
    response_body: Optional[str]

    @classmethod
    def of(cls, wire: _wire.TaskAttempt) -> TaskAttempt:
        return cls(
            occurrence=wire["occurrence"],
            attempt=wire["attempt"],
            state=wire["state"],
            started=_optional_timestamp(wire.get("started")),
            ended=_optional_timestamp(wire.get("ended")),
            kind=wire.get("class"),
            error=wire.get("error"),
            http_status=wire.get("http_status"),
            response_body=wire.get("response_body"),
        )


@dataclass(frozen=True)
class Task:
    """A snapshot of a task. A finished task has no payload."""

    id: str
    client: str
    state: TaskState
    version: int
    """Increases with each change. Pass it to `update_task` as `expected_version`."""
    name: Optional[str]
    schedule: bool
    """True if the task is a schedule, which its client can address by `name`."""
    labels: dict[str, str]
    key: Optional[str]
    created: datetime
    due: Optional[datetime]
    """The next due time, or `None` while the task is paused."""
    ended: Optional[datetime]
    first_due: datetime
    every: Optional[timedelta]
    timetable: Optional[Timetable]
    """Set if the task is a schedule."""
    pause_note: Optional[str]
    missed: Optional[Missed]
    overlap: Optional[Overlap]
    count: Optional[int]
    until: Optional[datetime]
    occurrence: int
    """The next occurrence, counted from 0."""
    attempt: int
    """The attempt that is next or in flight, counted from 1."""
    callback: Optional[CallbackDetails]
    job: Optional[JobTemplate]
    """The job that a schedule submits."""
    retry: Optional[Retry]
    dead_letters: Optional[str]
    last_failure: Optional[Failure]
    """Why the last attempt failed."""
    payload: Any
    """The payload in its original type: `str`, `bytes` or a JSON value."""
    content_type: Optional[str]
    correlation_id: Optional[str]
    traceparent: Optional[str]
    """The trace and span in which the task was created."""

    @classmethod
    def of(cls, wire: _wire.Task) -> Task:
        return cls(
            id=wire["id"],
            client=wire["client"],
            state=wire["state"],
            version=wire["version"],
            name=wire.get("name"),
            schedule=wire.get("schedule", False),
            labels=wire["labels"],
            key=wire.get("key"),
            created=parse_timestamp(wire["created"]),
            due=_optional_timestamp(wire.get("due")),
            ended=_optional_timestamp(wire.get("ended")),
            first_due=parse_timestamp(wire["first_due"]),
            every=_optional_duration(wire.get("every")),
            timetable=cast(Optional[Timetable], wire.get("timetable")),
            pause_note=wire.get("pause_note"),
            missed=wire.get("missed"),
            overlap=wire.get("overlap"),
            count=wire.get("count"),
            until=_optional_timestamp(wire.get("until")),
            occurrence=wire["occurrence"],
            attempt=wire["attempt"],
            callback=_callback(wire.get("callback")),
            job=_job_template(wire.get("job")),
            retry=_retry(wire.get("retry")),
            dead_letters=wire.get("dead_letters"),
            last_failure=Failure.of(wire.get("last_failure")),
            payload=_decode_field(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id"),
            traceparent=wire.get("traceparent"),
        )


@dataclass(frozen=True)
class Updated:
    """The result of `update_task`."""

    version: int
    due: Optional[datetime]
    """The due time after the change, or `None` while the task is paused."""

    @classmethod
    def of(cls, wire: _wire.TaskUpdated) -> Updated:
        return cls(wire["version"], _optional_timestamp(wire.get("due")))


@dataclass(frozen=True)
class Paused:
    """The result of pausing or resuming a task."""

    paused: bool
    due: Optional[datetime]
    """The next due time, or `None` while the task is paused."""
    attempt_in_flight: Optional[int]
    """The attempt that may still be in flight despite the pause, counted from 1."""

    @classmethod
    def of(cls, wire: _wire.PauseResult) -> Paused:
        return cls(wire["paused"], _optional_timestamp(wire.get("due")), wire.get("attempt_in_flight"))


@dataclass(frozen=True)
class Occurrence:
    """The outcome of one due time, or of several consecutive ones."""

    occurrence: int
    """Counted from 0."""
    count: int
    """Number of consecutive due times that this entry covers, starting at `occurrence`."""
    outcome: Outcome
    reason: Optional[str]
    """Why it was skipped, merged or cancelled, such as `missed`, `overlap` or `paused`."""
    due: datetime
    last_due: Optional[datetime]
    spread: Optional[timedelta]
    fired: Optional[datetime]
    ended: datetime
    attempts: int
    failure: Optional[Failure]

    @classmethod
    def of(cls, wire: _wire.Occurrence) -> Occurrence:
        return cls(
            occurrence=wire["occurrence"],
            count=wire["count"],
            outcome=wire["outcome"],
            due=parse_timestamp(wire["due"]),
            reason=wire.get("reason"),
            last_due=_optional_timestamp(wire.get("last_due")),
            spread=_optional_duration(wire.get("spread")),
            fired=_optional_timestamp(wire.get("fired")),
            ended=parse_timestamp(wire["ended"]),
            attempts=wire["attempts"],
            failure=Failure.of(wire.get("failure")),
        )


@dataclass(frozen=True)
class DeadLetter:
    """An occurrence that exhausted its attempts. Retained until replayed, deleted or expired."""

    id: str
    task: str
    """ID of the task that the occurrence belonged to."""
    client: str
    name: Optional[str]
    labels: dict[str, str]
    occurrence: int
    due: datetime
    failed: datetime
    attempts: int
    failure: Optional[Failure]
    """Why the last attempt failed."""
    callback: Optional[CallbackDetails]
    job: Optional[JobTemplate]
    """The job that a schedule submits."""
    retry: Optional[Retry]
    destination: Optional[str]
    """The URL that receives a copy of the dead letter."""
    copy: Optional[str]
    """Delivery status of that copy."""
    payload: Any
    content_type: Optional[str]
    correlation_id: Optional[str]
    traceparent: Optional[str]

    @classmethod
    def of(cls, wire: _wire.DeadLetter) -> DeadLetter:
        return cls(
            id=wire["id"],
            task=wire["task"],
            client=wire["client"],
            name=wire.get("name"),
            labels=wire["labels"],
            occurrence=wire["occurrence"],
            due=parse_timestamp(wire["due"]),
            failed=parse_timestamp(wire["failed"]),
            attempts=wire["attempts"],
            failure=Failure.of(wire.get("failure")),
            callback=_callback(wire.get("callback")),
            job=_job_template(wire.get("job")),
            retry=_retry(wire.get("retry")),
            destination=wire.get("destination"),
            copy=wire.get("copy"),
            payload=_decode_field(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id"),
            traceparent=wire.get("traceparent"),
        )


@dataclass(frozen=True)
class Replayed:
    id: str
    """ID of the dead letter, which no longer exists."""
    task: Optional[str]
    """ID of the new task, which delivers the occurrence under the original task's ID.

    `None` if the dead letter was already gone.
    """

    @classmethod
    def of(cls, wire: _wire.ReplayedDeadLetter) -> Replayed:
        return cls(wire["id"], wire.get("task"))


@dataclass(frozen=True)
class Event:
    """An event about a task, a job, a workflow run, a worker, a node or a shard's leadership."""

    id: str
    """Pass this as `after` to `events` or `list_events` to resume after this event."""
    kind: EventKind
    at: datetime
    node: int
    """The node that reported the event."""
    count: int
    """Normally 1. For a summary event, the number of events that it stands for.

    When a client causes too many events to report individually, the excess of each kind is reported
    as one summary per second. A summary has no `task`, `shard`, `worker` or `about_node`.
    """
    task: Optional[str]
    client: Optional[str]
    name: Optional[str]
    labels: dict[str, str]
    occurrence: Optional[int]
    """Counted from 0."""
    attempt: Optional[int]
    """Counted from 1."""
    due: Optional[datetime]
    failure: Optional[str]
    """Why the attempt failed."""
    correlation_id: Optional[str]
    """The correlation ID of the affected job."""
    shard: Optional[int]
    """The shard whose leadership the node gained or lost, or `None` for the system shard."""
    about_node: Optional[int]
    """The subject of a `node_up` or `node_down` event."""
    worker: Optional[str]
    """The subject of a `worker_up` or `worker_dead` event."""

    @classmethod
    def of(cls, wire: _wire.Event) -> Event:
        return cls(
            id=wire["id"],
            kind=wire["event"],
            at=parse_timestamp(wire["at"]),
            node=wire["node"],
            count=wire["count"],
            task=wire.get("task"),
            client=wire.get("client"),
            name=wire.get("name"),
            labels=wire.get("labels", {}),
            occurrence=wire.get("occurrence"),
            attempt=wire.get("attempt"),
            due=_optional_timestamp(wire.get("due")),
            failure=wire.get("failure"),
            correlation_id=wire.get("correlation_id"),
            shard=wire.get("shard"),
            about_node=wire.get("about_node"),
            worker=wire.get("worker"),
        )


@dataclass(frozen=True)
class EventPage:
    """A page of the recent events that a node retains."""

    events: list[Event]
    """Oldest first."""
    next: str
    """Pass this as `after` to get the next page."""

    @classmethod
    def of(cls, wire: _wire.Events) -> EventPage:
        return cls([Event.of(event) for event in wire["events"]], wire["next"])


def _optional_timestamp(wire: Optional[Union[int, str]]) -> Optional[datetime]:
    return None if wire is None else parse_timestamp(wire)


def _optional_duration(wire: Optional[str]) -> Optional[timedelta]:
    return None if wire is None else parse_duration(wire)


def _decode_field(wire: Mapping[str, Any], name: str) -> Any:
    encoded = wire.get(f"{name}_base64")
    return wire.get(name) if encoded is None else base64.b64decode(encoded)


# A cast is enough here and in `_retry`: the API returns durations as strings like '10s', which are
# valid `Duration` values.
def _callback(wire: Optional[_wire.CallbackDetails]) -> Optional[CallbackDetails]:
    return cast(Optional[CallbackDetails], wire)


def _retry(wire: Optional[_wire.RetryPolicy]) -> Optional[Retry]:
    return cast(Optional[Retry], wire)


def _job_template(wire: Optional[Mapping[str, Any]]) -> Optional[JobTemplate]:
    if wire and "payload_base64" in wire:
        wire = {"payload": _decode_field(wire, "payload"), **{name: wire[name] for name in wire if name != "payload_base64"}}
    return cast("Optional[JobTemplate]", wire)
