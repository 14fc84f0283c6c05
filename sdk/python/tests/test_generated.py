"""What is written by hand says the same as docs/openapi.json, and what is written by generate.py is what it writes."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

import generate
from boomerang_sdk import jobs, types

DESCRIPTION = json.loads(generate.DESCRIPTION.read_text())


def test_nothing_has_changed_since_it_was_generated() -> None:
    run = subprocess.run([sys.executable, generate.__file__, "--check"], stdout=subprocess.PIPE, text=True)
    assert run.returncode == 0, run.stdout


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (types.NewTask, "NewTask"),
        (types.TaskChange, "TaskChange"),
        (types.Callback, "Callback"),
        (types.Retry, "Retry"),
        (types.Timetable, "Timetable"),
        (jobs.QueueSettings, "QueueSettings"),
        (jobs.JobSchedule, "JobSchedule"),
        (jobs.Resources, "Resources"),
    ],
)
def test_what_is_given_can_say_all_that_the_api_takes(ours: Any, theirs: str) -> None:
    assert {*ours.__annotations__} == {*DESCRIPTION["components"]["schemas"][theirs]["properties"]} - {"payload_base64"}


def test_a_job_can_say_all_that_the_api_takes() -> None:
    assert {*jobs.JobOptions.__annotations__, "payload", "payload_base64"} == {
        *DESCRIPTION["components"]["schemas"]["NewJob"]["properties"]
    }


def test_a_schedule_has_all_that_a_task_has_but_what_its_name_stands_for() -> None:
    assert {*types.TaskOptions.__annotations__} - {*types.ScheduleOptions.__annotations__} == {"name", "idempotency_key", "idempotency_ttl"}


@pytest.mark.parametrize(
    ("ours", "path"),
    [
        (types.TaskFilter, "/v1/tasks"),
        (types.TaskFilter, "/v1/schedules"),
        (types.DeadLetterFilter, "/v1/dead-letters"),
        (types.EventFilter, "/v1/events"),
        (jobs.JobFilter, "/v1/jobs"),
    ],
)
def test_filters_can_say_all_that_the_api_takes(ours: Any, path: str) -> None:
    names = {parameter["name"] for parameter in DESCRIPTION["paths"][path]["get"]["parameters"] if parameter["in"] == "query"}
    assert {*ours.__annotations__} == names - {"namespace", "limit", "cursor"}
