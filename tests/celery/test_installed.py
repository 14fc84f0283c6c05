"""Tests the installed SDK with the `celery` command. `run` repeats this for each Celery version."""

import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import closing, suppress

import celery
import pytest
from celery import chord, group
from celery.exceptions import ChordError, TaskRevokedError
from celery_deployment import LEASE_SECONDS, Deployment
from node import TIMEOUT, Cluster, wait_until


@pytest.fixture(scope="session")
def node():
    with closing(Cluster(1)) as cluster:
        yield cluster.urls[0]


@pytest.fixture
def site(node, tmp_path):
    with Deployment([node], tmp_path, result_backend=os.environ["TEST_BACKEND"]) as site:
        site.app.set_current()
        site.echo = site.app.tasks["echo"]
        yield site


def thread_count(process):
    return len(os.listdir(f"/proc/{process.pid}/task"))


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"])
def test_pool(site, pool):
    site.shorten_leases()
    flags = ["--pool", pool, "--concurrency", "2", "--prefetch-multiplier", "20"]
    worker = site.start_worker(*flags, "--hostname", "a@host", "--task-events", mingle=True)
    header = [site.record.s("retried", retries=1), site.echo.s("a") | site.echo.s()]
    assert chord(header, site.echo.s())().get(TIMEOUT) == ["retried", "a"]
    probe = site.start("inspect", "ping", "--destination", "a@host", "--timeout", str(TIMEOUT))
    assert probe.wait(TIMEOUT) == 0

    # Running and prefetched tasks are held for several heartbeats, without a thread for each.
    held = group(site.record.s(f"held {index}", wait_for="go") for index in range(40))()
    wait_until(lambda: len(site.jobs(state="running")) >= 40)
    time.sleep(LEASE_SECONDS * 1.5)
    assert {job.last_attempt.claim for job in site.jobs(state="running")} == {1}
    assert thread_count(worker) < 30
    (site.directory / "go").touch()
    names = held.get(TIMEOUT)
    assert sorted(name for name in site.names() if name in names) == sorted(names)

    site.record.delay("raises")
    wait_until(lambda: site.jobs(state="failed", error="out of stock"))
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0
    assert site.workers(site.queue) == site.workers(f"transient.{site.queue}.pidbox") == []


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"])
def test_prefetched_task_does_not_start_without_its_lease(site, pool):
    site.shorten_leases()
    site.record.delay("running", wait_for="go")
    lost, cancelled = site.record.delay("lost"), site.record.delay("cancelled")
    worker = site.start_worker("--pool", pool, "--concurrency", "1")
    wait_until(lambda: site.runs() and len(site.jobs(state="running")) == 3)
    (job,) = site.jobs(label=f"task_id={lost.id}")
    site.client._request("POST", f"/v1/jobs/{job.id}/release", {"token": job.last_attempt.token})
    (job,) = site.jobs(label=f"task_id={cancelled.id}")
    site.client.cancel_job(job.id)
    # The next heartbeat tells the worker.
    time.sleep(LEASE_SECONDS * 2 / 3)
    (site.directory / "go").touch()
    assert lost.get(TIMEOUT) == "lost"
    wait_until(lambda: not site.jobs(finished=False))
    assert site.names() == ["running", "lost"]

    site.client.retry_job(job.id)
    site.wait_for_successes(3)
    assert site.names() == ["running", "lost", "cancelled"]
    worker.terminate()
    assert worker.wait(TIMEOUT) == 0
    assert "Traceback" not in (site.directory / "log").read_text()


@pytest.mark.parametrize(
    "patch",
    ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"],
)
def test_sdk_can_be_imported_before_monkey_patching(patch):
    code = f"""
from boomerang_sdk._concurrency import Executor, Promise
{patch}
promise = Promise()
Executor().start(promise.set, 1)
assert promise.get() == 1
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT)


def test_failed_chords_do_not_hang(site):
    site.settings["accept_content"] = site.app.conf.accept_content = ["json", "pickle"]
    site.environment["C_FORCE_ROOT"] = "true"
    site.start_worker("--concurrency", "2")
    bodies = [site.echo.s()]
    # Celery 5.5 never fails the tasks of a body that is a group, on any broker.
    if celery.VERSION >= (5, 6):
        bodies.append(group(site.echo.s(), site.echo.s()))
    for body in bodies:
        with pytest.raises((ChordError, TaskRevokedError, ValueError)):
            chord([site.echo.s(1), site.record.s("raises")], body)().get(TIMEOUT)

    waiting = site.echo.s(2).set(countdown=30 * 86_400, serializer="pickle")
    result = chord([site.echo.s(1), waiting], site.echo.s())()
    result.parent.results[1].revoke()
    wait_until(lambda: result.state == "FAILURE")


def test_gossip_elects_one_worker(site):
    site.settings["broker_transport_options"] = {"gossip": True}
    for name in "ab":
        site.start_worker("--pool", "solo", "--hostname", f"{name}@host", "--loglevel", "debug")
    log = site.directory / "log"
    wait_until(lambda: log.exists() and log.read_text().count("joined the party") == 2)
    site.app.control.election("one", "task", site.record.s("elected"))
    wait_until(site.runs)


def test_flower_shows_workers_and_tasks(site):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]

    def call(path, data=None):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://127.0.0.1:{port}{path}", data) as response:
            return json.load(response)
        return {}

    site.environment["FLOWER_UNAUTHENTICATED_API"] = "true"
    # Flower turns on the worker's task events by remote control.
    worker = site.start_worker("--concurrency", "1", "--hostname", "a@host")
    flower = site.start("flower", "--address=127.0.0.1", f"--port={port}")
    wait_until(lambda: call("/api/workers?status=1") == {"a@host": True})
    wait_until(lambda: "stats" in call("/api/workers?refresh=1").get("a@host", {}))
    wait_until(lambda: site.echo.delay(1).get(TIMEOUT) and call("/api/tasks?state=SUCCESS"))

    def wait_for_state(result, state):
        wait_until(lambda: call(f"/api/task/info/{result.id}").get("state") == state)

    wait_for_state(site.record.delay("raises"), "FAILURE")
    running = site.record.delay("running", wait_for="never")
    wait_for_state(running, "STARTED")
    call(f"/api/task/revoke/{running.id}?terminate=true", b"")
    wait_for_state(running, "REVOKED")

    worker.terminate()
    wait_until(lambda: call("/api/workers?status=1") == {"a@host": False})
    flower.terminate()
    flower.wait(TIMEOUT)
    assert site.workers(f"transient.{site.queue}.events") == []


def test_migrate_from_redis_keeps_delays(site):
    old = os.environ["TEST_BACKEND"]
    with site.app.connection_for_write(old) as connection:
        site.record.apply_async(["now"], connection=connection)
        site.record.apply_async(["tomorrow"], countdown=86_400, connection=connection)
    migrate = site.start("migrate", old, site.broker, "--ack-messages", "--timeout", "3")
    assert migrate.wait(TIMEOUT) == 0
    assert sorted(job.state for job in site.jobs()) == ["queued", "scheduled"]
    site.start_worker("--pool", "solo")
    wait_until(lambda: site.names() == ["now"])
