"""Transactional enqueue: the SQL functions and `boomerang postgres relay`.

The functions add rows to an outbox table. A relay claims a batch of rows, applies each one by
sending its request to the cluster, and then deletes them. Rejected rows move to `outbox_errors`.
"""

import os
import random
import signal
import sys
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path

import psycopg
from harness import PASSWORD, ROOT, TIMEOUT_SECONDS, run, until
from nodes import FULL_SIZE, Cluster
from outbox import DelayingProxy, Outbox, Receiver, RejectingProxy, call, task
from postgresql import PROGRAM, PgBouncer, Postgres, Service

SLEEPING_WORKFLOW = {"steps": [{"id": "wait", "sleep": "1d"}], "allow_starter": ["cancel"]}
RESOURCES = (
    # The resource, its two functions, a request, and the cancel's other arguments.
    ("tasks", "create_task", "cancel_task", task(), ()),
    (
        "jobs",
        "create_job",
        "cancel_job",
        {"queue": "mail", "handler": "h", "delay": "1d"},
        ("mail",),
    ),
    ("runs", "start_workflow", "cancel_run", {"workflow": "nap", "delay": "1d"}, ("nap",)),
)


class Orders:
    """An application that stores each order and enqueues its task in one transaction."""

    def __init__(self, outbox):
        self.outbox, self.finished = outbox, []
        outbox.query("CREATE TABLE orders (id integer PRIMARY KEY); GRANT INSERT ON orders TO shop")

    def place(self, ids):
        """Rolls back every tenth order. After a crash, only the table shows what committed."""

        def connect():
            try:
                return self.outbox.connect(autocommit=False)
            except psycopg.OperationalError:
                return None

        connection = until("a connection", connect)
        for id in ids:
            try:
                connection.execute("INSERT INTO orders VALUES (%s)", [id])
                call(connection, "create_task", task(name=str(id)))
                connection.commit() if id % 10 else connection.rollback()
            except psycopg.OperationalError:
                connection = until("a connection", connect)
            self.finished.append(id)
        connection.close()

    def violations(self):
        """The orders that lack a task, and the tasks that should not exist."""
        orders = Counter(id for (id,) in self.outbox.query("SELECT id FROM orders"))
        tasks = Counter(int(item["name"]) for item in self.outbox.items())
        return {"missing": sorted(orders - tasks), "extra": sorted(tasks - orders)}


class RelayTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.postgres = Postgres(cls.addClassCleanup, "max_prepared_transactions=1")
        cls.cluster = Cluster(cls.addClassCleanup)
        cls.cluster.request("PUT", "/v1/workflows/nap", SLEEPING_WORKFLOW)

    def setUp(self):
        self.outbox = Outbox(self.addCleanup, self.postgres, self.cluster)
        self.app = self.outbox.connect()

    def drain(self, *flags):
        """Starts a relay, and returns it once the outbox is empty."""
        relay = self.outbox.start_relay(*flags)
        self.outbox.wait_until_empty()
        return relay

    def crash_before_deleting(self, rows):
        """Lets a relay apply that many rows, but kills it without letting it delete them."""
        self.outbox.query("""
            CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
            CREATE TRIGGER skip BEFORE DELETE ON boomerang.outbox
            FOR EACH ROW EXECUTE FUNCTION skip();
            CREATE TRIGGER skip BEFORE DELETE ON boomerang.outbox_claims
            FOR EACH ROW EXECUTE FUNCTION skip()
        """)
        relay = self.outbox.start_relay()
        until("the rows to be applied", lambda: relay.metric("relay_relayed_rows_total")[0] >= rows)
        relay.stop(signal.SIGKILL)
        self.outbox.query("DROP FUNCTION skip CASCADE")
        self.outbox.end_leases()

    def test_commit_delivers_webhook_and_rollback_does_not(self):
        receiver, relay = Receiver(self.addCleanup), self.outbox.start_relay()
        with self.app.transaction(force_rollback=True):
            call(self.app, "create_task", {"callback": receiver.url, "payload": "rolled back"})
        with self.app.transaction():
            with self.app.transaction(force_rollback=True):
                call(self.app, "create_task", {"callback": receiver.url, "key": "savepoint"})
            call(self.app, "create_task", {"callback": receiver.url, "payload": {"name": "Zoë"}})
        until("the webhook", lambda: receiver.deliveries)
        self.assertEqual(receiver.deliveries[0][0], '{"name": "Zoë"}')
        until("the metric", lambda: relay.metric("relay_relayed_rows_total") == [1])
        self.assertEqual(len(self.outbox.items()), 1)
        self.assertEqual(relay.stop(), 0)

    def test_each_resource_is_created_replaced_and_cancelled_in_order(self):
        key = "a/b?c %é"
        with self.app.transaction():
            for _, create, cancel, request, scope in RESOURCES:
                call(self.app, cancel, key, *scope)
                call(self.app, create, {**request, "key": key, "name": "1"})
                call(
                    self.app, create, {**request, "key": key, "name": "2", "on_conflict": "replace"}
                )
                call(self.app, cancel, key, *scope)
                call(self.app, cancel, key, *scope)
                call(self.app, create, {**request, "key": key, "name": "3"})
                call(self.app, create, {**request, "name": "no key"})
        self.outbox.start_relay()
        self.drain()
        expected = [("2", "cancelled"), ("3", "scheduled"), ("no key", "scheduled")]
        for resource, *_ in RESOURCES:
            self.assertEqual(self.outbox.states(resource), expected, resource)
        self.assertEqual(self.outbox.errors("code, detail"), [])

    def test_keys_keep_their_order_with_several_relays(self):
        for _ in range(3):
            self.outbox.start_relay()
        keys, names = [str(number) for number in range(20)], "abcdef"
        for name in names:
            with self.app.transaction():
                for key in keys:
                    call(self.app, "cancel_task", key)
                    call(self.app, "create_task", task(key=key, name=name, on_conflict="reject"))
        self.outbox.wait_until_empty()
        expected = [
            (name, "scheduled" if name == "f" else "cancelled") for name in names for _ in keys
        ]
        self.assertEqual(self.outbox.states(), expected)

    def test_last_commit_wins_without_locks_or_serialization_failures(self):
        first, second = (self.outbox.connect(autocommit=False) for _ in range(2))
        first.isolation_level = second.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        self.outbox.query("ANALYZE boomerang.outbox")
        # Locks on the keys would deadlock here.
        for connection, key in ((first, "a"), (second, "b"), (first, "b"), (second, "a")):
            name = "first" if connection is first else "second"
            call(connection, "create_task", task(key=key, name=name, on_conflict="replace"))
        second.commit()
        first.execute("SET CONSTRAINTS ALL IMMEDIATE")
        locks = "SELECT * FROM pg_locks WHERE mode = 'SIReadLock' OR locktype = 'advisory'"
        self.assertEqual(self.outbox.query(locks), [])
        first.commit()
        self.drain()
        self.assertEqual(self.outbox.states(), [("first", "scheduled")] * 2)

    def test_long_and_prepared_transactions_are_not_missed_and_block_nothing(self):
        self.outbox.start_relay()
        long = self.outbox.connect(autocommit=False)
        long.tpc_begin("long")
        call(long, "create_task", task(name="long"))
        call(long, "create_task", task(name="long", key="k", on_conflict="replace"))
        long.tpc_prepare()
        call(self.app, "create_task", task(name="short", key="k"))
        until("the later task", lambda: self.outbox.states() == [("short", "scheduled")])
        # Only a full scan finds rows that are older than a second.
        time.sleep(1.5)
        long.tpc_commit()
        self.outbox.wait_until_empty()
        self.assertEqual(self.outbox.states(), [("long", "scheduled")] * 2)

    def test_delay_counts_from_the_call(self):
        for _, create, _, request, _ in RESOURCES:
            call(self.app, create, request)
        sql = "UPDATE boomerang.outbox SET created_at = now() - interval '5h' RETURNING created_at"
        called = self.outbox.query(sql)[0][0]
        self.drain()
        for resource, *_ in RESOURCES:
            (item,) = self.outbox.items(resource)
            error = datetime.fromisoformat(item["due"]) - called - timedelta(days=1)
            self.assertLess(abs(error), timedelta(milliseconds=2), resource)

    def test_callers_idempotency_key_deduplicates_calls(self):
        for _, create, _, request, _ in RESOURCES:
            for _ in range(2):
                call(self.app, create, {**request, "idempotency_key": self.outbox.name})
                time.sleep(0.01)
        self.drain()
        self.assertEqual(
            [len(self.outbox.items(resource)) for resource, *_ in RESOURCES], [1, 1, 1]
        )
        self.assertEqual(self.outbox.errors("code, detail"), [])

    def test_crash_before_deletion_repeats_nothing(self):
        for _, create, _, request, _ in RESOURCES:
            call(self.app, create, {**request, "name": "a"})
            for name in ("old", "new"):
                call(
                    self.app,
                    create,
                    {**request, "name": name, "key": "k", "on_conflict": "replace"},
                )
        self.crash_before_deleting(rows=6)
        # The cluster also sees a different request if the client's default policy has changed.
        self.outbox.query("""
            UPDATE boomerang.outbox SET request = request::jsonb || '{"payload": 1}'
            WHERE operation = 'create_task' AND ordering_key IS NULL
        """)
        self.drain()
        for resource, *_ in RESOURCES:
            self.assertEqual(
                self.outbox.states(resource), [("a", "scheduled"), ("new", "scheduled")]
            )
        self.assertEqual(self.outbox.errors("code, detail"), [])

    def test_repeated_keep_creates_nothing_after_the_holder_has_finished(self):
        for _, create, _, request, _ in RESOURCES:
            call(self.app, create, {**request, "key": "k", "name": "holder"})
        self.drain().stop()
        for _, create, _, request, _ in RESOURCES:
            call(self.app, create, {**request, "key": "k", "name": "kept out"})
        self.crash_before_deleting(rows=3)
        for resource, *_ in RESOURCES:
            (holder,) = self.outbox.items(resource)
            self.cluster.request("POST", f"/v1/{resource}/{holder['id']}/cancel")
        self.drain()
        for resource, *_ in RESOURCES:
            self.assertEqual(self.outbox.states(resource), [("holder", "cancelled")], resource)

    def overtake_stalled_relay(self, path):
        """Delays a relay's request until another relay has emptied the outbox."""
        proxy = DelayingProxy(self.addCleanup, self.cluster, path)
        stalled = self.outbox.start_relay(through=proxy)
        until("the request", proxy.holding.is_set)
        stalled.child.send_signal(signal.SIGSTOP)
        self.outbox.end_leases()
        self.drain().stop()
        proxy.release()
        stalled.child.send_signal(signal.SIGCONT)
        # Lets it act on the response.
        self.assertEqual(stalled.stop(), 0)

    def test_late_cancel_spares_newer_task(self):
        call(self.app, "create_task", task(key="k", name="old"))
        self.drain().stop()
        call(self.app, "cancel_task", "k")
        call(self.app, "create_task", task(key="k", name="new"))
        self.overtake_stalled_relay("/cancel")
        self.assertEqual(self.outbox.states(), [("new", "scheduled"), ("old", "cancelled")])

    def test_cancel_that_cannot_be_sent_is_no_outage(self):
        for key in ("1/../../../x", "k" * 70_000):
            call(self.app, "cancel_task", key)
        self.outbox.start_relay(through=RejectingProxy(self.addCleanup, self.cluster, "%2E%2E"))
        until("both rows to fail", lambda: len(self.outbox.errors("code")) == 2)

    def test_rows_that_a_failover_brings_back_have_no_second_effect(self):
        for seed in range(3):
            rng = random.Random(seed)
            for number in range(60):
                _, create, cancel, request, scope = rng.choice(RESOURCES)
                key = f"{seed}-{rng.randrange(3)}"
                if rng.random() < 0.4:
                    call(self.app, cancel, key, *scope)
                else:
                    on_conflict = rng.choice(["keep", "replace"])
                    fields = {"key": key, "name": f"{seed}-{number}", "on_conflict": on_conflict}
                    call(self.app, create, {**request, **fields})
        self.outbox.query("CREATE TABLE replicated AS SELECT * FROM boomerang.outbox")
        self.drain().stop()
        expected = [self.outbox.states(resource) for resource, *_ in RESOURCES]
        # An asynchronous replica has the application's commits, but not the relay's.
        columns = "seq, id, operation, request, created_at, ordering_key"
        self.outbox.query(f"""
            SET LOCAL session_replication_role = replica;
            INSERT INTO boomerang.outbox ({columns}) OVERRIDING SYSTEM VALUE
            SELECT {columns} FROM replicated
        """)
        self.drain()
        self.assertEqual([self.outbox.states(resource) for resource, *_ in RESOURCES], expected)
        self.assertEqual(self.outbox.errors("code, detail"), [])

    def test_late_replace_does_not_win(self):
        for name in ("old", "new"):
            call(self.app, "create_task", task(key="k", name=name, on_conflict="replace"))
        self.overtake_stalled_relay("/v1/tasks")
        self.assertEqual(self.outbox.states(), [("new", "scheduled")])

    def test_row_is_not_resent_once_its_idempotency_key_may_have_expired(self):
        job = {"queue": self.outbox.name, "handler": "h"}
        call(self.app, "create_job", {**job, "name": "applied"})
        self.crash_before_deleting(rows=1)
        self.outbox.query("UPDATE boomerang.outbox_claims SET claimed_at = now() - interval '2h'")
        self.cluster.request("PUT", f"/v1/queues/{self.outbox.name}", {"keep": "1h"})
        for function, request, age in (
            ("create_task", task(name="recent"), "23h"),
            ("create_task", task(name="expired"), "24h"),
            ("create_task", task(name="long ttl", idempotency_ttl="7d"), "2d"),
            ("create_task", task(name="never sent"), None),
            ("create_job", {**job, "name": "recent"}, "50min"),
            ("create_job", {**job, "name": "expired"}, "1h"),
            ("create_job", {**job, "name": "new queue", "queue": f"{self.outbox.name}-2"}, "2d"),
        ):
            sql = """UPDATE boomerang.outbox
                SET sent_at = now() - %s::interval, created_at = now() - interval '1 year',
                    request = (request::jsonb || '{"delay": "400d"}')::text WHERE id = %s"""
            self.outbox.query(sql, [age, call(self.app, function, request)])
        self.drain()
        errors = self.outbox.errors("request ->> 'name', code, maybe_applied")
        names = ("applied", "expired", "expired")
        self.assertEqual(errors, [(name, "outcome_unknown", True) for name in names])
        self.assertEqual(
            [name for name, _ in self.outbox.states()], ["long ttl", "never sent", "recent"]
        )
        self.assertEqual(
            [name for name, _ in self.outbox.states("jobs")], ["applied", "new queue", "recent"]
        )

    def test_row_is_in_one_claim_at_a_time(self):
        relay = self.outbox.connect("relay")

        def claim(since=None, bytes_max=1000, lease_ms=3_600_000):
            """Claims up to two rows. The last result is ({seq: is a resend}, whether more wait)."""
            sql = "SELECT * FROM boomerang.outbox_claim(2, %s, %s, %s, true)"
            id, more, since = relay.execute(sql, [bytes_max, lease_ms, since]).fetchone()
            sql = "SELECT seq, resend_age_ms IS NOT NULL FROM boomerang.outbox_read(%s, 1000)"
            return id, since, (dict(relay.execute(sql, [id]).fetchall()), more)

        for _ in range(4):
            call(self.app, "create_task", task())
        self.outbox.query("UPDATE boomerang.outbox SET available_at = to_timestamp(seq)")
        first, since, result = claim()
        self.assertEqual(result, ({1: False, 2: False}, True))
        self.assertEqual(claim(since, bytes_max=1)[2], ({3: False}, True))
        self.assertEqual(claim()[2], ({4: False}, False))
        self.assertEqual(claim()[2], ({}, False))

        # The rows of an expired claim count as sent, and its late outcomes cannot undo that.
        self.assertEqual(claim(lease_ms=0)[2], ({1: True, 2: True}, True))
        retry = '[{"seq": 2, "outcome": "retry", "maybe_applied": false}]'
        settle = "SELECT boomerang.outbox_settle(%s, '{1}', ARRAY[%s::text], %s)"
        # After a failover, another row can have the number of one that took effect.
        relay.execute(settle, [first, "the ID of a lost row", retry])
        self.assertEqual(self.outbox.count(), 4)
        ((id,),) = self.outbox.query("SELECT id::text FROM boomerang.outbox WHERE seq = 1")
        relay.execute(settle, [first, id, retry])
        self.assertEqual((self.outbox.count(), self.outbox.count("sent_at IS NULL")), (3, 0))

        relay.execute("SET default_transaction_isolation = 'repeatable read'")
        self.assertRaisesRegex(psycopg.Error, "READ COMMITTED", claim)

    def test_request_that_postgresql_cannot_parse_blocks_nothing(self):
        self.outbox.query("""
            SET max_stack_depth = '6MB';
            SELECT boomerang.create_task(
                ('{"callback": "ftp://x", "payload": '
                    || repeat('[', 25000) || repeat(']', 25000) || '}')::jsonb)
        """)
        call(self.app, "create_task", task())
        self.drain()
        self.assertEqual(self.outbox.errors("jsonb_typeof(request)"), [("string",)])
        self.assertEqual(len(self.outbox.items()), 1)

    def test_relay_rejects_other_encodings(self):
        self.postgres.query("CREATE DATABASE ascii ENCODING 'SQL_ASCII' TEMPLATE template0")
        self.postgres.migrate(database="ascii")
        url = self.postgres.url_for(database="ascii")
        result = run(PROGRAM, "relay", "--url", url, "--token", "unused", check=False)
        self.assertEqual((result.returncode, "requires UTF8" in result.stderr), (1, True))

    def test_invalid_rows_block_nothing_and_can_be_resubmitted(self):
        self.cluster.request(
            "PUT", "/v1/workflows/private", {**SLEEPING_WORKFLOW, "allow_starter": []}
        )
        job, secret = {"queue": self.outbox.name, "handler": "h"}, "hunter2"
        invalid = (
            ("create_task", task(retry={"attempts": 0}, key="k"), "invalid_request", "attempts"),
            ("create_task", task(callback=f"ftp://x/{secret}"), "invalid_request", "callback"),
            ("create_task", task(key=os.urandom(5000).hex()), "invalid_request", "key"),
            ("create_task", task(payload="x" * 600_000), "invalid_request", "payload"),
            ("create_task", task(payload="x" * 5_000_000), "invalid_request", "--frame-max"),
            ("create_task", task(key="held", on_conflict="reject"), "conflict", "key"),
            ("create_job", {**job, "priority": 200}, "invalid_request", "priority"),
            ("create_job", {**job, "queue": "a b"}, "invalid_request", "queue"),
            ("start_workflow", {"workflow": "missing"}, "not_found", "missing"),
            ("cancel_run", "k", "private", "unauthorized", "allow_starter"),
        )
        with self.app.transaction():
            call(self.app, "create_task", task(key="held"))
            call(self.app, "start_workflow", {"workflow": "private", "key": "k"})
            for *arguments, _, _ in invalid:
                call(self.app, *arguments)
                # Together, these need several batches.
                call(self.app, "create_task", task(payload="x" * 150_000))
                call(self.app, "create_job", job)
            call(self.app, "create_task", task(key="k"))
        relay = self.drain()
        errors = sorted(self.outbox.errors("created_at, code, detail, maybe_applied"))
        self.assertEqual(len(errors), len(invalid), errors)
        for (_, code, detail, maybe_applied), (*_, expected_code, word) in zip(errors, invalid):
            self.assertEqual(
                (code, word in detail, maybe_applied), (expected_code, True, False), detail
            )
        self.assertEqual(len(self.outbox.items()), len(invalid) + 2)
        self.assertEqual(len(self.outbox.items("jobs")), len(invalid))
        until("the metric", lambda: relay.metric("relay_failed_rows_total") == [len(invalid)])
        self.assertNotIn(secret, relay.output())

        self.cluster.request("PUT", "/v1/workflows/missing", SLEEPING_WORKFLOW)
        self.outbox.query("SELECT boomerang.resubmit(id) FROM boomerang.outbox_errors ORDER BY seq")
        self.outbox.wait_until_empty()
        self.assertEqual(
            (len(self.outbox.items("runs")), len(self.outbox.errors())), (2, len(invalid) - 1)
        )

    def test_batch_above_the_nodes_limit_is_split(self):
        for _ in range(3):
            call(self.app, "create_task", task(payload="x" * 360_000))
        self.drain("--frame-max", 2 << 20)
        self.assertEqual((len(self.outbox.items()), self.outbox.errors()), (3, []))

    def test_natural_sql_is_applied_through_pgbouncer(self):
        self.app.execute("""
            SET TimeZone = 'Asia/Kolkata';
            SELECT boomerang.create_task(jsonb_build_object(
                'key', 17, 'delay', interval '90 minutes', 'payload_base64', 'abc'::bytea,
                'callback', jsonb_build_object('url', 'http://127.0.0.1:9', 'timeout', interval '2s'),
                'retry', jsonb_build_object('attempts', 3, 'interval', interval '1.5s')));
            SELECT boomerang.create_job(jsonb_build_object(
                'key', 17, 'handler', 'h', 'due', localtimestamp + interval '90 minutes',
                'labels', jsonb_build_object('order', 17, 'coupon', NULL)));
            SELECT boomerang.start_workflow(jsonb_build_object(
                'key', 17, 'workflow', 'nap', 'due', now() + interval '90 minutes'))
        """)
        expected = self.outbox.query("SELECT now() + interval '90 minutes'")[0][0]
        url = PgBouncer(self.addCleanup, self.postgres, "relay", self.outbox.name).url
        Service(self.addCleanup, "relay", url, self.cluster, self.outbox.key)
        self.outbox.wait_until_empty()
        self.assertEqual(self.outbox.errors("code, detail"), [])
        for resource, _, cancel, _, scope in RESOURCES:
            (item,) = self.outbox.items(resource)
            error = datetime.fromisoformat(item["due"]) - expected
            self.assertLess(abs(error), timedelta(minutes=1), resource)
            call(self.app, cancel, 17, *(scope if resource == "runs" else ()))
            self.outbox.wait_until_empty()
            self.assertEqual([state for _, state in self.outbox.states(resource)], ["cancelled"])

    def test_malformed_arguments_fail_in_the_transaction(self):
        for sql in ("create_task('[]')", "create_job(NULL)", "cancel_task(NULL)", "cancel_job('')"):
            with self.assertRaises(psycopg.errors.InvalidParameterValue, msg=sql):
                self.app.execute(f"SELECT boomerang.{sql}")

    def test_full_queue_and_quota_postpone_only_their_rows(self):
        queue, quota = f"/v1/queues/{self.outbox.name}", f"/v1/clients/{self.outbox.name}/quota"
        waiting = "attempts > 1 AND sent_at IS NULL AND last_error LIKE 'limit_reached%'"
        self.cluster.request("PUT", queue, {"max_length": 2})
        for _ in range(5):
            call(self.app, "create_job", {"queue": self.outbox.name, "handler": "h"})
        started, relay = time.monotonic(), self.outbox.start_relay()
        until("three jobs to wait", lambda: self.outbox.count(waiting) == self.outbox.count() == 3)
        call(self.app, "create_task", task(name="first"))
        until("the first task", self.outbox.items)

        self.cluster.request("PUT", quota, {"tasks": 1})
        call(self.app, "create_task", task(name="second", key="k"))
        call(self.app, "cancel_task", "k")
        until("the second task to wait", lambda: self.outbox.count(waiting) == 4)
        retries = relay.metric("relay_retried_rows_total")[0]
        self.assertLess(retries, 4 * (5 + time.monotonic() - started), "the relay should back off")

        self.cluster.request("PUT", queue, {"max_length": 10})
        self.cluster.request("PUT", quota, {})
        self.outbox.wait_until_empty()
        self.assertEqual(self.outbox.states(), [("first", "scheduled"), ("second", "cancelled")])
        self.assertEqual(len(self.outbox.items("jobs")), 5)

    def test_rows_wait_while_the_key_is_unusable(self):
        relay, client = self.outbox.start_relay(), f"/v1/clients/{self.outbox.name}"
        until("the relay to start", lambda: "connected to the cluster" in relay.output())
        self.cluster.request("PUT", client, {"password": PASSWORD, "roles": ["viewer"]})
        call(self.app, "create_task", task())
        until("the missing role", lambda: "give it the role 'producer'" in relay.output())
        self.cluster.request("PUT", client, {"password": PASSWORD, "roles": ["producer"]})
        self.outbox.wait_until_empty()

        (key,) = self.cluster.request("GET", "/v1/keys", params={"client": self.outbox.name})[
            "keys"
        ]
        self.cluster.request("DELETE", f"/v1/keys/{key['id']}")
        call(self.app, "create_task", task())
        until("the rejected key", lambda: "responded 401" in relay.output())
        self.assertEqual((self.outbox.count("sent_at IS NULL"), self.outbox.errors()), (1, []))
        self.outbox.query("UPDATE boomerang.outbox SET created_at = now() - interval '1h'")
        until("the age metric", lambda: relay.metric("relay_oldest_row_age_seconds")[0] >= 3600)
        self.assertEqual(relay.metric("relay_backlog_rows"), [1])

    def test_relay_reconnects_if_a_query_hangs(self):
        relay = self.outbox.start_relay(query="?connect_timeout=2")
        until("the relay to start", lambda: "connected to the cluster" in relay.output())
        with self.outbox.connect("postgres", autocommit=False) as connection:
            connection.execute("LOCK boomerang.outbox_lock")
            until("a timeout", lambda: "has not responded" in relay.output())
        call(self.app, "create_task", task())
        self.outbox.wait_until_empty()

    def test_outage_does_not_mark_rows_as_sent(self):
        relay = self.outbox.start_relay()
        until("the relay to start", lambda: "connected to the cluster" in relay.output())
        self.cluster.execute("kill 1")
        try:
            for _ in range(3):
                call(self.app, "create_task", task())
            until("the relay to notice", lambda: "retrying after an error" in relay.output())
            self.assertEqual(self.outbox.count("sent_at IS NULL"), 3)
        finally:
            self.cluster.execute("start")
        self.outbox.wait_until_empty()
        self.assertEqual(len(self.outbox.items()), 3)

    def test_privileges_are_minimal(self):
        public = """SELECT proname FROM pg_proc WHERE pronamespace = 'boomerang'::regnamespace
            AND has_function_privilege('public', oid, 'EXECUTE')
            AND (prosecdef OR NOT starts_with(proname, 'cancel_'))"""
        self.assertEqual(self.outbox.query(public), [])
        relay = self.outbox.connect("relay")
        for connection, sql in (
            (self.app, "SELECT FROM boomerang.outbox"),
            (self.app, "SELECT FROM boomerang.outbox_errors"),
            (self.app, "SELECT boomerang.outbox_add('create_task', '{}')"),
            (self.app, "SELECT boomerang.outbox_read(now(), 0)"),
            (self.app, "SELECT boomerang.resubmit(gen_random_uuid())"),
            (self.app, "DO 'BEGIN LOCK boomerang.outbox_lock IN ROW SHARE MODE; END'"),
            (relay, "SELECT boomerang.create_task('{}')"),
            (relay, "SELECT boomerang.cancel_task(17)"),
            (relay, "UPDATE boomerang.outbox SET request = '{}'"),
        ):
            with self.assertRaises(psycopg.errors.InsufficientPrivilege, msg=sql):
                connection.execute(sql)

        # The SQL functions must ignore functions that the caller puts on its search path.
        self.outbox.query("CREATE SCHEMA trap AUTHORIZATION shop")
        self.app.execute("""
            CREATE FUNCTION trap.clock_timestamp() RETURNS timestamptz RETURN NULL::timestamptz;
            CREATE FUNCTION trap.jsonb_typeof(jsonb) RETURNS text RETURN 'trapped';
            GRANT USAGE ON SCHEMA trap TO PUBLIC;
            SET search_path = trap, pg_catalog
        """)
        for _, create, cancel, request, scope in RESOURCES:
            call(self.app, create, {**request, "key": "k"})
            call(self.app, cancel, "k", *scope)

    def test_checker_detects_injected_faults(self):
        orders = Orders(self.outbox)
        # Drop the row of order 3. Change the ID of order 7's row, so that a resend duplicates it.
        self.outbox.query("""
            CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF NEW.request::jsonb ->> 'name' = '3' THEN RETURN NULL; END IF;
                IF NEW.request::jsonb ->> 'name' = '7' THEN NEW.id := gen_random_uuid(); END IF;
                RETURN NEW;
            END $$;
            CREATE TRIGGER fault BEFORE INSERT OR UPDATE ON boomerang.outbox
            FOR EACH ROW EXECUTE FUNCTION fault()
        """)
        orders.place(range(20))
        # Orders 0 and 10 are rolled back, and order 3 has no row.
        self.crash_before_deleting(rows=17)
        self.drain()
        self.assertEqual(orders.violations(), {"missing": [3], "extra": [7]})

    def test_example(self):
        self.postgres.query("CREATE DATABASE example")
        environment = {**os.environ, "DATABASE_URL": self.postgres.url_for(database="example")}
        environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
        environment.pop("BOOMERANG_URL", None)
        run(ROOT / "examples/postgres-orders/run", env=environment)


class CrashTest(unittest.TestCase):
    def test_each_committed_row_creates_exactly_one_task(self):
        postgres, cluster = Postgres(self.addCleanup), Cluster(self.addCleanup, 3)
        outbox = Outbox(self.addCleanup, postgres, cluster)
        orders, relays = Orders(outbox), [outbox.start_relay(), outbox.start_relay()]

        def kill_relays():
            for relay in relays:
                relay.stop(signal.SIGKILL)
            relays[:] = [outbox.start_relay(), outbox.start_relay()]

        def kill_postgres():
            postgres.kill()
            postgres.start()

        def kill_leader():
            cluster.execute("kill_leader")
            until("a new leader", lambda: cluster.send("GET", "/v1/tasks/count").is_success)
            cluster.execute("start")

        faults = [kill_relays, kill_leader, kill_postgres, kill_relays] * (5 if FULL_SIZE else 1)
        total, connections = 100_000 if FULL_SIZE else 3_000, 5
        step = total // len(faults)
        with ThreadPoolExecutor(connections) as pool:
            for start, fault in zip(range(0, total, step), faults):
                ids = range(start, start + step)
                work = [pool.submit(orders.place, ids[n::connections]) for n in range(connections)]
                # Polls quickly, so that the fault happens while transactions are running.
                while len(orders.finished) < start + step // 2 and not any(
                    job.done() for job in work
                ):
                    time.sleep(0.001)
                fault()
                for job in work:
                    job.result()
        outbox.wait_until_empty(timeout=TIMEOUT_SECONDS * (5 if FULL_SIZE else 1))

        self.assertEqual(outbox.errors("code, detail"), [])
        self.assertEqual(orders.violations(), {"missing": [], "extra": []})
        # Each kill of PostgreSQL can abort one transaction per connection.
        aborted = total * 9 // 10 - outbox.query("SELECT count(*) FROM orders")[0][0]
        self.assertIn(aborted, range(faults.count(kill_postgres) * connections + 1))
        for relay in relays:
            self.assertEqual(relay.stop(), 0, relay.output())
