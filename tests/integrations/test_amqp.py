"""RabbitMQ as a destination."""

import json
import os
import unittest
import warnings
from contextlib import contextmanager

import pika
from brokers import PASSWORD, USERNAME, Broker, Received, Scenarios
from harness import Process, free_port, run, until

VHOST = "shop"
FRAME_MAX = 8192
MAX_MESSAGE_SIZE = 32 * 1024


class RabbitMq(Broker):
    """A topic is a topic exchange, bound to a durable queue of the same name."""

    UNROUTABLE_ERROR = "404 NOT_FOUND - no exchange 'missing'"
    AUTHENTICATION_ERROR = "403 ACCESS_REFUSED"

    def __init__(self, add_cleanup):
        super().__init__(add_cleanup)
        self.port, self.tls_port = free_port(), free_port()
        user = {"user": USERNAME, "vhost": VHOST, "read": ".*"}
        definitions = {
            "vhosts": [{"name": VHOST}],
            "users": [{"name": USERNAME, "password": PASSWORD, "tags": []}],
            "permissions": [{**user, "configure": ".*", "write": ".*"}],
            "topic_permissions": [{**user, "exchange": "restricted", "write": "^allowed$"}],
        }
        (self.directory / "definitions.json").write_text(json.dumps(definitions))
        (self.directory / "plugins").write_text("[rabbitmq_auth_mechanism_ssl].")
        (self.directory / "rabbitmq.conf").write_text(f"""
listeners.tcp.1 = 127.0.0.1:{self.port}
listeners.ssl.1 = 127.0.0.1:{self.tls_port}
ssl_options.cacertfile = {self.certificates.ca}
ssl_options.certfile = {self.certificates.server_cert}
ssl_options.keyfile = {self.certificates.server_key}
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = false
ssl_cert_login_from = common_name
auth_mechanisms.1 = PLAIN
auth_mechanisms.2 = EXTERNAL
definitions.import_backend = local_filesystem
definitions.local.path = {self.directory}/definitions.json
frame_max = {FRAME_MAX}
max_message_size = {MAX_MESSAGE_SIZE}
""")
        self.environment = {
            **os.environ,
            "HOME": str(self.directory),
            "ERL_CRASH_DUMP_SECONDS": "0",
            "ERL_EPMD_PORT": str(free_port()),
            "ERL_FLAGS": "+S 2 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false"
            " -kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_NODENAME": "test@localhost",
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONFIG_FILE": str(self.directory / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.directory / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.directory / "data"),
            "RABBITMQ_LOG_BASE": str(self.directory),
            "RABBITMQ_LOGS": "-",
            # Makes the start script replace itself with the server, instead of forking it.
            "RABBITMQ_ALLOW_INPUT": "1",
        }
        # Erlang would start its name server as a daemon, which outlives the test.
        Process(add_cleanup, "epmd", "-address", "127.0.0.1", env=self.environment)
        until(
            "epmd", lambda: run("epmd", "-names", check=False, env=self.environment).returncode == 0
        )

    def start(self):
        self.process = Process(
            self.add_cleanup, "rabbitmq-server", "-noinput", env=self.environment
        )

        def is_ready():
            assert self.is_running(), self.process.output()
            return "Server startup complete" in self.process.output()

        until("RabbitMQ to start", is_ready)

    def control(self, *arguments):
        run("rabbitmqctl", *arguments, env=self.environment)

    @contextmanager
    def channel(self):
        credentials = pika.PlainCredentials(USERNAME, PASSWORD)
        parameters = pika.ConnectionParameters(
            "127.0.0.1", self.port, VHOST, credentials, stack_timeout=60
        )
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "BlockingConnection is deprecated")
            connection = pika.BlockingConnection(parameters)
        with connection:
            yield connection.channel()

    def create_topic(self, topic, binding="#", arguments=None):
        with self.channel() as channel:
            channel.exchange_declare(topic, "topic", durable=True)
            channel.queue_declare(topic, durable=True, arguments=arguments)
            channel.queue_bind(topic, topic, binding)

    def destination(self, topic, query=None, vhost=VHOST):
        return {
            "url": f"amqp://127.0.0.1:{self.port}/{vhost}?{query or f'exchange={topic}'}",
            "credentials": {"username": USERNAME, "password": PASSWORD},
        }

    def tls_url(self, topic):
        return f"amqps://127.0.0.1:{self.tls_port}/{VHOST}?exchange={topic}"

    def get_all(self, queue):
        """Removes the queue's messages, and returns the method, properties and body of each."""
        with self.channel() as channel:
            return list(iter(lambda: channel.basic_get(queue, auto_ack=True), (None, None, None)))

    def consume(self, topic):
        return [
            Received(body, properties.headers, method.routing_key or None)
            for method, properties, body in self.get_all(topic)
        ]


class AmqpTest(Scenarios, unittest.TestCase):
    BROKER = RabbitMq

    def test_default_exchange_delivers_to_quorum_queue(self):
        self.broker.create_topic("quorum", arguments={"x-queue-type": "quorum"})
        self.put_destination(self.broker.destination("", "routing_key=quorum"))
        self.assert_check(True, 'the queue "quorum" exists')
        self.assert_check(False, "404 NOT_FOUND", self.broker.destination("", "routing_key=none"))
        # The first needs several frames, and the second none.
        payloads = ["x" * (FRAME_MAX * 3), ""]
        for payload in payloads:
            self.assert_delivers({"payload": payload, "content_type": "text/csv"})

        messages = self.broker.get_all("quorum")
        self.assertEqual([body.decode() for _, _, body in messages], payloads)
        for _, properties, _ in messages:
            self.assertEqual(properties.delivery_mode, pika.spec.PERSISTENT_DELIVERY_MODE)
            self.assertEqual(properties.content_type, "text/csv")
            self.assertTrue(properties.message_id)

    def test_headers_set_priority_expiration_and_correlation_id(self):
        self.broker.create_topic("priorities", arguments={"x-max-priority": 9})
        body = self.broker.destination("priorities")
        self.put_destination({**body, "headers": {"expiration": "3600000"}})
        self.assert_delivers({"payload": "low"}, headers={"priority": "1", "correlation_id": "a"})
        self.assert_delivers({"payload": "high"}, headers={"Priority": "9", "correlation-id": "b"})

        messages = self.broker.get_all("priorities")
        received = [(body, p.priority, p.expiration, p.correlation_id) for _, p, body in messages]
        self.assertEqual(received, [(b"high", 9, "3600000", "b"), (b"low", 1, "3600000", "a")])
        names = {"priority", "expiration", "correlation-id", "correlation_id"}
        for _, properties, _ in messages:
            self.assertFalse(names & properties.headers.keys(), properties.headers)

        callback = {"destination": "broker", "headers": {"priority": "256"}}
        task = {"delay": "0s", "payload": "hello", "callback": callback}
        response = self.cluster.send("POST", "/v1/tasks", json=task)
        self.assertEqual(response.status_code, 400, response.text)
        self.assertIn("'priority' must be a number from 0 to 255", response.text)

    def test_returned_message_fails(self):
        self.broker.create_topic("selective", binding="known")
        self.put_destination(self.broker.destination("selective"))
        self.assert_fails('routing key "unknown".*312 NO_ROUTE', path="/unknown")
        self.assert_delivers(path="/known")

    def test_full_queue_fails(self):
        limit = {"x-max-length": 1, "x-overflow": "reject-publish"}
        self.broker.create_topic("full", arguments=limit)
        self.put_destination(self.broker.destination("full"))
        self.assert_delivers()
        self.assert_fails("basic.nack")

    def test_closed_channel_fails_only_its_message(self):
        self.broker.create_topic("restricted", binding="allowed")
        self.put_destination(self.broker.destination("restricted"))
        oversized = "x" * (MAX_MESSAGE_SIZE + 1)
        self.assert_fails("403 ACCESS_REFUSED", path="/forbidden")
        self.assert_fails("406 PRECONDITION_FAILED", {"payload": oversized}, path="/allowed")

        tasks = [
            {
                "delay": "0s",
                "payload": str(number),
                "retry": {"attempts": 1},
                "callback": {
                    "destination": "broker",
                    "path": "/allowed" if number % 10 else "/forbidden",
                    "timeout": "60s",
                },
            }
            for number in range(100)
        ]
        self.cluster.request("POST", "/v1/tasks/batch", {"tasks": tasks})
        until("all tasks to finish", lambda: self.count() == 0)
        received = sorted(int(message.body) for message in self.broker.consume("restricted"))
        self.assertEqual(received, [number for number in range(100) if number % 10])
        # The ten forbidden messages of the batch, and the two failures before it.
        self.assertEqual(len(self.cluster.request("GET", "/v1/dead-letters")["dead_letters"]), 12)

    def test_unknown_virtual_host_fails(self):
        self.put_destination(self.broker.destination(self.topic, vhost="other"))
        self.assert_fails("530 NOT_ALLOWED.*other")

    def test_client_certificate_authenticates(self):
        tls = self.broker.certificates.client_tls()
        self.put_destination({"url": self.broker.tls_url(self.topic), "tls": tls})
        self.assert_delivers()

    def test_memory_alarm_is_reported(self):
        def error():
            return self.deliver().get("last_failure", {}).get("error", "")

        self.put_destination(self.broker.destination(self.topic))
        self.broker.control("set_vm_memory_high_watermark", "absolute", "1")
        try:
            until("the alarm", lambda: "blocked publishing: low on memory" in error())
        finally:
            self.broker.control("set_vm_memory_high_watermark", "0.6")
        until("a delivery", lambda: self.deliver()["state"] == "succeeded")
