#!/usr/bin/env python3
"""Runs a three-node cluster for the scenarios in cluster/. README.md describes the protocol."""

from __future__ import annotations

import base64
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Callable

PASSWORD = "swordfish"
HOST = "127.0.0.1"
TIMEOUT_SECONDS = 120


def reserve_port() -> socket.socket:
    """Binds a port without listening, so that no other process gets it while its node is down."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((HOST, 0))
    return reservation


class Node:
    def __init__(self, node_id: int, directory: Path) -> None:
        self.id = node_id
        self.data = directory / f"data-{node_id}"
        self.log = directory / f"log-{node_id}"
        self.reservations = [reserve_port() for _ in range(3)]
        self.tcp, self.http, self.peer = (f"{HOST}:{each.getsockname()[1]}" for each in self.reservations)
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, peers: str) -> None:
        # Only Linux lets the node listen on a port that is still reserved.
        if sys.platform != "linux":
            for reservation in self.reservations:
                reservation.close()
        command = [os.environ.get("BOOMERANG_BIN", "boomerang"), "serve", "--node-id", str(self.id), "--data-dir", str(self.data)]
        command += ["--tcp-addr", self.tcp, "--http-addr", self.http, "--peer-addr", self.peer, "--peers", peers, "--shards", "1"]
        command += ["--callback-allow", HOST, "--admin-password", PASSWORD]
        environment = {**os.environ, "BOOMERANG_CLUSTER_SECRET": "the cluster secret of the SDK scenarios"}
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def get(self, path: str) -> bytes | None:
        """Returns the response body, or None if the request fails."""
        connection = http.client.HTTPConnection(self.http, timeout=10)
        try:
            credentials = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
            connection.request("GET", path, headers={"Authorization": f"Basic {credentials}"})
            response = connection.getresponse()
            return response.read() if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def leader(self) -> int | None:
        """Returns the ID of the data shard's leader, as this node sees it."""
        body = self.get("/v1/groups")
        groups = json.loads(body)["groups"] if body else []
        # The other group is the system shard, which has no number.
        return next((group.get("leader") for group in groups if group.get("shard") is not None), None)


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.nodes = [Node(node_id, directory) for node_id in (1, 2, 3)]

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.process]

    def restart(self) -> None:
        """Starts every node that is not running, and waits until all are ready."""
        for node in self.nodes:
            if not node.process:
                node.start(",".join(f"{peer.id}={peer.peer}" for peer in self.nodes))
        self.wait_for("all nodes to be ready", lambda: all(node.get("/readyz") is not None for node in self.nodes))
        self.wait_for("a leader", self.leader)

    def kill_leader(self) -> None:
        self.wait_for("a leader", self.leader).kill()

    def leader(self) -> Node | None:
        """Returns the data shard's leader if all running nodes agree on it."""
        leaders = {node.leader() for node in self.running()}
        return next((node for node in self.running() if leaders == {node.id}), None)

    def wait_for(self, description: str, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (result := condition()):
            for node in self.nodes:
                if node.process and node.process.poll() is not None:
                    sys.exit(f"node {node.id} exited with code {node.process.returncode}:\n{node.log.read_text()[-4000:]}")
            if time.monotonic() > deadline:
                logs = "".join(f"\nnode {node.id}:\n{node.log.read_text()[-4000:]}" for node in self.nodes)
                sys.exit(f"timed out waiting for {description}{logs}")
            time.sleep(0.05)
        return result


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="boomerang-cluster-") as directory:
        cluster = Cluster(Path(directory))
        commands = {"kill_leader": cluster.kill_leader, "restart": cluster.restart}
        try:
            cluster.restart()
            print(json.dumps({"urls": [f"http://{node.http}" for node in cluster.nodes], "password": PASSWORD}), flush=True)
            for line in sys.stdin:
                if line.strip() not in commands:
                    sys.exit(f"unknown command {line.strip()!r}; use kill_leader or restart")
                commands[line.strip()]()
                print("ok", flush=True)
        finally:
            for node in cluster.nodes:
                node.kill()


if __name__ == "__main__":
    main()
