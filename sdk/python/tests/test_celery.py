"""Runs real Celery workers. The suite `celery` runs the tests of kombu and Celery."""

from __future__ import annotations

import json
import math
import os
import random
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import celery_app
import pytest
from celery import chain, chord, group
from celery_deployment import LEASE_SECONDS, Deployment, kill
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from node import ADMIN, PASSWORD, TIMEOUT, Cluster, environment, wait_until

from boomerang_sdk import Boomerang, MaybeDone, Overloaded, Unauthorized, Unreachable
from boomerang_sdk.celery import Transport, _broadcast, _tasks

SOURCE_TREE = {"broker_transport": "boomerang_sdk.celery:Transport"}


def deploy(urls: list[str], directory: Path, **settings: Any) -> Deployment:
    site = Deployment(urls, directory, **SOURCE_TREE, **settings)
    site.environment["PYTHONPATH"] = os.pathsep.join(
        [str(Path(__file__).parents[1] / "src"), str(Path(__file__).parent)]
    )
    return site


@pytest.fixture
def site(busy_node: str, tmp_path: Path) -> Iterator[Deployment]:
    with deploy([busy_node], tmp_path) as deployment:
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
    assert json.loads(site.client.get_job(waiting.id).payload)["json"][0] == ["tomorrow"]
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
    wait_until(lambda: site.runs() and len(site.jobs(state="running")) == 2)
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
    with closing(Cluster(3)) as cluster, deploy(cluster.urls, tmp_path) as site:
        site.shorten_leases()
        site.start_worker("--concurrency", "2", "--hostname", "a@host")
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
        wait_until(lambda: site.ping("a@host"))


def test_long_outage_runs_no_task_twice(tmp_path: Path) -> None:
    with (
        closing(Cluster(1)) as cluster,
        deploy(cluster.urls, tmp_path, task_acks_late=False) as site,
    ):
        site.shorten_leases()
        site.record.delay("before", wait_for="first")
        site.record.delay("during", wait_for="second")
        # Too many to discard recursively.
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(site.record.delay, map(str, range(400))))
        site.start_worker("--concurrency", "1", "--prefetch-multiplier", "500")
        wait_until(lambda: site.client.get_queue(site.queue).counts.running == 401)
        site.wait_for_successes(1)
        cluster.run("kill 1")
        (tmp_path / "first").touch()
        time.sleep(LEASE_SECONDS * 1.5)
        (tmp_path / "second").touch()
        time.sleep(0.5)
        assert site.names() == ["before", "during"]
        cluster.run("start")
        site.wait_for_successes(402)
        wait_until(lambda: len(site.names()) >= 402)
        assert sorted(site.names()) == sorted(["before", "during", *map(str, range(400))])
        assert "RecursionError" not in (tmp_path / "log").read_text()


def test_unconfirmed_outcome_is_repeated_until_an_operator_retries(site: Deployment) -> None:
    site.shorten_leases()
    with site.app.connection() as connection:
        channel = connection.default_channel
        site.record.delay("rejected")
        message = channel.basic_get(site.queue)
        message.held_job.lease._close()
        wait_until(lambda: not site.jobs(state="running"))
        message.reject()
        assert channel.basic_get(site.queue) is None
        wait_until(lambda: site.jobs(state="failed"))

        # This time the job fails, but the worker's own report is refused.
        (job,) = site.jobs()
        site.client.retry_job(job.id)
        message = channel.basic_get(site.queue)
        failure = {"token": message.held_job.lease.token, "error": "other", "retryable": False}
        site.client._request("POST", f"/v1/jobs/{job.id}/fail", failure)
        message.ack()
        site.client.retry_job(job.id)
        assert channel.basic_get(site.queue)


def test_repeated_publish_creates_one_job(
    site: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_job = Boomerang.create_job
    calls: list[object] = []

    def lose_response(*arguments: Any, **options: Any) -> None:
        calls.append(create_job(*arguments, **options))
        raise MaybeDone("the response was lost")

    monkeypatch.setattr(Boomerang, "create_job", lose_response)
    with pytest.raises(OperationalError, match="the response was lost"):
        site.record.apply_async(["once"], retry_policy={"max_retries": 4, "interval_max": 0})
    assert (len(calls), len(site.jobs())) == (5, 1)


def test_publish_survives_a_reconnection_while_it_declares(
    site: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(*_: Any) -> None:
        monkeypatch.undo()
        raise Unreachable("the node is down")

    monkeypatch.setattr(Transport.Channel, "_size", fail_once)
    site.record.delay("once")
    assert Transport.Channel._size.__name__ == "_size"
    assert len(site.jobs()) == 1


def test_retry_of_a_task_waits_for_a_restart(tmp_path: Path) -> None:
    with (
        closing(Cluster(1)) as cluster,
        deploy(cluster.urls, tmp_path, task_acks_late=False) as site,
    ):
        site.app.send_task("poll")
        site.start_worker("--concurrency", "1")
        site.wait_for_successes(1)
        wait_until((tmp_path / "polling").exists)
        cluster.run("kill 1")
        (tmp_path / "go").touch()
        # Longer than Celery's own retries.
        time.sleep(3)
        cluster.run("start")
        wait_until(lambda: site.jobs(state="scheduled"))


def test_publish_does_not_wait_for_a_node_that_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(Cluster(1)) as cluster, deploy(cluster.urls, tmp_path) as site:
        site.record.delay("first")
        cluster.run("kill 1")
        sleeps: list[float] = []
        with monkeypatch.context() as patch, pytest.raises(OperationalError):
            patch.setattr(time, "sleep", sleeps.append)
            site.record.apply_async(["lost"], retry=False)
        assert not any(sleeps)
        cluster.run("start")
        site.record.delay("second")
        assert len(site.jobs()) == 2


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
    with (
        celery_app.create_app(
            site.broker, site.queue, result_backend="rpc://", **SOURCE_TREE
        ) as app,
        pytest.raises(NotImplementedError, match="rpc://"),
    ):
        app.send_task("record")
    with pytest.raises(LookupError, match="no queue is bound"):
        site.record.apply_async(
            ["lost"], exchange=f"{site.queue}.media", routing_key="audio.encode"
        )
    with pytest.raises(Unauthorized):
        Connection(site.broker.replace(PASSWORD, "wrong"), transport=Transport).connect()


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
        Connection(f"{url}?ssl_ca_certs={certificate}", transport=Transport).connect()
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
    with celery_app.create_app(
        site.broker.replace("admin:", "sender:"), site.queue, **SOURCE_TREE
    ) as app:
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


def test_entry_point_does_not_import_the_sdk() -> None:
    code = "import _boomerang_kombu, sys; assert 'boomerang_sdk' not in sys.modules"
    subprocess.run([sys.executable, "-B", "-c", code], env=environment(""), check=True)


def random_value(generator: random.Random, depth: int = 0) -> Any:
    text = "".join(generator.choices('a"\\ \n\0я😀\udc80', k=generator.randrange(5)))
    values = [text, 2**70, 0.1, -math.inf, None, b"\xff", datetime.now(UTC)]
    if depth < 3:
        items = [random_value(generator, depth + 1) for _ in range(generator.randrange(4))]
        values += [items, {f"{text}{index}": item for index, item in enumerate(items)}] * 3
    return generator.choice(values)


def test_messages_arrive_unchanged(site: Deployment) -> None:
    generator = random.Random(0)
    values = [random_value(generator) for _ in range(30)]
    with site.app.connection() as connection, connection.SimpleQueue(site.queue) as queue:
        for value in values:
            queue.put([value], headers={"value": value})
            message = queue.get(timeout=TIMEOUT)
            assert (message.payload, message.headers) == ([value], {"value": value})
            message.ack()
        # Parsing would change the first two. The last exceeds the limit on a payload.
        for body in ["[1.10]", '{"a": 1, "a": 2}', json.dumps(list(range(150_000)))]:
            queue.put(body, content_type="application/json", content_encoding="utf-8")
            message = queue.get(timeout=TIMEOUT)
            assert message.body == body.encode()
            message.ack()


def test_text_is_stored_without_escapes(site: Deployment) -> None:
    site.record.delay("я" * 80_000)
    assert "я" * 80_000 in site.client.get_job(site.jobs()[0].id).payload


def test_consumer_serves_many_queues_with_any_name(site: Deployment) -> None:
    endings = ["{a}", "/17", "_17", " 17", "é", "è", "x" * 200, "x" * 201, *map(str, range(26))]
    names = [f"{site.queue}{ending}" for ending in endings] + [f".{site.queue}"]
    received: dict[str, str] = {}
    with site.app.connection() as connection:
        for name in names:
            connection.Producer().publish(name, routing_key=name)

            def receive(message: Any, name: str = name) -> None:
                received[name] = message.payload

            connection.default_channel.basic_consume(name, True, receive, name)
        assert connection.default_channel.queue_declare(names[0]).message_count == 1
        for name in names[1:3]:
            assert connection.default_channel.queue_purge(name) == 1
            connection.Producer().publish(name, routing_key=name)
        while len(received) < len(names):
            connection.drain_events(timeout=TIMEOUT)
    assert received == {name: name for name in names}


@pytest.mark.parametrize("acks_late", [True, False])
def test_failed_task_is_a_failed_job(busy_node: str, tmp_path: Path, acks_late: bool) -> None:
    with deploy([busy_node], tmp_path, task_acks_late=acks_late) as site:
        raises = site.record.delay("raises", wait_for="go")
        site.record.delay("retried", retries=1)
        site.record.delay("ignored")
        slow = site.record.apply_async(["slow"], {"wait_for": "never"}, time_limit=1)
        site.start_worker("--concurrency", "2", "--hostname", "shop@host")
        site.wait_for_successes(3 if acks_late else 5)
        (tmp_path / "go").touch()
        wait_until(lambda: len(site.jobs(state="failed")) == 2)
        assert site.jobs(label=f"task_id={slow.id}", error="TimeLimitExceeded")
        (failed,) = site.jobs(label=f"task_id={raises.id}", state="failed")
        attempt = site.client.get_job(failed.id).last_attempt
        assert attempt and attempt.worker_id.startswith("shop@host-")
        assert (failed.name, attempt.error) == ("record", "ValueError: out of stock")
        assert 'raise ValueError("out of stock")' in (attempt.stack or "")
        assert site.names().count("raises") == 1

        site.client.retry_job(failed.id)
        wait_until(lambda: site.names().count("raises") == 2)


def test_failure_before_the_early_acknowledgement_is_sent_counts_once(
    busy_node: str, tmp_path: Path
) -> None:
    with deploy([busy_node], tmp_path, task_acks_late=False) as site:
        site.record.delay("raises")
        worker = site.start_worker("--pool", "solo")
        wait_until(lambda: site.jobs(state="failed"))
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
        assert [job.state for job in site.jobs() if job.state != "succeeded"] == ["failed"]
        assert (tmp_path / "log").read_text().count("ERROR") == 1


@pytest.mark.parametrize("acks_late", [True, False])
def test_lost_pool_process_is_a_failure_only_if_celery_gives_up(
    busy_node: str, tmp_path: Path, acks_late: bool
) -> None:
    settings = {"task_acks_late": acks_late, "result_backend": f"file://{tmp_path}"}
    with deploy([busy_node], tmp_path, worker_lost_wait=0.1, **settings) as site:
        crash = site.app.tasks["crash"]
        results = [crash.delay(1), crash.delay(1, stores_success=True), crash.delay(2)]
        site.start_worker("--concurrency", "3")
        wait_until(lambda: [result.state for result in results] == ["SUCCESS"] * 2 + ["FAILURE"])
        wait_until(lambda: site.jobs(state="failed") and not site.jobs(finished=False))
        assert [job.labels["task_id"] for job in site.jobs(state="failed")] == [results[2].id]


def test_released_failure_record_does_not_run_its_task(busy_node: str, tmp_path: Path) -> None:
    with deploy([busy_node], tmp_path, task_acks_late=False) as site:
        site.record.delay("raises", wait_for="go")
        worker = site.start_worker("--concurrency", "1")
        site.wait_for_successes(1)
        worker.terminate()
        wait_until(lambda: "Warm shutdown" in (tmp_path / "output").read_text())
        (tmp_path / "go").touch()
        assert worker.wait(TIMEOUT) == 0
        (lease,) = site.client._request(
            "POST", f"/v1/queues/{site.queue}/poll", {"worker_id": "other"}
        )["leases"]
        path = f"/v1/jobs/{lease['job']['id']}/release"
        site.client._request("POST", path, {"token": lease["token"]})
        with site.app.connection() as connection:
            assert connection.default_channel.basic_get(site.queue) is None
        assert len(site.jobs(state="failed", error="out of stock")) == 1


def test_revoking_a_waiting_task_needs_no_worker(busy_node: str, tmp_path: Path) -> None:
    with deploy([busy_node], tmp_path, result_backend=f"file://{tmp_path}") as site:
        site.app.set_current()
        revoked, kept = (site.record.apply_async(["a"], countdown=30 * 86_400) for _ in range(2))
        site.client.create_job("foreign", queue=f"{site.queue}.x", labels={"task_id": revoked.id})
        site.app.conf.task_send_sent_event = True
        with site.app.connection() as connection:
            events: list[Any] = []
            queue = site.app.events.Receiver(connection).queue
            connection.Consumer(queue, on_message=events.append).consume()
            revoked.revoke()
            connection.drain_events(timeout=TIMEOUT)
        assert (events[0].payload["type"], events[0].payload["uuid"]) == (
            "task-revoked",
            revoked.id,
        )
        site.app.control.revoke(["unknown", "*"])
        assert site.jobs(queue=f"{site.queue}.x", state="queued")
        assert (revoked.state, kept.state) == ("REVOKED", "PENDING")
        assert {job.labels["task_id"]: job.state for job in site.jobs()} == {
            revoked.id: "cancelled",
            kept.id: "scheduled",
        }


def test_plain_task_is_sent_without_a_lookup(busy_node: str, tmp_path: Path) -> None:
    with deploy([busy_node], tmp_path, result_backend=f"file://{tmp_path}") as site:
        site.app.set_current()
        result = chain(site.app.tasks["spawn"].si(), site.record.si("next")).delay()
        site.start_worker("--concurrency", "1")
        wait_until(lambda: result.ready() and "spawned" in site.names())
        assert not [path for path in result.parent.result if path.startswith("/v1/jobs")]


def test_tombstone_lookup_survives_a_rejection(monkeypatch: pytest.MonkeyPatch) -> None:
    task = Mock()
    task.request.boomerang_unsent = {"next"}
    monkeypatch.setattr(_tasks, "get_current_worker_task", lambda: task)
    responses = [Overloaded("the shard is busy"), {"jobs": [{}]}]
    monkeypatch.setattr(Boomerang, "_attempt", Mock(side_effect=responses))
    with Boomerang("http://node") as client:
        assert _tasks.has_tombstone(client, {"id": "next"})


@pytest.mark.parametrize(
    ("canvas", "start_method"),
    [
        (chain, "fork"),
        (chain, "spawn"),
        (lambda first, last: chord([first], last), "fork"),
        (lambda first, last: chain(first, group([last])), "fork"),
    ],
)
def test_later_worker_discards_the_revoked_end_of_a_canvas(
    busy_node: str, tmp_path: Path, canvas: Any, start_method: str
) -> None:
    settings = {"result_backend": f"file://{tmp_path}", "worker_pool_start_method": start_method}
    with deploy([busy_node], tmp_path, **settings) as site:
        site.app.set_current()
        revoked, kept = (
            site.record.si(name).set(countdown=delay, task_id=f"{site.queue}-{name}")
            for name, delay in [("revoked", 86_400), ("kept", 0)]
        )
        for last in (revoked, kept):
            canvas(site.record.si("first"), last).delay()
        revoked, kept = (site.app.AsyncResult(last.id) for last in (revoked, kept))
        revoked.revoke()
        site.start_worker("--concurrency", "1")
        wait_until(lambda: kept.ready() and site.jobs(label=f"task_id={revoked.id}"))
        assert not site.jobs(label=f"task_id={revoked.id}", state="scheduled")
        wait_until(lambda: revoked.state == "REVOKED")
        assert sorted(site.names()) == ["first", "first", "kept"]
        assert not site.jobs(queue="celery.revoked", finished=False)


# The solo pool handles the command only after the retry.
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_retry_of_a_revoked_task_is_cancelled(busy_node: str, tmp_path: Path, pool: str) -> None:
    with deploy([busy_node], tmp_path, task_acks_late=False) as site:
        site.start_worker("--pool", pool, "--concurrency", "1", "--hostname", "a@host")
        wait_until(lambda: site.ping("a@host"))
        result = site.app.tasks["poll"].delay()
        wait_until((tmp_path / "polling").exists)
        site.app.control.revoke(result.id)
        assert pool == "solo" or site.ping("a@host")
        (tmp_path / "go").touch()
        wait_until(lambda: sorted(job.state for job in site.jobs()) == ["cancelled", "succeeded"])


def test_revoked_prefetched_task_is_not_requeued_at_shutdown(
    busy_node: str, tmp_path: Path
) -> None:
    with deploy([busy_node], tmp_path, result_backend=f"file://{tmp_path}") as site:
        running = site.record.delay("running", wait_for="go")
        prefetched = site.record.delay("prefetched")
        worker = site.start_worker("--concurrency", "1", "--hostname", "a@host")
        wait_until(lambda: site.runs() and site.ping("a@host"))
        site.app.control.revoke([running.id, prefetched.id])
        assert site.ping("a@host")
        worker.terminate()
        # Until its event loop has ended, the worker would discard the task itself.
        wait_until(lambda: not site.ping("a@host"))
        (tmp_path / "go").touch()
        assert worker.wait(TIMEOUT) == 0
        assert site.names() == ["running"]
        assert not site.jobs(finished=False)
        assert (running.state, prefetched.state) == ("SUCCESS", "REVOKED")


def test_task_queue_may_be_named_like_a_listener(site: Deployment) -> None:
    queues = [f"{site.queue}.orders.pidbox", f"celeryev.{site.queue}"]
    site.start_worker("--pool", "solo", "--queues", ",".join(queues))
    for queue in queues:
        site.record.apply_async([queue], queue=queue)
    wait_until(lambda: sorted(site.names()) == sorted(queues))


def test_remote_control_with_the_documented_roles(site: Deployment) -> None:
    roles = {"password": PASSWORD, "roles": ["producer", "worker"]}
    site.client._request("PUT", "/v1/clients/celery", roles)
    site.broker = site.broker.replace("admin:", "celery:")
    site.app.conf.broker_url = site.broker
    commands = f"transient.{site.queue}.pidbox"
    first = site.start_worker("--concurrency", "1", "--hostname", "a@host")
    running = site.record.delay("running", wait_for="never")
    wait_until(site.runs)
    site.app.control.revoke(running.id, terminate=True)
    wait_until(lambda: not site.jobs(state="running"))
    second = site.start_worker("--pool", "solo", "--hostname", "b@host", mingle=True)
    wait_until(lambda: site.ping("a@host", "b@host"))
    inspect = site.app.control.inspect(["b@host"], timeout=TIMEOUT)
    assert inspect.revoked() == {"b@host": [running.id]}

    def traces() -> tuple[int, int]:
        queues = site.client._request("GET", "/v1/queues")["queues"]
        return len(queues), len(site.workers(f"transient.reply.{site.queue}.pidbox"))

    queues, _ = traces()
    sent = len(site.jobs(queue=commands))
    for _ in range(5):
        # Each thread has its own address for replies, as each process does.
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(inspect.ping).result() == {"b@host": {"ok": "pong"}}
    assert traces() == (queues, 0)
    assert len(site.jobs(queue=commands)) == sent + 5

    site.record.apply_async(["everyone"], queue=f"{site.queue}.everyone")
    wait_until(lambda: site.names().count("everyone") == 2)
    site.app.control.shutdown()
    assert (first.wait(TIMEOUT), second.wait(TIMEOUT)) == (0, 0)
    assert site.workers(commands) == site.jobs(state="failed") == []


def test_events_are_batched_and_routed(site: Deployment) -> None:
    queue = f"transient.{site.queue}.events"

    def send(count: int) -> None:
        with site.app.connection() as connection, site.app.events.Dispatcher(connection) as events:
            for index in range(count):
                events.send("task-started", index=index)
            events.send("worker-offline")

    send(1)
    assert site.jobs(queue=queue) == []
    received: dict[str, list[Any]] = {"#": [], "worker.#": []}
    with site.app.connection() as connection:
        for pattern, events in received.items():
            receiver = site.app.events.Receiver(connection, routing_key=pattern)
            consumer = connection.Consumer(receiver.queue, no_ack=True)
            consumer.register_callback(lambda body, _, events=events: events.append(body))
            consumer.consume()
        send(500)
        while len(received["#"]) < 501 or not received["worker.#"]:
            connection.drain_events(timeout=TIMEOUT)
    assert [event.get("index") for event in received["#"]] == [*range(500), None]
    assert [event["type"] for event in received["worker.#"]] == ["worker-offline"]
    assert len(site.jobs(queue=queue)) < 100


def test_large_broadcast_arrives_whole(site: Deployment) -> None:
    body = random.Random(0).randbytes(600_000).hex()
    received: list[Any] = []
    with site.app.connection() as connection:
        connection.Consumer(Broadcast(site.queue), on_message=received.append).consume()
        connection.Producer().publish(body, exchange=Exchange(site.queue, "fanout"))
        connection.drain_events(timeout=TIMEOUT)
    assert [message.payload for message in received] == [body]


def test_stuck_or_gone_listener_leaves_no_backlog_and_no_failure(
    site: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_broadcast, "_EXPIRES_AFTER", "1s")
    monkeypatch.setattr(_broadcast, "_INBOX_ITEMS_MAX", 0)
    queue = f"transient.{site.queue}"
    with site.app.connection() as connection:
        producer = connection.Producer(exchange=Exchange(site.queue, "fanout"))
        with connection.Consumer(Broadcast(site.queue), on_message=print):
            for index in range(3):
                producer.publish(index)
            wait_until(lambda: not site.jobs(queue=queue, finished=False))
        producer.publish("unheard")
    assert [(job.state, job.dead_letter) for job in site.jobs(queue=queue)] == [
        ("cancelled", None)
    ] * 3
