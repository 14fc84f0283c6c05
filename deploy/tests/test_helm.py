"""Installs the Helm chart on a real API server, and runs the pods that its controllers create."""

import base64
import json
import re
import time
import subprocess
import tomllib
import unittest

from containers import Network, print_logs_on_failure
from control_plane import CHART, ControlPlane
from harness import BIN, ROOT, Process, run, temp_dir, until
from pods import Kubelet, Pod

WORKER = {"enabled": True, "replicas": 1, "config": {"allow-shell": True}}
ENABLED = {"enabled": True}
POSTGRES = {
    command: {**ENABLED, "replicas": 1, "existingSecret": "database"}
    for command in ["relay", "export"]
}

# Part of the expected error, and the values that cause it.
INVALID_VALUES = [
    ("replicaCount", {"replicaCount": 3}),
    ("existingSecrets", {"tls": {"existingSecrets": "a"}}),
    ("/backup/keep", {"backup": {"keep": 0}}),
    ("two nodes lose their quorum", {"replicas": 2}),
    ("config.admin-password: would be stored", {"config": {"admin-password": "a"}}),
    ("worker.config.token: would be stored", {"worker": {"config": {"token": "a"}}}),
    ("config.node-id: cannot be set here", {"config": {"node-id": 1}}),
    ("has no effect", {"tls": {"existingSecret": "a", "extraHosts": ["a.example"]}}),
    ("require https://", {"externalEtcd": {"endpoints": ["http://a:2379"], "userSecret": "a"}}),
    ("must be s3://", {"backup": {"to": "/var/lib/boomerang/backups"}}),
    ("requires replicas=1", {"backup": {"restoreFrom": "s3://a/b"}}),
    ("/serviceMonitor/job", {"serviceMonitor": {"job": "scheduler"}}),
    ("set allow-command or allow-shell", {"worker": ENABLED}),
    ("postgres.relay.existingSecret: is required", {"postgres": {"relay": ENABLED}}),
    ("set both or neither", {"worker": {"jobNamespace": "a"}}),
    ("set both or neither", {"worker": {"config": {"allow-image": "a"}}}),
    ("requires worker.jobNamespace", {"worker": {"config": {"memory-mib": 1}}}),
]


def resource_definition(kind):
    """Stands in for a definition of the Prometheus Operator. It accepts any content."""
    plural, group = kind.lower() + "s", "monitoring.coreos.com"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }


class HelmTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.env = ControlPlane.shared().env

    def setUp(self):
        self.namespace = self._testMethodName.replace("_", "-")
        modes = ["enforce", "warn"]
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in modes}
        self.create("Namespace", self.namespace, labels)

    def kubectl(self, *arguments, **options):
        return run("kubectl", "-n", self.namespace, *arguments, env=self.env, **options).stdout

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def create(self, kind, name, labels=None, **fields):
        metadata = {"name": name, "labels": labels}
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        self.kubectl("create", "-f", "-", input=json.dumps(manifest))

    def helm(self, *arguments, values=None, **options):
        if values is not None:
            arguments, options["input"] = (*arguments, "-f", "-"), json.dumps(values)
        return run("helm", "-n", self.namespace, *arguments, env=self.env, **options)

    def install(self, values, release="boomerang", chart=CHART, **options):
        result = self.helm("upgrade", "--install", release, chart, values=values, **options)
        self.assertNotIn("PodSecurity", result.stderr)
        return result

    def pods(self, component, count, release="boomerang"):
        """Waits for a component's pods, which exist only if they meet the security standard."""
        labels = f"app.kubernetes.io/instance={release},app.kubernetes.io/component={component}"

        def created():
            pods = self.get("pods", "-l", labels)["items"]
            return len(pods) == count and pods

        return until(f"{count} {component} pods", created)

    def secrets(self):
        secrets = self.get("secrets", "-l", "app.kubernetes.io/name=boomerang")["items"]
        return {secret["metadata"]["name"]: secret["data"] for secret in secrets}

    def set_ready(self, pod, status):
        patch = {"status": {"conditions": [{"type": "Ready", "status": status}]}}
        self.kubectl("patch", "pod", pod, "--subresource=status", "-p", json.dumps(patch))

    def test_chart_is_valid_and_has_the_version_of_the_programs(self):
        self.helm("lint", "--strict", CHART, values={"worker": WORKER, "postgres": POSTGRES})
        workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]
        version = workspace["package"]["version"]
        chart = (CHART / "Chart.yaml").read_text()
        self.assertEqual(re.findall(r"^(?:appV|v)ersion: (.*)", chart, re.M), [version] * 2)

    def test_invalid_values_are_rejected(self):
        for message, values in INVALID_VALUES:
            with self.subTest(message):
                result = self.helm("template", CHART, values=values, check=False)
                self.assertNotEqual(result.returncode, 0)
                self.assertIn(message, result.stderr)

    def test_upgrades_keep_secrets_and_nodes(self):
        def pod_template():
            return self.get("statefulset", "boomerang")["spec"]["template"]

        values = {"worker": WORKER}
        self.install(values)
        secrets, template = self.secrets(), pod_template()
        self.assertEqual(len({data["ca.crt"] for data in secrets.values() if "ca.crt" in data}), 3)

        self.install({**values, "replicas": 4})
        self.pods("server", 4)
        self.assertEqual((self.secrets(), pod_template()), (secrets, template))

        # Scaling down fails while the removed node is ready, because it has not been drained.
        self.set_ready("boomerang-4", "True")
        self.assertIn("boomtool cluster drain 4", self.install(values, check=False).stderr)
        self.set_ready("boomerang-4", "False")

        # A new version of the chart must not change immutable fields, such as a Job's pod.
        directory = temp_dir(self.addCleanup)
        self.helm("package", CHART, "--version=9.0.0", "--app-version=9.0.0", "-d", directory)
        values["tls"] = {"extraHosts": ["boomerang.example"]}
        self.install(values, chart=directory / "boomerang-9.0.0.tgz")
        self.assertRegex(pod_template()["spec"]["containers"][0]["image"], r"/boomerang:9\.0\.0$")
        old, secrets = secrets, self.secrets()
        self.assertEqual(secrets, {**old, "boomerang-tls": secrets["boomerang-tls"]})
        (directory / "ca.crt").write_bytes(base64.b64decode(old["boomerang-tls"]["ca.crt"]))
        (directory / "tls.crt").write_bytes(base64.b64decode(secrets["boomerang-tls"]["tls.crt"]))
        verify = "openssl verify -CAfile ca.crt -verify_hostname boomerang.example tls.crt"
        run(*verify.split(), cwd=directory)

        # 'helm template' cannot look up the installed data, so it generates another key.
        rendered = self.helm("template", "boomerang", CHART, "-s", "templates/secrets.yaml").stdout
        with self.assertRaisesRegex(AssertionError, "field is immutable"):
            self.kubectl("apply", "--dry-run=server", "-f", "-", input=rendered)

        self.helm("uninstall", "boomerang")
        self.install({**values, "config": {"cache-max": 64}})
        self.assertEqual(self.secrets(), secrets)
        self.assertNotEqual(pod_template()["metadata"], template["metadata"])

    def test_optional_resources_and_existing_secrets(self):
        for kind in ["ServiceMonitor", "PrometheusRule"]:
            self.kubectl("create", "-f", "-", input=json.dumps(resource_definition(kind)))
        self.kubectl("wait", "--for=condition=Established", "crd", "--all")
        own = {"existingSecret": "own"}
        values = {key: own for key in ["credentials", "tls", "peerTls", "etcd"]}
        values |= {key: ENABLED for key in ["prometheusRule", "dashboards", "networkPolicy"]}
        values |= {
            "serviceMonitor": {**ENABLED, "keySecret": "own", "labels": {"release": "prometheus"}},
            "worker": {**WORKER, **own},
            "postgres": POSTGRES,
            "backup": {"to": "s3://a/b", "credentialsSecret": "aws"},
            "env": [{"name": "OTEL_EXPORTER_OTLP_ENDPOINT", "value": "http://collector:4318"}],
            "config": {"timers-max": 1_000_000},
        }
        self.install(values)
        self.assertEqual(self.secrets(), {})
        self.assertEqual(len(self.get("networkpolicies")["items"]), 5)
        (server,) = self.pods("server", 3)[0]["spec"]["containers"]
        self.assertIn(values["env"][0], server["env"])
        self.assertEqual(server["envFrom"], [{"secretRef": {"name": "aws"}}])
        config = self.get("configmap", "boomerang")["data"]["node.toml"]
        for line in ["timers-max = 1000000", 'backup-to = "s3://a/b"', "backup-keep = 28"]:
            self.assertIn(line, config.splitlines())

        (monitor,) = self.get("servicemonitors", "-l", "release=prometheus")["items"]
        self.assertIs(monitor["spec"]["endpoints"][0]["honorLabels"], True)
        credentials = monitor["spec"]["endpoints"][0]["authorization"]["credentials"]
        self.assertEqual(credentials, {"name": "own", "key": "api-key"})
        rule = monitor["spec"]["endpoints"][0]["relabelings"][0]
        self.assertEqual([rule["targetLabel"], rule["replacement"]], ["job", "boomerang"])
        labels = ",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items()))
        (service,) = self.get("services", "-l", labels)["items"]
        self.assertEqual(service["metadata"]["name"], "boomerang-nodes")
        rules = self.get("prometheusrule", "boomerang")["spec"]
        self.assertTrue(rules["groups"])
        run("promtool", "check", "rules", "/dev/stdin", input=json.dumps(rules))
        files = (ROOT / "deploy/grafana/dashboards").glob("*.json")
        dashboards = {f"boomerang-{file.name}": file.read_text() for file in files}
        self.assertEqual(self.get("configmap", "boomerang-dashboards")["data"], dashboards)

    @print_logs_on_failure
    def test_pods_deliver_tasks_and_run_jobs(self):
        names = [f"boomerang-{suffix}" for suffix in [1, 2, 3, 4, "etcd-0", "etcd-1", "etcd-2"]]
        kubelet = Kubelet(self.addCleanup, self.get, [*names, "restored-boomerang-1"])
        self.containers, gateway = kubelet.containers, kubelet.network.gateway.enter

        def start(component, count, **options):
            return [Pod(kubelet, pod) for pod in self.pods(component, count, **options)]

        def boomtool(pod, command):
            output = pod.exec("boomtool", "--json", *command.split()).stdout
            return [json.loads(line) for line in output.splitlines()]

        values = {
            "config": {"shards": 2, "callback-allow": Network.GATEWAY, "failover-timeout": "3s"},
            "worker": WORKER,
            "postgres": POSTGRES,
            "volumes": [{"name": "backups", "persistentVolumeClaim": {"claimName": "backups"}}],
            "volumeMounts": [{"name": "backups", "mountPath": "/backups"}],
        }
        self.create("Node", "machine", {"topology.kubernetes.io/zone": "east"})
        self.install(values)
        self.pods("server", 3)
        target = {"kind": "Node", "name": "machine"}
        binding = {"metadata": {"name": "boomerang-1"}, "target": target}
        path = f"/api/v1/namespaces/{self.namespace}/pods/boomerang-1/binding"
        self.kubectl("create", "--raw", path, "-f", "-", input=json.dumps(binding))

        # Without etcd, the nodes are alive but not ready.
        nodes = first, second, third = start("server", 3)
        for node in nodes:
            node.wait_for("startupProbe")
            node.wait_for("livenessProbe")
            self.assertFalse(node.probe("readinessProbe"))
        etcd, (job,) = start("etcd", 3), start("worker-client", 1)
        for pod in etcd + nodes:
            pod.wait_for("readinessProbe")
        self.assertEqual(boomtool(first, "cluster status")[0]["zone"], "east")

        # etcd accepts its own certificate, and not the one that nodes show to each other.
        url = f"https://{kubelet.network.addresses['boomerang-etcd-0']}:2379/version"
        for volume, accepted in [("etcd-client", True), ("peer-tls", False)]:
            curl = f"curl --insecure --noproxy * --cert tls.crt --key tls.key {url}".split()
            result = run(*gateway, *curl, cwd=first.volumes[volume], check=False)
            self.assertEqual(result.returncode == 0, accepted, result.stderr)

        address = f"{Network.GATEWAY}:8080"
        listen = [BIN / "boomtool", "listen", "--http", address]
        receiver = Process(self.addCleanup, *gateway, *listen)
        boomtool(first, f"task create hello-helm --delay 1ms --callback http://{address}")
        until("the delivery", lambda: "hello-helm" in receiver.output())

        self.assertEqual(job.container.wait(), 0)
        (worker,) = start("worker", 1)
        worker.wait_for("readinessProbe")
        job.start()  # An upgrade repeats it while workers run.
        self.assertEqual(job.container.wait(), 0)
        script = "echo $(id -u) /etc/boomerang/*/*"
        output = first.exec("boomtool", "job", "create", "--follow", "--shell", script).stdout
        self.assertIn("10001 /etc/boomerang/config/worker.toml /etc/boomerang/tls/ca.crt\n", output)
        self.assertNotIn("boomerang-credentials", json.dumps(worker.spec))
        self.assertNotIn("serviceAccountToken", json.dumps(worker.spec))
        self.assertEqual(worker.stop(), 0)

        # There is no database here. The exporter first logs in to the cluster.
        boomtool(first, "client add export --new-password unused-password --role viewer")
        key = boomtool(first, "client key export")[0]["key"]
        secret = {"url": "postgres://a@127.0.0.1:1/a", "api-key": key}
        self.create("Secret", "database", stringData=secret)
        for command in POSTGRES:
            (pod,) = start(f"postgres-{command}", 1)
            until(command, lambda: "PostgreSQL at 127.0.0.1:1" in pod.container.log())
            self.assertNotIn("boomerang-credentials", json.dumps(pod.spec))
            self.assertEqual(pod.stop(), 0)

        def start_stop_hook(pod):
            command = pod.container_spec["lifecycle"]["preStop"]["exec"]["command"]
            self.assertGreater(pod.spec["terminationGracePeriodSeconds"], int(command[1]) + 60)
            return Process(self.addCleanup, *pod.container.exec_command(*command))

        # Even if it may stop, a node keeps serving while the Service drops it.
        started = time.monotonic()
        hook = start_stop_hook(third)
        until("the first check", hook.output)
        self.assertGreaterEqual(time.monotonic() - started, 5)
        until("the hook to finish", lambda: hook.child.poll() == 0)

        # The hook prints the shards that block the stop, including `system`, at each check.
        # Node 2 may stop only once node 3 is back, even if DNS fails in the meantime.
        self.assertEqual(third.stop(), 0)
        hook = start_stop_hook(second)
        until("the hook to wait", lambda: hook.output().count("system") >= 2)
        second.container.set_hosts({})
        until("the hook to outlast DNS", lambda: hook.output().count("cannot connect") >= 2)
        second.container.set_hosts(kubelet.hosts())
        third.start()
        until("the hook to finish", lambda: hook.child.poll() == 0)

        # A new node joins with the same certificates, and is not ready once it has been drained.
        self.install({**values, "replicas": 4})
        fourth = Pod(kubelet, self.pods("server", 4)[3])
        fourth.wait_for("readinessProbe")
        boomtool(first, "cluster drain 4")
        until("node 4 not to be ready", lambda: not fourth.probe("readinessProbe"))
        self.assertEqual(fourth.stop(), 0)

        # Restore into a second release, for which the first one's etcd is external.
        private_key = subprocess.check_output(["age-keygen"], text=True, stderr=subprocess.DEVNULL)
        public_key = private_key.split("public key: ")[1].split()[0]
        self.create("Secret", "backup-key", stringData={"private-key": private_key})
        boomtool(first, f"backup create --to /backups --encrypt-to {public_key}")
        key = self.secrets()["boomerang-credentials"]["secrets-key"]
        self.create("Secret", "own", data={"secrets-key": key}, stringData={"admin-password": "a"})
        endpoints = tomllib.loads((first.volumes["config"] / "node.toml").read_text())["etcd"]
        tls = {"caSecret": "boomerang-etcd-tls", "clientSecret": "boomerang-etcd-tls"}
        values |= {
            "replicas": 1,
            "backup": {"restoreFrom": "/backups", "privateKeySecret": "backup-key"},
            "credentials": {"existingSecret": "own"},
            "externalEtcd": {"endpoints": endpoints.split(","), **tls},
        }
        self.install(values, release="restored")
        (restored,) = start("server", 1, release="restored")
        restored.wait_for("readinessProbe")
        self.assertIn("helm-worker", json.dumps(boomtool(restored, "client list")))

        # After an uninstall, no node waits for a quorum that will not come back.
        self.assertEqual(third.stop(), 0)
        hook = start_stop_hook(second)
        until("the hook to wait", lambda: hook.output().count("system") >= 2)
        self.helm("uninstall", "boomerang")
        second.container.set_hosts(kubelet.hosts())
        until("the hook to finish", lambda: hook.child.poll() == 0, timeout=60)
