"""Kafka as a destination.

Kafka acknowledges a record without an fsync, and relies on replicas instead. The single broker here
survives `kill -9` because the page cache does, so these tests say nothing about a power failure.
"""

import base64
import json
import logging
import os
import re
import signal
import socket
import ssl
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, quote, unquote_plus, urlencode

import brokers
from brokers import PASSWORD, USERNAME, Received
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic
from harness import TIMEOUT_SECONDS, Process, free_port, run, until
from nodes import FULL_SIZE, Cluster

# Not a power of two, so that all bits of a key's hash matter.
PARTITIONS = 7
JAVA = ("java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData")
# The broker's listeners, each with its security protocol.
PROTOCOLS = {
    "CONTROLLER": "PLAINTEXT",
    "PLAINTEXT": "PLAINTEXT",
    "SASL": "SASL_SSL",
    "MUTUAL": "SSL",
    "FORBIDDEN": "PLAINTEXT",
}
# In the order of their numbers in a record batch.
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
CLUSTER_ID = "MkU3OEVBNTcwNTJENDM2Qk"
# The broker requires this scope in a token.
SCOPE = "produce"
# The clients would print every failure to connect to a broker that is starting.
CLIENT_LOG = logging.getLogger("librdkafka")
CLIENT_LOG.addHandler(logging.NullHandler())


def unsigned_jwt(lifetime, subject=USERNAME, scope=SCOPE):
    """A token for Kafka's default validator, which checks claims but accepts no signature."""
    claims = {"sub": subject, "scope": scope, "exp": time.time() + lifetime}
    parts = (json.dumps(part).encode() for part in ({"alg": "none"}, claims))
    return "".join(base64.urlsafe_b64encode(part).decode().rstrip("=") + "." for part in parts)


class TokenEndpoint(ThreadingHTTPServer):
    """Grants tokens over HTTPS to the client USERNAME with the secret PASSWORD."""

    def __init__(self, add_cleanup, certificates, lifetime):
        super().__init__(("127.0.0.1", 0), TokenHandler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates.server_cert, certificates.server_key)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"https://127.0.0.1:{self.server_port}/token"
        self.lifetime = lifetime
        self.tokens = []
        threading.Thread(target=self.serve_forever).start()
        add_cleanup(self.server_close)
        add_cleanup(self.shutdown)


class TokenHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        form = parse_qs(self.rfile.read(int(self.headers["content-length"])).decode())
        login = base64.b64decode(self.headers["authorization"].removeprefix("Basic ")).decode()
        if [unquote_plus(part) for part in login.split(":")] != [USERNAME, PASSWORD]:
            self.respond(401, {"error": "invalid_client", "error_description": login})
        elif form["grant_type"] != ["client_credentials"]:
            self.respond(400, {"error": "unsupported_grant_type"})
        else:
            lifetime = self.server.lifetime
            token = unsigned_jwt(lifetime, scope=form["scope"][0])
            self.server.tokens.append(token)
            self.respond(200, {"access_token": token, "expires_in": lifetime})

    def respond(self, status, body):
        content = json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)


class Kafka(brokers.Broker):
    UNROUTABLE_ERROR = 'topic "missing" does not exist'
    AUTHENTICATION_ERROR = "authentication failed"

    def __init__(self, add_cleanup, overrides=None, controller=None):
        super().__init__(add_cleanup)
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in PROTOCOLS}
        if controller:
            self.addresses["CONTROLLER"] = controller
        # The listener FORBIDDEN advertises this socket, which the nodes may not connect to.
        # Reserve its port on 127.0.0.1 too. If a node had it, the error would give another reason.
        self.forbidden = socket.create_server(("127.0.0.2", free_port()))
        add_cleanup(self.forbidden.close)
        self.forbidden_address = f"127.0.0.2:{self.forbidden.getsockname()[1]}"

        self._properties = self.directory / "server.properties"
        settings = self._settings() | (overrides or {})
        self._properties.write_text("".join(f"{k}={v}\n" for k, v in settings.items()))
        user = f"[name={USERNAME},password={PASSWORD}]"
        run(
            *(*JAVA, "kafka.tools.StorageTool", "format", "--config", self._properties),
            *("--cluster-id", CLUSTER_ID),
            *("--add-scram", f"SCRAM-SHA-256={user}", "--add-scram", f"SCRAM-SHA-512={user}"),
        )

    def _settings(self):
        certificates = self.certificates
        keystore = self.directory / "keystore.pem"
        key, cert = certificates.server_key.read_text(), certificates.server_cert.read_text()
        keystore.write_text(key + cert)
        advertised = {**self.addresses, "FORBIDDEN": self.forbidden_address}
        security = "org.apache.kafka.common.security"
        plain = f'{security}.plain.PlainLoginModule required user_{USERNAME}="{PASSWORD}";'
        scram = f"{security}.scram.ScramLoginModule required;"
        oauth = (
            f"{security}.oauthbearer.OAuthBearerLoginModule required"
            f' unsecuredLoginStringClaim_sub="broker" unsecuredValidatorRequiredScope="{SCOPE}";'
        )
        return {
            "process.roles": "broker,controller",
            "node.id": 1,
            "log.dirs": self.directory / "data",
            "controller.quorum.voters": f"1@{self.addresses['CONTROLLER']}",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "PLAINTEXT",
            "listeners": ",".join(f"{k}://{v}" for k, v in self.addresses.items()),
            "advertised.listeners": ",".join(f"{k}://{v}" for k, v in advertised.items()),
            "listener.security.protocol.map": ",".join(f"{k}:{v}" for k, v in PROTOCOLS.items()),
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": keystore,
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": certificates.ca,
            "listener.name.mutual.ssl.client.auth": "required",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
            "listener.name.sasl.plain.sasl.jaas.config": plain,
            "listener.name.sasl.scram-sha-256.sasl.jaas.config": scram,
            "listener.name.sasl.scram-sha-512.sasl.jaas.config": scram,
            "listener.name.sasl.oauthbearer.sasl.jaas.config": oauth,
            # With this setting, a session also ends when its token expires.
            "listener.name.sasl.oauthbearer.connections.max.reauth.ms": 3_600_000,
            # The broker would create a missing topic if the producer allowed it.
            "auto.create.topics.enable": "true",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            # For a quick start, also on a busy machine.
            "num.network.threads": 1,
            "num.io.threads": 2,
            "log.cleaner.dedupe.buffer.size": 2 << 20,
            "log.index.size.max.bytes": 64 << 10,
            "broker.heartbeat.interval.ms": 500,
            "initial.broker.registration.timeout.ms": TIMEOUT_SECONDS * 1000,
        }

    def client_settings(self):
        server = self.addresses["PLAINTEXT"]
        return {"bootstrap.servers": server, "reconnect.backoff.max.ms": 200, "logger": CLIENT_LOG}

    def launch(self):
        self.process = Process(self.add_cleanup, *JAVA, "kafka.Kafka", self._properties)

    def start(self):
        self.launch()
        self._wait_for_leaders()

    def topics(self):
        """The metadata of all topics, or None if the broker is not ready."""
        assert self.is_running(), self.process.output()
        try:
            metadata = AdminClient(self.client_settings()).list_topics(timeout=5)
        except KafkaException:
            return None
        return metadata.topics if metadata.brokers else None

    def _wait_for_leaders(self, *required):
        def is_ready():
            topics = self.topics()
            if topics is None or not all(name in topics for name in required):
                return False
            partitions = (p for topic in topics.values() for p in topic.partitions.values())
            return all(partition.leader == 1 for partition in partitions)

        until("all Kafka partitions to have a leader", is_ready)

    def create_topic(self, topic, config=None):
        admin = AdminClient(self.client_settings())
        new_topic = NewTopic(topic, PARTITIONS, 1, config=config or {})
        admin.create_topics([new_topic], request_timeout=TIMEOUT_SECONDS)[topic].result()
        self._wait_for_leaders(topic)
        # The metadata names the leader before it has opened the logs. Reading waits for that.
        self.records(topic)

    def destination(self, topic):
        return {"url": f"kafka://{self.addresses['PLAINTEXT']}/{topic}"}

    def tls_url(self, topic):
        return f"kafka+tls://{self.addresses['SASL']}/{topic}"

    def oauth_destination(self, topic, credentials, **parameters):
        query = urlencode(parameters, quote_via=quote)
        return {
            "url": self.tls_url(topic) + (query and f"?{query}"),
            "credentials": {"mechanism": "oauthbearer", **credentials},
            "tls": {"ca": self.certificates.ca.read_text()},
        }

    def set_quota(self, user, bytes_per_second):
        program = Path(__file__).with_name("SetQuota.java")
        run(*JAVA, program, self.addresses["PLAINTEXT"], user, bytes_per_second)

    def stored_codecs(self, topic):
        """The compression codec of each record batch in the topic's log files."""
        codecs = []
        for segment in self.directory.glob(f"data/{topic}-[0-9]/*.log"):
            log = segment.read_bytes()
            while log:
                # Byte 22 has the codec in its low bits. Bytes 8 to 11 hold the remaining length.
                codecs.append(CODECS[log[22] & 7])
                log = log[12 + int.from_bytes(log[8:12], "big") :]
        return codecs

    def records(self, topic):
        settings = {"group.id": "test", "enable.auto.commit": False, "enable.partition.eof": True}
        settings |= {"check.crcs": True, "fetch.wait.max.ms": 10}
        consumer = Consumer(self.client_settings() | settings)
        try:
            unfinished = set(range(PARTITIONS))
            consumer.assign([TopicPartition(topic, p, OFFSET_BEGINNING) for p in unfinished])
            records = []
            while unfinished:
                record = consumer.poll(TIMEOUT_SECONDS)
                assert record is not None, f"timed out reading partitions {unfinished} of {topic}"
                if record.error() is None:
                    records.append(record)
                else:
                    assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
                    unfinished.discard(record.partition())
            return records
        finally:
            consumer.close()

    def consume(self, topic):
        return [
            Received(
                body=record.value(),
                headers={name: value.decode() for name, value in record.headers() or ()},
                path=None if record.key() is None else record.key().decode(),
            )
            for record in self.records(topic)
        ]

    def java_partitions(self, topic, keys):
        """Sends the keys with the Java producer, and returns the partition of each."""
        program = Path(__file__).with_name("PrintPartitions.java")
        arguments = (program, self.addresses["PLAINTEXT"], topic)
        output = run(*JAVA, *arguments, input="\n".join(keys), encoding="utf-8").stdout
        partitions = re.findall(r"^partition (\d+)$", output, re.MULTILINE)
        return dict(zip(keys, map(int, partitions), strict=True))

    def librdkafka_partitions(self, topic, keys):
        """Like `java_partitions`, with librdkafka's compatible partitioner."""
        partitions = {}

        def on_delivery(error, record):
            assert error is None, error
            partitions[record.key()] = record.partition()

        producer = Producer(self.client_settings() | {"partitioner": "murmur2"})
        for key in keys:
            producer.produce(topic, b"librdkafka", key, on_delivery=on_delivery)
        assert producer.flush(TIMEOUT_SECONDS) == 0
        return partitions


class KafkaTest(brokers.Scenarios, unittest.TestCase):
    BROKER = Kafka

    def deliver_together(self, messages):
        """Makes one attempt for each pair of a key and a payload. Returns the finished tasks."""
        tasks = []
        for key, payload in messages:
            callback = {"destination": "broker", "timeout": "60s"}
            if key is not None:
                prefix = "/?key=" if isinstance(key, bytes) else "/"
                callback["path"] = prefix + quote(key, safe="")
            task = {"delay": "0s", "retry": {"attempts": 1}}
            tasks.append({**task, "payload": payload, "callback": callback})
        results = self.cluster.request("POST", "/v1/tasks/batch", {"tasks": tasks})["results"]
        until("all tasks to finish", lambda: self.count() == 0)
        return [self.cluster.request("GET", f"/v1/tasks/{result['id']}") for result in results]

    def test_unroutable_message_fails(self):
        super().test_unroutable_message_fails()
        self.assertNotIn("missing", self.broker.topics())

    def test_keys_have_same_partitions_as_in_java(self):
        # Java's bytes are signed, so cover non-ASCII bytes at each position of a 4-byte word.
        suffixes = ("1", "é", "日本語", "🦘", "Ключ")
        keys = ["customer"[:length] + suffix for length in range(9) for suffix in suffixes]
        keys += ["a b", "k" * 200]
        self.put_destination(self.broker.destination(self.topic))
        self.deliver_together((key, "hello") for key in keys)

        records = self.broker.records(self.topic)
        partitions = {record.key().decode(): record.partition() for record in records}
        self.assertEqual(partitions, self.broker.java_partitions(self.topic, keys))

    def test_binary_keys_have_same_partitions_as_in_librdkafka(self):
        keys = [b"\xff\x00\x80/\xfe?%\xc3\x28"[:length] for length in range(1, 10)]
        self.put_destination(self.broker.destination(self.topic))
        self.deliver_together((key, "hello") for key in keys)

        partitions = {r.key(): r.partition() for r in self.broker.records(self.topic)}
        self.assertEqual(partitions, self.broker.librdkafka_partitions(self.topic, keys))

    def test_empty_payload_is_a_tombstone_only_on_request(self):
        url = self.broker.destination(self.topic)["url"]
        self.put_destination({"url": url})
        self.deliver_together([("empty", "")])
        self.put_destination({"url": f"{url}?tombstones=true"})
        self.deliver_together([("deleted", ""), ("kept", "hello")])

        values = {record.key(): record.value() for record in self.broker.records(self.topic)}
        self.assertEqual(values, {b"empty": b"", b"deleted": None, b"kept": b"hello"})

    def test_each_compression(self):
        # The large payload needs several blocks.
        payloads = [f"record {number}" for number in range(20)] + ["0123456789" * 30_000]
        for codec in CODECS[1:]:
            with self.subTest(codec):
                topic = f"{self.topic}-{codec}"
                # The large payload fits only if it is compressed.
                self.broker.create_topic(topic, {"max.message.bytes": "50000"})
                url = self.broker.destination(topic)["url"]
                self.put_destination({"url": f"{url}?compression={codec}"})
                self.deliver_together(("key", payload) for payload in payloads)

                values = [record.value().decode() for record in self.broker.records(topic)]
                self.assertTrue(sorted(values) == sorted(payloads), f"{len(values)} records")
                self.assertEqual(set(self.broker.stored_codecs(topic)), {codec})

    def test_quota_causes_no_duplicates(self):
        self.broker.set_quota("throttled", 10_000)
        credentials = {"token": unsigned_jwt(3600, subject="throttled")}
        self.put_destination(self.broker.oauth_destination(self.topic, credentials))
        keys = [f"key-{number}" for number in range(16)]
        start = time.monotonic()
        # Kafka allows ten seconds' worth at once, so this earns a pause of about five seconds.
        self.deliver_together((key, "x" * 10_000) for key in keys[:-1])
        self.assert_delivers(path=f"/{keys[-1]}")

        self.assertGreater(time.monotonic() - start, 3, "the broker should have throttled")
        self.assertCountEqual([message.path for message in self.broker.consume(self.topic)], keys)

    def test_records_without_key_use_all_partitions(self):
        self.put_destination(self.broker.destination(self.topic))
        self.deliver_together([(None, "hello")] * 3 * PARTITIONS)

        used = {(record.key(), record.partition()) for record in self.broker.records(self.topic)}
        self.assertEqual(used, {(None, partition) for partition in range(PARTITIONS)})

    def test_bad_record_does_not_fail_its_batch(self):
        topic = f"{self.topic}-compacted"
        self.broker.create_topic(topic, {"cleanup.policy": "compact", "max.message.bytes": "4000"})
        self.put_destination(self.broker.destination(topic))
        good = [(f"key-{number}", "hello") for number in range(60)]
        bad = [("large", "x" * 5000), (None, "hello")]
        tasks = self.deliver_together(good[:30] + bad + good[30:])

        self.assertEqual([i for i, task in enumerate(tasks) if task["state"] == "failed"], [30, 31])
        self.assertIn("MESSAGE_TOO_LARGE", tasks[30]["last_failure"]["error"])
        self.assertIn("needs a key", tasks[31]["last_failure"]["error"])
        self.assertCountEqual([m.path for m in self.broker.consume(topic)], [k for k, _ in good])

    def test_forbidden_advertised_address_gets_no_connection(self):
        self.put_destination({"url": f"kafka://{self.broker.addresses['FORBIDDEN']}/{self.topic}"})
        self.assert_fails("callback-allow")
        self.assert_check(False, "callback-allow")

        self.broker.forbidden.setblocking(False)
        self.assertRaises(BlockingIOError, self.broker.forbidden.accept)

    def test_each_sasl_mechanism(self):
        for mechanism in ("plain", "scram-sha-256", "scram-sha-512"):
            with self.subTest(mechanism):
                body = self.broker.tls_destination(self.topic)
                body["credentials"]["mechanism"] = mechanism
                self.put_destination(body)
                self.assert_delivers({"payload": mechanism})
                self.assertIn(mechanism.encode(), [m.body for m in self.broker.consume(self.topic)])

                body["credentials"]["password"] = "incorrect"
                self.put_destination(body)
                self.assert_fails(self.broker.AUTHENTICATION_ERROR)

    def test_fixed_oauth_token(self):
        extension = {"extension.logicalCluster": "lkc-1"}
        credentials = {"token": unsigned_jwt(3600)}
        self.put_destination(self.broker.oauth_destination(self.topic, credentials, **extension))
        self.assert_delivers()
        self.assertEqual([message.body for message in self.broker.consume(self.topic)], [b"hello"])

        for token in (unsigned_jwt(-60), unsigned_jwt(3600, scope="other")):
            body = self.broker.oauth_destination(self.topic, {"token": token})
            destination = self.put_destination(body)
            task = self.assert_fails(self.broker.AUTHENTICATION_ERROR)
            self.assert_not_leaked(token, destination, task)

    def put_oauth_client(self, token_url, secret=PASSWORD):
        credentials = {"username": USERNAME, "password": secret}
        parameters = {"token_url": token_url, "scope": SCOPE}
        body = self.broker.oauth_destination(self.topic, credentials, **parameters)
        return self.put_destination(body)

    def test_oauth_token_is_replaced_when_it_expires(self):
        endpoint = TokenEndpoint(self.addCleanup, self.broker.certificates, lifetime=4)
        self.put_oauth_client(endpoint.url)
        start = time.monotonic()
        delivered = 0
        while (elapsed := time.monotonic() - start) < 2.5 * endpoint.lifetime:
            self.assert_delivers()
            delivered += 1

        self.assertEqual(len(self.broker.records(self.topic)), delivered)
        self.assertGreaterEqual(len(endpoint.tokens), 2)
        self.assertLessEqual(len(endpoint.tokens), 1 + elapsed / (endpoint.lifetime / 2))
        self.assert_not_leaked(endpoint.tokens[-1])

    def test_wrong_oauth_secret_fails(self):
        endpoint = TokenEndpoint(self.addCleanup, self.broker.certificates, lifetime=3600)
        secret = "incorrect-secret-0123"
        destination = self.put_oauth_client(endpoint.url, secret)
        task = self.assert_fails("token_url.*401.*invalid_client")
        result = self.assert_check(False, "invalid_client")
        self.assert_not_leaked(secret, destination, task, result)

    def test_forbidden_token_endpoint_gets_no_connection(self):
        self.put_oauth_client(f"https://{self.broker.forbidden_address}/token")
        self.assert_fails("callback-allow")

        self.broker.forbidden.setblocking(False)
        self.assertRaises(BlockingIOError, self.broker.forbidden.accept)

    def test_client_certificate(self):
        url = f"kafka+tls://{self.broker.addresses['MUTUAL']}/{self.topic}"
        self.put_destination({"url": url, "tls": self.broker.certificates.client_tls()})
        self.assert_delivers()
        self.assertEqual([message.body for message in self.broker.consume(self.topic)], [b"hello"])


def start_three_brokers(add_cleanup):
    """Each is also a controller, with Kafka's default timeouts. Returns them by node ID."""
    controllers = {id: f"127.0.0.1:{free_port()}" for id in (1, 2, 3)}
    voters = ",".join(f"{id}@{address}" for id, address in controllers.items())
    cluster = {}
    for id, controller in controllers.items():
        overrides = {
            "node.id": id,
            "controller.quorum.voters": voters,
            "broker.heartbeat.interval.ms": 2000,
        }
        cluster[id] = Kafka(add_cleanup, overrides, controller)
        cluster[id].launch()
    return cluster


@unittest.skipUnless(FULL_SIZE, "starts three brokers; set FULL_SIZE=1")
class FrozenBrokerTest(unittest.TestCase):
    """The frozen broker is the partitions' leader, and the only server in the destination's URL."""

    def test_records_wait_little_longer_than_failover(self):
        kafka = start_three_brokers(self.addCleanup)
        topic = "frozen"
        admin = AdminClient(kafka[2].client_settings())
        until("a broker", lambda: kafka[2].topics() is not None)
        until("three brokers", lambda: len(admin.list_topics(timeout=60).brokers) == 3)
        assignment = [[1, 2, 3]] * PARTITIONS
        config = {"min.insync.replicas": "2"}
        new_topic = NewTopic(topic, PARTITIONS, replica_assignment=assignment, config=config)
        admin.create_topics([new_topic], request_timeout=TIMEOUT_SECONDS)[topic].result()

        def leaders():
            # A new client asks its bootstrap server, and so never the frozen broker.
            metadata = (kafka[2].topics() or {}).get(topic)
            return {p.leader for p in metadata.partitions.values()} if metadata else set()

        until("the first leader", lambda: leaders() == {1})
        cluster = Cluster(self.addCleanup)
        cluster.request("PUT", "/v1/destinations/broker", kafka[1].destination(topic))
        ids = []

        def create_task():
            task = {"delay": "0s", "payload": "hello", "callback": {"destination": "broker"}}
            ids.append(cluster.request("POST", "/v1/tasks", task)["id"])

        def all_finished():
            return cluster.request("GET", "/v1/tasks/count")["count"] == 0

        def create_task_until_failover():
            create_task()
            return leaders() == {2}

        create_task()
        until("the first record", all_finished)
        os.killpg(kafka[1].process.child.pid, signal.SIGSTOP)
        start = time.monotonic()
        until("Kafka's failover", create_task_until_failover)
        failover = time.monotonic() - start
        until("all records", all_finished)
        delivery = time.monotonic() - start

        print(f"failover after {failover:.1f} s, {len(ids)} records after {delivery:.1f} s")
        self.assertLess(delivery, failover + 5)
        stored = {message.headers["x-boomerang-task-id"] for message in kafka[2].consume(topic)}
        self.assertEqual(stored, set(ids))
