"""Reduces a release's protobuf definitions to the part that a minor release must keep.

Usage: buf build --as-file-descriptor-set -o -#format=json | protos.py

It omits the gRPC API, and those of our additions to the TCP protocol that only clients use. Comparing
against the result therefore allows any change to them. See docs/reference/compatibility.md.
"""

import json
import sys

GUARANTEED_FILES = ("callback.proto", "peer.proto")
ENVELOPE = ".boomerang.BoomerangEnvelope"
# Lower field numbers belong to the original protocol.
FIRST_EXTENSION = 20
# Nodes forward requests to each other in envelopes, and store parts of them. That does not apply to
# these operations. Leave an operation out of this list unless you are sure.
LOCAL_OPERATIONS = (
    "auth_",
    "session_refresh",
    "get_shard_map_",
    "get_stats_",
    "search_",
    "backup_",
    "read_history_feed_",
    "append_job_log_",
    "read_job_log_",
    "get_queue_history_",
)


def types_in(parent, prefix):
    """Yields the full name and the descriptor of each message and enum, including nested ones."""
    for key in ("messageType", "nestedType", "enumType"):
        for descriptor in parent.get(key, []):
            name = f"{prefix}.{descriptor['name']}"
            yield name, descriptor
            yield from types_in(descriptor, name)


def guaranteed_numbers(files):
    """Returns the numbers of the guaranteed fields or enum values, by the name of their type."""
    types = {name: descriptor for file in files for name, descriptor in types_in(file, f".{file['package']}")}
    numbers = {}
    visited = set()

    def keep(name, only_original=False):
        if (name, only_original) in visited:
            return
        visited.add((name, only_original))
        kept = numbers.setdefault(name, set())
        for member in types[name].get("field", []) + types[name].get("value", []):
            if only_original and member["number"] >= FIRST_EXTENSION:
                continue
            if name == ENVELOPE and not only_original and member["name"].startswith(LOCAL_OPERATIONS):
                continue
            kept.add(member["number"])
            if "typeName" in member:
                keep(member["typeName"], only_original)

    keep(ENVELOPE, only_original=True)
    keep(ENVELOPE)
    for file in files:
        if file["name"] in GUARANTEED_FILES:
            for name, _ in types_in(file, f".{file['package']}"):
                keep(name)
            for method in (method for service in file.get("service", []) for method in service["method"]):
                keep(method["inputType"])
                keep(method["outputType"])
    return numbers


def prune(parent, prefix, numbers):
    for key in ("messageType", "nestedType", "enumType"):
        kept = []
        for descriptor in parent.get(key, []):
            name = f"{prefix}.{descriptor['name']}"
            prune(descriptor, name, numbers)
            for members in descriptor.keys() & {"field", "value"}:
                descriptor[members] = [member for member in descriptor[members] if member["number"] in numbers.get(name, ())]
            prune_oneofs(descriptor)
            if name in numbers or descriptor.get("nestedType") or descriptor.get("enumType"):
                kept.append(descriptor)
        if key in parent:
            parent[key] = kept


def prune_oneofs(message):
    """Removes the oneofs that have no field left."""
    fields = [field for field in message.get("field", []) if "oneofIndex" in field]
    used = sorted({field["oneofIndex"] for field in fields})
    for field in fields:
        field["oneofIndex"] = used.index(field["oneofIndex"])
    if "oneofDecl" in message:
        message["oneofDecl"] = [message["oneofDecl"][index] for index in used]


def main():
    files = [file for file in json.load(sys.stdin)["file"] if file["name"] in ("client.proto", *GUARANTEED_FILES)]
    numbers = guaranteed_numbers(files)
    for file in files:
        prune(file, f".{file['package']}", numbers)
    json.dump({"file": files}, sys.stdout)


if __name__ == "__main__":
    main()
