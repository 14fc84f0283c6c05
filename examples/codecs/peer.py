"""Runs a worker for a queue, and the commands of demo.py, which arrive as lines of JSON."""

import hashlib
import json
import os
import sys
import threading
from typing import Any

import boto3
from boomerang_sdk import App, Context

from recipes import Chain, Encryption, ObjectStore

queue, current_key = sys.argv[1:]
keys = {id: bytes.fromhex(key) for id, key in json.loads(os.environ["CODEC_KEYS"]).items()}
store = ObjectStore(boto3.client("s3"), "example")
encryption = Encryption(keys, current_key)
codecs = {"store": store, "encryption": encryption, "both": Chain(encryption, store)}

app = App(codec=codecs["both"])


@app.job()
def repeat(ctx: Context, page: dict[str, Any]) -> str:
    return page["text"] * page["times"]


@app.job()
def relay(ctx: Context, order: dict[str, Any]) -> dict[str, Any]:
    step = ctx.step("keep", lambda: ["python", order["value"]])
    signal = ctx.wait("resume")
    pages = ctx.call_all(repeat, order["pages"], queue=order["child_queue"])
    digest = hashlib.sha256("".join(pages).encode()).hexdigest()
    return {"step": step, "signal": signal.payload, "first": pages[0], "digest": digest}


def execute(op: str, target: str, value: Any) -> Any:
    if op == "encode":
        return codecs[target].encode(value)
    if op == "decode":
        return codecs[target].decode(value)
    if op == "enqueue":
        return relay.enqueue(value, queue=target, idempotency_key=value["id"]).id
    if op == "schedule":
        return repeat.put_schedule(target, value, every="24h").change
    if op == "signal":
        return relay.handle(target).signal("resume", value)
    return relay.handle(target).result()


worker = app.worker(queues=[queue], concurrency=8)
threading.Thread(target=worker.run).start()
for line in sys.stdin:
    try:
        reply = {"value": execute(**json.loads(line))}
    except Exception as error:
        reply = {"error": repr(error)}
    print(json.dumps(reply), flush=True)
worker.stop()
