"""Kafka as a destination.

Kafka acknowledges a record without an fsync, and relies on replicas instead. The single broker here
survives `kill -9` because the page cache does, so these tests say nothing about a power failure.
"""

import logging
import re
import socket
import unittest
from pathlib import Path
from urllib.parse import quote

import brokers
from brokers import PASSWORD, USERNAME, Received
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from harness import TIMEOUT_SECONDS, Process, free_port, run, until

# Not a power of two, so that all bits of a key's hash matter.
PARTITIONS = 7
JAVA = ("java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData")
PROTOCOLS = {
    "CONTROLLER": "PLAINTEXT",
    "PLAINTEXT": "PLAINTEXT",
    "SASL": "SASL_SSL",
    "MUTUAL": "SSL",
    "FORBIDDEN": "PLAINTEXT",
}
# The clients would print every failure to connect to a broker that is starting.
CLIENT_LOG = logging.getLogger("librdkafka")
CLIENT_LOG.addHandler(logging.NullHandler())


class Kafka(brokers.Broker):
    UNROUTABLE_ERROR = 'topic "missing" does not exist'
    AUTHENTICATION_ERROR = "authentication failed"

    def __init__(self, add_cleanup):
        super().__init__(add_cleanup)
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in PROTOCOLS}
        # The listener FORBIDDEN advertises this socket, which the nodes may not connect to.
        self.forbidden = socket.create_server(("127.0.0.2", 0))
        add_cleanup(self.forbidden.close)
        self.forbidden_address = f"127.0.0.2:{self.forbidden.getsockname()[1]}"

        self._properties = self.directory / "server.properties"
        self._properties.write_text("".join(f"{k}={v}\n" for k, v in self._settings().items()))
        user = f"[name={USERNAME},password={PASSWORD}]"
        run(
            *(*JAVA, "kafka.tools.StorageTool", "format", "--config", self._properties),
            *("--cluster-id", "MkU3OEVBNTcwNTJENDM2Qk"),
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
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "listener.name.sasl.plain.sasl.jaas.config": plain,
            "listener.name.sasl.scram-sha-256.sasl.jaas.config": scram,
            "listener.name.sasl.scram-sha-512.sasl.jaas.config": scram,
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

    def _client_settings(self):
        server = self.addresses["PLAINTEXT"]
        return {"bootstrap.servers": server, "reconnect.backoff.max.ms": 200, "logger": CLIENT_LOG}

    def start(self):
        self.process = Process(self.add_cleanup, *JAVA, "kafka.Kafka", self._properties)
        self._wait_for_leaders()

    def topics(self):
        """The metadata of all topics, or None if the broker is not ready."""
        assert self.is_running(), self.process.output()
        try:
            metadata = AdminClient(self._client_settings()).list_topics(timeout=5)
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
        admin = AdminClient(self._client_settings())
        new_topic = NewTopic(topic, PARTITIONS, 1, config=config or {})
        admin.create_topics([new_topic], request_timeout=TIMEOUT_SECONDS)[topic].result()
        self._wait_for_leaders(topic)
        # The metadata names the leader before it has opened the logs. Reading waits for that.
        self.records(topic)

    def destination(self, topic):
        return {"url": f"kafka://{self.addresses['PLAINTEXT']}/{topic}"}

    def tls_url(self, topic):
        return f"kafka+tls://{self.addresses['SASL']}/{topic}"

    def records(self, topic):
        settings = {"group.id": "test", "enable.auto.commit": False, "enable.partition.eof": True}
        settings |= {"check.crcs": True, "fetch.wait.max.ms": 10}
        consumer = Consumer(self._client_settings() | settings)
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


class KafkaTest(brokers.Scenarios, unittest.TestCase):
    BROKER = Kafka

    def deliver_together(self, messages):
        """Makes one attempt for each pair of a key and a payload. Returns the finished tasks."""
        tasks = []
        for key, payload in messages:
            callback = {"destination": "broker", "timeout": "60s"}
            if key is not None:
                callback["path"] = "/" + quote(key, safe="")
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

    def test_client_certificate(self):
        url = f"kafka+tls://{self.broker.addresses['MUTUAL']}/{self.topic}"
        self.put_destination({"url": url, "tls": self.broker.certificates.client_tls()})
        self.assert_delivers()
        self.assertEqual([message.body for message in self.broker.consume(self.topic)], [b"hello"])
