#!/usr/bin/env python3
"""Compares Boomerang with BullMQ and NATS JetStream. docs/operations/performance.md has the method.

Installs the peers under target/peers, and writes results.json, table.md and chart.svg there. BIN is
the directory of `boomerang` and `cluster` (default: target/release). $TMPDIR must be on a real disk.
"""

import argparse
import contextlib
import datetime
import hashlib
import json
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

# go/go.mod pins NATS and its client. Redis has the version of the system's release.
NODE_PACKAGES = {"bullmq": "6.9.0", "ioredis": "6.2.0"}
PYTHON_BULLMQ = "3.4.4"

HOST = "127.0.0.1"
PASSWORD = "bench"
TIMEOUT_SECONDS = 300
JOBS_DEFAULT = 50_000
# BOOMERANG_* variables would override the default settings.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("BOOMERANG_")}


class Row(NamedTuple):
    language: str
    mode: str
    concurrency: int
    workload: str
    # Whether the row ends after --seconds, on a queue that already has --jobs jobs.
    is_timed: bool = True


ROWS = {
    "ts-submit": Row("typescript", "submit", 64, "Submit jobs, 64 concurrent calls", is_timed=False),
    "ts-work": Row("typescript", "work", 64, "Process jobs, concurrency 64", is_timed=False),
    "ts-submit-1": Row("typescript", "submit", 1, "Submit jobs, one at a time"),
    "ts-work-1": Row("typescript", "work", 1, "Process jobs, one at a time"),
    "ts-latency": Row("typescript", "latency", 64, "p99 from due time to handler, 1,000 jobs/s"),
    "py-submit": Row("python", "submit", 32, "Submit jobs, 32 concurrent calls"),
    "py-work": Row("python", "work", 32, "Process jobs, concurrency 32"),
    "py-submit-1": Row("python", "submit", 1, "Submit jobs, one at a time"),
    "py-work-1": Row("python", "work", 1, "Process jobs, one at a time"),
    "cluster-tasks": Row("go", "tasks", 64, "Three nodes: create tasks, 64 concurrent calls", is_timed=False),
    "cluster-orders": Row("go", "orders", 64, "Three nodes: create orders, 64 concurrent calls", is_timed=False),
}
CLIENTS = {"typescript": "TypeScript SDK", "python": "Python SDK (asyncio)", "go": "Go SDK"}


class Build(NamedTuple):
    """A Boomerang server to measure."""

    directory: Path
    flags: list

    def __str__(self):
        return " ".join([str(self.directory / "boomerang"), *self.flags])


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
    directory = TOOLS / "python"

    def packages():
        run(sys.executable, "-m", "venv", "--clear", directory)
        run(directory / "bin/pip", "install", "--quiet", "--disable-pip-version-check", f"bullmq=={PYTHON_BULLMQ}")

    install(directory, [PYTHON_BULLMQ, sys.version], packages)
    return {"python": f"BullMQ {PYTHON_BULLMQ} on Python {sys.version.split()[0]}"}


def install_go():
    directory = TOOLS / "go"
    source = HERE / "go"
    build = ["nice", "go", "build", "-p", "1", "-buildvcs=false", "-o", f"{directory}/"]
    server = "github.com/nats-io/nats-server/v2"
    client = "github.com/nats-io/nats.go"

    def nats():
        run(*build, server, cwd=source)

    def programs():
        run(*build, "./...", cwd=source)

    install(directory, [source / "go.mod"], nats)
    install(directory, [*sources(source), *sources(ROOT / "sdk/go")], programs)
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

    def boomerang(self, build, nodes):
        options = ["--production-timeouts", "--program", build.directory / "boomerang"]
        return Cluster(self.callback, nodes, *build.flags, options=options, password=PASSWORD, env=ENVIRONMENT).nodes

    def floor(self):
        """Starts go/floor, a minimal server that shows what the SDK and the disk alone allow."""
        port = free_port()
        self.start(TOOLS / "go/floor", "--port", port, "--file", self.directory / "floor")
        self.wait_for_output("ready")
        return port

    def redis(self, appendfsync="always"):
        port = free_port()
        persistence = ["--dir", self.directory, "--save", "", "--appendonly", "yes", "--appendfsync", appendfsync]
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
            self.start(TOOLS / "go/nats-server", "--config", path)
        self.wait_for_output("Server is ready")
        return [f"{HOST}:{port}" for port in ports]


def measure_jobs(servers, row, system, args):
    """Takes one sample. `system` is a `Build`, "peer" (the competing product) or "floor"."""
    if system == "peer":
        adapter, port = "bullmq", servers.redis()
    elif system == "floor":
        adapter, port = "boomerang", servers.floor()
    else:
        adapter, port = "boomerang", servers.boomerang(system, 1)[0].http.rpartition(":")[2]
    drivers = {"typescript": ["node", TOOLS / "typescript/jobs.mjs"], "python": [TOOLS / "python/bin/python", "-B", HERE / "jobs.py"]}
    numbers = [port, row.concurrency, args.jobs, args.seconds if row.is_timed else TIMEOUT_SECONDS]
    if row.is_timed or row.mode == "work":
        # BullMQ's Python client would need half a minute to fill the queue.
        run_json(*drivers["typescript"], adapter, "fill-delayed" if row.mode == "latency" else "fill", *numbers)
    return run_json(*drivers[row.language], adapter, row.mode, *numbers)


def pending_tasks(nodes):
    pages = (urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{node.url}/metrics") for node in nodes)
    return sum(float(re.search(rb"^boomerang_tasks_pending (\S+)", page.read(), re.MULTILINE)[1]) for page in pages)


def measure_cluster(servers, row, system, args):
    warm_up = args.jobs // 10
    command = [TOOLS / "go/publish", "--warm-up", warm_up, "--count", args.jobs, "--callers", row.concurrency]
    if system == "peer":
        return run_json(*command, "--kind", "messages", "--servers", ",".join(servers.nats()))
    nodes = servers.boomerang(system, 3)
    result = run_json(*command, "--kind", row.mode, "--servers", ",".join(node.url for node in nodes))
    deadline = time.monotonic() + 30
    while (stored := pending_tasks(nodes)) != warm_up + args.jobs:
        if time.monotonic() > deadline:
            sys.exit(f"error: Boomerang stored {stored:.0f} of {warm_up + args.jobs} tasks")
        time.sleep(0.1)
    return result


def compare(name, build, other_build, args):
    """Measures a row for `build`, and for `other_build` or else the peer."""
    row = ROWS[name]
    measure, peer_name = (measure_cluster, "NATS JetStream") if row.language == "go" else (measure_jobs, "BullMQ")
    systems = {"boomerang": build, "peer": other_build or "peer"}
    if other_build:
        peer_name = "Other build"
    elif row.language == "typescript" and row.mode != "latency":
        systems["floor"] = "floor"
    samples = {side: [] for side in systems}
    for pair in range(args.pairs):
        for side in reversed(systems) if pair % 2 else systems:
            with Servers() as servers:
                sample = measure(servers, row, systems[side], args)
            samples[side].append(sample)
            details = " ".join(f"{key}={value:.1f}" for key, value in sample.items())
            print(f"{name} {pair + 1}/{args.pairs} {peer_name if side == 'peer' else side.capitalize()}: {details}", file=sys.stderr)
    ratios = [ours["value"] / theirs["value"] for ours, theirs in zip(samples["boomerang"], samples["peer"])]
    # A ratio above 1 always means that Boomerang is better.
    if row.mode == "latency":
        ratios = [1 / ratio for ratio in ratios]
    return {
        "name": name,
        "client": CLIENTS[row.language],
        "workload": row.workload,
        "peer_name": peer_name,
        "unit": "ms" if row.mode == "latency" else "per_second",
        **{side: statistics.median(sample["value"] for sample in samples[side]) for side in samples},
        "ratio": statistics.median(ratios),
        "ratios": ratios,
        "samples": samples,
    }


def measure_all(names, args):
    if run("stat", "--file-system", "--format=%T", tempfile.gettempdir()).strip() in ("tmpfs", "ramfs"):
        sys.exit(f"error: {tempfile.gettempdir()} is in memory, where fsync costs nothing; set TMPDIR to a directory on a disk")
    build = Build(BIN, args.node_flag)
    other_build = Build((args.against or BIN).resolve(), args.against_flag) if args.against or args.against_flag else None
    versions = {"boomerang": run(BIN / "boomerang", "--version").strip().capitalize()}
    languages = {ROWS[name].language for name in names}
    if languages & {"typescript", "python"}:
        versions.update(install_typescript())
    if "python" in languages:
        versions.update(install_python())
    if languages & {"typescript", "go"}:
        versions.update(install_go())
    if other_build:
        versions = {"boomerang": f"`{build}`", "other": f"against `{other_build}`"}
    return {
        "date": str(datetime.date.today()),
        "machine": machine(),
        "versions": versions,
        "pairs": args.pairs,
        "jobs": args.jobs,
        "is_standard": not other_build and not build.flags and args.jobs >= JOBS_DEFAULT and set(names) == set(ROWS),
        "rows": [compare(name, build, other_build, args) for name in names],
    }


def machine():
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    name = re.sub(r"\((R|TM)\)", "", model[1]) if model else os.uname().machine
    return f"{len(os.sched_getaffinity(0))} cores ({name})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", default=",".join(ROWS), help=f"comma-separated rows (default: all of {', '.join(ROWS)})")
    parser.add_argument("--pairs", type=int, default=3, help="measurements per system and row (default: 3)")
    parser.add_argument("--jobs", type=int, default=JOBS_DEFAULT, help=f"jobs per queue, and tasks per cluster (default: {JOBS_DEFAULT})")
    parser.add_argument("--seconds", type=float, default=2, help="length of the Python, one-at-a-time and latency rows (default: 2)")
    parser.add_argument("--node-flag", action="append", default=[], metavar="FLAG", help="server flag, such as --node-flag=--shards=4 (repeatable)")
    parser.add_argument("--against", type=Path, metavar="DIR", help="compare with the `boomerang` in this directory instead of the peers")
    parser.add_argument("--against-flag", action="append", default=[], metavar="FLAG", help="server flag for --against, which then defaults to BIN (repeatable)")
    parser.add_argument("--update", action="store_true", help="write the table and the chart into docs/operations/performance.md")
    parser.add_argument("--results", type=Path, metavar="FILE", help="report an earlier results.json instead of measuring")
    args = parser.parse_args()
    names = args.rows.split(",")
    if unknown := [name for name in names if name not in ROWS]:
        parser.error(f"unknown row '{unknown[0]}'; choose from {', '.join(ROWS)}")
    if args.pairs < 1 or args.seconds <= 0 or args.jobs < 1000:
        parser.error("--pairs and --seconds must be positive, and --jobs at least 1000")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    results = json.loads(args.results.read_text()) if args.results else measure_all(names, args)
    TOOLS.mkdir(parents=True, exist_ok=True)
    (TOOLS / "results.json").write_text(json.dumps(results, indent=2) + "\n")
    (TOOLS / "table.md").write_text(report.markdown(results) + "\n")
    (TOOLS / "chart.svg").write_text(report.svg(results))
    print(report.markdown(results))
    print(f"saved results.json, table.md and chart.svg in {TOOLS}", file=sys.stderr)
    if args.update:
        if not results["is_standard"]:
            sys.exit(f"error: --update needs all rows, at least {JOBS_DEFAULT} jobs, and neither --node-flag nor --against")
        report.update_docs(ROOT, results)


if __name__ == "__main__":
    main()
