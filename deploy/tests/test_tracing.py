"""Follows traces from the Python SDK through real nodes and workers into a real OTLP receiver.

The receiver is Rotel. It has no query API, so it forwards the spans that it accepted to the test.
"""

import gzip
import http.server
import os
import re
import socket
import sys
import threading
import unittest
import urllib.request

from harness import BIN, PASSWORD, ROOT, TIMEOUT_SECONDS, Cluster, Process
from harness import free_port, run, temp_dir, until
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Status
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

sys.path.insert(0, str(ROOT / "sdk/python/src"))
from boomerang_sdk import Boomerang, JobFailure, Receiver, Rejected, Worker, Workflow  # noqa: E402

ROTEL_LIB = os.environ["ROTEL_HOME"] + "/lib"
ROTEL = ["env", f"LD_LIBRARY_PATH={ROTEL_LIB}", f"{ROTEL_LIB}/python3.13/site-packages/rotel/rotel-agent"]
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
RETRY = {"attempts": 20, "interval": "100ms"}


def serve(add_cleanup, respond):
    """Serves POST requests with `respond(headers, body)`, which returns the status."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(respond(self.headers, body))
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    add_cleanup(server.server_close)
    add_cleanup(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


def start_cluster(add_cleanup, size=1, **variables):
    env = {**os.environ, "OTEL_BSP_SCHEDULE_DELAY": "100", **variables}
    return Cluster(add_cleanup, size, "--shards", 2, "--callback-allow", "127.0.0.1", env=env)


def metric(node, name):
    text = urllib.request.urlopen(f"{node.url}/metrics").read().decode()
    return float(re.search(rf"^boomerang_{name} (\S+)", text, re.M)[1])


class TracingTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.spans = []
        sink = serve(cls.addClassCleanup, cls.collect)
        cls.grpc, cls.http = (f"127.0.0.1:{free_port()}" for _ in range(2))
        Process(
            cls.addClassCleanup,
            *(*ROTEL, "start", "--otlp-grpc-endpoint", cls.grpc, "--otlp-http-endpoint", cls.http),
            *("--otlp-exporter-endpoint", sink, "--otlp-exporter-protocol", "http"),
            *("--otlp-exporter-compression", "gzip", "--batch-timeout", "50ms"),
        )
        until("Rotel", lambda: not socket.create_connection(cls.http.split(":")).close())
        provider = TracerProvider()
        exporter = OTLPSpanExporter(f"http://{cls.http}/v1/traces")
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        cls.tracer = provider.get_tracer("application")
        cls.otlp_over_http = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{cls.http}"}
        (cls.node,) = start_cluster(cls.addClassCleanup, **cls.otlp_over_http).nodes

    @classmethod
    def collect(cls, _, body):
        request = ExportTraceServiceRequest.FromString(gzip.decompress(body))
        for resource in request.resource_spans:
            cls.spans.extend(span for scope in resource.scope_spans for span in scope.spans)
        return 200

    def client(self, *nodes):
        # On a slow machine, a repeated request would add spans.
        options = {"hedge_delay": None, "attempt_timeout": "1m", "timeout": "2m"}
        client = Boomerang([node.url for node in nodes], client="admin", password=PASSWORD, **options)
        self.addCleanup(client.close)
        return client

    def webhook(self, handler):
        """Returns the callback of a receiver that calls `handler` inside a span."""

        def traced(delivery):
            with self.tracer.start_as_current_span("webhook"):
                handler(delivery)

        receiver = Receiver(traced, secrets=SECRET)
        url = serve(self.addCleanup, lambda headers, body: receiver.handle(headers, body).status)
        return {"url": f"{url}/hook?token=private", "secret": SECRET}

    def work(self, client, queue, handler):
        def traced(job, _):
            with self.tracer.start_as_current_span("handler"):
                handler(job)

        worker = Worker(client, {"": traced}, queues=queue, poll_wait="200ms")
        thread = threading.Thread(target=worker.run)
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(worker.stop, "0s")

    def traced(self, call):
        """Calls `call` in a new trace, and returns the trace's ID."""
        with self.tracer.start_as_current_span("app") as span:
            call()
            return span.get_span_context().trace_id.to_bytes(16, "big")

    def paths(self, trace_id):
        """Describes each span by its ancestors' names. '!' marks an error, '?' a missing parent."""
        spans = [span for span in self.spans if span.trace_id == trace_id]
        by_id = {span.span_id: span for span in spans}

        def path(span):
            name = span.name + "!" * (span.status.code == Status.STATUS_CODE_ERROR)
            if not span.parent_span_id:
                return name
            parent = by_id.get(span.parent_span_id)
            return f"{path(parent) if parent else '?'} > {name}"

        return sorted(map(path, spans))

    def assert_trace(self, trace_id, *expected, exact=True):
        def actual():
            return [path for path in self.paths(trace_id) if exact or path in expected]

        try:
            until("the trace", lambda: actual() == sorted(expected))
        except AssertionError:
            self.fail("the trace has these spans:\n" + "\n".join(self.paths(trace_id)))

    def test_task_is_traced_across_retries_over_http_and_grpc(self):
        (grpc_node,) = start_cluster(
            self.addCleanup,
            OTEL_EXPORTER_OTLP_ENDPOINT=f"http://{self.grpc}",
            OTEL_EXPORTER_OTLP_PROTOCOL="grpc",
            OTEL_EXPORTER_OTLP_COMPRESSION="gzip",
        ).nodes

        def fail_once(delivery):
            if delivery.attempt == 1:
                raise Rejected("try again", status=503)

        task = {"delay": "50ms", "callback": self.webhook(fail_once), "retry": RETRY}
        for node in self.node, grpc_node:
            self.assert_trace(
                self.traced(lambda: self.client(node).create_task("private", **task)),
                "app",
                "app > CreateTask",
                "app > CreateTask > wait task",
                "app > CreateTask > deliver http!",
                "app > CreateTask > deliver http! > webhook!",
                "app > CreateTask > wait task",
                "app > CreateTask > deliver http",
                "app > CreateTask > deliver http > webhook",
            )
        self.assertFalse([span for span in self.spans if b"private" in span.SerializeToString()])

    def test_job_is_traced_across_retries(self):
        def fail_once(job):
            if job.attempt == 1:
                raise JobFailure("try again")

        client = self.client(self.node)
        self.work(client, "mail", fail_once)
        self.assert_trace(
            self.traced(lambda: client.create_job(queue="mail", retry=RETRY)),
            "app",
            "app > CreateJobs",
            "app > CreateJobs > wait mail",
            "app > CreateJobs > process mail!",
            "app > CreateJobs > process mail! > handler!",
            "app > CreateJobs > wait mail",
            "app > CreateJobs > process mail",
            "app > CreateJobs > process mail > handler",
        )

    def test_workflow_is_traced_through_a_command_that_calls_boomtool(self):
        directory = temp_dir(self.addCleanup)
        login = ["--addr", self.node.tcp, "--client", "admin", "--password", PASSWORD]
        boomtool = [str(BIN / "boomtool"), *login]
        callback = self.webhook(lambda _: None)
        (directory / "ship.yaml").write_text(
            f"""steps:
              - {{id: pack, queue: shell, command: "{" ".join(boomtool)} job create --handler x"}}
              - {{id: notify, after: [pack], callback: {{url: "{callback["url"]}", signed: true}}}}"""
        )
        run(*boomtool, "workflow", "apply", directory / "ship.yaml", "--secret", SECRET)
        key = run(*boomtool, "client", "key", "admin").stdout
        Process(
            self.addCleanup,
            *(BIN / "boomerang-worker", "--server", self.node.tcp, "--queue", "shell"),
            "--allow-shell",
            env={**os.environ, "BOOMERANG_WORKER_TOKEN": re.search(r"\S{30,}", key)[0]},
        )
        workflow = "app > CreateRun > run ship"
        self.assert_trace(
            self.traced(lambda: self.client(self.node).create_run("ship")),
            f"{workflow} > step pack > deliver queue > process shell > CreateJobs",
            f"{workflow} > step notify > deliver http > webhook",
            exact=False,
        )

    def test_each_occurrence_has_its_own_trace_with_a_link(self):
        task = {"every": "200ms", "count": 2, "callback": self.webhook(lambda _: None)}
        origin = self.traced(lambda: self.client(self.node).create_task(**task))

        def linked():
            links = ((span, link) for span in self.spans for link in span.links)
            return {span.trace_id for span, link in links if link.trace_id == origin}

        until("two linked traces", lambda: len(linked()) == 2)
        for trace_id in linked():
            delivery = "wait task > deliver http"
            self.assert_trace(trace_id, "wait task", delivery, f"{delivery} > webhook")

    def test_repeated_request_in_another_trace_is_a_duplicate(self):
        client = self.client(self.node)
        task = {"callback": self.webhook(lambda _: None), "delay": "1h"}
        for request in (
            lambda: client.create_task(**task, idempotency_key="once"),
            lambda: client.put_schedule("hourly", callback=task["callback"], every="1h"),
            lambda: client.create_job(queue="idle", idempotency_key="once"),
            lambda: client.put_schedule("idle", job={"queue": "idle"}, every="1m"),
        ):
            ids = [request().id, request().id]
            self.traced(lambda: ids.append(request().id))
            self.assertEqual(len(set(ids)), 1, ids)

    def test_trace_survives_failover(self):
        cluster = start_cluster(self.addCleanup, 3, **self.otlp_over_http)
        nodes = cluster.nodes
        client = self.client(*nodes)

        # Every replica applies the run's commands, but only the leader may export its spans.
        nap = Workflow("nap")
        nap.step("a", sleep="10ms")
        client.put_workflow(nap)
        run_span = "app > CreateRun > run nap"
        nap_trace = self.traced(lambda: client.create_run("nap"))
        nap_spans = "app", "app > CreateRun", run_span, f"{run_span} > step a"
        self.assert_trace(nap_trace, *nap_spans)

        killed = threading.Event()
        self.work(client, "slow", lambda _: killed.wait(TIMEOUT_SECONDS))
        trace_id = self.traced(lambda: client.create_job(queue="slow"))
        self.assert_trace(trace_id, "app > CreateJobs", exact=False)

        # The leader grants the lease and dies. Its successor must finish the same span.
        until("a lease", lambda: any(metric(node, "jobs_claimed_total") for node in nodes))
        (leader,) = (node for node in nodes if metric(node, "jobs_claimed_total"))
        until("a running job", lambda: list(client.list_jobs({"state": "running"})))
        cluster.execute(f"kill {leader.id}")
        killed.set()
        self.assert_trace(trace_id, "app > CreateJobs > process slow > handler", exact=False)
        self.assert_trace(nap_trace, *nap_spans)

    def test_unresponsive_collector_affects_nothing(self):
        collector = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(collector.close)
        for protocol in "http/protobuf", "grpc":
            cluster = start_cluster(
                self.addCleanup,
                OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{collector.getsockname()[1]}",
                OTEL_EXPORTER_OTLP_PROTOCOL=protocol,
                OTEL_EXPORTER_OTLP_TIMEOUT="600000",
                OTEL_BSP_MAX_QUEUE_SIZE="16",
                OTEL_BSP_MAX_EXPORT_BATCH_SIZE="8",
            )
            (node,) = cluster.nodes
            client, delivered = self.client(node), []
            callback = self.webhook(delivered.append)
            for _ in range(30):
                client.create_task(delay="10ms", callback=callback)
            until("all deliveries", lambda: len(delivered) == 30)
            self.assertGreater(metric(node, "spans_dropped_total"), 0)
            cluster.execute("stop 1")
