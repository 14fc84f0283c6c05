"""Generates the types (models.ts), their conversions (wire.ts) and their fields (fields.ts)."""

from __future__ import annotations

import json
import re
import textwrap
from dataclasses import replace
from pathlib import Path

import models
from api import HEADER, SDK_DIR, Field, Object, Type, run_formatter, wrap
from models import INPUTS, RESULTS, RETURNED_INPUTS, public_name

SCALARS = {
    "string": "string",
    "integer": "number",
    "int64": "number",
    "number": "number",
    "boolean": "boolean",
}
INPUT_TYPES = SCALARS | {
    "duration": "Duration",
    "timestamp": "Instant",
    "command": "string | readonly string[]",
    "any": "unknown",
}
RESULT_TYPES = SCALARS | {
    "duration": "string",
    "timestamp": "Date",
    "command": "string | string[]",
    "any": "any",
}
EMPTY_VALUES = {"list": "[]", "map": "{}", "boolean": "false", "": "undefined"}
COMPUTED = {
    "Job.correlation_id": "wire.correlation_id ?? wire.id",
    "Job.result": "binaryOr(wire.last_attempt?.result_base64, wire.last_attempt?.result)",
    "Schedule.timetable": "parseTimetable(wire)",
}
# `encodeJob` sends this field as a header.
TRACEPARENT = Field(
    "traceparent",
    Type("string"),
    "W3C Trace Context header of the trace that the job's attempts belong to",
)

ENUM_VALUES = {value for _, values in models.enums().values() for value in values}
FIELD_NAMES = {
    name for value in (INPUTS | RESULTS).values() for name in value.field_names
} - ENUM_VALUES

WIRE_PRELUDE = """import { binaryOr } from "./bytes.js";
import type * as models from "./models.js";
import type { components } from "./openapi.js";
import { parseTime } from "./times.js";

type Wire = components["schemas"];
"""


def camel(name: str) -> str:
    return re.sub("_(.)", lambda match: match[1].upper(), name)


def result_name(owner: Object, field: Field) -> str:
    return "kind" if (owner.name, field.name) == ("Event", "event") else camel(field.name)


def comment(text: str, indent: str = "") -> str:
    if not text:
        return ""
    text = re.sub(
        r"(?<=`)\w+", lambda word: camel(word[0]) if word[0] in FIELD_NAMES else word[0], text
    )
    # A cron expression can contain the characters that end a comment.
    lines = wrap(text.replace("*/", "*\\/"), 93 - len(indent)).split("\n")
    code = (
        f"/** {lines[0]} */"
        if len(lines) == 1
        else "\n".join(["/**", *(f" * {line}".rstrip() for line in lines), " */"])
    )
    return textwrap.indent(code, indent) + "\n"


def input_member(owner: Object, field: Field) -> str:
    text = INPUT_TYPES.get(field.type.kind) or public_name(field.type.name)
    if field.type.name == "Callback":
        text = f"string | {text}"
    if field.type.container == "map":
        text = f"Record<string, {text}>"
    if field.type.container == "list":
        text = (
            f"{text} | readonly {text}[]"
            if owner.name in models.FILTER_OPERATIONS
            else f"readonly {text}[]"
        )
    return f"{camel(field.name)}{'' if field.required else '?'}: {text}"


def result_member(owner: Object, field: Field) -> str:
    text = RESULT_TYPES.get(field.type.kind) or public_name(field.type.name)
    text = {"list": f"{text}[]", "map": f"Record<string, {text}>", "": text}[field.type.container]
    is_always_set = field.required or models.empty_value(field) or text == "any"
    return f"{result_name(owner, field)}: {text}{'' if is_always_set else ' | undefined'}"


def fields(source: Object) -> list[Field]:
    return [*source.fields, TRACEPARENT] if source.name == "NewJob" else source.fields


def interface(source: Object) -> str:
    member = input_member if source.name in INPUTS else result_member
    members = "".join(
        f"{comment(field.description, '  ')}  {member(source, field)};\n"
        for field in fields(source)
    )
    name = public_name(source.name)
    return f"{comment(source.description)}export interface {name} {{\n{members}}}\n"


def convert(type: Type, value: str, has_dates: bool) -> str:
    """Returns an expression that converts a JSON value that is present."""
    if type.container:
        item = convert(replace(type, container=""), "item", has_dates)
        assert item == "item" or type.container == "list", (
            f"cannot convert the values of a map: {value}"
        )
        return value if item == "item" else f"{value}.map((item) => {item})"
    if type.kind == "object":
        return f"parse{public_name(type.name)}({value})"
    return f"parseTime({value})" if type.kind == "timestamp" and has_dates else value


def read(owner: Object, field: Field) -> str:
    """Returns an expression for the value of a field, which may be absent."""
    value = f"wire.{field.name}"
    if computed := COMPUTED.get(f"{owner.name}.{field.name}"):
        return computed
    if field.binary:
        return f"binaryOr({value}_base64, {value})"
    converted = convert(field.type, value, has_dates=owner.name in RESULTS)
    if field.required or field.type.kind == "any":
        return converted
    empty = EMPTY_VALUES[models.empty_value(field)]
    return (
        f"{value} ?? {empty}" if converted == value else f"{value} == null ? {empty} : {converted}"
    )


def parser(source: Object) -> str:
    name = public_name(source.name)
    if source.name in RESULTS:
        members = "".join(
            f"    {result_name(source, field)}: {read(source, field)},\n" for field in source.fields
        )
        body = f"  return {{\n{members}  }};\n"
    else:
        # An input has no keys for its absent fields.
        required = ",".join(
            f" {camel(field.name)}: {read(source, field)} "
            for field in source.fields
            if field.required
        )
        body = f"  const parsed: models.{name} = {{{required}}};\n"
        for field in source.fields:
            value = f"wire.{field.name}"
            if field.binary:
                body += f"  if ({value} !== undefined || {value}_base64 != null)"
                body += f" parsed.{camel(field.name)} = {read(source, field)};\n"
            elif not field.required:
                converted = convert(field.type, value, has_dates=False)
                body += f"  if ({value} != null) parsed.{camel(field.name)} = {converted};\n"
        body += "  return parsed;\n"
    schemas = " | ".join(map(json.dumps, models.COMMON_SCHEMAS.get(source.name, [source.name])))
    return f"export function parse{name}(wire: Wire[{schemas}]): models.{name} {{\n{body}}}\n"


def field_tables(source: Object) -> list[str]:
    """Returns the tables that `checkOptions` needs for an input, each after those that it uses."""
    nested = [
        table
        for field in source.fields
        if field.type.kind == "object"
        for table in field_tables(INPUTS[field.type.name])
    ]
    members = "".join(
        f"  {camel(field.name)}: "
        f"{public_name(field.type.name) if field.type.kind == 'object' else 'true'},\n"
        for field in fields(source)
    )
    return [*nested, f"export const {public_name(source.name)} = {{\n{members}}} as const;\n"]


def formatted(name: str, code: str) -> str:
    return run_formatter(["prettier", "--stdin-filepath", f"src/{name}"], code, "typescript")


def generate() -> dict[Path, str]:
    types = [
        f'// {HEADER}\nimport type {{ Duration, Instant }} from "./times.js";\n',
        *(
            f"{comment(text)}export type {name} = {' | '.join(map(json.dumps, values))};\n"
            for name, (text, values) in models.enums().items()
        ),
        *map(interface, (INPUTS | RESULTS).values()),
    ]
    wire = [
        f"// {HEADER}\n{WIRE_PRELUDE}",
        *(
            f"export const {kind.upper()}_FIELDS = "
            f"{json.dumps([camel(name) for name in models.input_fields_of_kind(kind)])};\n"
            for kind in ("duration", "object")
        ),
        *map(parser, (RETURNED_INPUTS | RESULTS).values()),
    ]
    tables = [
        f"// {HEADER}\n",
        *dict.fromkeys(table for source in INPUTS.values() for table in field_tables(source)),
    ]
    files = {"models.ts": types, "wire.ts": wire, "fields.ts": tables}
    directory = SDK_DIR / "typescript/src"
    return {directory / name: formatted(name, "\n".join(parts)) for name, parts in files.items()}
