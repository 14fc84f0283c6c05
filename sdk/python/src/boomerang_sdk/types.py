"""Types for tasks, schedules, dead letters and events.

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

State = Literal["scheduled", "retrying", "out", "paused"]
Missed = Literal["once", "skip", "all"]
Backoff = Literal["fixed", "exponential"]
Outcome = Literal["unknown", "acknowledged", "dead", "cancelled", "skipped", "merged"]
Change = Literal["made", "replaced", "none"]
EventKind = Literal[
    "unknown", "registered", "changed", "paused", "resumed", "cancelled",
    "dispatched", "acknowledged", "retried", "dead", "missed", "leads", "leads_no_more", "node_up", "node_down",
    "worker_up", "worker_dead", "run_started", "run_changed", "run_ended",
]  # fmt: skip


class _CallbackUrl(TypedDict):
    url: str


class Callback(_CallbackUrl, total=False):
    """Where a task is delivered.

    `url` starts with `http://`, `https://`, `grpc://`, `tcp://`, `udp://`, `queue://` or
    `workflow://`.
    """

    secret: str
    """HTTP only: the secret that signs deliveries. The API never returns it.

    Either `whsec_` followed by base64, or any other string of up to 256 bytes.
    """
    timeout: Duration
    """How long the receiver has to respond. Default: the node's setting, normally 10 s."""
    acknowledge: bool
    """UDP only: require a response datagram. Otherwise a lost datagram goes undetected."""
    http2: bool
    """Plaintext HTTP only: use HTTP/2 with prior knowledge."""
    follow_redirects: bool
    """HTTP only. By default, a redirect fails the attempt."""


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
    """Rules for a task's due times.

    The task is due at every time that matches `cron`, `every` or `at` and no `except_*` rule.
    """

    cron: Union[str, Sequence[str]]
    """One or more cron expressions with five fields, or six with seconds first."""
    every: Sequence[Mapping[Literal["interval", "phase"], Duration]]
    """Intervals, counted from the timetable's start, or from the Unix epoch if `phase` is set."""
    at: Sequence[Instant]
    except_cron: Sequence[str]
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
    end: Instant
    count: int
    missed: Missed
    missed_max: int
    grace: Duration
    """How late an occurrence may start before it counts as missed."""
    overlap: Literal["buffer_one", "skip", "buffer_all", "allow", "cancel_previous"]
    """What to do if the previous occurrence is unfinished at a due time. Default: `buffer_one`."""
    buffer_max: int


class ScheduleOptions(TypedDict, total=False):
    """Options for schedules and tasks. `None` is the same as omitting the option."""

    delay: Optional[Duration]
    """Time from now until the task is due. Without any timing option, it is due immediately."""
    due: Optional[Instant]
    """An absolute due time, instead of `delay`. A time in the past is due immediately."""
    every: Optional[Duration]
    """Repeats the task at this interval.

    The first occurrence is one interval from now, unless `delay` or `due` is given.
    """
    cron: Optional[str]
    """A cron expression, instead of `every`. Options marked "With `every`" also apply to `cron`."""
    zone: Optional[str]
    """The time zone for `cron`. Default: UTC."""
    timetable: Optional[Timetable]
    """Advanced timing, such as several cron expressions. Replaces all other timing options."""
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
    overlap: Optional[bool]
    """With `every`: start an occurrence even if the previous one is in flight or being retried."""
    callback: Optional[Callback]
    """Where to deliver the task. Required unless the client has a default callback."""
    retry: Optional[Retry]
    """Default: the client's retry policy.

    If the client has none, a callback is retried for 24 hours, or less for a recurring task.
    """
    dead_letters: Optional[str]
    """A URL that receives a copy of each dead letter."""
    labels: Optional[Mapping[str, str]]
    """Up to 16 key-value pairs to filter by."""
    content_type: Optional[str]
    """The payload's content type, which is sent to the receiver.

    With a JSON type, a `str` payload is encoded as a JSON string. `bytes` are sent unchanged.
    """
    correlation_id: Optional[str]
    """Your own identifier for the task's context, such as an order ID. Sent to the receiver."""


class TaskOptions(ScheduleOptions, total=False):
    """Options for `schedule`: all of `ScheduleOptions`, plus a name and an idempotency key."""

    name: Optional[str]
    """A human-readable name to search by, of up to 128 bytes. Need not be unique."""
    idempotency_key: Optional[str]
    """Requests with the same key return the same task.

    By default, the client generates a random key for each call. Pass your own to deduplicate across
    calls and processes.
    """
    idempotency_ttl: Optional[Duration]
    """How long your `idempotency_key` is retained. Default: one day."""


class NewTask(TaskOptions, total=False):
    """One task for `schedule_many`."""

    payload: Any
    """`str`, `bytes` or any JSON-serializable value."""


class TaskChange(TypedDict, total=False):
    """The fields that `change_task` updates. Omitted fields keep their values."""

    payload: Any
    content_type: Optional[str]
    delay: Optional[Duration]
    """Time from now until the next occurrence. Later occurrences follow at the task's interval."""
    due: Optional[Instant]
    """The due time of the next occurrence, instead of `delay`."""
    callback: Optional[Callback]
    """Replaces the whole callback, including its secret."""
    retry: Optional[Retry]
    dead_letters: Optional[str]
    """A URL that receives a copy of each dead letter. An empty string turns the copies off."""


class TaskFilter(TypedDict, total=False):
    """Selects the tasks that match all given fields."""

    client: str
    """Name of the client that owns the task."""
    state: State
    recurring: bool
    due_after: Instant
    due_before: Instant
    at: Instant
    """Starts the list at this due time. Not available for lists sorted by name."""
    name: str
    """Prefix of the task name. Sorts the results by name."""
    name_part: str
    """Substring of the task name. Sorts the results by name."""
    label: Union[str, Sequence[str]]
    """`key=value` or `key=prefix*`. If several are given, a task must match all of them."""
    callback: str
    """Prefix of the callback URL, ignoring any password in the URL."""


# Uses the functional syntax because `class` is a Python keyword.
DeadLetterFilter = TypedDict(
    "DeadLetterFilter",
    {
        "client": str,
        "task": str,
        "died_after": Instant,
        "died_before": Instant,
        # Failure class of the last attempt, such as `refused` or `timeout`.
        "class": str,
        # Prefix of the task name.
        "name": str,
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
class Scheduled:
    """The result of `schedule`. A quorum of nodes has the task on disk."""

    id: str
    due: datetime
    duplicate: bool
    """True if a task with the same idempotency key already existed, so this call stored nothing."""

    @classmethod
    def of(cls, wire: _wire.Registered) -> Scheduled:
        return cls(wire["id"], parse_timestamp(wire["due"]), wire["duplicate"])


@dataclass(frozen=True)
class SchedulePut:
    """The result of `put_schedule`. A quorum of nodes has the schedule on disk."""

    id: str
    """ID of the schedule's current task."""
    due: Optional[datetime]
    """The next due time, or `None` while the schedule is paused."""
    change: Change
    """`made` (created), `replaced` (updated) or `none` (an identical schedule already existed)."""

    @classmethod
    def of(cls, wire: _wire.Put) -> SchedulePut:
        return cls(wire["id"], _optional_timestamp(wire.get("due")), wire["change"])


@dataclass(frozen=True)
class Triggered:
    """The result of `trigger_task` or `trigger_schedule`."""

    id: str
    """The task's own ID or, for a recurring task, the ID of a new task with the same payload."""
    due: datetime

    @classmethod
    def of(cls, wire: _wire.Triggered) -> Triggered:
        return cls(wire["id"], parse_timestamp(wire["due"]))


@dataclass(frozen=True)
class Failure:
    """Why an attempt failed."""

    kind: str
    """Such as `refused`, `timeout` or `bad_status`. `DeadLetterFilter` calls this `class`."""
    text: str
    at: Optional[datetime]

    @classmethod
    def of(cls, wire: Optional[_wire.AttemptFailure]) -> Optional[Failure]:
        return cls(wire["class"], wire["text"], _optional_timestamp(wire.get("at"))) if wire else None


@dataclass(frozen=True)
class Task:
    """A snapshot of a task. The state `out` means that an attempt is in flight."""

    id: str
    client: str
    state: State
    version: int
    """Increases with each change. Pass it to `change_task` as `expected_version`."""
    name: Optional[str]
    schedule: bool
    """True if the task is a schedule, which its client can address by `name`."""
    labels: dict[str, str]
    due: Optional[datetime]
    """The next due time, or `None` while the task is paused."""
    first_due: datetime
    every: Optional[timedelta]
    timetable: Optional[Timetable]
    """Can be passed back unchanged as the `timetable` option."""
    pause_note: Optional[str]
    missed: Optional[Missed]
    overlap: bool
    count: Optional[int]
    until: Optional[datetime]
    occurrence: int
    """The next occurrence, counted from 0."""
    attempt: int
    """The attempt that is next or in flight, counted from 1."""
    callback: Optional[Callback]
    """Can be passed back as the `callback` option, but never includes the secret."""
    retry: Optional[Retry]
    dead_letters: Optional[str]
    last_failure: Optional[Failure]
    """Why the previous attempt failed. Set while the occurrence is being retried."""
    payload: Any
    """The payload in its original type: `str`, `bytes` or a JSON value."""
    content_type: Optional[str]
    correlation_id: Optional[str]
    traceparent: Optional[str]
    """The trace and span in which the task was scheduled."""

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
            due=_optional_timestamp(wire.get("due")),
            first_due=parse_timestamp(wire["first_due"]),
            every=_optional_duration(wire.get("every")),
            timetable=cast(Optional[Timetable], wire.get("timetable")),
            pause_note=wire.get("pause_note"),
            missed=wire.get("missed"),
            overlap=wire.get("overlap", False),
            count=wire.get("count"),
            until=_optional_timestamp(wire.get("until")),
            occurrence=wire["occurrence"],
            attempt=wire["attempt"],
            callback=_callback(wire.get("callback")),
            retry=_retry(wire.get("retry")),
            dead_letters=wire.get("dead_letters"),
            last_failure=Failure.of(wire.get("last_failure")),
            payload=_decode_field(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id"),
            traceparent=wire.get("traceparent"),
        )


@dataclass(frozen=True)
class Changed:
    version: int
    due: Optional[datetime]
    """The due time after the change, or `None` while the task is paused."""

    @classmethod
    def of(cls, wire: _wire.Changed) -> Changed:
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
    def of(cls, wire: _wire.Paused) -> Paused:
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
    died: datetime
    attempts: int
    failure: Optional[Failure]
    """Why the last attempt failed."""
    callback: Optional[Callback]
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
            died=parse_timestamp(wire["died"]),
            attempts=wire["attempts"],
            failure=Failure.of(wire.get("failure")),
            callback=_callback(wire.get("callback")),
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
    def of(cls, wire: _wire.ReplayedLetter) -> Replayed:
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
    as one summary per second. A summary has no `task`, `group`, `worker` or `about_node`.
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
    group: Optional[int]
    """The Raft group whose leadership the node gained (`leads`) or lost (`leads_no_more`)."""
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
            group=wire.get("group"),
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
    def of(cls, wire: _wire.Page) -> EventPage:
        return cls([Event.of(event) for event in wire["events"]], wire["next"])


def _optional_timestamp(wire: Optional[Union[int, str]]) -> Optional[datetime]:
    return None if wire is None else parse_timestamp(wire)


def _optional_duration(wire: Optional[Union[int, str]]) -> Optional[timedelta]:
    return None if wire is None else parse_duration(wire)


def _decode_field(wire: Mapping[str, Any], name: str) -> Any:
    encoded = wire.get(f"{name}_base64")
    return wire.get(name) if encoded is None else base64.b64decode(encoded)


# A cast is enough here and in `_retry`: the API returns durations as strings like '10s', which are
# valid `Duration` values.
def _callback(wire: Optional[_wire.Callback]) -> Optional[Callback]:
    return cast(Optional[Callback], wire)


def _retry(wire: Optional[_wire.Retry]) -> Optional[Retry]:
    return cast(Optional[Retry], wire)
