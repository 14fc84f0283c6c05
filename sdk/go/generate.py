#!/usr/bin/env python3
"""Generates models.go and methods.go from docs/openapi.json. With --check, only compares them."""

import json
import re
import subprocess
import sys
import textwrap
from pathlib import Path

HERE = Path(__file__).resolve().parent
API = json.loads((HERE / "../../docs/openapi.json").read_text())
SCHEMAS = API["components"]["schemas"]
OPERATIONS = {op["operationId"]: (verb.upper(), path, op) for path, ops in API["paths"].items() for verb, op in ops.items()}

# The operations that get a generated method. `*` marks one that is safe to resend although it is
# not a GET or PUT and has no idempotency key.
METHODS = """
get_task list_tasks list_task_attempts get_task_history get_task_next_times cancel_task* retry_task
pause_task* resume_task* trigger_task backfill_task cancel_tasks retry_tasks get_bulk_change
stop_bulk_change* put_schedule get_schedule list_schedules delete_schedule preview_schedule*
get_schedule_next_times get_schedule_history backfill_schedule pause_schedule* resume_schedule*
trigger_schedule put_destination get_destination list_destinations delete_destination
pause_destination* resume_destination* list_events list_dead_letters get_dead_letter
delete_dead_letter get_job list_jobs list_job_attempts update_job cancel_job* retry_job cancel_jobs
retry_jobs put_queue get_queue list_queues delete_queue pause_queue* resume_queue* drain_worker*
resume_worker* get_workflow list_workflows delete_workflow create_run publish_workflow_event get_run
list_runs list_run_steps get_run_history update_run cancel_run* retry_run cancel_runs retry_runs
pause_run* resume_run* signal_run* approve_step reject_step complete_step
""".split()
# The schemas that handwritten code sends, receives, and uses without exporting them.
REQUESTS = "NewTask NewJob TaskUpdate DeadLetterReplay DeadLetterSelection".split()
RESPONSES = "TaskCreated JobCreated TaskUpdated ReplayedDeadLetter Problem".split()
PRIVATE = """WorkerProfile WorkerLoad WorkerPoll WorkerInstructions WorkerState Lease Leases LeaseHeartbeat
LeaseExtended AttemptEnd LogAppend LogChunk JobLog ReplayResult DeadLettersPurged""".split()
HANDWRITTEN = {"Duration": "time.Duration", "Timestamp": "time.Time", "JobCommand": "Command", "WorkflowDefinition": "Value"}
# Optional fields whose zero value differs from their absence. So do all nullable booleans.
POINTERS = """TaskUpdate.delay TaskUpdate.dead_letters Reschedule.delay AttemptEnd.delay RetryPolicy.jitter_percent
QueueSettings.rate_limit QueueSettings.concurrency_per_key QueueSettings.max_length JobAttempt.exit_code
Event.occurrence Event.shard""".split()
NO_WAIT = '// Return at once instead of waiting for the change to end. See [Client.GetBulkChange].\nNoWait bool `json:"-"`'
EXTRA_FIELDS = {
    "TaskUpdate": '// If not 0, fail with [ErrConflict] unless the task has this version.\nExpectedVersion int64 `json:"-"`',
    **{f"{kind}BulkRequest": NO_WAIT for kind in ("Task", "Job", "Run")},
}
INITIALISMS = {word: word.upper() for word in "id url ttl http http2 cpu tls ca dst ms".split()} | {"ids": "IDs"}

declared = {}


def camel(name):
    return "".join(INITIALISMS.get(word, word.capitalize()) for word in name.split("_"))


def comment(text):
    text = re.sub(r"`([^`]*)`", r"\1", text.strip())
    paragraphs = [textwrap.fill(" ".join(part.split()).rstrip(".") + ".", 93, break_on_hyphens=False) for part in text.split("\n\n")]
    return textwrap.indent("\n\n".join(paragraphs), "// ", lambda _: True) + "\n" if text else ""


def unwrap(schema):
    """Returns the one alternative of a schema that is not null."""
    options = [option for option in schema.get("oneOf", schema.get("allOf", [schema])) if option.get("type") != "null"]
    assert len(options) == 1, f"unsupported schema: {schema}"
    return options[0]


def reference(schema):
    return unwrap(schema).get("$ref", "").rpartition("/")[2]


def flatten(schema):
    """Returns the properties of an object and the names of the required ones."""
    schema = SCHEMAS[reference(schema)] if "$ref" in schema else schema
    properties, required = dict(schema.get("properties", {})), set(schema.get("required", []))
    for part in map(flatten, schema.get("allOf", [])):
        properties, required = properties | part[0], required | part[1]
    return properties, required


def go_type(schema, is_request):
    if name := reference(schema):
        return HANDWRITTEN.get(name) or declare(name, SCHEMAS[name], is_request)
    schema = unwrap(schema)
    kind = schema.get("type")
    kind = kind[0] if isinstance(kind, list) else kind
    if kind == "array":
        return "[]" + go_type(schema["items"], is_request)
    if kind == "object":
        return "map[string]" + go_type(schema["additionalProperties"], is_request)
    if kind == "integer":
        return "int64" if schema.get("format") == "int64" else "int"
    return {"string": "string", "boolean": "bool", "number": "float64", None: "any" if is_request else "Value"}[kind]


def declare(name, schema, is_request):
    """Adds a type and the types that it uses to `declared`, and returns its Go name."""
    go_name = f"wire{name}" if name in PRIVATE else name
    if name in declared and (declared[name][0] or not is_request):
        return go_name
    text = schema.get("description", "")
    text = f"{go_name} is {text[0].lower()}{text[1:]}" if re.match("(An?|The|One) ", text) else text
    code = comment(text) if name not in PRIVATE else ""
    if "enum" in schema:
        constants = "".join(f'{go_name}{camel(value)} {go_name} = "{value}"\n' for value in schema["enum"])
        code += f"type {go_name} string\n\nconst (\n{constants})\n"
    else:
        code += struct(name, go_name, schema, is_request)
    declared[name] = (is_request, code)
    return go_name


def struct(name, go_name, schema, is_request):
    properties, required = flatten(schema)
    # Fields whose JSON form differs from what encoding/json would produce are shadowed in the
    # type's MarshalJSON and UnmarshalJSON methods.
    fields, shadows, encode, decode = [], [], [], []
    for key, value in properties.items():
        if key.endswith("_base64"):
            continue
        field, kind, target = camel(key), go_type(value, is_request), SCHEMAS.get(reference(value), {})
        is_struct = "properties" in target or "allOf" in target
        is_pointer = f"{name}.{key}" in POINTERS or value.get("type") == ["boolean", "null"]
        if is_pointer or (is_struct and "oneOf" in value):
            kind = "*" + kind
        tag = f'`json:"{key}{"" if key in required else ",omitzero"}"`'
        text = value.get("description") or unwrap(value).get("description", "")
        if kind == "any":
            note = "A []byte is sent as binary data" if f"{key}_base64" in properties else ""
            text = ". ".join(filter(None, [text.rstrip("."), note]))
        if f"{key}_base64" in properties and kind != "Value" and kind != "any":
            # Text that has a binary alternative, and is not JSON.
            kind = "any" if is_request else "Value"
        if kind == "Value" and f"{key}_base64" in properties:
            text = text.replace(", if it is JSON or text", "")
        fields.append(f"{comment(text) if name not in PRIVATE else ''}{field} {kind} {tag}")
        if f"{key}_base64" in properties:
            shadows += [f"{field} Value {tag}", f'{field}Base64 []byte `json:"{key}_base64,omitzero"`']
            encode.append(f"if w.{field}, w.{field}Base64, err = splitValue(v.{field}); err != nil {{\nreturn nil, err\n}}")
            decode.append(f"if value := joinValue(w.{field}, w.{field}Base64); !value.IsZero() {{\nv.{field} = value\n}}")
        elif kind.endswith("time.Duration") or (kind == "time.Time" and is_request):
            wire = kind.replace("time.Duration", "duration").replace("time.Time", "timestamp")
            convert = "({})" if kind[0] == "*" else "{}"
            shadows.append(f"{field} {wire} {tag}")
            encode.append(f"w.{field} = {convert.format(wire)}(v.{field})")
            decode.append(f"v.{field} = {convert.format(kind)}(w.{field})")
    lines = "\n".join
    code = f"type {go_name} struct {{\n{lines(fields + [EXTRA_FIELDS.get(name, '')])}\n}}\n"
    if shadows:
        shadow = f"type plain {go_name}\nw := struct {{\n*plain\n{lines(shadows)}\n}}"
        code += f"""
func (v {go_name}) MarshalJSON() (data []byte, err error) {{
{shadow}{{plain: (*plain)(&v)}}
{lines(encode)}
return marshal(w)
}}

func (v *{go_name}) UnmarshalJSON(data []byte) error {{
{shadow}{{plain: (*plain)(v)}}
err := json.Unmarshal(data, &w)
{lines(decode)}
return err
}}
"""
    return code


def method(entry):
    operation = entry.rstrip("*")
    verb, path, op = OPERATIONS[operation]
    name = camel(operation)
    arguments = re.findall(r"{(\w+)}", path)
    signature = ["ctx context.Context"] + [f"{argument} string" for argument in arguments]
    request = [f'method: "{verb}"', f'path: "{re.sub(r"{[a-z_]+}", "%s", path)}"']
    if arguments:
        request.append(f"args: []string{{{', '.join(arguments)}}}")
    prelude, is_idempotent = "", entry.endswith("*") or verb == "PUT"

    body = {}
    if "requestBody" in op:
        schema = op["requestBody"]["content"]["application/json"]["schema"]
        body = flatten(SCHEMAS[reference(schema)])[0]
        signature.append(f"params {go_type(schema, True)}")
        request.append("body: params")
    if "idempotency_key" in body:
        prelude, is_idempotent = 'if params.IdempotencyKey == "" {\nparams.IdempotencyKey = rand.Text()\n}\n', True
    if is_idempotent:
        request.append("idempotent: true")

    content = next(response.get("content") for status, response in op["responses"].items() if status < "300")
    schema = content and content["application/json"]["schema"]
    properties, required = flatten(schema) if schema else ({}, set())
    arrays = [key for key, value in properties.items() if value.get("type") == "array"]
    is_list = len(arrays) == 1 and required == set(arrays) and set(properties) <= {arrays[0], "next", "previous"}
    is_paged = is_list and "next" in properties

    # JobKey and RunKey supply the queue or workflow of a key.
    hidden = {"namespace", "wait", *(["queue", "workflow"] if "id" in arguments else []), *(["cursor"] if is_paged else [])}
    query = {
        parameter["name"]: {**parameter["schema"], "description": parameter.get("description", "")}
        for parameter in op.get("parameters", [])
        if parameter["in"] == "query" and parameter["name"] not in hidden
    }
    for parameter in query.values():
        if parameter.get("type") == "boolean" and verb == "GET":
            parameter["type"] = ["boolean", "null"]
    if query:
        description = f"{name}Options holds the optional parameters of [Client.{name}]"
        signature.append(f"opts *{declare(f'{name}Options', {'properties': query, 'description': description}, True)}")
        request.append("query: opts")

    request = f"request{{{', '.join(request)}}}"
    if not schema:
        result, call = "error", f"c.do(ctx, {request}, nil)"
    elif is_list:
        item = go_type(properties[arrays[0]]["items"], False)
        result = f"iter.Seq2[*{item}, error]" if is_paged else f"([]{item}, error)"
        call = f'{"paginate" if is_paged else "fetchList"}[{item}](ctx, c, {request}, "{arrays[0]}")'
    else:
        item = go_type(schema, False)
        result, call = f"(*{item}, error)", f"fetch[{item}](ctx, c, {request})"
        if item == "BulkChange" and body:
            call = f"c.bulk(ctx, {request}, params.NoWait)"

    # "Create or update a queue" becomes "PutQueue creates or updates a queue".
    summary = re.sub(r"(?:^|(?<=^\w{6} or )|(?<=^\w{5} or ))\w+", lambda word: third_person(word[0].lower()), op["summary"])
    text = f"{name} {summary}.\n\n{op.get('description', '')}"
    if operation == "list_events":
        text = "ListEvents returns one page of recent events, oldest first. [Client.Events] streams them"
    return f"{comment(text)}func (c *Client) {name}({', '.join(signature)}) {result} {{\n{prelude}return {call}\n}}\n"


def third_person(verb):
    return re.sub("ys$", "ies", verb + ("es" if verb.endswith("sh") else "s"))


def source(imports, declarations):
    imports = "".join(f'"{name}"\n' for name in imports)
    code = f"// Code generated by generate.py from docs/openapi.json. DO NOT EDIT.\n\npackage boomerang\n\nimport (\n{imports})\n\n"
    return subprocess.run(["gofmt"], input=code + "\n".join(declarations), stdout=subprocess.PIPE, text=True, check=True).stdout


def main():
    methods = [method(entry) for entry in METHODS]
    for name in REQUESTS + RESPONSES + PRIVATE:
        declare(name, SCHEMAS[name], name in REQUESTS)
    files = {
        "methods.go": source(["context", "crypto/rand", "iter"], methods),
        "models.go": source(["encoding/json", "time"], [declared[name][1] for name in sorted(declared)]),
    }
    for name, code in files.items():
        if sys.argv[1:] != ["--check"]:
            (HERE / name).write_text(code)
        elif (HERE / name).read_text() != code:
            sys.exit(f"error: sdk/go/{name} does not match docs/openapi.json; run 'python3 sdk/go/generate.py'")


main()
