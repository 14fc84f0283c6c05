"""The objects in a storage fixture: how to create them, and how a later release must continue them.

An object is identified by its API path, such as "tasks/ID". Each `create_*` method leaves work
unfinished, and the matching `check_*` method continues it after the upgrade or restore.

`continue_work` runs against old fixtures too, so it must not require anything that they lack.
"""

import base64
import hmac
import re
import socket
import time

from nodes import PASSWORD, RECEIVER_URL, TIMEOUT_SECONDS, Receiver, assert_matches, basic, concurrently, retry

SIGNING_KEY = b"the fixture's signing key"
SECRET = "whsec_" + base64.b64encode(SIGNING_KEY).decode()
OK = f"{RECEIVER_URL}/ok"
FAIL = f"{RECEIVER_URL}/fail"
LOG = {"offset": 0, "chunks": [{"text": "sending\n"}, {"text": "slow\n", "stderr": True}]}

WORKFLOW = {
    "steps": [
        {"id": "price", "callback": {"url": OK}, "payload": {"order": "{{input.order}}"}},
        {"id": "paid", "after": ["price"], "signal": "paid", "timeout": "30d"},
        {"id": "ship", "after": ["paid"], "for_each": "{{steps.paid.output.parcels}}", "callback": {"url": OK}, "payload": "{{item}}"},
    ],
    "output": {"order": "{{input.order}}"},
}
PAID = {"payload": {"parcels": ["a", "b"]}}
# Its first run waits in every step, and later runs wait for the concurrency limit.
LIMITED_WORKFLOW = {
    "timeout": "90d",
    "concurrency": {"key": "all", "limit": 1},
    "steps": [{"id": "rest", "sleep": "30d"}, {"id": "review", "approval": {}}],
    "finally": {"callback": {"url": OK}},
}


def timestamp(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    """Encodes a protobuf field, whose value is an integer or bytes."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def call_tcp(stream, envelope):
    """Sends an envelope, and returns field 1 of the response's message: a short string."""
    stream.write(len(envelope).to_bytes(4, "big") + envelope)
    stream.flush()
    response = stream.read(int.from_bytes(stream.read(4), "big"))
    # The message's tag and length precede the field's tag and length.
    start = re.match(rb".[\x80-\xff]?.\x0a(.)", response, re.DOTALL)
    assert start, f"the request failed: {response}"
    return response[start.end() :][: start[1][0]]


class ObjectSet:
    """Objects whose names start with `name`.

    `paths` are the API paths whose responses must not change. `saved` is what `continue_work` needs.
    """

    def __init__(self, node, name, saved=None):
        self.node = node
        self.name = name
        self.paths = []
        self.saved = saved or {}

    def populate(self):
        self.create_access()
        self.put(f"workflows/{self.name}", WORKFLOW)
        creators = [self.create_tasks, self.create_schedules, self.create_jobs, self.create_keys, self.create_steps, self.create_runs]
        concurrently(lambda create: create(), creators)

    def continue_work(self, is_restored):
        # A restore ends all logins, and a backup has no job logs.
        if not is_restored:
            self.check_logins()
            self.check_logs()
        checks = [self.check_access, self.check_tasks, self.check_schedules, self.check_jobs, self.check_keys, self.check_steps, self.check_runs]
        concurrently(lambda check: check(), checks)
        self.check_dead_letters()

    def put(self, path, body):
        """Stores an object, and adds it to `paths`."""
        self.node.call("PUT", path, body)
        self.paths.append(path)
        return path

    def add(self, path, state, action=None, body=None):
        """Applies `action` to a task, job or run, waits for `state`, and adds it to `paths`."""
        if action:
            self.node.call("POST", f"{path}/{action}", body)
        self.node.wait_for(path, {"state": state})
        details = {"tasks": ["attempts", "history"], "jobs": ["attempts", "steps"], "runs": ["steps", "history"]}[path.split("/")[0]]
        self.paths += [path] + [f"{path}/{detail}" for detail in details]
        return path

    def task(self, **fields):
        return self.node.create("tasks", {"payload": {"of": "café"}, "callback": OK, **fields})

    def job(self, **fields):
        return self.node.create("jobs", {"queue": self.name, "handler": "send", "payload": {"to": "ada"}, **fields})

    def complete(self, job, token=None, queue=None):
        """Completes the job. Without a token, it must be the next one in the queue."""
        if not token:
            claimed, token = self.node.claim(queue or self.name)
            assert_matches(job, claimed, "the claimed job")
        self.node.call("POST", f"{job}/complete", {"token": token})
        self.node.wait_for(job, {"state": "succeeded"})

    def expect_duplicate(self, original, body):
        collection, original_id = original.split("/")
        assert_matches({"id": original_id, "duplicate": True}, self.node.call("POST", collection, body), f"a repetition of {original}")

    # Clients, API keys and logins

    def session(self, method, cookie="", body=None):
        headers = {"Origin": f"http://{self.node.addresses['http']}", "Cookie": cookie}
        return self.node.request(method, "session", body, headers)[0]

    def create_access(self):
        node, name = self.node, self.name
        node.call("PUT", "namespaces/default", {"history_feed": {"retention": "30d"}})
        node.call("PUT", f"namespaces/{name}", {"note": "a tenant"})
        node.call("PUT", f"clients/{name}", {"password": PASSWORD, "roles": ["viewer", "producer"]})
        node.call("PUT", f"clients/{name}/quota", {"tasks": 1000})
        self.saved["api_key"] = node.call("POST", "keys", {"client": name, "valid_for": "90d"})["key"]
        # This job counts toward the client's quota, and creates a queue on its behalf.
        job = {"queue": f"{name}-created", "handler": "send"}
        self.add(f"jobs/{node.call('POST', 'jobs', job, basic(name))['id']}", "queued")
        for login in ("cookie", "revoked_cookie"):
            response = self.session("POST", body={"client": name, "password": PASSWORD})
            self.saved[login] = response.headers["Set-Cookie"].split(";")[0]
        assert self.session("DELETE", self.saved["revoked_cookie"]).status < 300, "the logout failed"

    def check_logins(self):
        for login, status in (("cookie", 200), ("revoked_cookie", 401)):
            assert_matches(status, self.session("GET", self.saved[login]).status, login)

    def check_access(self):
        for authorization in (basic(self.name), f"Bearer {self.saved['api_key']}"):
            self.node.call("GET", "tasks", authorization=authorization)
        self.node.wait_for(f"stats?client={self.name}", {"client": {"tasks": 1, "quota": {"tasks": 1000}}})

    # Tasks and destinations

    def keyed_task(self):
        name = self.name
        callback = {"url": OK, "secret": SECRET, "headers": {"X-Tenant": name}}
        return {"payload": f"{name} own", "delay": "30d", "callback": callback, "key": name, "idempotency_key": name, "labels": {"set": name}}

    def send_numbered_task(self):
        """Creates a task with an `Origin`, which deduplicates TCP requests. Returns its ID."""
        # The field numbers are those of proto/client.proto. The task has a delay, a callback and
        # the origin. The first envelope holds a handshake, and the second the session and the task.
        origin = field(1, self.name.encode()) + field(3, 1)
        task = field(2, 30 * 86_400_000) + field(25, field(1, 2) + field(2, OK.encode())) + field(29, origin)
        host, port = self.node.addresses["tcp"].split(":")
        with socket.create_connection((host, port), TIMEOUT_SECONDS) as connection, connection.makefile("rwb") as stream:
            session_id = call_tcp(stream, field(2, field(1, b"admin") + field(2, PASSWORD.encode()) + field(24, 20)))
            return call_tcp(stream, field(1, session_id) + field(4, task)).decode()

    def create_tasks(self):
        node, name, saved, add, task = self.node, self.name, self.saved, self.add, self.task
        self.put(f"destinations/{name}", {"url": OK, "secrets": [SECRET], "headers": {"X-Tenant": name}, "rate_limit": 100})
        self.put(f"destinations/{name}-paused", {"url": OK})
        node.call("POST", f"destinations/{name}-paused/pause")

        saved["signed"] = {
            f"{name} own": add(node.create("tasks", self.keyed_task()), "scheduled"),
            f"{name} shared": add(task(payload=f"{name} shared", delay="30d", callback={"destination": name}), "scheduled"),
        }
        saved["numbered"] = add(f"tasks/{retry(self.send_numbered_task)}", "scheduled")
        add(node.create("tasks", {"payload_base64": "AP8=", "callback": OK, "delay": "1d", "every": "1d", "count": 9}), "scheduled")
        add(task(delay="30d", name=name), "paused", "pause")
        add(task(delay="30d"), "cancelled", "cancel")
        add(task(delay="0s", key=f"{name}-done"), "succeeded")
        saved["parked"] = add(task(delay="0s", callback={"destination": f"{name}-paused"}, expires_after="30d"), "queued")
        twice = {"attempts": 2, "interval": "1h"}
        add(task(delay="0s", every="300d", callback=FAIL, retry=twice), "retrying")
        saved["retrying"] = add(task(delay="0s", callback=FAIL, retry=twice), "retrying")
        # An occurrence that may overlap the next one is a child task, which shares its large payload.
        parent = task(delay="0s", every="300d", overlap="allow", payload=f"{name} child" * 40, callback={"destination": f"{name}-paused"})
        node.wait_for(parent, {"occurrence": 1})
        add(parent, "scheduled")
        failing = {"destination": self.put(f"destinations/{name}-failing", {"url": FAIL}).split("/")[1]}
        add(task(delay="0s", payload=f"{name} dead", callback=failing, retry={"attempts": 1}, key=f"{name}-dead", labels={"dead": name}), "failed")

        saved["large"] = add(task(delay="30d", payload=name * 400, labels={"bulk": name}), "scheduled")
        bulk = f"bulk/{node.call('POST', 'tasks/pause', {'filter': {'label': [f'bulk={name}']}})['id']}"
        node.wait_for(bulk, {"state": "done"})
        self.paths += [bulk, f"tasks/key:{name}-done", f"tasks/key:{name}", f"tasks?label=set%3D{name}", f"tasks?name={name}"]
        self.paths.append(f"tasks?label=dead%3D{name}&state=failed")

    def use_up_rate_limit(self):
        """Only for a standalone node, because a busy cluster may grant an attempt that is not used."""
        callback = {"destination": f"{self.name}-slow"}
        self.put(f"destinations/{self.name}-slow", {"url": OK, "rate_limit": 1, "rate_period": "1h"})
        self.add(self.task(delay="0s", callback=callback), "succeeded")
        self.saved["limited"] = self.add(self.task(delay="0s", callback=callback), "queued")

    def check_tasks(self):
        node, name, saved = self.node, self.name, self.saved
        self.expect_duplicate(saved["signed"][f"{name} own"], self.keyed_task())
        assert_matches(saved["numbered"], f"tasks/{retry(self.send_numbered_task)}", "a repeated request of a sender")

        # The secrets and headers of a task and of a destination are stored encrypted.
        for payload, task in saved["signed"].items():
            node.call("POST", f"{task}/trigger")
            headers = Receiver.headers_of(payload.encode())
            signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.{payload}".encode()
            signature = "v1," + base64.b64encode(hmac.digest(SIGNING_KEY, signed, "sha256")).decode()
            assert_matches([name, signature], [headers["X-Tenant"], headers["webhook-signature"]], task)
            node.wait_for(task, {"state": "succeeded"})

        node.call("POST", f"{saved['large']}/resume")
        node.call("POST", f"{saved['large']}/trigger")
        Receiver.headers_of(name.encode() * 400)
        node.call("POST", f"{saved['retrying']}/trigger")
        node.wait_for(f"{saved['retrying']}/attempts", {"attempts": [{}, {}]})
        node.call("POST", f"destinations/{name}-paused/resume")
        node.wait_for(saved["parked"], {"state": "succeeded"})
        Receiver.headers_of(f"{name} child".encode() * 40)
        if "limited" in saved:
            assert_matches({"state": "queued"}, node.call("GET", saved["limited"]), "the task behind a rate limit")

    # Schedules and the calendar

    def create_schedules(self):
        node, name = self.node, self.name
        self.put(f"date-lists/{name}", {"dates": [timestamp(node.now() + 32 * 86_400)[:10]], "note": "closed"})
        schedules = {
            "job": {"cron": "0 3 * * *", "zone": "Europe/Berlin", "except_dates": [name], "job": {"queue": f"{name}-cron", "handler": "report"}},
            "run": {"cron": "0 9 * * MON", "workflow": {"name": name, "input": {"order": 1}}},
        }
        for kind, schedule in schedules.items():
            self.put(f"schedules/{name}-{kind}", {**schedule, "start": timestamp(node.now() + 30 * 86_400)})
        node.call("POST", f"schedules/{name}-run/pause")
        self.put(f"schedules/{name}-task", {"every": "300d", "start": timestamp(node.now() + 10), "callback": OK, "payload": f"{name} tick"})
        node.wait_for(f"schedules/{name}-task/history", {"occurrences": [{"outcome": "succeeded"}]})
        self.paths += [f"schedules/{name}-task/history", f"schedules/{name}-job/next-times"]

    def check_schedules(self):
        node, name = self.node, self.name
        node.call("POST", f"schedules/{name}-task/trigger")
        Receiver.headers_of(f"{name} tick".encode())
        node.call("POST", f"schedules/{name}-job/trigger")
        self.complete(*node.claim(f"{name}-cron"))
        # A change of the date list must reach the schedule that uses it.
        due = node.call("GET", f"schedules/{name}-job")["due"]
        node.call("PUT", f"date-lists/{name}", {"dates": [due[:10]]})

        def has_moved():
            assert node.call("GET", f"schedules/{name}-job")["due"] > due, "the schedule ignores its date list"

        retry(has_moved)

    # Queues, jobs and job logs

    def idempotent_job(self):
        return {"queue": f"{self.name}-spread", "idempotency_key": self.name, "concurrency_key": self.name, "command": ["true"]}

    def create_jobs(self):
        node, name, saved, add, job = self.node, self.name, self.saved, self.add, self.job
        self.put(f"queues/{name}", {"lease": "1h", "retry": {"attempts": 2, "interval": "1h"}, "max_length": 100})
        self.put(f"queues/{name}-spread", {"partitions": 4})
        self.put(f"workers/{name}", {"queues": ["other"], "capacity": {"cpu_millis": 500}, "heartbeat_interval": "10m"})
        node.call("PUT", f"queues/{name}-deleted", {})
        node.call("DELETE", f"queues/{name}-deleted")

        saved["logs"] = []
        for state, action, report in [
            ("succeeded", "complete", {"result": {"sent": 1}, "log_tail": "slow\n"}),
            ("failed", "fail", {"error": "no such user", "retryable": False}),
            ("retrying", "fail", {"error": "timeout"}),
            ("running", "heartbeat", {}),
        ]:
            job(labels={f"{state}-job": name})
            path, saved["token"] = node.claim(name)
            node.call("POST", f"{path}/logs", {"token": saved["token"], **LOG})
            saved[f"{state}_job"] = add(path, state, action, {"token": saved["token"], **report})
            saved["logs"].append(f"{path}/logs?claim=1")
        saved["delayed_job"] = add(job(delay="30d", key=name, labels={"set": name}, resources={"cpu_millis": 500}), "scheduled")
        add(job(delay="30d"), "cancelled", "cancel")
        saved["idempotent_job"] = add(node.create("jobs", self.idempotent_job()), "queued")
        retried = job(retry={"attempts": 2, "interval": "1ms"})
        for _ in range(2):
            node.call("POST", f"{retried}/fail", {"token": node.claim(name)[1], "error": "timeout"})
        add(retried, "failed")
        saved["queued_job"] = add(job(), "queued")
        self.paths += [f"jobs/key:{name}?queue={name}", *(f"jobs?queue={name}{query}" for query in ("", "&state=retrying", f"&label=set%3D{name}"))]

    def check_logs(self):
        for path in self.saved["logs"]:
            self.node.wait_for(path, LOG)
        job = self.saved["running_job"]
        more = {"offset": sum(len(chunk["text"]) for chunk in LOG["chunks"]), "chunks": [{"text": "sent\n"}]}
        self.node.call("POST", f"{job}/logs", {"token": self.saved["token"], **more})
        self.node.wait_for(f"{job}/logs", {"chunks": LOG["chunks"] + more["chunks"]})

    def check_jobs(self):
        node, name, saved = self.node, self.name, self.saved
        self.expect_duplicate(saved["idempotent_job"], self.idempotent_job())
        self.complete(saved["queued_job"])
        self.complete(saved["running_job"], saved["token"])
        node.call("POST", f"{saved['retrying_job']}/retry")
        self.complete(saved["retrying_job"])
        node.call("POST", f"jobs/key:{name}/cancel?queue={name}")
        node.wait_for(saved["delayed_job"], {"state": "cancelled"})
        node.call("POST", f"workers/{name}/heartbeat", {})
        self.complete(self.job(queue=f"{name}-deleted"), queue=f"{name}-deleted")

    # Limits of concurrency keys

    def create_keys(self):
        node, saved = self.node, self.saved
        ordered, limited = f"{self.name}-ordered", f"{self.name}-limited"
        self.put(f"queues/{ordered}", {"lease": "1h", "ordered": True})
        saved["ordered"] = [self.job(queue=ordered, concurrency_key="account") for _ in range(2)]
        saved["ordered_token"] = node.claim(ordered)[1]

        # The key "idle" has used up its rate limit, and has no job.
        self.put(f"queues/{limited}", {"lease": "1h", "rate_limit_per_key": 1, "rate_period": "1h"})
        self.complete(self.job(queue=limited, concurrency_key="idle"), queue=limited)
        node.call("PUT", f"queues/{limited}/keys/paused", {"paused": True, "concurrency": 2, "rate_limit": 5})
        saved["paused_job"] = self.job(queue=limited, concurrency_key="paused")
        self.paths += [*saved["ordered"], saved["paused_job"], f"queues/{ordered}/keys", f"queues/{limited}/keys"]

    def check_keys(self):
        node, saved = self.node, self.saved
        ordered, limited = f"{self.name}-ordered", f"{self.name}-limited"
        self.job(queue=limited, concurrency_key="idle")
        for queue in (ordered, limited):
            assert_matches([], node.poll(queue, "100ms"), f"the leases from {queue}")
        self.complete(saved["ordered"][0], saved["ordered_token"])
        self.complete(saved["ordered"][1], queue=ordered)
        node.call("DELETE", f"queues/{limited}/keys/paused")
        self.complete(saved["paused_job"], queue=limited)

    # Durable steps

    def record_steps(self, job, token, steps):
        return self.node.call("POST", f"{job}/steps", {"token": token, "steps": steps})

    def create_steps(self):
        node, saved = self.node, self.saved
        queue = f"{self.name}-steps"
        job = saved["stepped_job"] = self.job(queue=queue, lease="1h")
        node.call("POST", f"{job}/signals/early", {"payload": "first", "idempotency_key": "once"})
        token = node.claim(queue)[1]
        self.record_steps(job, token, [{"kind": "run", "name": "charge", "result": "receipt"}])
        self.record_steps(job, token, [{"kind": "sleep", "name": "rest", "delay": "30d"}])
        call = {"kind": "call", "name": "pack", "job": {"queue": f"{queue}-child", "handler": "pack"}}
        self.record_steps(job, token, [call, {"kind": "wait", "name": "shipped", "delay": "60d"}])
        self.add(job, "waiting", "suspend", {"token": token})
        node.wait_for(f"jobs?queue={queue}-child", {"jobs": [{"state": "queued"}]})

    def check_steps(self):
        node, job = self.node, self.saved["stepped_job"]
        queue = f"{self.name}-steps"
        child, token = node.claim(f"{queue}-child")
        node.call("POST", f"{child}/complete", {"token": token, "result": "parcel"})
        node.call("POST", f"{job}/signals/early", {"payload": "repeated", "idempotency_key": "once"})
        node.call("POST", f"{job}/signals/shipped", {"payload": "today"})
        results = ["first", "receipt", None, "parcel", "today"]
        node.wait_for(f"{job}/steps", {"steps": [{"result": result} for result in results]})
        self.complete(job, queue=queue)

    # Workflow runs

    def limited_run(self, state):
        name = self.name
        return {"workflow": f"{name}-limited", "key": "{all}" + name + state, "idempotency_key": f"{name}-{state}", "labels": {state: name}}

    def create_runs(self):
        node, name, saved, add = self.node, self.name, self.saved, self.add
        self.put(f"workflows/{name}-limited", LIMITED_WORKFLOW)

        def waiting_run():
            path = node.create("runs", {"workflow": name, "input": {"order": 17}})
            node.wait_for(f"{path}/steps", {"steps": [{"state": "succeeded"}, {"state": "waiting"}, {}]})
            return path

        add(waiting_run(), "succeeded", "signals/paid", PAID)
        add(waiting_run(), "cancelled", "cancel")
        saved["waiting_run"] = add(waiting_run(), "waiting")
        for state in ("running", "queued"):
            saved[f"{state}_run"] = add(node.create("runs", self.limited_run(state)), state)
        self.paths.append(f"runs?label=queued%3D{name}")

    def check_runs(self):
        node, saved = self.node, self.saved
        self.expect_duplicate(saved["queued_run"], self.limited_run("queued"))
        node.change(f"{saved['waiting_run']}/signals/paid", PAID)
        node.wait_for(saved["waiting_run"], {"state": "succeeded", "output": {"order": 17}})
        node.change(f"{saved['running_run']}/steps/review/approve", {})
        node.change(f"{saved['running_run']}/cancel")
        node.wait_for(saved["queued_run"], {"state": "running"})

    def check_dead_letters(self):
        node, name = self.node, self.name
        node.call("PUT", f"destinations/{name}-failing", {"url": OK})
        Receiver.deliveries.pop(f"{name} dead".encode(), None)
        for label in ("dead", "failed-job"):
            replay = node.call("POST", "dead-letters/replay", {"filter": {"label": [f"{label}={name}"]}})
            node.wait_for(f"bulk/{replay['id']}", {"state": "done", "done": 1})
        Receiver.headers_of(f"{name} dead".encode())
        self.complete(self.saved["failed_job"])
