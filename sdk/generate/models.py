"""Selects and names the types of the Python and TypeScript SDKs. Go uses the schemas unchanged."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from api import SCHEMAS, Field, Object, Type, query_object, schema_object, step_job

# The schemas that the clients send and return. The schemas that these refer to are included too.
# `CallbackDetails` counts as an input so that a stored callback can be passed on as a `Callback`.
INPUT_SCHEMAS = """
NewTask TaskUpdate CallbackDetails NewSchedule Timetable NewDestination NewJob JobChange
QueueSettings KeyOverrides NewRun NewJobStep
""".split()
RESULT_SCHEMAS = """
Task TaskAttempt TaskUpdated PauseResult TriggerResult Occurrence DeadLetter ReplayedDeadLetter
Events Schedule ScheduleStored NextTimes Destination Job JobStep StepsRecorded Queue QueueKey
Rescheduled BulkChange Workflow WorkflowEventRun RunCreated Run Step RunHistoryEntry RunCancelled
""".split()
FILTER_OPERATIONS = {
    "TaskFilter": "list_tasks",
    "JobFilter": "list_jobs",
    "RunFilter": "list_runs",
    "StepFilter": "list_run_steps",
    "DeadLetterFilter": "list_dead_letters",
    "EventFilter": "list_events",
}
# Types with the fields that several schemas have in common.
COMMON_SCHEMAS = {
    "CreateOptions": ["NewTask", "NewJob", "NewRun"],
    "Created": ["TaskCreated", "JobCreated"],
    "Cancelled": ["TaskCancelled", "JobCancelled"],
    "Retried": ["TaskRetried", "JobRetried", "RunRetried"],
}

# Schemas that have another name in the SDKs.
NAMES = {
    "AttemptFailure": "Failure",
    "Events": "EventPage",
    "MissedPolicy": "Missed",
    "NewDestination": "DestinationSettings",
    "NextTimes": "Preview",
    "OccurrenceOutcome": "Outcome",
    "OverlapPolicy": "Overlap",
    "PauseResult": "Paused",
    "ReplayedDeadLetter": "Replayed",
    "RetryPolicy": "Retry",
    "Step": "RunStep",
    "TaskUpdated": "Updated",
    "TriggerResult": "Triggered",
    "Workflow": "StoredWorkflow",
    "WorkflowEventRun": "EventRun",
}

# Fields of results that each language computes from other fields, in its `COMPUTED` table.
COMPUTED_FIELDS = {
    "Job": [
        Field("correlation_id", Type("string"), "Default: the job's ID", required=True),
        Field(
            "result",
            Type("any"),
            "The result of the last attempt. Omitted in lists. "
            "Bytes that are valid JSON or UTF-8 are decoded",
        ),
    ],
    "Schedule": [
        Field(
            "timetable",
            Type("object", "Timetable"),
            "Can be passed on to store or preview a schedule",
            required=True,
        )
    ],
}

# Descriptions of what the SDKs do differently from the REST API.
DESCRIPTIONS = {
    "CreateOptions": "The options for creating a task, job or run that all three have",
    "Created": "The result of creating a task or job. A quorum of nodes has it on disk",
    "Created.state": "Absent if the request repeats one whose task is no longer retained",
    "Created.duplicate": (
        "Whether this item already had the `key` or `idempotency_key`, so nothing was stored. "
        "That includes an item that this call created before the client retried a lost response"
    ),
    "Created.replaced": "Whether the item replaced or follows another one with the same `key`",
    "Cancelled": "The result of cancelling a task or job",
    "Cancelled.state": "`cancelled`, or `running` until a job's worker has stopped",
    "Cancelled.in_flight": "Whether an attempt may still be executing, or may have been delivered",
    "Retried": "The result of retrying a task, job or run",
    "State": "The state of a task, job or run",
    "NewJob.queue": "Queue name; the queue is created on first use. Default: `default`",
    "Event.id": "Pass it as `after` to resume after this event",
    "Events.next": "Pass it as `after` to get the next page",
    **{
        f"{name}.idempotency_key": (
            "Repeating a request with the same idempotency key returns the original item. "
            "Default: a new random key for each call. "
            "Set your own to deduplicate across calls and processes"
        )
        for name in ["CreateOptions", *COMMON_SCHEMAS["CreateOptions"]]
    },
}


def public_name(name: str) -> str:
    return NAMES.get(name, name)


def common_object(name: str) -> Object:
    first, *others = [
        {field.name: field for field in schema_object(schema).fields}
        for schema in COMMON_SCHEMAS[name]
    ]
    fields = [
        replace(
            field,
            type=Type("enum", "State") if field.name == "state" else field.type,
            description="",
        )
        for field in first.values()
        if all(field.name in other for other in others)
    ]
    return Object(name, "", fields)


def filter_object(name: str) -> Object:
    query = query_object(
        name, "Selects the items that match all given fields", FILTER_OPERATIONS[name]
    )
    # The methods have their own options for these parameters.
    return query.without(
        ["limit", "cursor", "workflow"] if name == "StepFilter" else ["limit", "cursor"]
    )


def describe(owner: str, field: Field) -> str:
    text = DESCRIPTIONS.get(f"{owner}.{field.name}", field.description)
    if not text and owner in ("JobTemplate", "StepJob"):
        text = next(
            (
                other.description
                for other in schema_object("NewJob").fields
                if other.name == field.name
            ),
            "",
        )
    if field.binary:
        # The SDKs hide the second field, so omit a description that explains the choice.
        text = "" if "base64" in text or "JSON or text" in text else text.rstrip(".")
        return ". ".join(filter(None, [text, "A string, bytes or any JSON value"]))
    return text or SCHEMAS.get(
        "JobCommand" if field.type.kind == "command" else field.type.name, {}
    ).get("description", "")


def adapt(source: Object) -> Object:
    """Applies the tables above."""
    computed = COMPUTED_FIELDS.get(source.name, [])
    replaced = [field.name for field in computed] + (
        schema_object("Timetable").field_names if source.name == "Schedule" else []
    )
    fields = [
        replace(field, description=describe(source.name, field))
        for field in source.without(replaced).fields
    ]
    return Object(source.name, DESCRIPTIONS.get(source.name, source.description), fields + computed)


def with_references(roots: Iterable[Object]) -> dict[str, Object]:
    """Adapts the objects and all those that they refer to. Returns them sorted by public name."""
    found = {}
    pending = list(roots)
    while pending:
        current = adapt(pending.pop())
        found[current.name] = current
        pending += [
            schema_object(field.type.name)
            for field in current.fields
            if field.type.kind == "object"
        ]
    return {name: found[name] for name in sorted(found, key=public_name)}


INPUTS = with_references(
    [
        *map(schema_object, INPUT_SCHEMAS),
        *map(filter_object, FILTER_OPERATIONS),
        common_object("CreateOptions"),
        step_job(),
    ]
)
_RETURNED = with_references(
    [*map(schema_object, RESULT_SCHEMAS), *map(common_object, ["Created", "Cancelled", "Retried"])]
)
# An input that a result contains, such as a retry policy, keeps its type so that it can be sent
# again.
RETURNED_INPUTS = {name: value for name, value in _RETURNED.items() if name in INPUTS}
RESULTS = {name: value for name, value in _RETURNED.items() if name not in INPUTS}


def enums() -> dict[str, tuple[str, list[str]]]:
    """Returns the description and the values of each enum, by public name."""
    names = {
        field.type.name
        for value in (INPUTS | RESULTS).values()
        for field in value.fields
        if field.type.kind == "enum"
    }
    found = {
        public_name(name): (SCHEMAS[name].get("description", ""), SCHEMAS[name]["enum"])
        for name in names - {"State"}
    }
    states = [
        state for name in ("TaskState", "JobState", "RunState") for state in SCHEMAS[name]["enum"]
    ]
    found["State"] = (DESCRIPTIONS["State"], list(dict.fromkeys(states)))
    return dict(sorted(found.items()))


def input_fields_of_kind(kind: str) -> list[str]:
    """Returns the names of the `duration` or `object` fields of all inputs.

    The encoders recognize these fields by name alone, so no input may use such a name for anything
    else than a string, which they leave unchanged.
    """
    fields = [field for value in INPUTS.values() for field in value.fields]
    names = {field.name for field in fields if field.type.kind == kind}
    for field in fields:
        is_safe = field.type.kind in (kind, "string", "enum") and not field.type.container
        assert is_safe or field.name not in names, (
            f"the input field {field.name} is not always a single {kind}; rename it"
        )
    return sorted(names)


def empty_value(field: Field) -> str:
    """Returns `list`, `map` or `boolean` if a result reads the absent field as empty or false."""
    is_flag = field.type.kind == "boolean" and not field.nullable
    return "" if field.required else field.type.container or ("boolean" if is_flag else "")
