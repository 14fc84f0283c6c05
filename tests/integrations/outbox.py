"""A database with the outbox, shared by the relay's tests and its benchmark."""

import re
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
from harness import ROOT, until
from postgresql import Service, api_key
from psycopg.types.json import Jsonb

# No test waits for a task with this callback.
UNUSED_CALLBACK = "http://127.0.0.1:9/"


def task(**fields):
    return {"callback": UNUSED_CALLBACK, "delay": "1d", **fields}


def call(connection, function, *arguments):
    """Calls `boomerang.function`, and returns its result."""
    arguments = [Jsonb(value) if isinstance(value, dict) else value for value in arguments]
    placeholders = ", ".join(["%s"] * len(arguments))
    return connection.execute(f"SELECT boomerang.{function}({placeholders})", arguments).fetchone()[
        0
    ]


class Outbox:
    """A new database and a new client. The roles have only the privileges that the guide grants."""

    def __init__(self, add_cleanup, postgres, cluster):
        self._add_cleanup, self.postgres, self.cluster = add_cleanup, postgres, cluster
        self.name = f"test_{uuid.uuid4().hex[:8]}"
        for role in ("shop", "relay", "owner"):
            if not postgres.query("SELECT 1 FROM pg_roles WHERE rolname = %s", [role]):
                postgres.query(f"CREATE ROLE {role} LOGIN")
        postgres.query(f"CREATE DATABASE {self.name} OWNER owner")
        postgres.migrate(user="owner", database=self.name)
        guide = (ROOT / "docs/guides/postgres.md").read_text()
        self.query(re.search(r"```sql\n(GRANT .*?)```", guide, re.DOTALL)[1])
        self.key = api_key(cluster, self.name, "producer")

    def connect(self, user="shop", autocommit=True):
        connection = self.postgres.connect(user, self.name, autocommit)
        self._add_cleanup(connection.close)
        return connection

    def query(self, sql, parameters=None):
        return self.postgres.query(sql, parameters, database=self.name)

    def count(self, condition="true"):
        return self.query(f"SELECT count(*) FROM boomerang.outbox WHERE {condition}")[0][0]

    def errors(self, columns="code"):
        return self.query(f"SELECT {columns} FROM boomerang.outbox_errors ORDER BY seq")

    def start_relay(self, *flags, through=None, query=""):
        url = self.postgres.url_for("relay", self.name) + query
        return Service(self._add_cleanup, "relay", url, through or self.cluster, self.key, *flags)

    def wait_until_empty(self, **options):
        until("the outbox to be empty", lambda: self.count() == 0, **options)

    def end_leases(self):
        """Has the same effect as waiting for the leases and backoffs to end."""
        self.query("""
            UPDATE boomerang.outbox_claims SET claimed_at = claimed_at - interval '15s';
            UPDATE boomerang.outbox SET available_at = now() - interval '15s' WHERE attempts > 0;
            UPDATE boomerang.outbox SET available_at = least(available_at, claimed_at)
            FROM boomerang.outbox_claims WHERE seq = ANY (seqs)
        """)

    def items(self, resource="tasks", **filters):
        """All the client's tasks, jobs or runs."""
        items, parameters = [], {"client": self.name, "limit": 1000, **filters}
        while True:
            page = self.cluster.request("GET", f"/v1/{resource}", params=parameters)
            items += page[resource]
            if "next" not in page:
                return items
            parameters["cursor"] = page["next"]

    def states(self, resource="tasks"):
        return sorted((item.get("name"), item["state"]) for item in self.items(resource))


class HttpServer:
    """Responds with the status and body that `handle(request, body)` returns."""

    def __init__(self, add_cleanup, handle):
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self):
                status, body = handle(
                    self, self.rfile.read(int(self.headers["Content-Length"] or 0))
                )
                self.send_response(status)
                self.send_header("Content-Length", len(body))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_POST

            def log_message(self, *_):
                pass

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        # A killed relay resets its connections.
        server.handle_error = lambda *_: None
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        add_cleanup(server.server_close)
        add_cleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"


class Receiver(HttpServer):
    """Records the body and the arrival time of each webhook."""

    def __init__(self, add_cleanup):
        self.deliveries = []
        super().__init__(add_cleanup, self._handle)

    def _handle(self, _, body):
        self.deliveries.append((body.decode(), time.monotonic()))
        return 200, b""


class DelayingProxy(HttpServer):
    """Forwards requests to the first node, but holds back those whose path contains `text`."""

    def __init__(self, add_cleanup, cluster, text):
        self._target, self._text = cluster.nodes[0].url, text
        self.holding, self._released, self._forwarded = (threading.Event() for _ in range(3))
        # Makes this usable in place of a cluster.
        self.nodes = [self]
        super().__init__(add_cleanup, self._handle)
        add_cleanup(self._released.set)

    def _handle(self, request, body):
        is_held = self._text in request.path
        if is_held:
            self.holding.set()
            self._released.wait()
        headers = {
            "Authorization": request.headers["Authorization"],
            "Content-Type": "application/json",
            "Idempotency-Key": request.headers.get("Idempotency-Key", ""),
        }
        url = self._target + request.path
        response = httpx.request(request.command, url, content=body, headers=headers, timeout=60)
        if is_held:
            self._forwarded.set()
        return response.status_code, response.content

    def release(self):
        self._released.set()
        until("the held request to be executed", self._forwarded.is_set)


class RejectingProxy(DelayingProxy):
    """Rejects the requests whose path contains `text`, as nginx does for a path traversal."""

    def _handle(self, request, body):
        if self._text in request.path:
            return 400, b"<h1>Bad Request</h1>"
        return super()._handle(request, body)
