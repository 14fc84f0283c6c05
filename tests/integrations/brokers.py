"""Scenarios that every message broker must pass as a destination.

A broker's test implements `Broker`, and derives from `Scenarios` and `unittest.TestCase`.
"""

import base64
import os
import re
import signal
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from harness import Process, free_port, run, temp_dir, until
from nodes import FULL_SIZE, Cluster

USERNAME = "boomerang"
PASSWORD = "correct-broker-password"
SERVER_NAME = "broker.test"
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
BATCH_SIZE = 100
PERSISTENT_RETRY = {"attempts": 1000, "backoff": "exponential", "interval_max": "4s"}


class Certificates:
    """A private CA, and the PEM files that it issued for the server and for the client USERNAME.

    The server's certificate is for 127.0.0.1 and SERVER_NAME.
    """

    def __init__(self, add_cleanup):
        self._directory = temp_dir(add_cleanup)
        self.ca, ca_key = self._issue("ca", "basicConstraints=critical,CA:TRUE")
        names = f"subjectAltName=IP:127.0.0.1,DNS:{SERVER_NAME}"
        leaf = ("basicConstraints=critical,CA:FALSE", names)
        issuer = ("-CA", self.ca, "-CAkey", ca_key)
        self.server_cert, self.server_key = self._issue("server", *leaf, issuer=issuer)
        self.client_cert, self.client_key = self._issue(USERNAME, *leaf, issuer=issuer)

    def _issue(self, name, *extensions, issuer=()):
        cert, key = self._directory / f"{name}.crt", self._directory / f"{name}.key"
        run(
            *("openssl", "req", "-x509", "-config", os.devnull, "-subj", f"/CN={name}", *issuer),
            *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-days", 7),
            *(word for extension in extensions for word in ("-addext", extension)),
            *("-keyout", key, "-out", cert),
        )
        return cert, key

    def client_tls(self):
        """A destination's `tls` with the client certificate."""
        files = {"ca": self.ca, "cert": self.client_cert, "key": self.client_key}
        return {field: file.read_text() for field, file in files.items()}


class SelfSignedCertificates(Certificates):
    """The server's certificate has OpenSSL's defaults: it is a CA, and its only name is the CN."""

    def __init__(self, add_cleanup):
        super().__init__(add_cleanup)
        run(
            *("openssl", "req", "-x509", "-subj", "/CN=broker", "-newkey", "rsa:2048", "-noenc"),
            *("-keyout", self.server_key, "-out", self.server_cert),
        )


def with_parameter(url, parameter):
    return f"{url}{'&' if '?' in url else '?'}{parameter}"


@dataclass
class Received:
    body: bytes
    headers: dict[str, str]
    #: The callback's `path` as received: a subject's suffix, a record key or a routing key.
    path: str | None


class Broker(ABC):
    """A real server, which keeps its ports and data across restarts."""

    #: Matches the error of an attempt to publish to a topic that does not exist.
    UNROUTABLE_ERROR: str
    #: Matches the error of an attempt with a wrong password.
    AUTHENTICATION_ERROR: str

    CERTIFICATES = Certificates

    #: Set by `start`.
    process: Process | None = None

    def __init__(self, add_cleanup):
        self.add_cleanup = add_cleanup
        self.directory = temp_dir(add_cleanup)
        self.certificates = self.CERTIFICATES(add_cleanup)

    @abstractmethod
    def start(self):
        """Starts the server, and waits until it can store messages."""

    @abstractmethod
    def create_topic(self, topic):
        """Creates a durable topic that accepts messages with any `path` or none."""

    @abstractmethod
    def destination(self, topic):
        """The body of `PUT /v1/destinations/NAME`, without TLS."""

    @abstractmethod
    def tls_url(self, topic):
        """A destination's `url` for a listener with `server_cert`, USERNAME and PASSWORD."""

    @abstractmethod
    def consume(self, topic):
        """Reads all messages of the topic with the broker's usual client, as `Received`."""

    def tls_destination(self, topic, password=PASSWORD):
        return {
            "url": self.tls_url(topic),
            "credentials": {"username": USERNAME, "password": password},
            "tls": {"ca": self.certificates.ca.read_text()},
        }

    def is_running(self):
        return self.process is not None and self.process.child.poll() is None

    def kill(self):
        self.process.stop(signal.SIGKILL)


class Scenarios:
    """Each test has a running broker, its own topic, and its own node with no circuit open."""

    #: The `Broker` subclass.
    BROKER: type[Broker]

    @classmethod
    def setUpClass(cls):
        cls.broker = cls.BROKER(cls.addClassCleanup)

    def setUp(self):
        if not self.broker.is_running():
            self.broker.start()
        self.topic = self._testMethodName.replace("_", "-")
        self.broker.create_topic(self.topic)
        self.cluster = Cluster(self.addCleanup)

    def put_destination(self, body):
        return self.cluster.request("PUT", "/v1/destinations/broker", body)

    def assert_check(self, ok, pattern, body=None):
        """Tests the stored destination, or else `body`."""
        result = self.cluster.request("POST", "/v1/destinations/broker/test", body)
        self.assertEqual(result["ok"], ok, result)
        self.assertRegex(result["message"], re.compile(pattern, re.IGNORECASE))
        return result

    def deliver(self, task=None, request_headers=None, **callback):
        """Makes one attempt, and returns the task when it has finished."""
        task = {"payload": "hello"} if task is None else task
        task = {"delay": "0s", "retry": {"attempts": 1}, **task}
        task["callback"] = {"destination": "broker", "timeout": "60s", **callback}
        id = self.cluster.request("POST", "/v1/tasks", task, headers=request_headers)["id"]

        def finished():
            task = self.cluster.request("GET", f"/v1/tasks/{id}")
            return task if task["state"] in ("succeeded", "failed") else None

        return until("the task to finish", finished)

    def assert_delivers(self, *arguments, **options):
        """Like `deliver`, but the attempt must succeed."""
        task = self.deliver(*arguments, **options)
        self.assertEqual(task["state"], "succeeded", task)
        return task

    def assert_fails(self, pattern, *arguments, **options):
        """Like `deliver`, but the attempt must fail with an error that matches `pattern`."""
        task = self.deliver(*arguments, **options)
        self.assertEqual(task["state"], "failed", task)
        self.assertRegex(task["last_failure"]["error"], re.compile(pattern, re.IGNORECASE))
        return task

    def count(self, **filters):
        """Counts unfinished tasks."""
        return self.cluster.request("GET", "/v1/tasks/count", params=filters)["count"]

    def test_message_carries_payload_and_metadata(self):
        self.put_destination(self.broker.destination(self.topic))
        payload = bytes(range(256)) * 4
        task = self.assert_delivers(
            {"payload_base64": base64.b64encode(payload).decode()},
            request_headers={"traceparent": f"00-{TRACE_ID}-00f067aa0ba902b7-01"},
            path="/customer%2D5",
            headers={"x-tenant": "shop"},
        )

        [message] = self.broker.consume(self.topic)
        self.assertEqual(message.body, payload)
        self.assertEqual(message.path, "customer-5")
        self.assertEqual(message.headers["x-boomerang-task-id"], task["id"])
        self.assertRegex(message.headers["x-boomerang-fence"], r"^\d+\.\d+$")
        self.assertRegex(message.headers["traceparent"], rf"^00-{TRACE_ID}-[0-9a-f]{{16}}-01$")
        self.assertEqual(message.headers["x-tenant"], "shop")

    def test_check_finds_topic_without_publishing(self):
        body = self.broker.tls_destination(self.topic)
        self.put_destination(body)
        self.assert_check(True, f'"{self.topic}"')
        # These use the stored credentials and TLS settings.
        self.assert_check(True, f'"{self.topic}"', {"url": body["url"]})
        missing = {"url": self.broker.tls_destination("missing")["url"]}
        self.assert_check(False, self.broker.UNROUTABLE_ERROR, missing)
        self.assertEqual(self.broker.consume(self.topic), [])

    def test_unroutable_message_fails(self):
        self.put_destination(self.broker.destination("missing"))
        self.assert_fails(self.broker.UNROUTABLE_ERROR)

    def test_killed_broker_loses_no_delivery_or_dead_letter(self):
        # One test for both, because restarting the broker takes most of the time.
        total = 10_000 if FULL_SIZE else 1_000
        dead_topic = f"{self.topic}-dead"
        self.broker.create_topic(dead_topic)
        self.cluster.request("PUT", "/v1/destinations/dead", self.broker.destination(dead_topic))
        self.put_destination(self.broker.destination(self.topic))
        task = {"delay": "0s", "callback": {"destination": "broker"}, "retry": PERSISTENT_RETRY}
        payloads = {}

        def create_tasks(up_to):
            while len(payloads) < up_to:
                numbers = [str(len(payloads) + index) for index in range(BATCH_SIZE)]
                tasks = [{**task, "payload": number} for number in numbers]
                response = self.cluster.request("POST", "/v1/tasks/batch", {"tasks": tasks})
                for number, result in zip(numbers, response["results"], strict=True):
                    payloads[result["id"]] = number.encode()

        create_tasks(up_to=total // 5)
        until("the first acknowledgement", lambda: self.count() < total // 5)
        create_tasks(up_to=total // 2)
        # Freezing the broker first ensures that attempts are in flight when it dies.
        os.killpg(self.broker.process.child.pid, signal.SIGSTOP)
        try:
            create_tasks(up_to=total)
            until("an attempt in flight", lambda: self.count(state="running"))
        finally:
            self.broker.kill()
        until("a failed attempt", lambda: self.count(state="retrying"))
        self.assertGreaterEqual(self.count(), total // 2)
        dead_id = self.create_undelivered_dead_letter()

        self.broker.start()
        until("all tasks to finish", lambda: self.count() == 0, timeout=600)
        messages = self.broker.consume(self.topic)
        received = {message.headers["x-boomerang-task-id"]: message.body for message in messages}
        self.assertEqual(sorted(payloads.keys() - received.keys()), [], "lost deliveries")
        self.assertTrue(received == payloads, "a message has the wrong task ID or payload")

        message, *_ = until("the dead letter", lambda: self.broker.consume(dead_topic), timeout=600)
        self.assertEqual(message.body, b"undeliverable")
        self.assertEqual(message.headers["x-boomerang-task-id"], dead_id)
        self.assertEqual(message.headers["x-boomerang-dead-attempts"], "1")
        self.assertIn("refused", message.headers["x-boomerang-dead-error"].lower())

    def create_undelivered_dead_letter(self):
        """Returns the task's ID once an attempt to copy its dead letter has failed."""
        task = {
            "delay": "0s",
            "payload": "undeliverable",
            "callback": {"url": f"http://127.0.0.1:{free_port()}/"},
            "retry": {"attempts": 1},
            "dead_letters": "destination://dead",
        }
        id = self.cluster.request("POST", "/v1/tasks", task)["id"]

        def copy_has_failed():
            letters = self.cluster.request("GET", "/v1/dead-letters")["dead_letters"]
            return letters and letters[0]["copy"].startswith("in progress: ")

        until("the copy's first attempt to fail", copy_has_failed)
        return id

    def test_tls_with_private_ca_and_password(self):
        destination = self.put_destination(self.broker.tls_destination(self.topic))
        self.assert_delivers()
        self.assertEqual([message.body for message in self.broker.consume(self.topic)], [b"hello"])
        self.assert_not_leaked(PASSWORD, destination)

    def test_wrong_password_fails(self):
        password = "incorrect-secret-0123"
        destination = self.put_destination(self.broker.tls_destination(self.topic, password))
        task = self.assert_fails(self.broker.AUTHENTICATION_ERROR)
        result = self.assert_check(False, self.broker.AUTHENTICATION_ERROR)
        self.assert_not_leaked(password, destination, task, result)

    def test_untrusted_certificate_fails(self):
        body = self.broker.tls_destination(self.topic)
        body["tls"]["ca"] = Certificates(self.addCleanup).ca.read_text()
        destination = self.put_destination(body)
        task = self.assert_fails("certificate")
        self.assert_check(False, "certificate")
        self.assert_not_leaked(PASSWORD, destination, task)

    def test_pinned_certificate_needs_no_issuer_or_name(self):
        body = self.broker.tls_destination(self.topic)
        body["url"] = with_parameter(body["url"], "server_name=other.test")
        body["tls"]["ca"] = self.broker.certificates.server_cert.read_text()
        self.put_destination(body)
        self.assert_delivers()

    def test_self_signed_certificate_can_be_pinned(self):
        # A NATS or RabbitMQ server has one certificate for all of its listeners.
        class SelfSignedBroker(self.BROKER):
            CERTIFICATES = SelfSignedCertificates

        broker = SelfSignedBroker(self.addCleanup)
        broker.start()
        broker.create_topic(self.topic)
        body = broker.tls_destination(self.topic)
        body["tls"]["ca"] = broker.certificates.server_cert.read_text()
        self.put_destination(body)
        self.assert_delivers()

        # The same name, but another key.
        body["tls"]["ca"] = SelfSignedCertificates(self.addCleanup).server_cert.read_text()
        self.put_destination(body)
        self.assert_fails("--broker-ca")
        self.assertEqual([message.body for message in broker.consume(self.topic)], [b"hello"])

    def test_server_name_replaces_the_host(self):
        body = self.broker.tls_destination(self.topic)
        url = body["url"].replace("127.0.0.1", "localhost")
        self.allow_brokers(self.localhost_entry())
        self.put_destination({**body, "url": with_parameter(url, f"server_name={SERVER_NAME}")})
        self.assert_delivers()

        # The certificate is for neither localhost nor this name.
        for wrong in (url, with_parameter(body["url"], "server_name=other.test")):
            self.put_destination({**body, "url": wrong})
            self.assert_fails("certificate")
        self.assertEqual(len(self.broker.consume(self.topic)), 1)

    def test_broker_must_be_allowed(self):
        # The address is allowed, but the broker only by its IP address.
        body = self.broker.destination(self.topic)
        body["url"] = body["url"].replace("127.0.0.1", "localhost")
        advice = rf"add {self.localhost_entry()}:\d+ with 'boomtool namespace allow'"
        response = self.cluster.send("PUT", "/v1/destinations/broker", json=body)
        self.assertEqual(response.status_code, 400, response.text)
        self.assertRegex(response.text, advice)

        self.allow_brokers(self.localhost_entry())
        self.put_destination(body)
        self.assert_delivers()

        # The connection is still open.
        self.allow_brokers()
        self.assert_fails(advice)
        self.assert_check(False, advice)
        self.assertEqual(len(self.broker.consume(self.topic)), 1)

    def localhost_entry(self):
        scheme, _, _ = self.broker.destination(self.topic)["url"].partition("://")
        return f"{scheme}://localhost"

    def allow_brokers(self, *entries):
        self.cluster.request("PUT", "/v1/namespaces/default", {"callback_allow": entries})

    def assert_not_leaked(self, secret, *responses):
        paths = ("/v1/destinations", "/v1/dead-letters", "/v1/audit")
        responses += tuple(self.cluster.request("GET", path) for path in paths)
        self.assertNotIn(secret, f"{responses} {Path(self.cluster.nodes[0].log).read_text()}")
