# Written by generate.py from docs/openapi.json.
from typing import Any, Literal, TypedDict

from typing_extensions import NotRequired

AttemptFailure = TypedDict(
    "AttemptFailure",
    {
        "class": str,
        "text": str,
        "at": NotRequired[Instant | None],
    },
)

class Backfilled(TypedDict):
    occurrences: int

Backoff = Literal["fixed", "exponential"]

class BatchResult(TypedDict):
    results: list[OneOfBatch]
    refused: int

class Callback(TypedDict):
    url: str
    secret: NotRequired[str | None]
    timeout: NotRequired[Span | None]
    acknowledge: NotRequired[bool]
    http2: NotRequired[bool]
    follow_redirects: NotRequired[bool]

Change = Literal["made", "replaced", "none"]

class Changed(TypedDict):
    version: int
    due: NotRequired[Instant | None]

class Choice(TypedDict):
    ids: NotRequired[list[str] | None]
    filter: NotRequired[Filtered | None]

Command = str | list[str]

class Container(TypedDict):
    image: str
    pull: NotRequired[Pull]

CronLines = str | list[str]

class DeadLetter(TypedDict):
    payload: NotRequired[Any]
    payload_base64: NotRequired[str | None]
    content_type: NotRequired[str | None]
    correlation_id: NotRequired[str | None]
    traceparent: NotRequired[str | None]
    id: str
    task: str
    client: str
    name: NotRequired[str]
    labels: dict[str, str]
    occurrence: int
    due: Instant
    died: Instant
    attempts: int
    failure: NotRequired[AttemptFailure | None]
    callback: NotRequired[Callback | None]
    retry: NotRequired[Retry | None]
    destination: NotRequired[str]
    copy: NotRequired[str]

class DeadLetters(TypedDict):
    dead_letters: list[DeadLetter]
    next: NotRequired[str | None]

DstGap = Literal["shift", "skip"]

DstMark = Literal["shifted", "first", "second", "offset_changed"]

DstOverlap = Literal["first", "both"]

class Event(TypedDict):
    id: str
    event: EventKind
    at: Instant
    node: int
    count: int
    task: NotRequired[str]
    client: NotRequired[str]
    name: NotRequired[str]
    labels: NotRequired[dict[str, str]]
    occurrence: NotRequired[int | None]
    attempt: NotRequired[int | None]
    due: NotRequired[Instant | None]
    failure: NotRequired[str]
    correlation_id: NotRequired[str]
    group: NotRequired[int | None]
    about_node: NotRequired[int | None]
    worker: NotRequired[str]

EventKind = Literal["unknown", "registered", "changed", "paused", "resumed", "cancelled", "dispatched", "acknowledged", "retried", "dead", "missed", "leads", "leads_no_more", "node_up", "node_down", "worker_up", "worker_dead", "run_started", "run_changed", "run_ended"]

class Every(TypedDict):
    interval: Span
    phase: NotRequired[Span | None]

class Extended(TypedDict):
    valid_for_ms: int
    lease_until: Instant
    cancel: bool

Filtered = TypedDict(
    "Filtered",
    {
        "client": NotRequired[str | None],
        "task": NotRequired[str | None],
        "died_after": NotRequired[Instant | None],
        "died_before": NotRequired[Instant | None],
        "class": NotRequired[str | None],
        "name": NotRequired[str | None],
        "callback": NotRequired[str | None],
        "limit": NotRequired[int | None],
        "cursor": NotRequired[str | None],
    },
)

class History(TypedDict):
    occurrences: list[Occurrence]
    next: NotRequired[str | None]

Instant = str | int

class Job(TypedDict):
    payload: NotRequired[Any]
    payload_base64: NotRequired[str | None]
    content_type: NotRequired[str | None]
    correlation_id: NotRequired[str | None]
    traceparent: NotRequired[str | None]
    id: str
    queue: str
    partition: int
    client: str
    state: JobState
    cancelling: bool
    name: NotRequired[str]
    labels: dict[str, str]
    command: NotRequired[Command | None]
    env: NotRequired[dict[str, str]]
    working_dir: NotRequired[str]
    user: NotRequired[str]
    container: NotRequired[Container | None]
    handler: NotRequired[str]
    priority: int
    resources: NotRequired[Resources | None]
    submitted: Instant
    due: NotRequired[Instant | None]
    ended: NotRequired[Instant | None]
    attempt: int
    attempts_max: int
    lease: Span
    timeout: NotRequired[Span | None]
    idempotency_key: NotRequired[str]
    unique_key: NotRequired[str]
    concurrency_key: NotRequired[str]
    task: NotRequired[str]
    progress: NotRequired[Any]
    progress_base64: NotRequired[str | None]
    last_run: NotRequired[Run | None]

class JobChanged(TypedDict):
    state: JobState

JobState = Literal["waiting", "running", "succeeded", "failed", "cancelled"]

class Lease(TypedDict):
    job: Job
    token: str
    valid_for_ms: int

class Leases(TypedDict):
    leases: list[Lease]
    worker_state: WorkerState

class Log(TypedDict):
    run: int
    offset: int
    chunks: list[LogChunk]
    next_offset: int
    ended: bool
    correlation_id: str

class LogChunk(TypedDict):
    text: NotRequired[str | None]
    text_base64: NotRequired[str | None]
    stderr: NotRequired[bool]

Missed = Literal["once", "skip", "all"]

class NewTask(TypedDict):
    payload: NotRequired[Any]
    payload_base64: NotRequired[str | None]
    content_type: NotRequired[str | None]
    correlation_id: NotRequired[str | None]
    delay: NotRequired[Span | None]
    due: NotRequired[Instant | None]
    every: NotRequired[Span | None]
    cron: NotRequired[str | None]
    zone: NotRequired[str | None]
    timetable: NotRequired[Timetable | None]
    missed: NotRequired[Missed | None]
    missed_max: NotRequired[int | None]
    overlap: NotRequired[bool]
    count: NotRequired[int | None]
    until: NotRequired[Instant | None]
    callback: NotRequired[Callback | None]
    retry: NotRequired[Retry | None]
    dead_letters: NotRequired[str | None]
    name: NotRequired[str | None]
    labels: NotRequired[dict[str, str]]
    idempotency_key: NotRequired[str | None]
    idempotency_ttl: NotRequired[Span | None]

class NewTasks(TypedDict):
    tasks: list[NewTask]

class NextTimes(TypedDict):
    times: list[Instant]
    instants: NotRequired[list[PreviewedInstant] | None]
    explanation: NotRequired[str]
    zone: NotRequired[str]
    zones_version: NotRequired[str]

class Occurrence(TypedDict):
    occurrence: int
    count: int
    outcome: Outcome
    due: Instant
    last_due: NotRequired[Instant | None]
    spread: NotRequired[Span | None]
    fired: NotRequired[Instant | None]
    reason: NotRequired[OccurrenceReason | None]
    ended: Instant
    attempts: int
    failure: NotRequired[AttemptFailure | None]

OccurrenceReason = Literal["missed", "overlap", "paused", "over_cap", "superseded"]

OneOfBatch = Registered | Refused

Outcome = Literal["unknown", "acknowledged", "dead", "cancelled", "skipped", "merged"]

Overlap = Literal["buffer_one", "skip", "buffer_all", "allow", "cancel_previous"]

class Page(TypedDict):
    events: list[Event]
    next: str

Past = TypedDict(
    "Past",
    {
        "from": Instant,
        "until": Instant,
    },
)

class Paused(TypedDict):
    paused: bool
    due: NotRequired[Instant | None]
    attempt_out: NotRequired[int | None]

class Payload(TypedDict):
    payload: NotRequired[Any]
    payload_base64: NotRequired[str | None]
    content_type: NotRequired[str | None]
    correlation_id: NotRequired[str | None]
    traceparent: NotRequired[str | None]

class PreviewedInstant(TypedDict):
    due: Instant
    local: str
    viewer_local: NotRequired[str]
    abbreviation: str
    dst: NotRequired[DstMark | None]
    excluded_by: NotRequired[str]
    spread: NotRequired[Span | None]

class Problem(TypedDict):
    type: str
    title: str
    status: int
    detail: str
    code: str
    field: NotRequired[str | None]
    retry_after_ms: NotRequired[int | None]
    advice: str
    version: NotRequired[int | None]
    occurrence: NotRequired[int | None]
    attempt: NotRequired[int | None]
    quota: NotRequired[str | None]
    quota_max: NotRequired[int | None]

Pull = Literal["if_missing", "always", "never"]

class Purged(TypedDict):
    purged: int
    next: NotRequired[str | None]

class Put(TypedDict):
    id: str
    due: NotRequired[Instant | None]
    change: Change

class Queue(TypedDict):
    name: str
    settings: QueueSettings
    counts: QueueCounts
    oldest: NotRequired[Instant | None]

class QueueCounts(TypedDict):
    waiting: int
    running: int
    succeeded: int
    failed: int
    cancelled: int

class QueueSettings(TypedDict):
    partitions: NotRequired[int | None]
    priorities: NotRequired[int | None]
    lease: NotRequired[Span | None]
    retry: NotRequired[Retry | None]
    rate_limit: NotRequired[int | None]
    rate_period: NotRequired[Span | None]
    concurrency_per_key: NotRequired[int | None]
    max_length: NotRequired[int | None]
    paused: NotRequired[bool | None]
    keep: NotRequired[Span | None]
    keep_bytes: NotRequired[int | None]
    log_bytes: NotRequired[int | None]

class Refused(TypedDict):
    problem: Problem

class Registered(TypedDict):
    id: str
    due: Instant
    duplicate: bool

class ReplayedLetter(TypedDict):
    id: str
    task: NotRequired[str | None]

class ReplayedLetters(TypedDict):
    replayed: list[ReplayedLetter]
    next: NotRequired[str | None]

class Resources(TypedDict):
    cpu_millis: NotRequired[int]
    memory_bytes: NotRequired[int]
    labels: NotRequired[dict[str, str]]

class Retry(TypedDict):
    attempts: int
    backoff: NotRequired[Backoff]
    interval: NotRequired[Span]
    interval_max: NotRequired[Span | None]
    jitter_percent: NotRequired[int | None]

class Run(TypedDict):
    result: NotRequired[Any]
    result_base64: NotRequired[str | None]
    exit_code: NotRequired[int | None]
    error: NotRequired[str]
    log_tail: NotRequired[str]
    number: int
    attempt: int
    status: RunStatus
    worker_id: str
    token: str
    started: Instant
    lease_until: NotRequired[Instant | None]
    ended: NotRequired[Instant | None]

class RunReport(TypedDict):
    result: NotRequired[Any]
    result_base64: NotRequired[str | None]
    exit_code: NotRequired[int | None]
    error: NotRequired[str]
    log_tail: NotRequired[str]

RunStatus = Literal["running", "succeeded", "failed", "released", "expired", "timed_out", "cancelled"]

Span = str | int

State = Literal["scheduled", "retrying", "out", "paused"]

class StepCounts(TypedDict):
    waiting: int
    running: int
    succeeded: int
    failed: int
    skipped: int
    omitted: int
    cancelled: int

class Submitted(TypedDict):
    id: NotRequired[str | None]
    task: NotRequired[str | None]
    due: NotRequired[Instant | None]
    duplicate: bool

class Task(TypedDict):
    payload: NotRequired[Any]
    payload_base64: NotRequired[str | None]
    content_type: NotRequired[str | None]
    correlation_id: NotRequired[str | None]
    traceparent: NotRequired[str | None]
    id: str
    client: str
    state: State
    version: int
    name: NotRequired[str]
    schedule: NotRequired[bool]
    labels: dict[str, str]
    due: NotRequired[Instant | None]
    first_due: Instant
    every: NotRequired[Span | None]
    missed: NotRequired[Missed | None]
    overlap: NotRequired[bool]
    count: NotRequired[int | None]
    until: NotRequired[Instant | None]
    timetable: NotRequired[Timetable | None]
    pause_note: NotRequired[str]
    occurrence: int
    attempt: int
    callback: NotRequired[Callback | None]
    retry: NotRequired[Retry | None]
    dead_letters: NotRequired[str | None]
    last_failure: NotRequired[AttemptFailure | None]

class TaskChange(TypedDict):
    delay: NotRequired[Span | None]
    due: NotRequired[Instant | None]
    payload: NotRequired[Any]
    payload_base64: NotRequired[str | None]
    content_type: NotRequired[str | None]
    callback: NotRequired[Callback | None]
    retry: NotRequired[Retry | None]
    dead_letters: NotRequired[str | None]

class Tasks(TypedDict):
    tasks: list[Task]
    previous: NotRequired[str | None]
    next: NotRequired[str | None]

class Timetable(TypedDict):
    cron: NotRequired[CronLines | None]
    every: NotRequired[list[Every]]
    at: NotRequired[list[Instant]]
    except_cron: NotRequired[list[str]]
    except_schedules: NotRequired[list[str]]
    except_dates: NotRequired[list[str]]
    zone: NotRequired[str | None]
    dst_gap: NotRequired[DstGap | None]
    dst_overlap: NotRequired[DstOverlap | None]
    spread: NotRequired[Span | None]
    start: NotRequired[Instant | None]
    end: NotRequired[Instant | None]
    count: NotRequired[int | None]
    missed: NotRequired[Missed | None]
    missed_max: NotRequired[int | None]
    grace: NotRequired[Span | None]
    overlap: NotRequired[Overlap | None]
    buffer_max: NotRequired[int | None]

class Triggered(TypedDict):
    id: str
    due: Instant

class WorkerOrders(TypedDict):
    state: WorkerState
    terminate: bool

WorkerState = Literal["active", "draining", "dead"]

class Workflow(TypedDict):
    name: str
    version: int
    latest_version: int
    description: str
    client: str
    created: NotRequired[Instant | None]
    step_count: int
    events: list[str]
    definition: NotRequired[WorkflowDefinition | None]
    graph: NotRequired[list[WorkflowNode] | None]

class WorkflowCancelled(TypedDict):
    not_begun: list[str]
    may_be_out: list[str]
    not_begun_count: int
    may_be_out_count: int

WorkflowDefinition = dict[str, Any]

class WorkflowEventRun(TypedDict):
    workflow: str
    id: NotRequired[str]
    duplicate: bool
    error: NotRequired[str]

class WorkflowHistoryEntry(TypedDict):
    at: Instant
    step: NotRequired[str]
    what: str
    reason: NotRequired[str]
    client: NotRequired[str]

WorkflowNode = TypedDict(
    "WorkflowNode",
    {
        "id": str,
        "kind": str,
        "after": list[str],
        "when": str,
        "fans_out": bool,
        "finally": bool,
    },
)

class WorkflowRun(TypedDict):
    id: str
    workflow: str
    version: int
    state: WorkflowRunState
    reason: NotRequired[str]
    client: str
    created: Instant
    started: NotRequired[Instant | None]
    ended: NotRequired[Instant | None]
    input: NotRequired[Any]
    output: NotRequired[Any]
    concurrency_key: NotRequired[str]
    started_by: str
    steps: StepCounts

WorkflowRunState = Literal["queued", "running", "paused", "succeeded", "failed", "cancelled"]

class WorkflowStarted(TypedDict):
    id: str
    version: int
    duplicate: bool

WorkflowStep = TypedDict(
    "WorkflowStep",
    {
        "id": str,
        "kind": str,
        "after": list[str],
        "parent": NotRequired[str],
        "state": WorkflowStepState,
        "reason": NotRequired[str],
        "started": NotRequired[Instant | None],
        "ended": NotRequired[Instant | None],
        "attempts": int,
        "output": NotRequired[Any],
        "task": NotRequired[str],
        "job": NotRequired[str],
        "child_run": NotRequired[str],
        "children": int,
        "finally": bool,
    },
)

WorkflowStepState = Literal["waiting", "ready", "running", "succeeded", "failed", "skipped", "omitted", "cancelled"]
