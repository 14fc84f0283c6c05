"""Runs real Celery workers. The suite `celery` runs the tests of kombu and Celery."""

from __future__ import annotations

import json
import os
import signal
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Iterator

import celery_app
import pytest
from kombu import Connection, Queue
from node import ADMIN, PASSWORD, TIMEOUT, Cluster, environment, wait_until

from boomerang_sdk import Boomerang, InvalidRequest, Job, MaybeDone, Unauthorized, Unreachable
from boomerang_sdk.celery import Transport

LEASE_SECONDS = 3


class Deployment(ExitStack):
    """A Celery application with its own queue, and its workers."""

    def __init__(self, urls: list[str], directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.queue = directory.name
        self.broker = ";".join(
            url.replace("http://", f"boomerang://admin:{PASSWORD}@") for url in urls
        )
        self.app = self.enter_context(celery_app.create_app(self.broker, self.queue))
        self.record = self.app.tasks["record"]
        self.client = self.enter_context(Boomerang(urls, **ADMIN))
        self.client.put_queue(self.queue, lease="10m")
        (directory / "runs").touch()

    def shorten_leases(self) -> None:
        self.client.put_queue(self.queue, lease=f"{LEASE_SECONDS}s")

    def start_worker(self, *flags: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-B", celery_app.__file__, "worker", "--logfile", "log", *flags]
        variables = {**environment(""), "TEST_BROKER": self.broker, "TEST_QUEUE": self.queue}
        with open(self.directory / "output", "a") as output:
            worker = subprocess.Popen(
                command, cwd=self.directory, env=variables, stdout=output, start_new_session=True
            )
        self.enter_context(worker)
        self.callback(kill, worker)
        return worker

    def runs(self) -> list[Any]:
        return [json.loads(line) for line in (self.directory / "runs").read_text().split("\n")[:-1]]

    def names(self) -> list[str]:
        return [run["name"] for run in self.runs()]

    def jobs(self, **filter: Any) -> list[Job]:
        conditions: Any = {"queue": self.queue, **filter}
        return list(self.client.list_jobs(conditions))

    def wait_for_successes(self, count: int) -> None:
        wait_until(lambda: self.client.get_queue(self.queue).counts.succeeded == count)


def kill(worker: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)


@pytest.fixture
def site(busy_node: str, tmp_path: Path) -> Iterator[Deployment]:
    with Deployment([busy_node], tmp_path) as deployment:
        yield deployment


def test_default_worker_handles_priorities_delays_retries_and_routes(site: Deployment) -> None:
    tomorrow = site.record.apply_async(["tomorrow"], countdown=86_400)
    for priority in (0, 9, 4):
        site.record.apply_async([f"priority {priority}"], priority=priority)
    worker = site.start_worker("--concurrency", "1", "--max-tasks-per-child", "2")
    site.wait_for_successes(3)
    assert site.names() == ["priority 9", "priority 4", "priority 0"]

    sent_at = time.time()
    site.record.apply_async(["soon"], countdown=1)
    site.record.delay("retried", retries=2)
    site.record.apply_async(["routed"], exchange=f"{site.queue}.media", routing_key="video.encode")
    site.wait_for_successes(7)
    wait_until(lambda: site.jobs(queue=f"{site.queue}.video", state="succeeded"))
    assert sorted(site.names()[3:]) == ["retried", "retried", "retried", "routed", "soon"]
    assert site.runs()[site.names().index("soon")]["at"] >= sent_at + 1

    (waiting,) = site.jobs(label=f"task_id={tomorrow.id}")
    assert (waiting.name, waiting.state, waiting.last_attempt) == ("record", "scheduled", None)
    assert json.loads(json.loads(site.client.get_job(waiting.id).payload)["body"])[0] == [
        "tomorrow"
    ]
    assert site.app.control.purge() == 1
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0
    assert (site.directory / "log").read_text() == ""


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_leases_are_extended_and_shutdown_uses_no_attempt(site: Deployment, pool: str) -> None:
    site.shorten_leases()
    site.record.delay("long", wait_for="go")
    site.record.delay("prefetched", wait_for="go")
    site.record.delay("prefetched", wait_for="go")
    worker = site.start_worker("--pool", pool, "--concurrency", "1")
    wait_until(site.runs)
    time.sleep(LEASE_SECONDS * 1.5)
    assert [(job.state, job.attempt) for job in site.jobs()] == [("running", 1)] * 3
    worker.terminate()
    wait_until(lambda: "Warm shutdown" in (site.directory / "output").read_text())
    (site.directory / "go").touch()
    assert worker.wait(TIMEOUT) == 0
    finished = len(site.runs())
    # The threads pool can run all of its prefetched tasks before it notices the shutdown.
    assert finished < 3 or pool == "threads"
    assert (
        sorted((job.state, job.attempt) for job in site.jobs())
        == [("queued", 1)] * (3 - finished) + [("succeeded", 1)] * finished
    )


def test_tasks_of_killed_worker_are_redelivered(site: Deployment) -> None:
    site.shorten_leases()
    site.record.delay("running", wait_for="go")
    site.record.delay("prefetched")
    worker = site.start_worker("--concurrency", "1")
    wait_until(site.runs)
    kill(worker)
    (site.directory / "go").touch()
    site.start_worker("--concurrency", "1")
    site.wait_for_successes(2)
    assert sorted((run["name"], run["redelivered"]) for run in site.runs()) == [
        ("prefetched", True),
        ("running", False),
        ("running", True),
    ]


def test_drain_with_terminate_stops_worker(site: Deployment) -> None:
    site.record.delay("first")
    worker = site.start_worker("--pool", "solo")
    site.wait_for_successes(1)
    (job,) = site.jobs()
    assert job.last_attempt
    site.client.drain_worker(job.last_attempt.worker_id, terminate=True)
    assert worker.wait(TIMEOUT) == 0


def test_failover_loses_nothing(tmp_path: Path) -> None:
    with closing(Cluster(3)) as cluster, Deployment(cluster.urls, tmp_path) as site:
        site.shorten_leases()
        site.start_worker("--concurrency", "2")
        site.record.delay("first")
        site.wait_for_successes(1)
        with ThreadPoolExecutor(1) as thread:
            # Each node fails once, so the queue's leader and the connected node are among them.
            faults = thread.submit(
                list, map(cluster.run, ["kill 1", "start", "kill 2", "start", "kill 3", "start"])
            )
            sent = ["first"]
            while not faults.done():
                sent.append(str(len(sent)))
                site.record.delay(sent[-1])
                time.sleep(0.02)
            faults.result()
        site.wait_for_successes(len(sent))
        assert set(site.names()) == set(sent)
        assert len(site.jobs()) == len(sent)


def test_repeated_publish_creates_one_job(
    site: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_job = Boomerang.create_job

    def lose_response(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        create_job(*arguments, **options)
        raise MaybeDone("the response was lost")

    monkeypatch.setattr(Boomerang, "create_job", lose_response)
    site.record.delay("once")
    assert len(site.jobs()) == 1


def test_requeue_uses_no_attempt_and_rejects_become_dead_letters(site: Deployment) -> None:
    site.client.create_job("not a message", queue=site.queue)
    with site.app.connection() as connection, connection.SimpleQueue(site.queue) as queue:
        queue.put(b"\xff", content_type="application/data", content_encoding="binary")
        queue.get(timeout=TIMEOUT).requeue()
        message = queue.get(timeout=TIMEOUT)
        assert message.body == b"\xff"
        message.reject()
    assert [(job.state, job.attempt, bool(job.dead_letter)) for job in site.jobs()] == [
        ("failed", 1, True)
    ] * 2


def test_unsupported_requests_raise(site: Deployment) -> None:
    with pytest.raises(NotImplementedError, match="does not broadcast"):
        site.app.control.revoke("id")
    with pytest.raises(NotImplementedError, match="no temporary queues"):
        site.app.control.inspect().ping()
    with pytest.raises(LookupError, match="no queue is bound"):
        site.record.apply_async(
            ["lost"], exchange=f"{site.queue}.media", routing_key="audio.encode"
        )
    with pytest.raises(Unauthorized):
        Connection(site.broker.replace(PASSWORD, "wrong"), transport=Transport).connect()
    with pytest.raises(InvalidRequest, match="queue"), site.app.connection() as connection:
        connection.default_channel.basic_consume("not a name", False, print, "tag")
        connection.drain_events(timeout=TIMEOUT)


def test_tls_api_key_and_namespace(certificate: Path) -> None:
    with closing(
        Cluster(1, "--tls-cert", str(certificate), "--tls-key", str(certificate))
    ) as cluster:
        address = cluster.urls[0].removeprefix("http://")
        context = ssl.create_default_context(cafile=certificate)
        with Boomerang(f"https://{address}", ssl_context=context, **ADMIN) as admin:
            admin._request("PUT", "/v1/namespaces/shop", {})
            admin._request(
                "PUT",
                "/v1/clients/celery",
                {"password": PASSWORD, "roles": ["producer", "producer@shop", "worker@shop"]},
            )
            key = admin._request("POST", "/v1/keys", {"client": "celery"})["key"]
        url = f"boomerang://:{key}@{address}/shop"
        # Only `shop` lets the client claim jobs.
        with (
            Connection(url, transport=Transport, ssl={"ca_certs": str(certificate)}) as connection,
            connection.SimpleQueue("celery") as queue,
        ):
            queue.put("hello")
            assert queue.get(timeout=TIMEOUT).payload == "hello"
            assert key not in connection.as_uri()
        with pytest.raises(Unreachable, match="CERTIFICATE_VERIFY_FAILED"):
            Connection(url, transport=Transport, ssl=True).connect()


def test_worker_exits_with_error_once_its_client_is_deleted(site: Deployment) -> None:
    site.client._request(
        "PUT", "/v1/clients/deleted", {"password": PASSWORD, "roles": ["producer", "worker"]}
    )
    site.broker = site.broker.replace("admin:", "deleted:")
    site.record.delay("first")
    worker = site.start_worker("--concurrency", "1")
    site.wait_for_successes(1)
    site.client._request("DELETE", "/v1/clients/deleted")
    assert worker.wait(TIMEOUT) == 1
    log = (site.directory / "log").read_text()
    assert "Unauthorized" in log
    assert PASSWORD not in log


def test_producer_role_publishes_one_message_to_two_queues(site: Deployment) -> None:
    site.client._request("PUT", "/v1/clients/sender", {"password": PASSWORD, "roles": ["producer"]})
    with celery_app.create_app(site.broker.replace("admin:", "sender:"), site.queue) as app:
        exchange = app.amqp.queues[f"{site.queue}.video"].exchange
        app.amqp.queues.add(Queue(f"{site.queue}.all", exchange, "#"))
        for _ in range(2):
            app.send_task("record", exchange=exchange.name, routing_key="video.encode")
        # A new connection declares queues that now exist.
        with app.connection() as connection:
            app.send_task(
                "record", exchange=exchange.name, routing_key="video.encode", connection=connection
            )
    assert [len(site.jobs(queue=f"{site.queue}.{name}")) for name in ("video", "all")] == [3, 3]


def test_invalid_payload_is_not_logged(site: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    site.client.create_job(b"secret\xff", queue=site.queue)
    with site.app.connection() as connection:
        assert connection.default_channel.basic_get(site.queue) is None
    assert "not a kombu message" in caplog.text
    assert "secret" not in caplog.text


def test_prefetch_count_is_raised_and_lowered(site: Deployment) -> None:
    for _ in range(6):
        site.record.delay("task")
    with site.app.connection() as connection:
        held: list[Any] = []
        channel = connection.default_channel
        channel.basic_consume(site.queue, False, held.append, "tag")
        for count in (1, 3):
            channel.basic_qos(prefetch_count=count)
            while len(held) < count:
                connection.drain_events(timeout=TIMEOUT)
        channel.basic_qos(prefetch_count=1)
        for message in held[:3]:
            message.ack()
        site.wait_for_successes(3)
        connection.drain_events(timeout=TIMEOUT)
        assert (len(held), len(site.jobs(state="running"))) == (4, 1)
