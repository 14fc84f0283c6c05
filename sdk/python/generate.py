"""Writes what follows from other files.

- `_wire.pyi`, the types of requests and answers, from docs/openapi.json
- the client and the worker that block, from those that do not: `_client.py` from `_client_async.py`, and so on

    python generate.py            # writes all of them
    python generate.py --check    # writes nothing, and exits with 1 if one of them would change
"""

import json
import keyword
import re
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
PACKAGE = HERE / "src" / "boomerang_sdk"
DESCRIPTION = HERE.parent.parent / "docs" / "openapi.json"

# What the client sends and is answered; the types inside these come with them.
WANTED = (
    "NewTasks TaskChange Choice Registered BatchResult Tasks Changed Paused History DeadLetters ReplayedLetters Purged Problem "
    "Put Triggered Past Backfilled NextTimes Page Submitted JobChanged Log Queue Leases Extended WorkerOrders "
    "Workflow WorkflowStarted WorkflowEventRun WorkflowRun WorkflowStep WorkflowHistoryEntry WorkflowCancelled"
).split()

PLAIN = {"string": "str", "integer": "int", "number": "float", "boolean": "bool", "null": "None"}

TYPES_HEAD = """# Written by generate.py from docs/openapi.json.
from typing import Any, Literal, TypedDict

from typing_extensions import NotRequired
"""

BLOCKING_HEAD = "# Written by generate.py from {}: change that one.\n"

# In this order, and each as a whole word.
BLOCKING = {
    r"async (def|for|with)": r"\1",
    r"await ": "",
    r"(_client|_events|_lease)_async": r"\1",
    r"Async(Boomerang|Events|Client|Worker|Lease|Monitor|Background)": r"\1",
    r"AbstractAsyncContextManager": "AbstractContextManager",
    r"AsyncIterator": "Iterator",
    r"__aiter__": "__iter__",
    r"aiter_bytes": "iter_bytes",
    r"aread": "read",
    r"__aenter__": "__enter__",
    r"__aexit__": "__exit__",
    r"aclose": "close",
    r"asyncio": "time",
}


def referred(schema: dict[str, Any]) -> list[str]:
    return re.findall(r'"#/components/schemas/(\w+)"', json.dumps(schema))


def type_of(schema: dict[str, Any]) -> str:
    """The schema as an annotation."""
    if "$ref" in schema:
        return referred(schema)[0]
    if "enum" in schema:
        return f"Literal[{', '.join(json.dumps(value) for value in schema['enum'])}]"
    if "oneOf" in schema:
        return " | ".join(type_of(one) for one in schema["oneOf"])
    kinds = schema.get("type")
    if isinstance(kinds, list):
        return " | ".join(type_of({**schema, "type": kind}) for kind in kinds)
    if kinds == "array":
        return f"list[{type_of(schema['items'])}]"
    if kinds == "object":
        # One without a name of its own is a map.
        values = schema.get("additionalProperties")
        return f"dict[str, {type_of(values) if isinstance(values, dict) else 'Any'}]"
    return PLAIN[kinds] if kinds else "Any"


def declaration(name: str, schema: dict[str, Any], schemas: dict[str, Any]) -> str:
    parts = [schemas[referred(one)[0]] if "$ref" in one else one for one in schema.get("allOf", [schema])]
    if not all("properties" in part for part in parts):
        return f"{name} = {type_of(schema)}\n"
    members = {}
    for part in parts:
        for member, its_schema in part["properties"].items():
            text = type_of(its_schema)
            members[member] = text if member in part.get("required", []) else f"NotRequired[{text}]"
    if any(keyword.iskeyword(member) for member in members):
        lines = "".join(f"        {json.dumps(member)}: {text},\n" for member, text in members.items())
        return f'{name} = TypedDict(\n    "{name}",\n    {{\n{lines}    }},\n)\n'
    return f"class {name}(TypedDict):\n" + "".join(f"    {member}: {text}\n" for member, text in members.items())


def types() -> str:
    schemas = json.loads(DESCRIPTION.read_text())["components"]["schemas"]
    # It has no name there.
    registered, refused = schemas["OneOfBatch"]["oneOf"]
    schemas["Refused"] = refused
    schemas["OneOfBatch"]["oneOf"] = [registered, {"$ref": "#/components/schemas/Refused"}]
    names = list(WANTED)
    for name in names:
        names += [other for other in dict.fromkeys(referred(schemas[name])) if other not in names]
    return "\n".join([TYPES_HEAD, *(declaration(name, schemas[name], schemas) for name in sorted(names))])


def blocking(name: str) -> str:
    text = (PACKAGE / name).read_text()
    for word, other in BLOCKING.items():
        text = re.sub(rf"\b{word}", other, text)
    return BLOCKING_HEAD.format(name) + text


def main() -> int:
    wrong = 0
    written = {"_wire.pyi": types(), **{path.name.replace("_async", ""): blocking(path.name) for path in PACKAGE.glob("*_async.py")}}
    for path, text in ((PACKAGE / name, text) for name, text in written.items()):
        if path.exists() and path.read_text() == text:
            continue
        if "--check" in sys.argv:
            print(f"{path.name} is not what generate.py makes: run it, and commit what it writes")
            wrong = 1
        else:
            path.write_text(text)
    return wrong


if __name__ == "__main__":
    sys.exit(main())
