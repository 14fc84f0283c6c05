#!/usr/bin/env python3
"""Measures how throughput grows with the number of nodes, if each has the same share of a core.

Each node has one shard's leadership and one Go client. Needs root, for a cgroup per node, and etcd.
BIN is the directory of `boomerang` and `cluster` (default: target/release).
"""

import argparse
import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
import run

CALLERS = 128
# A node that has used its share waits for the next period, so a short one keeps latency realistic.
PERIOD_US = 20_000
PARTITIONS_PER_NODE = 4
CGROUPS = Path("/sys/fs/cgroup")


@contextlib.contextmanager
def cpu_limit(pid, share):
    is_v2 = (CGROUPS / "cgroup.controllers").exists()
    group = (CGROUPS if is_v2 else CGROUPS / "cpu") / f"boomerang-bench-{pid}"
    quota = round(share * PERIOD_US)
    limits = {"cpu.max": f"{quota} {PERIOD_US}"} if is_v2 else {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": quota}
    try:
        group.mkdir()
    except OSError as error:
        sys.exit(f"error: cannot limit the nodes' CPU time; run this as root: {error}")
    try:
        for name, value in {**limits, "cgroup.procs": pid}.items():
            (group / name).write_text(str(value))
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            (group.parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def cpu_seconds(nodes):
    stats = (Path(f"/proc/{node.pid}/stat").read_text().rpartition(")")[2].split() for node in nodes)
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def has_one_leader_each(nodes):
    groups = run.call(nodes[0], "GET", "groups")["groups"]
    return {group.get("leader") for group in groups[1:]} == {node.id for node in nodes}


def measure(size, kind, args):
    """Returns the operations per second, and the microseconds of all nodes' CPU time for each."""
    with contextlib.ExitStack() as stack:
        options = ["--etcd", "--program", run.BIN / "boomerang"]
        nodes = run.Cluster(stack.callback, size, f"--shards={size}", options=options, password=run.PASSWORD, env=run.ENVIRONMENT).nodes
        run.wait_until(lambda: has_one_leader_each(nodes), "the leaders are not spread over all nodes", seconds=120)
        run.call(nodes[0], "PUT", "queues/bench", {"partitions": min(64, PARTITIONS_PER_NODE * size)})
        # A first login hashes the password, which would take a limited node seconds.
        for node in nodes:
            run.call(node, "GET", "queues/bench")
        clients = []
        for first in range(size):
            urls = ",".join(node.url for node in nodes[first:] + nodes[:first])
            command = [run.TOOLS / "go/publish", f"--kind={kind}", f"--servers={urls}", f"--callers={CALLERS}", f"--duration={args.seconds}s"]
            clients.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, env=run.ENVIRONMENT)))
            stack.callback(clients[-1].kill)
        started = time.monotonic()
        time.sleep(args.seconds / 8)
        for node in nodes:
            stack.enter_context(cpu_limit(node.pid, args.share))
        time.sleep(started + args.seconds / 2 - time.monotonic())
        cpu_before = cpu_seconds(nodes)
        time.sleep(args.seconds)
        cpu = cpu_seconds(nodes) - cpu_before
        if any(client.wait(run.TIMEOUT_SECONDS) for client in clients):
            sys.exit("error: a client failed")
        count = sum(json.load(client.stdout)["count"] for client in clients)
    print(f"{kind}, {size} nodes: {count / args.seconds:.0f}/s, using {cpu / (size * args.share * args.seconds):.0%} of the shares", file=sys.stderr)
    return count / args.seconds, 1e6 * cpu / count


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", default="3,6,9", help="comma-separated cluster sizes (default: 3,6,9)")
    parser.add_argument("--kinds", default="tasks,queue", help="tasks to create them, queue to submit and run jobs (default: both)")
    parser.add_argument("--share", type=float, default=0.15, help="share of a core per node (default: 0.15)")
    parser.add_argument("--seconds", type=float, default=10, help="length of a sample (default: 10)")
    parser.add_argument("--rounds", type=int, default=3, help="samples per size (default: 3)")
    args = parser.parse_args()
    sizes = [int(size) for size in args.nodes.split(",")]
    if max(sizes) * args.share > 0.75 * len(os.sched_getaffinity(0)):
        parser.error("the nodes would leave the clients too little CPU time; lower --share")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    run.install_go()

    lines = [f"| Workload | Nodes | Per second | Against {sizes[0]} nodes | Range | Server CPU (µs) |", "| --- | ---: | ---: | ---: | ---: | ---: |"]
    for kind in args.kinds.split(","):
        rounds = [{size: measure(size, kind, args) for size in (sizes[::-1] if number % 2 else sizes)} for number in range(args.rounds)]
        for size in sizes:
            rate, cpu = (statistics.median(samples[size][column] for samples in rounds) for column in (0, 1))
            ratios = [samples[size][0] / samples[sizes[0]][0] for samples in rounds]
            lines.append(f"| {kind} | {size} | {rate:,.0f} | {statistics.median(ratios):.2f} | {min(ratios):.2f}–{max(ratios):.2f} | {cpu:,.0f} |")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
