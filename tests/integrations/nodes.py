"""Boomerang nodes for the integration tests. scripts/integrations.sh runs the tests."""

import os
import signal
from collections import Counter

import httpx
from harness import BIN, Process, free_port, temp_dir, until

FULL_SIZE = os.environ.get("FULL_SIZE") == "1"
PASSWORD = "integration-test-password"


class Node:
    def __init__(self, add_cleanup, *flags):
        address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{address}"
        self.tcp_address, self.data_dir = f"127.0.0.1:{free_port()}", temp_dir(add_cleanup)
        self._add_cleanup = add_cleanup
        self._command = (
            *(BIN / "boomerang", "serve", "--data-dir", self.data_dir, "--shards", 2),
            *("--tcp-addr", self.tcp_address, "--http-addr", address),
            *("--admin-password", PASSWORD, *flags),
        )
        self.api = httpx.Client(base_url=self.url, auth=("admin", PASSWORD), timeout=60)
        add_cleanup(self.api.close)
        self.start()

    def start(self):
        self.process = Process(self._add_cleanup, *self._command)

    def kill(self):
        self.process.stop(signal.SIGKILL)

    def is_running(self):
        return self.process.child.poll() is None

    def is_ready(self):
        assert self.is_running(), self.process.output()
        try:
            return self.api.get("/readyz").is_success
        except httpx.TransportError:
            return False


class Cluster:
    """Nodes whose callbacks may reach the network `allow`."""

    def __init__(self, add_cleanup, size=1, *flags, allow="127.0.0.1"):
        peers = {id: f"127.0.0.1:{free_port()}" for id in range(1, size + 1)}
        members = ",".join(f"{id}={address}" for id, address in peers.items())
        secret = temp_dir(add_cleanup) / "cluster-secret"
        secret.touch(0o600)
        secret.write_text(os.urandom(32).hex())
        self.nodes = []
        for id, address in peers.items():
            peer_flags = ("--node-id", id, "--peer-addr", address, "--peers", members)
            peer_flags += ("--cluster-secret-file", secret)
            own_flags = ("--callback-allow", allow, *flags, *(peer_flags if size > 1 else ()))
            self.nodes.append(Node(add_cleanup, *own_flags))
        # A list, so that a node that has exited is reported even if an earlier one is not ready.
        until("the nodes to be ready", lambda: all([node.is_ready() for node in self.nodes]))

    def request(self, method, path, json=None, **options):
        """Sends a request as the administrator, and returns the response's JSON, if any."""

        def send():
            node = next(node for node in self.nodes if node.is_running())
            try:
                response = node.api.request(method, path, json=json, **options)
            except httpx.ConnectError:
                return None
            return None if response.status_code == 503 else response

        response = until(f"a response to {method} {path}", send)
        assert response.is_success, f"{method} {path}: {response.status_code} {response.text}"
        return response.json() if response.content else None

    def leader(self):
        """The running node that leads the most shards."""

        def find():
            groups = self.request("GET", "/v1/groups")["groups"]
            leaders = Counter(group.get("leader") for group in groups if "shard" in group)
            nodes = (self.nodes[int(id) - 1] for id, _ in leaders.most_common() if id)
            return next((node for node in nodes if node.is_running()), None)

        return until("a leader", find)
