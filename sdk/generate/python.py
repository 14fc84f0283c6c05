"""Generates models.py, _wire.pyi, and a blocking copy of each *_async.py module."""

from __future__ import annotations

import json
import keyword
import re
import textwrap
from dataclasses import replace
from pathlib import Path

import models
from api import HEADER, SDK_DIR, Field, Object, Type, run_formatter, schema_object, wrap
from models import INPUTS, RESULTS, RETURNED_INPUTS

PACKAGE = SDK_DIR / "python/src/boomerang_sdk"

SCALARS = {
    "string": "str",
    "integer": "int",
    "int64": "int",
    "number": "float",
    "boolean": "bool",
    "any": "Any",
}
INPUT_TYPES = SCALARS | {
    "duration": "Duration",
    "timestamp": "Instant",
    "command": "str | Sequence[str]",
}
RESULT_TYPES = SCALARS | {
    "duration": "timedelta",
    "timestamp": "datetime",
    "command": "str | list[str]",
}
EMPTY_VALUES = {"list": "[]", "map": "{}", "boolean": "False", "": "None"}
COMPUTED = {
    "Job.correlation_id": 'wire.get("correlation_id") or wire["id"]',
    "Job.result": 'decode_field(wire.get("last_attempt") or {}, "result")',
    "Schedule.timetable": "_parse_Timetable(wire)",
}
# The keyword arguments of a method: a schema, and its fields that are positional arguments instead.
KEYWORD_ARGUMENTS = {
    "TaskOptions": ("NewTask", ["payload"]),
    "JobOptions": ("NewJob", ["payload"]),
    "RunOptions": ("NewRun", ["workflow", "input"]),
    "ScheduleOptions": ("NewSchedule", []),
    "JobScheduleOptions": (
        "NewSchedule",
        ["callback", "job", "workflow", "payload", "content_type", "correlation_id"],
    ),
}
# The responses that handwritten code reads as plain JSON.
WIRE_SCHEMAS = (
    "JobLog Lease LeaseExtended LogChunk Problem ReportResults WorkerInstructions".split()
)

MODELS_PRELUDE = '''\
"""The types of the API. Inputs are typed dictionaries, and results are dataclasses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict, TypeVar

from ._protocol import decode_field
from ._times import Duration, Instant, parse_duration, parse_timestamp

_T = TypeVar("_T")


def _construct(cls: type[_T], fields: dict[str, Any]) -> _T:
    # The `__init__` of a frozen dataclass makes a call per field, which is slow for a busy worker.
    result = object.__new__(cls)
    result.__dict__.update(fields)
    return result
'''

WIRE_PRELUDE = """from typing import Any, NotRequired, TypedDict
"""

# Applied in order to the whole source, including comments. Each pattern matches at a word's start.
# `formatted` then removes the unused imports.
BLOCKING_SUBSTITUTIONS = {
    r"async (def|for|with)": r"\1",
    r"await ": "",
    r"(\w+)_async\b": r"\1",
    r"Async(Boomerang|Events|Worker|Lease|Coalescer|Http|Connection|Exchange|Race|Socket)": r"\1",
    r"Async(Runtime|Monitor|Promise|Permits|Flag|Background|Executor|Interruptible|Turns)": r"\1",
    r"Async(Bridge|Context|Steps|JobCalls|HandleCalls|RenewableKey)": r"\1",
    r"Awaitable\[(\w+)\] \| \1\b": r"\1",
    r"Awaitable\[(\w+)\]": r"\1",
    r"Coroutine\[Any, Any, (.+)\](?=:\s)": r"\1",
    r"AsyncIterator": "Iterator",
    r"__aiter__": "__iter__",
    r"__aenter__": "__enter__",
    r"__aexit__": "__exit__",
    r"aclose": "close",
    r"asyncio": "time",
}


def docstring(text: str, indent: str = "    ") -> str:
    if not text:
        return ""
    text = wrap(text.replace("\\", "\\\\"), 94 - len(indent))
    return textwrap.indent(f'"""{text}\n"""\n' if "\n" in text else f'"""{text}"""\n', indent)


def result_name(owner: Object, field: Field) -> str:
    if field.name == "class" or (owner.name, field.name) == ("Event", "event"):
        return "kind"
    return f"{field.name}_" if keyword.iskeyword(field.name) else field.name


def input_type(owner: Object, field: Field) -> str:
    is_filter = owner.name in models.FILTER_OPERATIONS
    text = INPUT_TYPES.get(field.type.kind) or models.public_name(field.type.name)
    if field.type.name == "Callback":
        text = f"str | {text}"
    if field.type.container == "map":
        text = f"Mapping[str, {text}]"
    if field.type.container == "list":
        text = f"{text} | Sequence[{text}]" if is_filter else f"Sequence[{text}]"
    # `None` omits an option. Filters reject it, and results never contain it.
    return (
        text
        if field.required or text == "Any" or is_filter or owner.name in RETURNED_INPUTS
        else f"{text} | None"
    )


def result_type(field: Field) -> str:
    text = RESULT_TYPES.get(field.type.kind) or models.public_name(field.type.name)
    text = {"list": f"list[{text}]", "map": f"dict[str, {text}]", "": text}[field.type.container]
    return (
        text if field.required or models.empty_value(field) or text == "Any" else f"{text} | None"
    )


def typed_dict(source: Object) -> str:
    name = models.public_name(source.name)
    if any(map(keyword.iskeyword, source.field_names)):
        # A class cannot have a keyword as a field, so use the functional syntax.
        assert not any(field.required for field in source.fields), (
            f"{name} cannot have both a keyword and a required field"
        )
        entries = "".join(
            (
                textwrap.indent(wrap(field.description, 90), "        # ") + "\n"
                if field.description
                else ""
            )
            + f'        "{field.name}": {input_type(source, field)},\n'
            for field in source.fields
        )
        code = f'{name} = TypedDict("{name}", {{\n{entries}}}, total=False)\n'
        return code + docstring(source.description, "")
    required = ""
    optional = ""
    for field in source.fields:
        member = f"    {field.name}: {input_type(source, field)}\n{docstring(field.description)}"
        if field.required:
            required += member
        else:
            optional += member
    body = f"{docstring(source.description)}\n{optional}"
    if not required:
        return f"class {name}(TypedDict, total=False):\n{body}"
    # `__required_keys__` would miss `Required` in an annotation that is a string.
    base = f"class _{name}Required(TypedDict):\n{required}"
    return f"{base}\n\nclass {name}(_{name}Required, total=False):\n{body}"


def convert(type: Type, value: str, has_times: bool) -> str:
    """Returns an expression that converts a JSON value that is present."""
    if type.container:
        item = convert(replace(type, container=""), "item", has_times)
        assert item == "item" or type.container == "list", (
            f"cannot convert the values of a map: {value}"
        )
        return value if item == "item" else f"[{item} for item in {value}]"
    if type.kind == "object":
        name = models.public_name(type.name)
        return f"{name}.of({value})" if type.name in RESULTS else f"_parse_{name}({value})"
    return (
        f"parse_{type.kind}({value})"
        if type.kind in ("duration", "timestamp") and has_times
        else value
    )


def read(owner: Object, field: Field) -> str:
    """Returns an expression for the value of a result's field, which may be absent."""
    if computed := COMPUTED.get(f"{owner.name}.{field.name}"):
        return computed
    if field.binary:
        return f'decode_field(wire, "{field.name}")'
    if field.required:
        return convert(field.type, f'wire["{field.name}"]', has_times=True)
    value = f'wire.get("{field.name}")'
    empty = EMPTY_VALUES[models.empty_value(field)]
    converted = convert(field.type, f'wire["{field.name}"]', has_times=True)
    needs_conversion = not converted.startswith("wire")
    if needs_conversion:
        return f"{empty} if {value} is None else {converted}"
    return value if empty == "None" else f"{value} or {empty}"


def result_class(source: Object) -> str:
    name = models.public_name(source.name)
    members = "".join(
        f"    {result_name(source, field)}: {result_type(field)}\n{docstring(field.description)}"
        for field in source.fields
    )
    entries = "".join(
        f'            "{result_name(source, field)}": {read(source, field)},\n'
        for field in source.fields
    )
    return f"""@dataclass(frozen=True)
class {name}:
{docstring(source.description)}
{members}
    @classmethod
    def of(cls, wire: Mapping[str, Any]) -> {name}:
        return _construct(cls, {{
{entries}        }})
"""


def input_parser(source: Object) -> str:
    """Parses an input in a result. Its durations and timestamps remain strings."""
    name = models.public_name(source.name)
    required = ", ".join(
        f'"{field.name}": wire["{field.name}"]' for field in source.fields if field.required
    )
    code = f"def _parse_{name}(wire: Mapping[str, Any]) -> {name}:\n"
    code += f"    parsed: {name} = {{{required}}}\n"
    for field in source.fields:
        key = f'"{field.name}"'
        if field.binary:
            code += f'    if {key} in wire or "{field.name}_base64" in wire:\n'
            code += f"        parsed[{key}] = decode_field(wire, {key})\n"
        elif not field.required:
            value = convert(field.type, f"wire[{key}]", has_times=False)
            code += f"    if wire.get({key}) is not None:\n        parsed[{key}] = {value}\n"
    return code + "    return parsed\n"


def generate_models() -> str:
    inputs = list(INPUTS.values())
    inputs += [
        replace(INPUTS[schema].without(names), name=name)
        for name, (schema, names) in KEYWORD_ARGUMENTS.items()
    ]
    enums = models.enums()
    names = sorted(
        [*enums, *(models.public_name(source.name) for source in [*inputs, *RESULTS.values()])]
    )
    return "\n\n".join(
        [
            f"# {HEADER}\n{MODELS_PRELUDE}",
            "__all__ = [\n" + "".join(f'    "{name}",\n' for name in names) + "]\n",
            "".join(
                f"{kind.upper()}_FIELDS = {json.dumps(models.input_fields_of_kind(kind))}\n"
                for kind in ("duration", "object")
            ),
            "\n".join(
                f"{name} = Literal{json.dumps(values)}\n{docstring(text, '')}"
                for name, (text, values) in enums.items()
            ),
            *map(typed_dict, inputs),
            *map(result_class, RESULTS.values()),
            *map(input_parser, RETURNED_INPUTS.values()),
        ]
    )


def wire_dict(name: str) -> str:
    code = f"class {name}(TypedDict):\n"
    for field in schema_object(name).fields:
        if field.type.kind == "object":
            text = field.type.name if field.type.name in WIRE_SCHEMAS else "dict[str, Any]"
        else:
            text = SCALARS.get(field.type.kind, "str")
        text = {"list": f"list[{text}]", "map": f"dict[str, {text}]", "": text}[
            field.type.container
        ]
        code += f"    {field.name}: {text if field.required else f'NotRequired[{text}]'}\n"
    return code


def generate_blocking(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    for pattern, replacement in BLOCKING_SUBSTITUTIONS.items():
        text = re.sub(rf"\b{pattern}", replacement, text)
    return f"# @generated by sdk/generate from {path.name}. Do not edit.\n{text}"


def formatted(path: Path, code: str) -> str:
    options = ["--no-cache", "--quiet", "--stdin-filename", str(path)]
    code = run_formatter(
        ["ruff", "check", "--select", "I,F401,RUF022", "--fix", *options], code, "python"
    )
    return run_formatter(["ruff", "format", *options], code, "python")


def generate() -> dict[Path, str]:
    files = {
        PACKAGE / "models.py": generate_models(),
        PACKAGE / "_wire.pyi": "\n".join(
            [f"# {HEADER}\n{WIRE_PRELUDE}", *map(wire_dict, WIRE_SCHEMAS)]
        ),
        **{
            path.with_name(path.name.replace("_async", "")): generate_blocking(path)
            for path in PACKAGE.glob("*_async.py")
        },
    }
    return {path: formatted(path, code) for path, code in files.items()}
