"""Keeps schemathesis from spending its time in long polls: a valid `wait` becomes a millisecond, a wrong one stays wrong."""

import re

import schemathesis

SPAN = re.compile(r"[0-9]{1,15}|(?=.)([0-9]{1,4}w)?([0-9]{1,4}d)?([0-9]{1,4}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?([0-9]{1,9}ms)?")
WAIT_MS_MAX = 50_000


@schemathesis.hook
def before_call(context, case, kwargs):
    for fields in (case.query, case.body):
        wait = fields.get("wait") if isinstance(fields, dict) else None
        if (type(wait) is int and 0 < wait <= WAIT_MS_MAX) or (isinstance(wait, str) and SPAN.fullmatch(wait)):
            fields["wait"] = "1ms"
