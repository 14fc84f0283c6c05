"""What the client is given, as dictionaries, and what it answers, as objects."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, Mapping, Optional, Sequence, TypedDict, Union, cast

from ._times import Duration, Instant, instant_of, span_of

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
    """Where a task goes. `url` begins with `http://`, `https://`, `grpc://`, `tcp://`, `udp://` or `queue://`."""

    secret: str
    """HTTP only: deliveries are signed with it. `whsec_` and base64, or any other text of up to 256 bytes. Never shown again."""
    timeout: Duration
    """How long the receiver may take to answer; what the node is set to (10 s) unless it is said."""
    acknowledge: bool
    """UDP only: an answering datagram acknowledges. Without it nobody knows whether a datagram arrived."""
    http2: bool
    """HTTP without TLS only: speak HTTP/2 from the start."""
    follow_redirects: bool
    """HTTP only. Without it, a redirect is a failed attempt."""


class _RetryAttempts(TypedDict):
    attempts: int


class Retry(_RetryAttempts, total=False):
    """How often a delivery is tried: `attempts` in all, 1 to 1,000. When the last one fails, it becomes a dead letter."""

    backoff: Backoff
    """How pauses grow; `exponential`, which doubles them, unless it is said."""
    interval: Duration
    """The pause after the first attempt; a second unless it is said."""
    interval_max: Duration
    """No pause is longer; an hour unless it is said."""
    jitter_percent: int
    """Maximum random increase of a delay. Default: 20 for exponential callback retries, else 0."""


class Timetable(TypedDict, total=False):
    """Due at every instant that `cron`, `every` or `at` names and no exclusion does."""

    cron: Union[str, Sequence[str]]
    """Five fields, or six with seconds first."""
    every: Sequence[Mapping[Literal["interval", "phase"], Duration]]
    """Intervals from the start; with a `phase`, from 1970."""
    at: Sequence[Instant]
    except_cron: Sequence[str]
    except_schedules: Sequence[str]
    """Names of other schedules of yours."""
    except_dates: Sequence[str]
    """Names of date lists, which an administrator keeps."""
    zone: str
    """Like `Europe/Berlin`; UTC unless given."""
    dst_gap: Literal["shift", "skip"]
    """For a fixed time that the clocks jump over; `shift`, to the end of the gap, unless given."""
    dst_overlap: Literal["first", "both"]
    """For a fixed time that the clocks show twice; `first` unless given."""
    spread: Duration
    """Each occurrence starts up to so much later."""
    start: Instant
    end: Instant
    count: int
    missed: Missed
    missed_max: int
    grace: Duration
    """Lateness up to which an occurrence is not missed."""
    overlap: Literal["buffer_one", "skip", "buffer_all", "allow", "cancel_previous"]
    """For an instant at which the occurrence before has not ended; `buffer_one` unless given."""
    buffer_max: int


class ScheduleOptions(TypedDict, total=False):
    """When something is due, where it goes, and what else there is to say about it. `None` is the same as to leave it out."""

    delay: Optional[Duration]
    """Due so long from now. Without this, `due` and `every`, it is due at once."""
    due: Optional[Instant]
    """Due then, instead of `delay`. One that has passed is due at once."""
    every: Optional[Duration]
    """Comes back again and again, so far apart. The first time is one interval from now, unless `delay` or `due` says when."""
    cron: Optional[str]
    """A cron line, instead of `every`, and with the same options."""
    zone: Optional[str]
    """With `cron`: its time zone; UTC unless given."""
    timetable: Optional[Timetable]
    """Several lines, exclusions, a spread and more, instead of all other options about time."""
    count: Optional[int]
    """With `every`: ends after so many due instants."""
    until: Optional[Instant]
    """With `every`: no occurrence is due later."""
    missed: Optional[Missed]
    """With `every`: what becomes of due instants at which it could not start. They are run as one (`once`, unless it is said), left out
    (`skip`), or each is run (`all`)."""
    missed_max: Optional[int]
    """With `missed` of `all`: the latest so many of them; 100 unless it is said."""
    overlap: Optional[bool]
    """With `every`: an occurrence starts even if the one before is still out or being retried."""
    callback: Optional[Callback]
    """Where it goes; needed unless the client is registered with one."""
    retry: Optional[Retry]
    """Default: the client's policy, else the server's (24 h for a callback, less if it recurs)."""
    dead_letters: Optional[str]
    """A URL that gets a copy when every attempt has failed."""
    labels: Optional[Mapping[str, str]]
    """To find it again; up to 16."""
    content_type: Optional[str]
    """Of the payload, told to the receiver. With one of JSON, a `str` becomes a JSON string; `bytes` are sent as they are."""
    correlation_id: Optional[str]
    """By which you know what the task belongs to; told to the receiver."""


class TaskOptions(ScheduleOptions, total=False):
    """What a task can have that is not a schedule."""

    name: Optional[str]
    """For people, and to find it again; need not be unique. Up to 128 bytes."""
    idempotency_key: Optional[str]
    """The same key gives the same task, however often it is sent. The client makes up one for each call; one of your own holds across calls
    and processes."""
    idempotency_ttl: Optional[Duration]
    """How long your key is remembered; a day unless it is said."""


class NewTask(TaskOptions, total=False):
    """One of many that are scheduled together."""

    payload: Any
    """`str`, `bytes`, or anything that JSON can say."""


class TaskChange(TypedDict, total=False):
    """What is to be different; the rest stays as it is."""

    payload: Any
    content_type: Optional[str]
    delay: Optional[Duration]
    """The next occurrence is due so long from now; those after it follow at the task's interval."""
    due: Optional[Instant]
    """It is due then, instead of `delay`."""
    callback: Optional[Callback]
    """Takes the place of the task's own as a whole, its secret included."""
    retry: Optional[Retry]
    dead_letters: Optional[str]
    """An empty text: no copies any more."""


class TaskFilter(TypedDict, total=False):
    """All that is given must be true of a task."""

    client: str
    """Those of one client, by its name."""
    state: State
    recurring: bool
    due_after: Instant
    due_before: Instant
    at: Instant
    """The list begins with what is due then; not in the order of names."""
    name: str
    """How their names begin; then they come in the order of their names."""
    name_part: str
    """What their names have in them; then they come in the order of their names."""
    label: Union[str, Sequence[str]]
    """`key=value`, or `key=begin*` for how the value begins. Of several, a task has all."""
    callback: str
    """How the URLs begin that they go to; passwords in them do not count."""


# In the form of a call, because `class` is a word of Python.
DeadLetterFilter = TypedDict(
    "DeadLetterFilter",
    {
        "client": str,
        "task": str,
        "died_after": Instant,
        "died_before": Instant,
        # How the last attempt failed, such as `refused` or `timeout`.
        "class": str,
        # How their names begin.
        "name": str,
        # The exact URL of their callback.
        "callback": str,
    },
    total=False,
)


class EventFilter(TypedDict, total=False):
    """All that is given must be true of an event."""

    event: Union[EventKind, Sequence[EventKind]]
    """What has happened; of several, one of them."""
    client: str
    """To tasks of one client, by its name."""
    task: str
    """To one task, by its id; or `@` and the name of a schedule."""
    label: Union[str, Sequence[str]]
    """As in a `TaskFilter`."""


@dataclass(frozen=True)
class Scheduled:
    """A task that a majority of the nodes has on disk."""

    id: str
    due: datetime
    duplicate: bool
    """It was there already, under the same idempotency key; nothing of this call was stored."""

    @classmethod
    def of(cls, wire: _wire.Registered) -> Scheduled:
        return cls(wire["id"], instant_of(wire["due"]), wire["duplicate"])


@dataclass(frozen=True)
class SchedulePut:
    """A schedule that a majority of the nodes has on disk."""

    id: str
    """Of the task that has the name now."""
    due: Optional[datetime]
    """When it is due next; `None` while it is paused."""
    change: Change
    """`none`: it was there already, as it is."""

    @classmethod
    def of(cls, wire: _wire.Put) -> SchedulePut:
        return cls(wire["id"], _instant(wire.get("due")), wire["change"])


@dataclass(frozen=True)
class Triggered:
    """What is due now."""

    id: str
    """The task itself, or, if that comes back again and again, another one that carries the same."""
    due: datetime

    @classmethod
    def of(cls, wire: _wire.Triggered) -> Triggered:
        return cls(wire["id"], instant_of(wire["due"]))


@dataclass(frozen=True)
class Failure:
    """Why an attempt failed."""

    kind: str
    """Such as `refused`, `timeout` or `bad_status`: the `class` of a filter of dead letters."""
    text: str
    at: Optional[datetime]

    @classmethod
    def of(cls, wire: Optional[_wire.AttemptFailure]) -> Optional[Failure]:
        return cls(wire["class"], wire["text"], _instant(wire.get("at"))) if wire else None


@dataclass(frozen=True)
class Task:
    """A task as it stands now."""

    id: str
    client: str
    state: State
    version: int
    """Grows with each change; for `expected_version`."""
    name: Optional[str]
    schedule: bool
    """It is its client's schedule of this name."""
    labels: dict[str, str]
    due: Optional[datetime]
    """When it is due next; `None` while it is paused."""
    first_due: datetime
    every: Optional[timedelta]
    timetable: Optional[Timetable]
    """As it can be given again."""
    pause_note: Optional[str]
    missed: Optional[Missed]
    overlap: bool
    count: Optional[int]
    until: Optional[datetime]
    occurrence: int
    """The occurrence that is due next, counted from 0."""
    attempt: int
    """The attempt that comes next or is out now, counted from 1."""
    callback: Optional[Callback]
    """As it can be given again, but for its secret, which is never shown."""
    retry: Optional[Retry]
    dead_letters: Optional[str]
    last_failure: Optional[Failure]
    """Why the attempt before failed, while it is retried."""
    payload: Any
    """As it was given: `str`, `bytes`, or what JSON says."""
    content_type: Optional[str]
    correlation_id: Optional[str]
    traceparent: Optional[str]
    """The trace and span in which it was scheduled."""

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
            due=_instant(wire.get("due")),
            first_due=instant_of(wire["first_due"]),
            every=_span(wire.get("every")),
            timetable=cast(Optional[Timetable], wire.get("timetable")),
            pause_note=wire.get("pause_note"),
            missed=wire.get("missed"),
            overlap=wire.get("overlap", False),
            count=wire.get("count"),
            until=_instant(wire.get("until")),
            occurrence=wire["occurrence"],
            attempt=wire["attempt"],
            callback=_callback(wire.get("callback")),
            retry=_retry(wire.get("retry")),
            dead_letters=wire.get("dead_letters"),
            last_failure=Failure.of(wire.get("last_failure")),
            payload=_value(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id"),
            traceparent=wire.get("traceparent"),
        )


@dataclass(frozen=True)
class Changed:
    version: int
    due: Optional[datetime]
    """When it is due now; `None` while it is paused."""

    @classmethod
    def of(cls, wire: _wire.Changed) -> Changed:
        return cls(wire["version"], _instant(wire.get("due")))


@dataclass(frozen=True)
class Paused:
    """A task that was paused or resumed."""

    paused: bool
    due: Optional[datetime]
    """When it is due next; `None` while it is paused."""
    attempt_out: Optional[int]
    """An attempt that may be out, counted from 1, though the task is paused."""

    @classmethod
    def of(cls, wire: _wire.Paused) -> Paused:
        return cls(wire["paused"], _instant(wire.get("due")), wire.get("attempt_out"))


@dataclass(frozen=True)
class Occurrence:
    """What became of a due instant, or of several in a row."""

    occurrence: int
    """Counted from 0."""
    count: int
    """So many due instants, from that one on."""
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
            due=instant_of(wire["due"]),
            reason=wire.get("reason"),
            last_due=_instant(wire.get("last_due")),
            spread=_span(wire.get("spread")),
            fired=_instant(wire.get("fired")),
            ended=instant_of(wire["ended"]),
            attempts=wire["attempts"],
            failure=Failure.of(wire.get("failure")),
        )


@dataclass(frozen=True)
class DeadLetter:
    """An occurrence whose every attempt has failed. It stays until it is replayed or thrown away."""

    id: str
    task: str
    """The task it was an occurrence of."""
    client: str
    name: Optional[str]
    labels: dict[str, str]
    occurrence: int
    due: datetime
    died: datetime
    attempts: int
    failure: Optional[Failure]
    """Of the last attempt."""
    callback: Optional[Callback]
    retry: Optional[Retry]
    destination: Optional[str]
    """Where its copy goes."""
    copy: Optional[str]
    """What became of the copy."""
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
            due=instant_of(wire["due"]),
            died=instant_of(wire["died"]),
            attempts=wire["attempts"],
            failure=Failure.of(wire.get("failure")),
            callback=_callback(wire.get("callback")),
            retry=_retry(wire.get("retry")),
            destination=wire.get("destination"),
            copy=wire.get("copy"),
            payload=_value(wire, "payload"),
            content_type=wire.get("content_type"),
            correlation_id=wire.get("correlation_id"),
            traceparent=wire.get("traceparent"),
        )


@dataclass(frozen=True)
class Replayed:
    id: str
    """Of the dead letter, which is gone."""
    task: Optional[str]
    """The task that delivers it, in the name of the one that died; `None`: the dead letter was not there any more."""

    @classmethod
    def of(cls, wire: _wire.ReplayedLetter) -> Replayed:
        return cls(wire["id"], wire.get("task"))


@dataclass(frozen=True)
class Event:
    """Something that has happened to a task, a job, a worker, a node, or to the part that a node has in a group."""

    id: str
    """By which `events` and `list_events` go on after it."""
    kind: EventKind
    at: datetime
    node: int
    """The one that tells it."""
    count: int
    """Without `task`, `group`, `worker` or `about_node`: so many more of this kind within a second, of one client, not told one by one."""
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
    """Why an attempt failed."""
    group: Optional[int]
    """Which one the node leads, or led."""
    about_node: Optional[int]
    """The node that is up or down."""
    worker: Optional[str]
    """The worker that is up or dead."""

    @classmethod
    def of(cls, wire: _wire.Event) -> Event:
        return cls(
            id=wire["id"],
            kind=wire["event"],
            at=instant_of(wire["at"]),
            node=wire["node"],
            count=wire["count"],
            task=wire.get("task"),
            client=wire.get("client"),
            name=wire.get("name"),
            labels=wire.get("labels", {}),
            occurrence=wire.get("occurrence"),
            attempt=wire.get("attempt"),
            due=_instant(wire.get("due")),
            failure=wire.get("failure"),
            group=wire.get("group"),
            about_node=wire.get("about_node"),
            worker=wire.get("worker"),
        )


@dataclass(frozen=True)
class EventPage:
    """Events that a node remembers."""

    events: list[Event]
    """In the order of their time."""
    next: str
    """`after` for what comes behind them."""

    @classmethod
    def of(cls, wire: _wire.Page) -> EventPage:
        return cls([Event.of(event) for event in wire["events"]], wire["next"])


def _instant(wire: Optional[Union[int, str]]) -> Optional[datetime]:
    return None if wire is None else instant_of(wire)


def _span(wire: Optional[Union[int, str]]) -> Optional[timedelta]:
    return None if wire is None else span_of(wire)


def _value(wire: Mapping[str, Any], name: str) -> Any:
    encoded = wire.get(f"{name}_base64")
    return wire.get(name) if encoded is None else base64.b64decode(encoded)


# A span in it is a text like '10s', which can be given again as it is.
def _callback(wire: Optional[_wire.Callback]) -> Optional[Callback]:
    return cast(Optional[Callback], wire)


def _retry(wire: Optional[_wire.Retry]) -> Optional[Retry]:
    return cast(Optional[Retry], wire)
