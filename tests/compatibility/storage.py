"""Creates and checks storage fixtures. Run it through tests/compatibility/run.

A fixture is an archive with a data directory, a backup of the same data, and `expected.json`: the
API's responses just before the node was killed. A later release must return the same responses,
apart from new fields, and must be able to continue the unfinished work.

The check sets the node's clock back to the fixture's time, so that nothing in it expires.
`continue_work` runs against old fixtures too, so it must not require anything that they lack.

Usage: storage.py create|check ARCHIVE. BIN is the directory of the programs.
"""

import base64
import contextlib
import hmac
import http.client
import http.server
import json
import os
import queue
import select
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from pathlib import Path

BIN = Path(os.environ["BIN"])
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("BOOMERANG_")}
ENVIRONMENT |= {"BOOMERANG_SECRETS_KEY": "1f" * 32, "BOOMERANG_PROFILES": "/nonexistent"}
PASSWORD = "the fixture's password"
SIGNING_KEY = b"the fixture's signing key"
SECRET = "whsec_" + base64.b64encode(SIGNING_KEY).decode()
# Stored callbacks contain this address, so it cannot change.
RECEIVER = ("127.0.57.1", 19057)
RECEIVER_URL = f"http://{RECEIVER[0]}:{RECEIVER[1]}"
TIMEOUT_SECONDS = 60

WORKFLOW = {
    "steps": [
        {"id": "price", "callback": {"url": f"{RECEIVER_URL}/ok"}, "payload": {"order": "{{input.order}}"}},
        {"id": "paid", "after": ["price"], "signal": "paid", "timeout": "30d"},
        {"id": "ship", "after": ["paid"], "for_each": 2, "callback": {"url": f"{RECEIVER_URL}/ok"}, "payload": "{{index}}"},
    ]
}
# Its first run waits in every step, and later runs wait for the concurrency limit.
LIMITED_WORKFLOW = {
    "timeout": "90d",
    "concurrency": {"key": "all", "limit": 1},
    "steps": [{"id": "rest", "sleep": "30d"}, {"id": "review", "approval": {}}],
    "finally": {"callback": {"url": f"{RECEIVER_URL}/ok"}},
}


def basic(client):
    return "Basic " + base64.b64encode(f"{client}:{PASSWORD}".encode()).decode()


def run(*command):
    return subprocess.run(command, env=ENVIRONMENT, check=True, stdout=subprocess.PIPE, timeout=TIMEOUT_SECONDS).stdout


def differences(expected, actual, path):
    """Yields a line for each difference. `actual` may have additional fields."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for name in expected:
            yield from differences(expected[name], actual.get(name), f"{path}.{name}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, items in enumerate(zip(expected, actual)):
            yield from differences(*items, f"{path}.{index}")
    elif expected != actual:
        yield f"{path} is {actual!r}, expected {expected!r}"


def assert_matches(expected, actual, path):
    lines = list(differences(expected, actual, path))
    assert not lines, "\n".join(lines)


class Node:
    """A running node whose clock is `offset` seconds ahead. It is killed on exit."""

    def __init__(self, data, offset=0):
        self.log, clock = data.with_suffix(".log"), data.with_suffix(".clock")
        self.offset = offset
        clock.write_text(f"{offset * 1_000_000} 0")
        flags = ["--tcp-addr=127.0.0.1:0", "--http-addr=127.0.0.1:0", "--shards=2", f"--callback-allow={RECEIVER[0]}"]
        command = [BIN / "boomerang", "serve", "--data-dir", data, "--admin-password", PASSWORD, "--test-clock", clock, *flags]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=log)

    def __enter__(self):
        line = select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)[0] and self.process.stdout.readline()
        if not line:
            self.__exit__(True)
            sys.exit("error: the node did not start")
        self.addresses = json.loads(line)
        return self

    def __exit__(self, error, *_):
        self.process.kill()
        self.process.communicate()
        if error:
            print(f"end of the node's log:\n{self.log.read_text()[-3000:]}", file=sys.stderr)

    def now(self):
        return time.time() + self.offset

    def boomtool(self, *args):
        return run(BIN / "boomtool", *args, "--addr", self.addresses["tcp"], "--password", PASSWORD)

    def call(self, method, path, body=None, authorization=basic("admin")):
        with contextlib.closing(http.client.HTTPConnection(self.addresses["http"], timeout=TIMEOUT_SECONDS)) as connection:
            headers = {"Authorization": authorization, "Content-Type": "application/json"}
            connection.request(method, f"/v1/{path}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        assert response.status < 300, f"{method} {path} returned {response.status}: {text.decode()}"
        return json.loads(text) if text else None

    def create(self, collection, body):
        """Returns the path of the new object."""
        return f"{collection}/{self.call('POST', collection, body)['id']}"

    def wait_for(self, path, expected):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while lines := list(differences(expected, self.call("GET", path), path)):
            assert time.monotonic() < deadline, "\n".join(lines)
            time.sleep(0.02)

    def feed(self):
        """Returns the records of the history feed by ID."""
        records, page = {}, {"more": True, "cursor": None}
        while page["more"]:
            page = self.call("POST", "history-feed/read", {"cursor": page["cursor"]})
            records |= {record["id"]: record for record in page["records"]}
        assert records, "the history feed is empty"
        return records

    def claim(self, name):
        """Returns the path of the claimed job, and the lease token."""
        [lease] = self.call("POST", f"queues/{name}/poll", {"worker_id": "fixture", "slots": 1, "wait": "20s"})["leases"]
        return f"jobs/{lease['job']['id']}", lease["token"]


class Receiver(http.server.BaseHTTPRequestHandler):
    """Rejects deliveries to /fail, and records those to /signed."""

    deliveries = queue.Queue()

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/signed":
            self.deliveries.put((self.headers, body))
        self.send_response(500 if self.path == "/fail" else 204)
        self.end_headers()

    def log_message(self, *_):
        pass


def keyed_task(name):
    callback = {"url": f"{RECEIVER_URL}/signed", "secret": SECRET, "headers": {"X-Tenant": name}}
    return {"payload": name, "delay": "30d", "callback": callback, "key": name, "idempotency_key": name, "labels": {"set": name}}


def populate(node, name):
    """Creates one set of objects. Returns the paths to compare, and what `continue_work` needs."""
    ok, fail = f"{RECEIVER_URL}/ok", f"{RECEIVER_URL}/fail"
    destination = {"url": f"{RECEIVER_URL}/signed", "secrets": [SECRET], "headers": {"X-Tenant": name}, "rate_limit": 100}
    named = {
        f"destinations/{name}": destination,
        f"destinations/{name}-paused": {"url": ok},
        f"date-lists/{name}": {"dates": ["2030-12-25"], "note": "closed"},
        f"queues/{name}": {"lease": "1h", "retry": {"attempts": 2, "interval": "1h"}, "max_length": 100},
        f"queues/{name}-spread": {"partitions": 4},
        f"workers/{name}": {"queues": ["other"], "capacity": {"cpu_millis": 500}, "heartbeat_interval": "10m"},
        f"workflows/{name}": WORKFLOW,
        f"workflows/{name}-limited": LIMITED_WORKFLOW,
        f"schedules/{name}-task": {"every": "300d", "callback": ok, "payload": "tick"},
        f"schedules/{name}-job": {"cron": "0 3 * * *", "zone": "Europe/Berlin", "except_dates": [name], "job": {"handler": "report"}},
        f"schedules/{name}-run": {"cron": "0 9 * * MON", "workflow": {"name": name, "input": {"order": 1}}},
    }
    start = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(node.now() + 30 * 86_400))
    for path, body in named.items():
        node.call("PUT", path, {**body, "start": start} if path.startswith("schedules/") else body)
    node.call("POST", f"schedules/{name}-run/pause")
    node.call("POST", f"destinations/{name}-paused/pause")
    node.call("PUT", "namespaces/default", {"history_feed": {"retention": "30d"}})
    node.call("PUT", f"namespaces/{name}", {"note": "a tenant"})
    node.call("PUT", f"clients/{name}", {"password": PASSWORD, "roles": ["viewer"]})
    node.call("PUT", f"clients/{name}/quota", {"tasks": 1000})
    api_key = node.call("POST", "keys", {"client": name, "valid_for": "90d"})["key"]
    paths = list(named)

    def add(path, state, action=None, body=None):
        if action:
            node.call("POST", f"{path}/{action}", body)
        node.wait_for(path, {"state": state})
        details = {"tasks": ["attempts", "history"], "jobs": ["attempts"], "runs": ["steps", "history"]}[path.split("/")[0]]
        paths.extend([path, *(f"{path}/{detail}" for detail in details)])
        return path

    def task(**fields):
        return node.create("tasks", {"payload": {"of": "café"}, "callback": ok, **fields})

    signed = [add(node.create("tasks", keyed_task(name)), "scheduled")]
    signed.append(add(task(payload=name, delay="30d", callback={"destination": name}), "scheduled"))
    add(node.create("tasks", {"payload_base64": "AP8=", "callback": ok, "delay": "1d", "every": "1d", "count": 9}), "scheduled")
    add(task(delay="30d"), "paused", "pause")
    add(task(delay="30d"), "cancelled", "cancel")
    add(task(delay="0s", key=f"{name}-done"), "succeeded")
    add(task(delay="0s", callback={"destination": f"{name}-paused"}), "queued")
    add(task(delay="0s", every="300d", callback=fail, retry={"attempts": 2, "interval": "1h"}), "retrying")
    add(task(delay="30d", payload="large " * 400, labels={"bulk": name}), "scheduled")
    add(task(delay="0s", callback=fail, retry={"attempts": 2, "interval": "1h"}), "retrying")
    add(task(delay="0s", callback=fail, retry={"attempts": 1}), "failed")

    def job(**fields):
        return node.create("jobs", {"queue": name, "handler": "send", "payload": {"to": "ada"}, **fields})

    for state, action, report in [
        ("succeeded", "complete", {"result": {"sent": 1}}),
        ("failed", "fail", {"error": "no such user", "retryable": False}),
        ("retrying", "fail", {"error": "timeout"}),
        ("running", "heartbeat", {}),
    ]:
        job()
        running, token = node.claim(name)
        add(running, state, action, {"token": token, **report})
    add(job(delay="30d", key=name, labels={"set": name}, resources={"cpu_millis": 500}), "scheduled")
    add(job(delay="30d"), "cancelled", "cancel")
    add(job(queue=f"{name}-spread", idempotency_key=name, concurrency_key=name, handler=None, payload=None, command=["true"]), "queued")
    retried = job(retry={"attempts": 2, "interval": "1ms"})
    for _ in range(2):
        node.call("POST", f"{retried}/fail", {"token": node.claim(name)[1], "error": "timeout"})
    add(retried, "failed")
    queued = add(job(), "queued")

    def waiting_run():
        path = node.create("runs", {"workflow": name, "input": {"order": 17}})
        node.wait_for(f"{path}/steps", {"steps": [{"state": "succeeded"}, {"state": "waiting"}, {}]})
        return path

    add(waiting_run(), "succeeded", "signals/paid", {"payload": {"amount": 5}})
    add(waiting_run(), "cancelled", "cancel")
    waiting = add(waiting_run(), "waiting")
    for state in ("running", "queued"):
        add(node.create("runs", {"workflow": f"{name}-limited", "key": "{all}" + name + state, "idempotency_key": f"{name}-{state}"}), state)
    bulk = f"bulk/{node.call('POST', 'tasks/pause', {'filter': {'label': [f'bulk={name}']}})['id']}"
    node.wait_for(bulk, {"state": "done"})
    paths += [bulk, f"tasks/key:{name}-done", f"tasks/key:{name}", f"tasks?label=set%3D{name}", f"jobs?queue={name}"]
    return paths, {"api_key": api_key, "signed": signed, "running": running, "token": token, "queued": queued, "waiting": waiting}


def continue_work(node, name, saved):
    for authorization in (basic(name), f"Bearer {saved['api_key']}"):
        node.call("GET", "tasks", authorization=authorization)
    duplicate = {"id": saved["signed"][0].split("/")[1], "duplicate": True}
    assert_matches(duplicate, node.call("POST", "tasks", keyed_task(name)), "a repeated request")

    # The secrets and headers of a task and of a destination are stored encrypted.
    for task in saved["signed"]:
        node.call("POST", f"{task}/trigger")
        headers, body = Receiver.deliveries.get(timeout=TIMEOUT_SECONDS)
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.{name}".encode()
        signature = "v1," + base64.b64encode(hmac.digest(SIGNING_KEY, signed, "sha256")).decode()
        assert_matches([name, name, signature], [body.decode(), headers["X-Tenant"], headers["webhook-signature"]], task)
        node.wait_for(task, {"state": "succeeded"})

    claimed, token = node.claim(name)
    assert_matches(saved["queued"], claimed, "the claimed job")
    for job, token in ((claimed, token), (saved["running"], saved["token"])):
        node.call("POST", f"{job}/complete", {"token": token})
        node.wait_for(job, {"state": "succeeded"})
    node.call("POST", f"{saved['waiting']}/signals/paid", {"payload": {}})
    node.wait_for(saved["waiting"], {"state": "succeeded"})


def create(archive, directory):
    """Creates the same objects twice.

    A clean shutdown flushes the first set to SST files. The second exists only as unapplied entries
    in the Raft log.
    """
    data, sets = directory / "data", {}
    with Node(data) as node:
        flushed_paths, sets["flushed"] = populate(node, "flushed")
        node.process.terminate()
        assert node.process.wait(TIMEOUT_SECONDS) == 0, "the node did not shut down cleanly"
    with Node(data) as node:
        logged_paths, sets["logged"] = populate(node, "logged")
        node.wait_for("dead-letters", {"dead_letters": [{}] * 3 * len(sets)})
        node.boomtool("backup", "create", "--to", directory / "backups")
        paths = [*flushed_paths, *logged_paths, "dead-letters", "schedules", "runs", "clients", "keys", "namespaces"]
        expected = {"responses": {path: node.call("GET", path) for path in paths}, "feed": node.feed(), "sets": sets, "time": node.now()}
    groups = json.loads(run(BIN / "boomerang", "inspect", data, "--json"))["groups"]
    assert all(group["to_apply"] and group["rows"] for group in groups), f"each shard should have rows and unapplied entries: {groups}"
    (directory / "expected.json").write_text(json.dumps(expected, indent=1))

    def without_extras(entry):
        """Omits the disk reserve and RocksDB's diagnostic logs."""
        return None if entry.name.startswith(("data/reserve", "data/db/LOG")) else entry

    with tarfile.open(archive, "w:gz") as tar:
        for name in ("data", "backups", "expected.json"):
            tar.add(directory / name, name, filter=without_extras)


def check(archive, directory):
    subprocess.run(["tar", "--extract", "--no-same-owner", "--touch", "--file", archive, "--directory", directory], check=True)
    expected = json.loads((directory / "expected.json").read_text())
    offset = round(expected["time"] + 1 - time.time())
    # A restore records the current time, and has no --test-clock.
    faketime = ["faketime", "-m", "--exclude-monotonic", "-f", f"{offset:+}"]
    run(*faketime, BIN / "boomerang", "restore", "--from", directory / "backups", "--data-dir", directory / "restored", "--log", "warn")
    for source in ("data", "restored"):
        with Node(directory / source, offset) as node:
            if source == "restored":
                node.boomtool("cluster", "resume", "--overdue", "fire")
            assert_matches(expected["responses"], {path: node.call("GET", path) for path in expected["responses"]}, source)
            assert_matches(expected["feed"], node.feed(), f"{source}.feed")
            for name, saved in expected["sets"].items():
                continue_work(node, name, saved)
            node.boomtool("cluster", "verify")
    print(f"{archive}: the data directory and the backup match {len(expected['responses'])} responses")


def main():
    command, archive = sys.argv[1:]
    receiver = http.server.ThreadingHTTPServer(RECEIVER, Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory(prefix="boomerang-fixture-") as directory:
        {"create": create, "check": check}[command](archive, Path(directory))


if __name__ == "__main__":
    main()
