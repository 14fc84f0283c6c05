"""Runs boomerang-worker's Kubernetes executor against a real node and a real control plane, with
the service account and the Role that the Helm chart installs.

There is no kubelet, so no container runs. The tests set each pod's status, and serve its log to the
API server. ("Job" with a capital J is the Kubernetes object.)

A pod's deletion has a grace period of 100 s (the default `kill_timeout`) for a graceful stop, and
1 s for a kill.
"""

import contextlib
import http.server
import json
import os
import shutil
import signal
import ssl
import threading
import time
import tomllib
import unittest
import urllib.parse
from datetime import UTC, datetime
from pathlib import Path

from control_plane import CHART, ControlPlane
from harness import BIN, Process, free_port, run, temp_dir, until

RELEASE_NAMESPACE, NAMESPACE, NODE = "executor", "executor-jobs", "executor-node"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
JOBS = f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs"
RELEASE = f"/api/v1/namespaces/{RELEASE_NAMESPACE}"
SECURITY_LABEL = "pod-security.kubernetes.io/enforce"


class LogHandler(http.server.BaseHTTPRequestHandler):
    """The kubelet's endpoint for logs. `server.pods` maps names to `Pod` objects."""

    def do_GET(self):
        url = urllib.parse.urlparse(self.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        *_, name, container = url.path.split("/")
        assert container == "job" and query["timestamps"] == "true", self.path
        pod, sent = self.server.pods[name], 0
        # The API server rounds this time down to seconds.
        since = query.get("sinceTime", "").removesuffix("Z")
        self.send_response(200)
        self.end_headers()
        with contextlib.suppress(OSError):
            while True:
                is_last, lines = pod.has_exited or "follow" not in query, pod.log[sent:]
                self.wfile.write("".join(line for line in lines if line >= since).encode())
                if is_last:
                    return
                sent += len(lines)
                time.sleep(0.05)

    def log_message(self, *_):
        pass


class Pod:
    """Waits for the pod of one claim, and does to it what a scheduler and a kubelet would."""

    def __init__(self, test, job_id, claim=1):
        labels = f"boomerang/job-id={job_id},boomerang/claim={claim}"
        (pod,) = until("the pod", lambda: test.items(f"{CORE}/pods", labels))
        self.name, self.spec = pod["metadata"]["name"], pod["spec"]
        self.path, self.request = f"{CORE}/pods/{self.name}", test.request
        self.job_path = f"{JOBS}/{pod['metadata']['labels']['job-name']}"
        self.log, self.has_exited = [], False
        test.log_server.pods[self.name] = self
        test.addCleanup(setattr, self, "has_exited", True)

    def bind(self):
        binding = {"metadata": {"name": self.name}, "target": {"kind": "Node", "name": NODE}}
        self.request("POST", f"{self.path}/binding", binding)
        return self

    def set_status(self, phase, state, **status):
        # Admission webhooks can add containers, and the kubelet sorts the statuses by name.
        states = {"a-sidecar": {"running": {}}, "job": state}
        containers = [{"name": name, "state": state} for name, state in states.items()]
        status |= {"phase": phase, "containerStatuses": containers}
        self.request("PATCH", f"{self.path}/status", {"status": status})

    def start(self):
        self.bind().set_status("Running", {"running": {}})
        return self

    def print(self, line):
        self.log.append(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}000Z {line}\n")

    def exit(self, code, reason="Error", message=None, **status):
        state = {"terminated": {"exitCode": code, "reason": reason, "message": message}}
        self.set_status("Failed" if code or status else "Succeeded", state, **status)
        self.has_exited = True

    def wait_for_deletion(self, grace_seconds):
        def is_deleted():
            metadata = self.request("GET", self.path)["metadata"]
            return metadata.get("deletionGracePeriodSeconds") == grace_seconds

        until(f"the pod's deletion with a grace period of {grace_seconds} s", is_deleted)

    def confirm_deletion(self):
        self.has_exited = True
        self.request("DELETE", self.path, {"gracePeriodSeconds": 0}, missing_ok=True)

    def deadline(self):
        return self.request("GET", self.job_path)["spec"]["activeDeadlineSeconds"]

    def wait_for_longer_deadline(self):
        deadline = self.deadline()
        until("the Job's deadline to follow the lease", lambda: self.deadline() > deadline)


class ExecutorTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.plane = plane = ControlPlane.shared()
        # No later module needs it, and its controllers are slow to recover from the restart.
        cls.addClassCleanup(plane.stop)
        cls.request = plane.request
        cls.address = f"127.0.0.1:{free_port()}"
        node = Process(
            cls.addClassCleanup,
            *(BIN / "boomerang", "dev", "--data-dir", temp_dir(cls.addClassCleanup)),
            *("--shards", 1, "--tcp-addr", cls.address, "--http-addr", "127.0.0.1:0"),
            "--failover-timeout=3s",
        )
        for name in [RELEASE_NAMESPACE, NAMESPACE]:
            metadata = {"name": name, "labels": {SECURITY_LABEL: "baseline"}}
            plane.request("POST", "/api/v1/namespaces", {"metadata": metadata})
        config = {"allow-image": "ours/*", "cpu-millis": 8000, "memory-mib": 8192}
        worker = {"enabled": True, "replicas": 1, "jobNamespace": NAMESPACE, "config": config}
        helm = ["helm", "-n", RELEASE_NAMESPACE, "install", "boomerang", CHART, "-f", "-"]
        run(*helm, input=json.dumps({"replicas": 1, "worker": worker}), env=plane.env)
        labels = "app.kubernetes.io/component=worker"
        (pod,) = until("the worker's pod", lambda: cls.items(f"{RELEASE}/pods", labels))
        cls.worker_pod, cls.account = pod["spec"], pod["spec"]["serviceAccountName"]
        cls.user = f"system:serviceaccount:{RELEASE_NAMESPACE}:{cls.account}"
        config = plane.request("GET", f"{RELEASE}/configmaps/boomerang-worker")["data"]
        cls.config = tomllib.loads(config["worker.toml"])
        cls.start_log_server()
        until("the node", lambda: "node started" in node.output())

    @classmethod
    def start_log_server(cls):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(cls.plane.certificate, cls.plane.key)
        cls.log_server = server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), LogHandler)
        server.socket, server.pods = tls.wrap_socket(server.socket, server_side=True), {}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cls.addClassCleanup(server.server_close)
        cls.addClassCleanup(server.shutdown)
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": server.server_port}},
        }
        cls.request("POST", "/api/v1/nodes", {"metadata": {"name": NODE}, "status": status})

    @classmethod
    def items(cls, path, labels=""):
        return cls.request("GET", path, labelSelector=labels)["items"]

    def setUp(self):
        self.queue = self._testMethodName.replace("_", "-")
        self.credentials = temp_dir(self.addCleanup)
        shutil.copy(self.plane.certificate, self.credentials / "ca.crt")
        self.token = self.issue_token(self.queue)
        self.worker = self.start_worker(self.queue, f"{self.queue}.other")

    def issue_token(self, secret):
        """Replaces the workers' token with one that is valid until the new `secret` is deleted."""
        self.request("POST", f"{RELEASE}/secrets", {"metadata": {"name": secret}})
        spec = {"boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": secret}}
        path = f"{RELEASE}/serviceaccounts/{self.account}/token"
        token = self.request("POST", path, {"spec": spec})["status"]["token"]
        (self.credentials / "token.new").write_text(token)
        (self.credentials / "token.new").replace(self.credentials / "token")
        return token

    def start_worker(self, *queues, kill_timeout="100s", state_dir=None):
        """Uses the chart's settings, except those for connecting to the node. By default, it has a
        new state directory, like a new pod."""
        for queue in queues:
            # Otherwise the short heartbeat interval would also shorten the leases.
            run(BIN / "boomtool", "--addr", self.address, "queue", "set", queue, "--on-worker-dead", "wait")
        keys = self.config.keys() - {"server", "ca", "client"}
        return Process(
            self.addCleanup,
            BIN / "boomerang-worker",
            *(f"--{key}={self.config[key]}" for key in keys),
            *("--server", self.address, "--queue", ",".join(queues), "--allow-user=1000"),
            *("--state-dir", state_dir or temp_dir(self.addCleanup)),
            *("--heartbeat-interval=500ms", "--kill-timeout", kill_timeout),
            *("--kubernetes-url", self.plane.url, "--kubernetes-credentials-dir", self.credentials),
        )

    def kill_with_shims(self, worker):
        """Kills the shims before they can react, as the loss of the worker's container would."""
        pid = worker.child.pid
        os.kill(pid, signal.SIGSTOP)
        for shim in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            os.kill(int(shim), signal.SIGKILL)
        worker.stop(signal.SIGKILL)

    def boomtool(self, *arguments):
        return run(BIN / "boomtool", "--addr", self.address, "job", *arguments)

    def submit(self, *flags, queue=None, lease="1h", attempts=1):
        flags = ["--queue", queue or self.queue, "--lease", lease, "--attempts", attempts, *flags]
        return json.loads(self.boomtool("create", "--json", "--image=ours/a", *flags).stdout)["id"]

    def get(self, job_id):
        return json.loads(self.boomtool("get", "--json", job_id).stdout)

    def ended_attempt(self, job_id):
        """Waits for the first claim to end."""

        def ended():
            lines = self.boomtool("attempts", "--json", job_id).stdout.splitlines()
            return lines and "ended" in (attempt := json.loads(lines[-1])) and attempt

        return until(f"the end of the attempt of {job_id}", ended)

    def assert_ends(self, job_id, state, error="", exit_code=None):
        attempt = self.ended_attempt(job_id)
        context = f"{attempt}\n{self.worker.output()}"
        self.assertEqual((attempt["state"], attempt.get("exit_code")), (state, exit_code), context)
        self.assertIn(error, attempt.get("error", ""), context)
        labels = f"boomerang/job-id={job_id},boomerang/claim=1"
        self.assertEqual(self.items(JOBS, labels), [], "the Job should be deleted first")

    def wait_for_log(self, job_id, text):
        def has_text():
            log = self.boomtool("logs", job_id)
            return text in log.stdout + log.stderr

        until(f"{text!r} in the job log", has_text)

    def assert_no_leftovers(self, job_id):
        labels = f"boomerang/job-id={job_id}"
        until("no Job", lambda: not self.items(JOBS, labels))
        until("no pod", lambda: not self.items(f"{CORE}/pods", labels))

    @contextlib.contextmanager
    def quota(self, hard):
        path = f"{CORE}/resourcequotas"
        self.request("POST", path, {"metadata": {"name": "test"}, "spec": {"hard": hard}})
        try:
            until("the quota", lambda: "used" in self.request("GET", f"{path}/test")["status"])
            yield
        finally:
            self.request("DELETE", f"{path}/test")

    def test_job_succeeds_with_its_limits_input_and_output(self):
        self.request("PATCH", CORE, {"metadata": {"labels": {SECURITY_LABEL: "restricted"}}})
        labels = {SECURITY_LABEL: "baseline"}
        self.addCleanup(self.request, "PATCH", CORE, {"metadata": {"labels": labels}})
        # More memory than the worker's own pod has.
        flags = ["--cpu=0.5", "--memory=2GiB", "--user=1000", "--payload=$(A)", "--env=A=b"]
        job = self.submit(*flags, "--pull=always", "--working-dir=/work", "--shell=echo $$")
        pod = Pod(self, job)
        (container,) = pod.spec["containers"]
        size = {"cpu": "500m", "memory": "2147483648"}
        self.assertEqual(container["resources"], {"limits": size, "requests": size})
        self.assertEqual(
            [container[key] for key in ["image", "imagePullPolicy", "workingDir", "args"]],
            ["ours/a", "Always", "/work", ["/bin/sh", "-c", "echo $$$$"]],
        )
        env = {variable["name"]: variable["value"] for variable in container["env"]}
        expected = {"A": "b", "BOOMERANG_PAYLOAD": "$$(A)", "BOOMERANG_JOB_ID": job}
        expected["BOOMERANG_RESULT_FILE"] = container["terminationMessagePath"]
        self.assertLessEqual(expected.items(), env.items())
        self.assertNotIn("volumes", pod.spec, "the pod should get no service account token")

        condition = {"type": "PodScheduled", "status": "False", "message": "Insufficient memory"}
        self.request("PATCH", f"{pod.path}/status", {"status": {"conditions": [condition]}})
        self.wait_for_log(job, "Insufficient memory")
        pod.start().print("first")
        self.wait_for_log(job, "first")
        pod.print('{"level": "info"}')
        pod.exit(0, "Completed", '{\n"total": 3\n}\n')
        self.assert_ends(job, "succeeded", exit_code=0)
        self.assertEqual(self.boomtool("logs", job).stdout, 'first\n{"level": "info"}\n')
        self.assertEqual(self.ended_attempt(job)["result"], {"total": 3})
        self.assert_no_leftovers(job)

    def test_result_is_never_lost_silently(self):
        largest = ["x" * (4095 - len('[""]'))]
        too_large = json.dumps(largest * 2)
        # The kubelet keeps the file's last 4 KiB. If the pod has sidecars, it may cut that again.
        messages = [json.dumps(largest), too_large[-4096:], json.dumps(largest)[:3072], None]
        jobs = fits, truncated, cut, printed = [self.submit() for _ in messages]
        for job, message in zip(jobs, messages):
            pod = Pod(self, job).start()
            pod.print("[1]")
            pod.print("closing connection")
            pod.exit(0, "Completed", message)
        self.assertEqual(self.ended_attempt(fits)["result"], largest)
        for job in [truncated, cut]:
            self.assert_ends(job, "failed", "4095 bytes", 0)
        self.assert_ends(printed, "succeeded", exit_code=0)
        self.assertEqual(self.ended_attempt(printed)["result"], [1])

    def test_result_rules_are_those_of_commands(self):
        scalar, invalid, large = [self.submit(attempts=3) for _ in range(3)]
        for job, message in [(scalar, "5"), (invalid, "[3"), (large, None)]:
            pod = Pod(self, job).start()
            pod.print('{"done": 0}')
            pod.print(json.dumps(list(range(20_000))))
            pod.exit(0, "Completed", message)
        self.assertEqual(self.ended_attempt(scalar)["result"], 5)
        self.assert_ends(invalid, "failed", "is not JSON", 0)
        self.assert_ends(large, "succeeded", "printed is too large", 0)
        self.assertNotIn("result", self.ended_attempt(large))
        self.wait_for_log(large, "printed is too large")

    def test_failures_name_their_cause(self):
        cases = [
            # The status of the container, then the attempt's error and exit code.
            ((4, "Error", "[1]"), "exit code 4", 4),
            ((137, "OOMKilled"), "out of memory", 137),
            ((128, "StartError", "no file"), "cannot start the container: StartError: no file", None),
            ((137, "ContainerStatusUnknown", "not located"), "not located", None),
        ]
        jobs = [self.submit() for _ in cases]
        for job, (status, _, _) in zip(jobs, cases):
            Pod(self, job).start().exit(*status)
        for job, (_, error, code) in zip(jobs, cases):
            self.assert_ends(job, "failed", error, code)

        job = self.submit()
        pod = Pod(self, job).bind()
        pod.set_status("Pending", {"waiting": {"reason": "ImagePullBackOff", "message": "unknown"}})
        pod.wait_for_deletion(1)
        pod.confirm_deletion()
        self.assert_ends(job, "failed", "missing or cannot be pulled: ImagePullBackOff: unknown")

        self.assert_ends(self.submit("--env=é=a"), "failed", "is invalid")

    def test_evicted_pod_does_not_succeed(self):
        jobs = evicted, deleted, lost = [self.submit() for _ in range(3)]
        pods = [Pod(self, job).start() for job in jobs]
        for job, pod in zip(jobs, pods):
            pod.print("running")
            self.wait_for_log(job, "running")
        eviction = {"kind": "Eviction", "metadata": {"name": pods[0].name}}
        self.request("POST", f"{pods[0].path}/eviction", {"apiVersion": "policy/v1", **eviction})
        self.request("DELETE", pods[1].path)
        # The programs handle SIGTERM, and exit with 0.
        pods[0].exit(0)
        pods[1].exit(0)
        pods[2].confirm_deletion()
        self.assert_ends(evicted, "failed", "EvictionByEvictionAPI", 0)
        self.assert_ends(deleted, "failed", "the pod was deleted", 0)
        self.assert_ends(lost, "failed", "the pod was deleted")

    def test_full_quota_releases_job_and_role_is_minimal(self):
        # This scenario needs every permission in the Role, so the audit log must show them all.
        start = len(self.plane.audit_log())
        with self.quota({"count/jobs.batch": "0"}):
            job = self.submit()
            self.assert_ends(job, "released", "exceeded quota: test, requested: count/jobs.batch=1")
            self.boomtool("cancel", job)
        with self.quota({"limits.memory": "1Gi"}):
            unlimited, job = self.submit(), self.submit("--memory=2GiB")
            self.assert_ends(unlimited, "failed", "must specify limits.memory")
            self.assert_ends(job, "released", "exceeded quota: test, requested: limits.memory")

        def next_pod():
            pods = self.items(f"{CORE}/pods", f"boomerang/job-id={job}")
            return pods and Pod(self, job, pods[-1]["metadata"]["labels"]["boomerang/claim"])

        pod = until("the next claim's pod", next_pod).start()
        pod.wait_for_longer_deadline()
        pod.exit(0)
        until("the job to succeed", lambda: self.get(job)["state"] == "succeeded")

        used = set()
        for event in self.plane.audit_log()[start:]:
            target = event["objectRef"]
            self.assertEqual(event["user"]["username"], self.user)
            resource = "/".join(target[key] for key in ["resource", "subresource"] if key in target)
            used.add((resource, event["verb"]))
        self.assertEqual(self.permissions(NAMESPACE), used)
        self.assertEqual(self.permissions(RELEASE_NAMESPACE), set())

    def permissions(self, namespace):
        """What the workers' account may do, apart from asking about itself as any account may."""
        response = self.plane.http.post(
            "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
            json={"spec": {"namespace": namespace}},
            headers={"Authorization": f"Bearer {self.token}"},
        )
        return {
            (resource, verb)
            for rule in response.json()["status"]["resourceRules"]
            for resource in rule["resources"]
            for verb in rule["verbs"]
            if not resource.startswith("selfsubject")
        }

    def test_chart_mounts_token_and_separates_namespaces(self):
        self.assertIn("serviceAccountToken", json.dumps(self.worker_pod["volumes"]))
        self.assertNotIn("MEMORY_MIB", json.dumps(self.worker_pod))
        values = "--set=worker.jobNamespace=a,worker.config.allow-image=a"
        result = run("helm", "-n", "a", "template", CHART, values, env=self.plane.env, check=False)
        self.assertIn("use another namespace", result.stderr)

    def test_cancel_and_timeout_stop_pod_gracefully(self):
        late = self.submit("--timeout=8s")
        late_pod = Pod(self, late).start()

        cancelled = self.submit()
        pod = Pod(self, cancelled).start()
        self.boomtool("cancel", cancelled)
        pod.wait_for_deletion(100)
        pod.print("cleaning up")
        self.wait_for_log(cancelled, "cleaning up")
        self.assertEqual(self.get(cancelled)["state"], "running", "the pod is still running")
        pod.exit(0)
        self.assert_ends(cancelled, "cancelled", "cancelled", 0)
        pod.confirm_deletion()
        self.assert_no_leftovers(cancelled)

        unscheduled = self.submit()
        Pod(self, unscheduled)
        self.boomtool("cancel", unscheduled)
        self.assert_ends(unscheduled, "cancelled", "cancelled", exit_code=None)
        self.assert_no_leftovers(unscheduled)

        late_pod.wait_for_deletion(100)
        late_pod.exit(143)
        self.assert_ends(late, "timed_out", "", 143)
        late_pod.confirm_deletion()
        self.assert_no_leftovers(late)

    def test_shim_removes_job_of_killed_agent(self):
        worker = self.start_worker("killed", kill_timeout="2s")
        job = self.submit(queue="killed")
        pod = Pod(self, job).start()
        worker.stop(signal.SIGKILL)
        # The pod ignores SIGTERM, so the shim ends its grace period.
        pod.wait_for_deletion(1)
        pod.confirm_deletion()
        self.assert_no_leftovers(job)

    def test_restarted_worker_removes_only_its_own_leftovers(self):
        state_dir = temp_dir(self.addCleanup)
        live = self.start_worker("shared", state_dir=state_dir)
        live_job = self.submit(queue="shared")
        live_pod = Pod(self, live_job).start()
        # A frozen worker is still alive. Its lease outlasts the test.
        os.kill(live.child.pid, signal.SIGSTOP)
        killed = self.start_worker("restarted", state_dir=state_dir)
        job = self.submit(queue="restarted")
        orphan = Pod(self, job).start()
        label = self.request("GET", orphan.path)["metadata"]["labels"]["boomerang/worker"]
        self.assertTrue((state_dir / label).exists())
        self.kill_with_shims(killed)

        self.start_worker("restarted", state_dir=state_dir)
        orphan.wait_for_deletion(1)
        orphan.confirm_deletion()
        self.assert_no_leftovers(job)
        until("the lock file's deletion", lambda: not (state_dir / label).exists())
        os.kill(live.child.pid, signal.SIGCONT)
        live_pod.exit(0)
        self.assert_ends(live_job, "succeeded", exit_code=0)

    def test_killed_worker_pod_leaves_no_job(self):
        retried = self.submit(lease="10s", attempts=2)
        abandoned = self.submit(lease="10s", queue=f"{self.queue}.other")
        old, orphan = Pod(self, retried).start(), Pod(self, abandoned).start()
        self.kill_with_shims(self.worker)

        # No worker comes back for this queue, so Kubernetes stops the pod and deletes the Job.
        self.worker = self.start_worker(self.queue)
        orphan.wait_for_deletion(100)

        # The next attempt cuts the old pod's grace period short, and waits until it has stopped.
        old.wait_for_deletion(1)
        orphan.confirm_deletion()

        def has_failed():
            conditions = self.request("GET", orphan.job_path)["status"].get("conditions", [])
            return ("Failed", "DeadlineExceeded") in [(c["type"], c["reason"]) for c in conditions]

        until("the Job to fail", has_failed)
        self.assertEqual(self.items(JOBS, f"boomerang/job-id={retried}"), [])
        old.confirm_deletion()
        Pod(self, retried, claim=2).start().exit(0)
        until("the job to succeed", lambda: self.get(retried)["state"] == "succeeded")
        self.assert_no_leftovers(retried)

        # Do not wait for the real time to live.
        spec = self.request("GET", orphan.job_path)["spec"]
        self.assertEqual(spec["ttlSecondsAfterFinished"], 60)
        self.request("PATCH", orphan.job_path, {"spec": {"ttlSecondsAfterFinished": 0}})
        self.assert_no_leftovers(abandoned)

    def test_token_rotation_and_api_server_restart(self):
        # One test, because the restart also clears the cache in which a revoked token stays valid.
        job = self.submit()
        pod = Pod(self, job).start()
        pod.print("before")
        self.wait_for_log(job, "before")
        self.issue_token("rotated")
        self.request("DELETE", f"{RELEASE}/secrets/{self.queue}")

        self.plane.kill_api_server()
        try:
            pod.print("during")
            self.wait_for_log(job, "cannot read the pod's status")
            late = self.submit()
            attempt = self.ended_attempt(late)
            self.assertEqual(attempt["state"], "released")
            self.assertIn("Connection refused", attempt["error"])
            self.boomtool("cancel", late)
        finally:
            self.plane.start_api_server()

        old_token = {"Authorization": f"Bearer {self.token}"}
        self.assertEqual(self.plane.http.get(f"{CORE}/pods", headers=old_token).status_code, 401)
        pod.wait_for_longer_deadline()
        pod.print("after")
        pod.exit(0)
        self.assert_ends(job, "succeeded", exit_code=0)
        self.assertEqual(self.boomtool("logs", job).stdout, "before\nduring\nafter\n")
