"""Checks that handwritten types match docs/openapi.json and that generated files are up to date."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

import generate
from boomerang_sdk import destinations, jobs, runs, schedules, types

OPENAPI = json.loads(generate.OPENAPI_PATH.read_text())


def test_generated_files_are_up_to_date() -> None:
    run = subprocess.run([sys.executable, generate.__file__, "--check"], stdout=subprocess.PIPE, text=True)
    assert run.returncode == 0, run.stdout


@pytest.mark.parametrize(
    ("sdk_type", "schema_name"),
    [
        (types.NewTask, "NewTask"),
        (types.TaskUpdate, "TaskUpdate"),
        (types.Callback, "Callback"),
        (types.Retry, "RetryPolicy"),
        (types.Timetable, "Timetable"),
        (jobs.QueueSettings, "QueueSettings"),
        (jobs.JobTemplate, "JobTemplate"),
        (schedules.ScheduleOptions, "NewSchedule"),
        (destinations.DestinationSettings, "NewDestination"),
        (types.CallbackDetails, "CallbackDetails"),
        (jobs.Resources, "Resources"),
    ],
)
def test_input_types_match_api_schemas(sdk_type: Any, schema_name: str) -> None:
    assert {*sdk_type.__annotations__} == {*OPENAPI["components"]["schemas"][schema_name]["properties"]} - {"payload_base64"}


def test_job_options_match_api_schema() -> None:
    assert {*jobs.NewJob.__annotations__, "payload_base64"} == {*OPENAPI["components"]["schemas"]["NewJob"]["properties"]}


def test_run_options_match_api_schema() -> None:
    assert {*runs.RunOptions.__annotations__, "workflow", "input"} == {*OPENAPI["components"]["schemas"]["NewRun"]["properties"]}


@pytest.mark.parametrize(
    ("sdk_type", "path"),
    [
        (types.TaskFilter, "/v1/tasks"),
        (types.TaskFilter, "/v1/schedules"),
        (types.DeadLetterFilter, "/v1/dead-letters"),
        (types.EventFilter, "/v1/events"),
        (jobs.JobFilter, "/v1/jobs"),
        (runs.RunFilter, "/v1/runs"),
    ],
)
def test_filters_match_api_query_parameters(sdk_type: Any, path: str) -> None:
    names = {parameter["name"] for parameter in OPENAPI["paths"][path]["get"]["parameters"] if parameter["in"] == "query"}
    assert {*sdk_type.__annotations__} == names - {"namespace", "limit", "cursor"}
