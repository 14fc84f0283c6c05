"""Checks the recipes by passing values between a peer in each language, and a bucket."""

import base64
import hashlib
import json
import os
import random
import secrets
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import product
from typing import Any, Iterator
from urllib.request import urlopen

import boto3
from boomerang_sdk import Boomerang

COMMANDS = {
    "python": [sys.executable, "peer.py"],
    "typescript": ["node", sys.argv[1]],
    "go": [sys.argv[2]],
}
QUEUES = [f"example-codecs-{index}" for index in range(3)]
KEYS = {"old": secrets.token_hex(32), "new": secrets.token_hex(32)}
# Every value of a job contains this text. Base64 has no hyphen, so ciphertext cannot.
SECRET = "top-secret"

boomerang = Boomerang(os.environ["BOOMERANG_URL"])
s3 = boto3.client("s3")


class PeerError(Exception):
    pass


class Peer:
    def __init__(self, language: str, queue: str, key: str) -> None:
        self.language = language
        self.process = subprocess.Popen(
            [*COMMANDS[language], queue, key],
            env={**os.environ, "CODEC_KEYS": json.dumps(KEYS)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
        )

    def __call__(self, op: str, target: str, value: Any = None) -> Any:
        command = json.dumps({"op": op, "target": target, "value": value})
        print(command, file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline())
        if "error" in reply:
            raise PeerError(f"{self.language}: {op}: {reply['error']}")
        return reply.get("value")


@contextmanager
def start_peers(queues: list[str], key: str) -> Iterator[list[Peer]]:
    peers = [Peer(language, queue, key) for language, queue in zip(COMMANDS, queues)]
    # A peer exits at the end of its input.
    with ExitStack() as stack:
        for peer in peers:
            stack.enter_context(peer.process)
        try:
            yield peers
        except BaseException:
            for peer in peers:
                peer.process.kill()
            raise


def random_value(generator: random.Random, depth: int = 0) -> Any:
    """Returns JSON that often resembles an envelope."""
    texts = ["", "a" * 64, "old:AAAA", '<é\u2028"\\\0😀>', "large " * 1000]
    kind = generator.randrange(4 if depth < 2 else 2)
    if kind == 0:
        return generator.choice([True, False, 0, -1.5, 2**53 - 1, None if depth else 1])
    if kind == 1:
        return generator.choice(texts)
    if kind == 2:
        return [random_value(generator, depth + 1) for _ in range(generator.randrange(3))]
    fields = generator.sample(["$s3", "$aes", "name"], generator.randrange(3))
    return {field: random_value(generator, depth + 1) for field in fields}


def check_round_trips(peers: list[Peer]) -> None:
    generator = random.Random(1)
    values = [random_value(generator) for _ in range(30)]
    values += [peers[0]("encode", codec, "large " * 1000) for codec in ("store", "encryption")]
    for codec, value, writer in product(("store", "encryption", "both"), values, peers):
        encoded = writer("encode", codec, value)
        assert writer("encode", codec, value) == encoded, (writer.language, codec, value)
        for reader in peers:
            decoded = reader("decode", codec, encoded)
            assert decoded == value, (writer.language, reader.language, codec, value)
    print("each codec is deterministic, and each language decodes the others' values")

    # This also fails if one language derives its nonces in another way.
    first, second = (
        {peer("encode", "encryption", [number])["$aes"] for peer in peers} for number in (1, 2)
    )
    assert len(first) == len(second) == 1, (first, second)
    nonces = {base64.b64decode(text.removeprefix("old:"))[:12] for text in first | second}
    assert len(nonces) == 2, "different values must have different nonces"


def check_schedule(python: Peer) -> None:
    page = {"text": SECRET * 1000, "times": 1}
    changes = [python("schedule", "example-codecs", page) for _ in range(2)]
    boomerang.delete_schedule("example-codecs")
    print("a schedule that is stored twice:", ", ".join(changes))


def check_foreign_values(peers: list[Peer]) -> None:
    for key in "private", "boomerang/private":
        s3.put_object(Bucket="example", Key=key, Body=b'"private"')
    plain = ["text", 1, [], {"$aes": 1}, {"$s3": "a" * 64, "name": "ada"}]
    plain += [{"$s3": key} for key in ("private", "../private", "a" * 64 + "/../private")]
    for peer, value in product(peers, plain):
        assert peer("decode", "both", value) == value, (peer.language, value)
    print("plain values pass through, and cannot name another object")

    s3.put_object(Bucket="example", Key="boomerang/" + "b" * 64, Body=b'"forged"')
    text = peers[0]("encode", "encryption", "text")["$aes"].removeprefix("old:")
    changed = bytearray(base64.b64decode(text))
    changed[13] ^= 1
    broken = [{"$s3": "a" * 64}, {"$s3": "b" * 64}, {"$aes": "old:AAAA"}]
    broken += [{"$aes": f"{key}:{text}"} for key in ("new", "unknown")]
    broken += [{"$aes": f"old:{base64.b64encode(changed).decode()}"}]
    for peer, value in product(peers, broken):
        try:
            peer("decode", "both", value)
        except PeerError:
            continue
        raise AssertionError(f"{peer.language} accepted {value}")
    print("missing objects, changed data and wrong keys are errors")


def new_order(index: int) -> dict[str, Any]:
    """Each page but the first would fit a result's 64 KiB. Together, they exceed 8 MiB."""
    pages = [{"text": SECRET, "times": 500_000}]
    pages += [{"text": f"{SECRET} {index}{page:03} ", "times": 4000} for page in range(135)]
    assert sum(len(page["text"]) * page["times"] for page in pages[1:]) > 8 * 2**20
    value = {"$aes": f"old:{SECRET}"}
    return {
        "id": secrets.token_hex(),
        "value": value,
        "pages": pages,
        "child_queue": QUEUES[index - 1],
    }


def start_job(producer: Peer, queue: str, order: dict[str, Any]) -> str:
    """Returns once the job's first step is stored."""
    id = producer("enqueue", queue, order)
    assert producer("enqueue", queue, order) == id, "the idempotency key should match"
    deadline = time.monotonic() + 30
    while len(list(boomerang.list_job_steps(id))) < 2:
        assert time.monotonic() < deadline, boomerang.get_job(id)
        time.sleep(0.05)
    return id


def objects() -> list[str]:
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket="example")
    return [item["Key"] for page in pages for item in page.get("Contents", [])]


def check_no_plaintext(ids: list[str], ignored_objects: set[str]) -> None:
    children = [job.id for id in ids for job in boomerang.list_jobs({"parent": id})]
    paths = [f"{id}{part}" for id in ids for part in ("", "/steps?limit=1000", "/attempts")]
    stored = [
        urlopen(f"{os.environ['BOOMERANG_URL']}/v1/jobs/{path}").read() for path in paths + children
    ]
    keys = set(objects()) - ignored_objects
    stored += [s3.get_object(Bucket="example", Key=key)["Body"].read() for key in keys]
    for data in stored:
        assert SECRET.encode() not in data, data[:200]
        assert b'"$aes"' in data or b'"$s3"' in data, data[:200]
    print(f"no plaintext in {len(ids + children)} jobs or {len(keys)} objects")


s3.create_bucket(Bucket="example")
orders = [new_order(index) for index in range(3)]

with start_peers(QUEUES, "old") as peers:
    check_round_trips(peers)
    check_schedule(peers[0])
    check_foreign_values(peers)
    test_objects = set(objects())
    ids = [start_job(peers[index - 1], QUEUES[index], orders[index]) for index in range(3)]

print("the workers swap queues, and the key is rotated")
with start_peers(QUEUES[-1:] + QUEUES[:-1], "new") as peers:
    signal = {"$s3": "a" * 64, "text": SECRET}
    for index, id in enumerate(ids):
        peers[index - 1]("signal", id, signal)
    for index, (id, order) in enumerate(zip(ids, orders)):
        client, first, second = peers[index - 1], peers[index], peers[index - 2]
        pages = [page["text"] * page["times"] for page in order["pages"]]
        assert client("result", id) == {
            "step": [first.language, order["value"]],
            "signal": signal,
            "first": pages[0],
            "digest": hashlib.sha256("".join(pages).encode()).hexdigest(),
        }
        print(f"  sent by {client.language}, begun in {first.language}, ended in {second.language}")
    for peer in peers:
        assert peer("encode", "both", "text")["$aes"].startswith("new:"), peer.language

check_no_plaintext(ids, test_objects)
