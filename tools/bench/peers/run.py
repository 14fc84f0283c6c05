#!/usr/bin/env python3
"""Compares Boomerang with BullMQ and NATS JetStream. docs/operations/performance.md has the method.

Installs the peers under target/peers, and writes results.json, table.md and chart.svg there. BIN is
the directory of `boomerang`, `boomerang-bench` and `cluster` (default: target/release). $TMPDIR must
be on a real disk.
"""

import argparse
import contextlib
import datetime
import hashlib
import json
import math
import os
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
BIN = Path(os.environ.get("BIN", TARGET / "release")).resolve()
TOOLS = TARGET / "peers"

sys.dont_write_bytecode = True
sys.path.append(str(ROOT / "deploy/tests"))
os.environ["BIN"] = str(BIN)
import report
from harness import Cluster, free_port

# jetstream/go.mod pins NATS and its client. Redis has the version of the system's release.
NODE_PACKAGES = {"bullmq": "6.9.0", "ioredis": "6.2.0"}
PYTHON_BULLMQ = "3.4.4"

HOST = "127.0.0.1"
PASSWORD = "bench"
TIMEOUT_SECONDS = 120
# BOOMERANG_* variables would override the default settings.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("BOOMERANG_")}


class Row(NamedTuple):
    language: str
    mode: str
    concurrency: int
    workload: str


ROWS = {
    "ts-submit": Row("typescript", "submit", 64, "Submit jobs, 64 concurrent calls"),
    "ts-work": Row("typescript", "work", 64, "Process jobs, concurrency 64"),
    "ts-submit-1": Row("typescript", "submit", 1, "Submit jobs, one at a time"),
    "ts-work-1": Row("typescript", "work", 1, "Process jobs, one at a time"),
    "ts-latency": Row("typescript", "latency", 64, "p99 from due time to handler, 1,000 jobs/s"),
    "py-submit": Row("python", "submit", 32, "Submit jobs, 32 concurrent calls"),
    "py-work": Row("python", "work", 32, "Process jobs, concurrency 32"),
    "py-submit-1": Row("python", "submit", 1, "Submit jobs, one at a time"),
    "py-work-1": Row("python", "work", 1, "Process jobs, one at a time"),
    "cluster": Row("rust", "register", 64, "Create tasks on three nodes, 64 in flight"),
}
CLIENTS = {"typescript": "TypeScript SDK", "python": "Python SDK (asyncio)", "rust": "Rust client"}


def run(*command, cwd=None, timeout=None):
    """Returns the command's standard output. Exits if it fails."""
    words = [str(word) for word in command]
    try:
        return subprocess.run(words, cwd=cwd, env=ENVIRONMENT, timeout=timeout, check=True, stdout=subprocess.PIPE, text=True).stdout
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"{getattr(error, 'stdout', None) or ''}error: {words[0]} failed: {error}")


def run_json(*command):
    return json.loads(run(*command, timeout=TIMEOUT_SECONDS))


def install(directory, inputs, action):
    """Calls `action`, unless it has already succeeded for the same inputs (strings and files)."""
    digest = hashlib.sha256(b"".join(item.read_bytes() if isinstance(item, Path) else item.encode() for item in inputs)).hexdigest()
    stamp = directory / f"{action.__name__}.stamp"
    if not stamp.exists() or stamp.read_text() != digest:
        print(f"installing {directory.name}: {action.__name__}", file=sys.stderr)
        directory.mkdir(parents=True, exist_ok=True)
        stamp.unlink(missing_ok=True)
        action()
        stamp.write_text(digest)


def sources(directory):
    return sorted(path for path in directory.rglob("*") if path.is_file() and "__pycache__" not in path.parts)


def install_redis():
    """Unpacks Debian's packages, because installing them needs root and starts a service."""
    directory = TOOLS / "redis"

    def packages():
        run("apt-get", "download", "-q", "redis-server", "redis-tools", "libjemalloc2", "liblzf1", "libatomic1", cwd=directory)
        for package in directory.glob("*.deb"):
            run("dpkg", "-x", package, directory)
            package.unlink()

    install(directory, [], packages)
    return {"redis": "Redis " + re.search(r"v=(\S+)", run(*redis_command(), "--version"))[1]}


def redis_command():
    libraries = ":".join(map(str, (TOOLS / "redis").glob("usr/lib/*-linux-*")))
    return ["env", f"LD_LIBRARY_PATH={libraries}", TOOLS / "redis/usr/bin/redis-server"]


def install_typescript():
    directory, source = TOOLS / "typescript", ROOT / "sdk/typescript"
    copy = directory / "sdk"
    npm_install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--no-package-lock", "--silent"]

    def packages():
        copy.mkdir(exist_ok=True)
        shutil.copy(source / "package.json", copy)
        run(*npm_install, cwd=copy)
        (directory / "package.json").write_text(json.dumps({"dependencies": {**NODE_PACKAGES, "boomerang-sdk": "file:sdk"}}))
        run(*npm_install, cwd=directory)

    def sdk():
        for name in ("src", "dist"):
            shutil.rmtree(copy / name, ignore_errors=True)
        shutil.copytree(source / "src", copy / "src")
        for path in source.glob("tsconfig*.json"):
            shutil.copy(path, copy)
        run("npm", "run", "--silent", "build", cwd=copy)

    install(directory, [source / "package.json", str(NODE_PACKAGES)], packages)
    install(directory, [*sorted(source.glob("*.json")), *sources(source / "src")], sdk)
    # Node.js looks for packages next to the program.
    shutil.copy(HERE / "jobs.mjs", directory)
    node = run("node", "--version").strip().lstrip("v")
    return {**install_redis(), "typescript": f"BullMQ {NODE_PACKAGES['bullmq']} on Node.js {node}"}


def install_python():
    directory, source = TOOLS / "python", ROOT / "sdk/python"

    def packages():
        run(sys.executable, "-m", "venv", "--clear", directory)
        # The editable install follows the working tree.
        run(directory / "bin/pip", "install", "--quiet", "--disable-pip-version-check", f"bullmq=={PYTHON_BULLMQ}", "--editable", source)

    install(directory, [source / "pyproject.toml", PYTHON_BULLMQ, str(source), sys.version], packages)
    return {**install_redis(), "python": f"BullMQ {PYTHON_BULLMQ} on Python {sys.version.split()[0]}"}


def install_nats():
    directory, source = TOOLS / "nats", HERE / "jetstream"
    server, client = "github.com/nats-io/nats-server/v2", "github.com/nats-io/nats.go"

    def programs():
        run("nice", "go", "build", "-p", "1", "-buildvcs=false", "-o", f"{directory}/", ".", server, cwd=source)

    install(directory, sources(source), programs)
    versions = dict(re.findall(r"(\S+) v(\S+)", (source / "go.mod").read_text()))
    return {"nats": f"NATS {versions[server]} with its Go client {versions[client]}"}


class Servers(contextlib.ExitStack):
    """The processes and data of one measurement."""

    def __init__(self):
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="boomerang-peers-")))
        self.started = []

    def start(self, *command):
        log = self.directory / f"{len(self.started)}.log"
        with open(log, "w") as output:
            process = subprocess.Popen([str(word) for word in command], env=ENVIRONMENT, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.kill)
        self.started.append((process, log))

    def wait_for_output(self, text):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not all(text in log.read_text() for _, log in self.started):
            for process, log in self.started:
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"error: a server did not start:\n{log.read_text()[-4000:]}")
            time.sleep(0.02)

    def boomerang(self, nodes):
        # The benchmark's tasks have a callback on loopback.
        return Cluster(self.callback, nodes, "--callback-allow", HOST, password=PASSWORD, env=ENVIRONMENT).nodes

    def redis(self):
        port = free_port()
        persistence = ["--dir", self.directory, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        self.start(*redis_command(), "--bind", HOST, "--port", port, *persistence)
        self.wait_for_output("Ready to accept connections")
        return port

    def nats(self):
        ports = [free_port() for _ in range(3)]
        cluster_ports = [free_port() for _ in range(3)]
        routes = [f"nats://{HOST}:{port}" for port in cluster_ports]
        for port, cluster_port in zip(ports, cluster_ports):
            config = {
                "server_name": f"{HOST}:{port}",
                "listen": f"{HOST}:{port}",
                "jetstream": {"store_dir": str(self.directory / str(port)), "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": f"{HOST}:{cluster_port}", "routes": routes},
            }
            path = self.directory / f"{port}.conf"
            path.write_text(json.dumps(config))
            self.start(TOOLS / "nats/nats-server", "--config", path)
        self.wait_for_output("Server is ready")
        return [f"{HOST}:{port}" for port in ports]


def measure_jobs(servers, row, side, seconds):
    system, port = ("boomerang", servers.boomerang(1)[0].http.rpartition(":")[2]) if side == "boomerang" else ("bullmq", servers.redis())
    drivers = {"typescript": ["node", TOOLS / "typescript/jobs.mjs"], "python": [TOOLS / "python/bin/python", "-B", HERE / "jobs.py"]}
    return run_json(*drivers[row.language], system, row.mode, port, row.concurrency, seconds)


def pending_tasks(nodes):
    pages = (urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{node.url}/metrics") for node in nodes)
    return sum(float(re.search(rb"^boomerang_tasks_pending (\S+)", page.read(), re.MULTILINE)[1]) for page in pages)


def measure_cluster(servers, row, side, seconds):
    nodes = servers.boomerang(3) if side == "boomerang" else None
    addresses = ",".join([node.tcp for node in nodes] if nodes else servers.nats())
    if side == "boomerang":
        command = [BIN / "boomerang-bench", "register", "--addr", addresses, "--password", PASSWORD, "--keep", "--quiet", "--json", "--tasks"]
    else:
        command = [TOOLS / "nats/jetstream", "--servers", addresses, "--messages"]
    counts = []

    def send(count):
        counts.append(max(4 * row.concurrency, math.ceil(count)))
        return run_json(*command, counts[-1], "--connections", row.concurrency, "--inflight", 1, "--payload", 100)["per_second"]

    # Two warm-up rounds determine the size of the measured one.
    rate = send(send(1000 * seconds) * seconds / 3)
    rate = send(rate * seconds)
    # The NATS driver checks its own stream.
    deadline = time.monotonic() + 30
    while nodes and (stored := pending_tasks(nodes)) != sum(counts):
        if time.monotonic() > deadline:
            sys.exit(f"error: Boomerang stored {stored:.0f} of {sum(counts)} tasks")
        time.sleep(0.1)
    return {"value": rate, "count": counts[-1], "seconds": counts[-1] / rate}


def compare(name, pairs, seconds):
    row = ROWS[name]
    measure, peer_name = (measure_cluster, "NATS JetStream") if name == "cluster" else (measure_jobs, "BullMQ")
    unit = "ms" if row.mode == "latency" else "per_second"
    samples = {"boomerang": [], "peer": []}
    for pair in range(pairs):
        for side, measurements in samples.items():
            with Servers() as servers:
                measurements.append(measure(servers, row, side, seconds))
            details = " ".join(f"{key}={value:.1f}" for key, value in measurements[-1].items())
            print(f"{name} {pair + 1}/{pairs} {peer_name if side == 'peer' else 'Boomerang'}: {details}", file=sys.stderr)
    ours, theirs = (statistics.median(sample["value"] for sample in measurements) for measurements in samples.values())
    description = {"name": name, "client": CLIENTS[row.language], "workload": row.workload, "peer_name": peer_name, "unit": unit}
    return {**description, "boomerang": ours, "peer": theirs, "ratio": theirs / ours if unit == "ms" else ours / theirs, "samples": samples}


def machine():
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    name = re.sub(r"\((R|TM)\)", "", model[1]) if model else os.uname().machine
    return f"{len(os.sched_getaffinity(0))} cores ({name})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", default=",".join(ROWS), help=f"comma-separated rows (default: all of {', '.join(ROWS)})")
    parser.add_argument("--pairs", type=int, default=3, help="measurements per system and row (default: 3)")
    parser.add_argument("--seconds", type=float, default=2, help="approximate length of a measurement (default: 2)")
    parser.add_argument("--update", action="store_true", help="write the table and the chart into README.md and docs/")
    parser.add_argument("--results", type=Path, metavar="FILE", help="report an earlier results.json instead of measuring")
    args = parser.parse_args()
    results = json.loads(args.results.read_text()) if args.results else None
    names = [row["name"] for row in results["rows"]] if results else args.rows.split(",")
    if unknown := [name for name in names if name not in ROWS]:
        parser.error(f"unknown row '{unknown[0]}'; choose from {', '.join(ROWS)}")
    if args.pairs < 1 or args.seconds <= 0:
        parser.error("--pairs and --seconds must be positive")
    if args.update and set(names) != set(ROWS):
        parser.error("--update needs all rows")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    if not results:
        if run("stat", "--file-system", "--format=%T", tempfile.gettempdir()).strip() in ("tmpfs", "ramfs"):
            sys.exit(f"error: {tempfile.gettempdir()} is in memory, where fsync costs nothing; set TMPDIR to a directory on a disk")
        versions = {"boomerang": run(BIN / "boomerang", "--version").strip().capitalize()}
        for language, installer in (("typescript", install_typescript), ("python", install_python), ("rust", install_nats)):
            if any(ROWS[name].language == language for name in names):
                versions.update(installer())
        results = {"date": str(datetime.date.today()), "machine": machine(), "versions": versions, "pairs": args.pairs}
        results["rows"] = [compare(name, args.pairs, args.seconds) for name in names]
    TOOLS.mkdir(parents=True, exist_ok=True)
    (TOOLS / "results.json").write_text(json.dumps(results, indent=2) + "\n")
    (TOOLS / "table.md").write_text(report.markdown(results) + "\n")
    (TOOLS / "chart.svg").write_text(report.svg(results))
    print(report.markdown(results))
    print(f"saved results.json, table.md and chart.svg in {TOOLS}", file=sys.stderr)
    if args.update:
        report.update_docs(ROOT, results)


if __name__ == "__main__":
    main()
