"""Runs the final stages of deploy/docker/Dockerfile. containers.py explains how."""

import re
import unittest

from containers import Container, Network, build_images, print_logs_on_failure
from harness import ROOT, Process, temp_dir, until


class ImageTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.directory = temp_dir(cls.addClassCleanup)
        cls.images = build_images(cls.directory)

    def setUp(self):
        self.containers = []
        self.network = Network(self.addCleanup, ["server", "worker"])

    def start(self, name, **options):
        options.update(network=self.network.namespaces[name], hosts=self.network.addresses)
        container = Container(self.addCleanup, self.directory, self.images[name], name, **options)
        self.containers.append(container)
        return container

    def test_build_stage_uses_the_same_debian_release(self):
        dockerfile = (ROOT / "deploy/docker/Dockerfile").read_text()
        self.assertRegex(dockerfile, re.compile(r"^FROM \S+-bookworm AS build$", re.M))

    @print_logs_on_failure
    def test_server_refuses_plaintext_by_default(self):
        server = self.start("server")
        self.assertEqual(server.wait(), 2)
        self.assertIn("--insecure-plaintext", server.log())

    @print_logs_on_failure
    def test_images_deliver_a_task_and_run_jobs(self):
        # The worker starts first, so that it cannot register yet.
        env = {"BOOMERANG_WORKER_PASSWORD": "test", "BOOMERANG_WORKER_SERVER": "server:9973"}
        worker = self.start("worker", command=["--allow-shell"], env=env)
        until("a failed registration", lambda: "registration failed" in worker.log())
        self.assertEqual(worker.exec(*worker.image.healthcheck, check=False).returncode, 1)

        # The health check does not see these flags.
        flags = ["--insecure-plaintext", "--shards=2", "--callback-allow=127.0.0.1:9980"]
        passwords = {"BOOMERANG_ADMIN_PASSWORD": "test", "BOOMERANG_PASSWORD": "test"}
        server = self.start("server", command=["serve", *flags], env=passwords, read_only=True)
        for container in (server, worker):
            container.wait_until_healthy()
            self.assertEqual(
                container.exec("id").stdout,
                "uid=10001(boomerang) gid=10001(boomerang) groups=10001(boomerang)\n",
            )
            container.exec("grep", "-q", "BEGIN CERTIFICATE", "/etc/ssl/certs/ca-certificates.crt")
            container.exec("grep", "-q", "^rocksdb ", "/usr/share/doc/boomerang/THIRD-PARTY-NOTICES")
        self.assertIn("CREATE SCHEMA", server.exec("boomerang", "postgres", "migrate", "--print").stdout)

        listen = server.exec_command("boomtool", "listen", "--tcp=127.0.0.1:9980", "--count=1")
        receiver = Process(self.addCleanup, *listen)
        register = ["boomtool", "task", "create", "hello", "--delay=1s"]
        server.exec(*register, "--callback=tcp://127.0.0.1:9980")
        until("the delivery", lambda: "hello" in receiver.output())

        def run_job(script):
            submit = ["boomtool", "job", "create", "--follow", "--attempts=1", "--shell", script]
            return server.exec(*submit, check=False)

        run_job("echo done >output")
        self.assertEqual(worker.exec("cat", "/var/lib/boomerang-worker/output").stdout, "done\n")
        self.assertIn("Permission denied", str(run_job("cat /proc/1/environ")))

        # A job that kills its shim leaves its processes to the worker, which is process 1.
        script = "sleep 999 & echo $! >pid; kill -9 $PPID; wait"
        server.exec("boomtool", "job", "create", "--attempts=1", "--shell", script)
        pid = int(until("the job", lambda: worker.exec("cat", "pid", check=False).stdout))
        find_orphan = ["ls", f"/proc/{pid}"]
        until("the orphan to be reaped", lambda: worker.exec(*find_orphan, check=False).returncode)

        for container in (worker, server):
            container.terminate()
            self.assertEqual(container.wait(), 0)
