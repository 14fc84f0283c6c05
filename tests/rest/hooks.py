"""Schemathesis hooks for long polls, batches, integers and timestamps."""

import re

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData

DURATION = re.compile(
    r"(?=.)([0-9]{1,4} ?(w|weeks?) ?)?([0-9]{1,4} ?(d|days?) ?)?([0-9]{1,4} ?(h|hours?) ?)?"
    r"([0-9]{1,6} ?(m|min|minutes?) ?)?([0-9]{1,6} ?(s|sec|seconds?) ?)?([0-9]{1,9} ?(ms|milliseconds?))?"
)
# Unix milliseconds, which the server accepts as a timestamp although the schema omits them.
NUMERIC_TIMESTAMP = re.compile(r"\b[0-9]{12,15}\b")
# Schemathesis ignores an unknown query parameter unless a header is invalid too, even though
# `--auth` replaces the invalid Authorization header.
HARMLESS_VIOLATION = re.compile(r"query: violates `additionalProperties`|header: .*/properties/Authorization")


def widen_integers(node):
    if isinstance(node, dict):
        if node.get("format") == "int64" and "minimum" in node:
            node["format"] = "uint64"
        node = list(node.values())
    if isinstance(node, list):
        for child in node:
            widen_integers(child)


@schemathesis.hook
def before_load_schema(context, raw_schema):
    """Allows any u64. The document says `int64`, because Java generators map `uint64` to 32 bits."""
    widen_integers(raw_schema)


@schemathesis.hook
def before_call(context, case, kwargs):
    """Shortens a valid `wait` to 1 ms so long polls return at once. Keeps invalid values."""
    for fields in (case.query, case.body):
        wait = fields.get("wait") if isinstance(fields, dict) else None
        if isinstance(wait, str) and DURATION.fullmatch(wait):
            fields["wait"] = "1ms"


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Ignores "accepted invalid data" if the request was valid, or is a batch with rejected items."""
    if not isinstance(failure, AcceptedNegativeData):
        return True
    violations = re.findall(r"^  - (.*)", failure.message, re.M)
    if violations and all(HARMLESS_VIOLATION.fullmatch(violation) for violation in violations):
        return False
    if NUMERIC_TIMESTAMP.search(repr((case.query, case.body))):
        return False
    is_batch = case.path in ("/v1/tasks/batch", "/v1/jobs/steps", "/v1/jobs/heartbeats", "/v1/workers/{id}/report")
    return not (is_batch and any("problem" in result for result in response.json()["results"]))
