#!/usr/bin/env python3
"""Compares Boomerang with BullMQ, Restate, DBOS and NATS JetStream. See docs/operations/performance.md.

Installs the peers under target/peers, and writes results.json, table.md and chart.svg there. BIN is
the directory of `boomerang` and `cluster` (default: target/release). $TMPDIR must be on a real disk.
"""

import argparse
import base64
import contextlib
import ctypes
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

# go/go.mod pins NATS and its client. Redis and PostgreSQL have the versions of the system's release.
NODE_PACKAGES = {
    "bullmq": "6.9.0",
    "ioredis": "6.2.0",
    "@restatedev/restate-server": "1.8.1",
    "@restatedev/restate-sdk": "1.17.2",
    "@restatedev/restate-sdk-clients": "1.17.2",
    "@dbos-inc/dbos-sdk": "5.3.0",
}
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
    # Between the nodes of a cluster. The client has no delay to any of them.
    round_trip_ms: int = 0
    # Calls per second, if the row measures their median duration.
    rate: int = 0
    peer: str = "BullMQ"
    # Applies only to Boomerang's worker.
    prefetch: int = 0

    @property
    def is_latency(self):
        return self.mode == "latency" or self.rate > 0


ROWS = {
    "ts-submit": Row("typescript", "submit", 64, "Submit jobs, 64 concurrent calls", is_timed=False),
    "ts-work": Row("typescript", "work", 64, "Process jobs, concurrency 64", is_timed=False),
    "ts-both": Row("typescript", "both", 64, "Submit and process at once, 64 each", is_timed=False),
    "ts-submit-512": Row("typescript", "submit", 512, "Submit jobs, 512 concurrent calls", is_timed=False),
    "ts-work-512": Row("typescript", "work", 512, "Process jobs, concurrency 512", is_timed=False),
    "ts-submit-1": Row("typescript", "submit", 1, "Submit jobs, one at a time"),
    "ts-work-1": Row("typescript", "work", 1, "Process jobs, one at a time"),
    "ts-prefetch-1": Row("typescript", "work", 1, "Process jobs, one at a time, prefetching 16", prefetch=16),
    "restate-steps": Row("typescript", "steps", 64, "Jobs with three steps, 64 at once", peer="Restate"),
    "dbos-steps": Row("typescript", "steps", 64, "Jobs with three steps, 64 at once", peer="DBOS"),
    "ts-latency": Row("typescript", "latency", 64, "p99 from due time to handler, 1,000 jobs/s"),
    "py-submit": Row("python", "submit", 32, "Submit jobs, 32 concurrent calls"),
    "py-work": Row("python", "work", 32, "Process jobs, concurrency 32"),
    "py-submit-1": Row("python", "submit", 1, "Submit jobs, one at a time"),
    "py-work-1": Row("python", "work", 1, "Process jobs, one at a time"),
    "cluster-tasks": Row("go", "tasks", 64, "Three nodes: create tasks, 64 concurrent calls", is_timed=False),
    "cluster-orders": Row("go", "orders", 64, "Three nodes: create orders, 64 concurrent calls", is_timed=False),
    "zones-tasks": Row("go", "tasks", 64, "2 ms between nodes: create tasks, 64 calls", is_timed=False, round_trip_ms=2),
    "regions-jobs": Row("go", "jobs", 64, "30 ms between nodes: submit jobs, 64 calls", is_timed=False, round_trip_ms=30),
    "regions-latency": Row("go", "jobs", 64, "30 ms between nodes: p50 of a submission at 200/s", round_trip_ms=30, rate=200),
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
    peers = {"BullMQ": "bullmq", "Restate": "@restatedev/restate-server", "DBOS": "@dbos-inc/dbos-sdk"}
    names = ", ".join(f"{name} {NODE_PACKAGES[package]}" for name, package in peers.items())
    return {**install_redis(), "typescript": f"{names}, Node.js {node}"}


def postgres_program(name):
    programs = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    if not programs:
        sys.exit("error: DBOS needs PostgreSQL; install the package postgresql")
    # PostgreSQL refuses to run as root.
    return ["setpriv", "--reuid=nobody", programs[-1]] if os.getuid() == 0 else [programs[-1]]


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
        self.pids = []
        self.peer_ports = []

    def start(self, *command, stop_signal=signal.SIGKILL):
        log = self.directory / f"{len(self.started)}.log"
        with open(log, "w") as output:
            process = subprocess.Popen([str(word) for word in command], env=ENVIRONMENT, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.send_signal, stop_signal)
        self.started.append((process, log))
        self.pids.append(process.pid)

    def wait_for_output(self, text):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not all(text in log.read_text() for _, log in self.started):
            for process, log in self.started:
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"error: a server did not start:\n{log.read_text()[-4000:]}")
            time.sleep(0.02)

    def run_client(self, *command):
        return run_json("env", f"SERVER_PIDS={' '.join(map(str, self.pids))}", *command)

    def delay_peers(self, round_trip_ms):
        command = [TOOLS / "go/delay", f"--round-trip={round_trip_ms}ms", f"--ports={','.join(map(str, self.peer_ports))}"]
        process = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self.callback(process.kill)
        if not process.stdout.readline():
            sys.exit("error: cannot delay packets; this needs /dev/net/tun and iproute2")

    def boomerang(self, build, nodes):
        options = ["--production-timeouts", "--program", build.directory / "boomerang"]
        nodes = Cluster(self.callback, nodes, *build.flags, options=options, password=PASSWORD, env=ENVIRONMENT).nodes
        self.pids += [node.pid for node in nodes]
        self.peer_ports = [node.peer.rpartition(":")[2] for node in nodes if node.peer]
        return nodes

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

    def restate(self):
        """Returns the ports of the ingress and of the admin API."""
        ports = [free_port() for _ in range(3)]
        settings = {
            "BASE_DIR": self.directory,
            "INGRESS__BIND_ADDRESS": f"{HOST}:{ports[0]}",
            "ADMIN__BIND_ADDRESS": f"{HOST}:{ports[1]}",
            "BIND_ADDRESS": f"{HOST}:{ports[2]}",
            "ADVERTISED_ADDRESS": f"http://{HOST}:{ports[2]}",
            # As many as Boomerang has shards.
            "DEFAULT_NUM_PARTITIONS": 4,
            "DISABLE_TELEMETRY": "true",
            "LOG_FILTER": "warn",
        }
        program = next((TOOLS / "typescript/node_modules/@restatedev").glob("restate-server-linux-*/bin/restate-server"))
        self.start("env", *(f"RESTATE_{name}={value}" for name, value in settings.items()), program, "--no-logo")
        return f"{ports[0]},{ports[1]}"

    def postgres(self):
        port, data = free_port(), self.directory / "postgres"
        self.directory.chmod(0o777)
        run(*postgres_program("initdb"), "--username=bench", "--auth=trust", "--no-sync", data, cwd="/")
        # SIGQUIT also ends the server's other processes.
        self.start(*postgres_program("postgres"), "-D", data, "-h", HOST, "-p", port, "-k", "", stop_signal=signal.SIGQUIT)
        self.wait_for_output("ready to accept connections")
        return port

    def nats(self):
        ports = [free_port() for _ in range(3)]
        cluster_ports = self.peer_ports = [free_port() for _ in range(3)]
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
        adapter, port = row.peer.lower(), {"BullMQ": servers.redis, "Restate": servers.restate, "DBOS": servers.postgres}[row.peer]()
    elif system == "floor":
        adapter, port = "boomerang", servers.floor()
    else:
        adapter, port = "boomerang", servers.boomerang(system, 1)[0].http.rpartition(":")[2]
    drivers = {"typescript": ["node", TOOLS / "typescript/jobs.mjs"], "python": [TOOLS / "python/bin/python", "-B", HERE / "jobs.py"]}
    numbers = [port, row.concurrency, args.jobs, args.seconds if row.is_timed else TIMEOUT_SECONDS]
    if row.prefetch and system != "peer":
        numbers.append(row.prefetch)
    if row.mode == "work" or row.is_timed and row.mode != "steps":
        # BullMQ's Python client would need half a minute to fill the queue.
        servers.run_client(*drivers["typescript"], adapter, "fill-delayed" if row.mode == "latency" else "fill", *numbers)
    return servers.run_client(*drivers[row.language], adapter, row.mode, *numbers)


def pending_tasks(nodes):
    pages = (urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{node.url}/metrics") for node in nodes)
    return sum(float(re.search(rb"^boomerang_tasks_pending (\S+)", page.read(), re.MULTILINE)[1]) for page in pages)


def call(node, method, path, body=None):
    credentials = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{node.url}/v1/{path}", body and json.dumps(body).encode(), headers, method=method)
    return json.loads(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read() or "null")


def wait_until(is_done, failure, seconds=30):
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"error: {failure}")
        time.sleep(0.1)


def move_leaders_to_first(nodes):
    """Puts the client beside its queue's leader, as NATS's client is beside its stream's."""
    for node in nodes[1:]:
        call(node, "POST", f"nodes/{node.id}/transfer-leaders")
    has_all = lambda: all(group.get("leader") == nodes[0].id for group in call(nodes[0], "GET", "groups")["groups"])
    wait_until(has_all, "the first node does not lead every shard")


def measure_cluster(servers, row, system, args):
    # The round trips make calls slower, so a sample needs fewer of them.
    count = int(2 * args.seconds * row.rate) or args.jobs // max(1, row.round_trip_ms // 5)
    warm_up = count // 10
    if system == "peer":
        kind, addresses = "messages", servers.nats()
    else:
        nodes = servers.boomerang(system, 3)
        kind, addresses = row.mode, [node.url for node in nodes]
        if kind == "jobs":
            move_leaders_to_first(nodes)
    if row.round_trip_ms:
        servers.delay_peers(row.round_trip_ms)
    options = {"warm-up": warm_up, "count": count, "callers": row.concurrency, "rate": row.rate, "kind": kind, "servers": ",".join(addresses)}
    result = servers.run_client(TOOLS / "go/publish", *(f"--{name}={value}" for name, value in options.items()))
    if system != "peer":
        stored = lambda: call(nodes[0], "GET", "queues/bench")["counts"]["pending"] if kind == "jobs" else pending_tasks(nodes)
        wait_until(lambda: stored() == warm_up + count, f"Boomerang has not stored exactly {warm_up + count} {kind}")
    return result


def enter_network_namespace():
    """Keeps the routing rules that delay packets away from the rest of the machine."""
    new_user, new_network = 0x10000000, 0x40000000
    ids = {"uid_map": os.getuid(), "gid_map": os.getgid()}
    needs_user = os.getuid() != 0
    if ctypes.CDLL(None, use_errno=True).unshare(new_network | new_user * needs_user):
        sys.exit(f"error: the rows for Restate and with a round trip need a network namespace: {os.strerror(ctypes.get_errno())}")
    if needs_user:
        Path("/proc/self/setgroups").write_text("deny")
        for name, outer in ids.items():
            Path("/proc/self", name).write_text(f"0 {outer} 1")
    run("ip", "link", "set", "lo", "up")


def compare(name, build, other_build, args):
    """Measures a row for `build`, and for `other_build` or else the peer."""
    row = ROWS[name]
    measure, peer_name = (measure_cluster, "NATS JetStream") if row.language == "go" else (measure_jobs, row.peer)
    systems = {"boomerang": build, "peer": other_build or "peer"}
    if other_build:
        peer_name = "Other build"
    elif row.language == "typescript" and row.mode in ("submit", "work") and row.concurrency <= 64 and not row.prefetch:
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
    if row.is_latency:
        ratios = [1 / ratio for ratio in ratios]
    return {
        "name": name,
        "client": CLIENTS[row.language],
        "workload": row.workload,
        "peer_name": peer_name,
        "unit": "ms" if row.is_latency else "per_second",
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
    if "dbos-steps" in names:
        versions["postgres"] = "PostgreSQL " + run(*postgres_program("postgres"), "--version", cwd="/").split()[2]
    # Restate would contact the internet. PostgreSQL does not run in a user namespace.
    isolated = [name for name in names if ROWS[name].round_trip_ms or ROWS[name].peer == "Restate"]
    rows = {name: compare(name, build, other_build, args) for name in names if name not in isolated}
    if isolated:
        enter_network_namespace()
        rows |= {name: compare(name, build, other_build, args) for name in isolated}
    return {
        "date": str(datetime.date.today()),
        "commit": run("git", "describe", "--always", "--dirty", "--exclude=*", cwd=ROOT).strip(),
        "machine": machine(),
        "versions": versions,
        "pairs": args.pairs,
        "jobs": args.jobs,
        "is_standard": not other_build and not build.flags and args.jobs >= JOBS_DEFAULT and set(names) == set(ROWS),
        "rows": [rows[name] for name in names],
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
