#!/usr/bin/env python3
"""Measures what waiting jobs cost one node: memory, and the speed of other work.

docs/operations/performance.md has the method. Needs Linux and Python 3.15. BIN is the directory of
`boomerang` (default: target/release). Exits with status 1 if a goal is missed.
"""

import argparse
import asyncio
import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
BIN = Path(os.environ.setdefault("BIN", str(TARGET / "release")))

sys.dont_write_bytecode = True
sys.path += [str(ROOT / "deploy/tests"), str(ROOT / "tools/bench/attacks")]
from common import HOST, Http, basic
from harness import free_port

MEMORY_GOAL_MB = 100
RUN_GOAL_MS = 100
FILTER_GOAL_MS = 50
THROUGHPUT_GOAL_PERCENT = 90

ITEMS = 1_000_000
FAN_OUT = 10_000
BATCH = 1_000
CONNECTIONS = 4
SLOTS = 250
SAMPLES = 20
HELD_KEYS = 1_000
JOBS_PER_HELD_KEY = 10
OTHER_KEYS = 100
JOBS_PER_MEASUREMENT = 20_000
PAIRS = 5
SLEEPER_STEPS = [
    {"kind": "run", "name": "charge", "result": {"receipt": "r-0123456789", "cents": 990}},
    {"kind": "sleep", "name": "trial", "delay": "30d"},
]
PROGRESS_SECONDS = 10
STALL_SECONDS = 60
# A node has settled once it uses less than this share of a core for SETTLE_SECONDS.
SETTLED_CPU = 0.1
SETTLE_SECONDS = 5
SETTLE_SECONDS_MAX = 40
# The store shrinks its block cache after this long without frequent reads.
CACHE_SHRINK_SECONDS = 90


class Node:
    def __init__(self, directory, flags):
        self.port = free_port()
        self.connections = []
        command = [
            *("setpriv", "--pdeathsig=KILL", BIN / "boomerang", "dev", "--log", "error"),
            *("--data-dir", directory, "--http-addr", f"{HOST}:{self.port}"),
            *("--tcp-addr", f"{HOST}:0", *flags),
        ]
        environment = {name: value for name, value in os.environ.items() if "BOOMERANG_" not in name}
        self.process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)

    async def call(self, method, path, body=b""):
        """Uses an idle connection or a new one. Retries while the node is starting or overloaded."""
        http = self.connections.pop() if self.connections else Http(self.port, basic("admin", ""))
        try:
            async with asyncio.timeout(STALL_SECONDS):
                response = await http.call(method, "/v1" + path, body)
        except BaseException:
            http.close()
            raise
        self.connections.append(http)
        return response

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        # utime and stime, in clock ticks.
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def memory_mb(self):
        """Resident memory, and the part of it that is not backed by files."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        sizes = (re.search(rf"{name}:\s+(\d+)", status)[1] for name in ("VmRSS", "RssAnon"))
        return [int(kib) * 1024 / 1e6 for kib in sizes]

    async def settled_memory_mb(self):
        for _ in range(SETTLE_SECONDS_MAX // SETTLE_SECONDS):
            before = self.cpu_seconds()
            await asyncio.sleep(SETTLE_SECONDS)
            if self.cpu_seconds() - before < SETTLED_CPU * SETTLE_SECONDS:
                break
        else:
            print("  the node is still busy")
        return self.memory_mb()

    def stop(self):
        for http in self.connections:
            http.close()
        self.process.kill()
        self.process.wait()


class Progress:
    def __init__(self, description, total):
        self.description = description
        self.total = total
        self.count = 0
        self.started = self.changed = self.printed = time.monotonic()

    def add(self, count):
        now = time.monotonic()
        if count:
            self.count += count
            self.changed = now
        if now - self.changed > STALL_SECONDS:
            raise RuntimeError(f"stalled at {self.count:,} {self.description}")
        if now - self.printed > PROGRESS_SECONDS:
            self.printed = now
            print(f"  {now - self.started:.0f} s: {self.count:,} of {self.total:,} {self.description}")


async def submit(node, queue, count, make_job):
    progress = Progress("jobs submitted", count)
    starts = iter(range(0, count, BATCH))

    async def producer():
        for start in starts:
            jobs = [make_job(number) for number in range(start, min(start + BATCH, count))]
            response = await node.call("POST", "/jobs/batch", {"queue": queue, "jobs": jobs})
            if response["rejected"]:
                raise RuntimeError(f"jobs were rejected: {str(response)[:500]}")
            progress.add(len(jobs))

    await asyncio.gather(*(producer() for _ in range(CONNECTIONS)))


async def record_steps(node, leases, steps):
    requests = [{"job_id": lease["job"]["id"], "token": lease["token"], "steps": steps} for lease in leases]
    response = await node.call("POST", "/jobs/steps", {"requests": requests})
    for result in response["results"]:
        if "problem" in result:
            raise RuntimeError(f"steps were rejected: {result['problem']}")


async def work(node, worker, queue, outcome, on_finished):
    """Ends every job of the queue with `outcome`, until it is cancelled. To suspend a job, it first
    records SLEEPER_STEPS."""
    claim = {"queues": [queue], "slots": SLOTS}
    leases = []
    while True:
        if not leases:
            on_finished([])
            poll = {**claim, "wait": "1s"}
            leases = (await node.call("POST", f"/workers/{worker}/poll", poll))["leases"]
            continue
        if outcome == "suspend":
            await record_steps(node, leases, SLEEPER_STEPS)
        reports = [
            {"job_id": lease["job"]["id"], "outcome": outcome, "report": {"token": lease["token"]}}
            for lease in leases
        ]
        body = {"reports": reports, "claim": claim}
        response = await node.call("POST", f"/workers/{worker}/report", body)
        on_finished([lease["job"] for lease, result in zip(leases, response["results"]) if "state" in result])
        leases = response["leases"]


@contextlib.asynccontextmanager
async def workers(node, queue, outcome, count=1, on_finished=lambda jobs: None):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work(node, f"w{n}", queue, outcome, on_finished)) for n in range(count)]
        yield
        for task in tasks:
            task.cancel()


async def drain(node, queue, outcome, count, is_counted=lambda job: True):
    """Ends `count` attempts with `outcome`."""
    progress = Progress(f"attempts reported as '{outcome}'", count)
    done = asyncio.Event()

    def on_finished(jobs):
        progress.add(sum(map(is_counted, jobs)))
        if progress.count >= count:
            done.set()

    async with workers(node, queue, outcome, CONNECTIONS, on_finished):
        await done.wait()


def check(description, result, is_met, goal):
    print(f"  {description}: {result} (goal: {goal}){'' if is_met else ' MISSED'}")
    return is_met


async def check_memory(node, idle_mb):
    resident, anonymous = await node.settled_memory_mb()
    idle_resident, idle_anonymous = idle_mb
    if resident - idle_resident > MEMORY_GOAL_MB:
        print(f"  {resident - idle_resident:.0f} MB more than idle; waiting for the block cache to shrink")
        await asyncio.sleep(CACHE_SHRINK_SECONDS)
        resident, anonymous = await node.settled_memory_mb()
    print(f"  anonymous memory: {anonymous:.0f} MB, {anonymous - idle_anonymous:.0f} MB more than idle")
    growth = resident - idle_resident
    result = f"{resident:.0f} MB, {growth:.0f} MB more than idle"
    return check("resident memory", result, growth <= MEMORY_GOAL_MB, f"at most {MEMORY_GOAL_MB} MB more")


async def check_latency(description, action, goal_ms):
    times_ms = []
    for sample in range(SAMPLES):
        started = time.monotonic()
        await action(sample)
        times_ms.append((time.monotonic() - started) * 1000)
    result = f"median {statistics.median(times_ms):.1f} ms, worst of {SAMPLES} {max(times_ms):.1f} ms"
    return check(description, result, max(times_ms) <= goal_ms, f"at most {goal_ms} ms")


async def steps(node, scale):
    """Steps that wait for retrying jobs."""
    idle_mb = await node.settled_memory_mb()
    fan_out = min(FAN_OUT, round(ITEMS * scale))
    runs = round(ITEMS * scale / fan_out)
    retry = {"attempts": 2, "backoff": "fixed", "interval": "1h", "interval_max": "1h"}
    step = {"id": "a", "queue": "steps", "payload": "x", "retry": retry}
    await node.call("PUT", "/queues/steps", {"lease": "10m"})
    await node.call("PUT", "/workflows/single", {"steps": [step]})
    await node.call("PUT", "/workflows/wide", {"steps": [{**step, "for_each": fan_out, "limit": fan_out}]})

    async def start_runs():
        for _ in range(runs):
            await node.call("POST", "/runs", {"workflow": "wide"})

    await asyncio.gather(start_runs(), drain(node, "steps", "fail", runs * fan_out))
    pending = (await node.call("GET", "/queues/steps"))["counts"]["pending"]
    print(f"  {pending:,} steps wait for retrying jobs")

    async def run_workflow(_sample):
        run = await node.call("POST", "/runs", {"workflow": "single"})
        state = (await node.call("GET", f"/runs/{run['id']}?wait=20s"))["state"]
        if state != "succeeded":
            raise RuntimeError(f"the new run is {state}")

    async with workers(node, "steps", "complete"):
        return [await check_memory(node, idle_mb), await check_latency("a new run", run_workflow, RUN_GOAL_MS)]


async def sleepers(node, scale):
    """Jobs that have stored a step and sleep."""
    idle_mb = await node.settled_memory_mb()
    count = round(ITEMS * scale)
    await node.call("PUT", "/queues/sleepers", {"lease": "10m"})
    await asyncio.gather(
        submit(node, "sleepers", count, lambda number: {"handler": "h", "payload": {"customer": number}}),
        drain(node, "sleepers", "suspend", count),
    )

    async def run_job(_sample):
        job = await node.call("POST", "/jobs", {"queue": "sleepers", "handler": "h"})
        state = (await node.call("GET", f"/jobs/{job['id']}/result?wait=20s"))["state"]
        if state != "succeeded":
            raise RuntimeError(f"the new job is {state}")

    async with workers(node, "sleepers", "complete"):
        goals_met = [await check_memory(node, idle_mb), await check_latency("a new job", run_job, RUN_GOAL_MS)]
    # The worker would have completed any job that was not asleep.
    pending = (await node.call("GET", "/queues/sleepers"))["counts"]["pending"]
    if pending != count:
        raise RuntimeError(f"{pending:,} jobs sleep instead of {count:,}")
    print(f"  {pending:,} jobs sleep")
    return goals_met


async def keys(node, scale):
    """Concurrency keys with delayed jobs."""
    idle_mb = await node.settled_memory_mb()
    count = round(ITEMS * scale)

    def make_job(number):
        key = f"customer-{number}"
        return {"handler": "h", "delay": "1d", "concurrency_key": key, "labels": {"customer": key}}

    async def filter_by_label(sample):
        page = await node.call("GET", f"/jobs?label=customer%3Dcustomer-{sample * count // SAMPLES}")
        if len(page["jobs"]) != 1:
            raise RuntimeError("the label filter did not find its job on the first page")

    await node.call("PUT", "/queues/keys", {})
    async with workers(node, "keys", "complete"):
        await submit(node, "keys", count, make_job)
        print(f"  {count:,} keys have a delayed job")
        return [
            await check_memory(node, idle_mb),
            await check_latency("a label filter", filter_by_label, FILTER_GOAL_MS),
        ]


async def rates(node, scale):
    """Keys that their rate limits hold back."""
    count = max(round(JOBS_PER_MEASUREMENT * scale), OTHER_KEYS)

    def job_maker(prefix, key_count):
        return lambda number: {"handler": "h", "concurrency_key": f"{prefix}-{number % key_count}"}

    async def measure(queue):
        """Jobs per second, and microseconds of the node's CPU time per job."""
        await submit(node, queue, count, job_maker("other", OTHER_KEYS))
        started = time.monotonic()
        cpu_before = node.cpu_seconds()
        await drain(node, queue, "complete", count, lambda job: job["concurrency_key"].startswith("other"))
        return count / (time.monotonic() - started), (node.cpu_seconds() - cpu_before) / count * 1e6

    # Both queues have "other" keys without a limit. Only the queue "with" also has "held" keys,
    # which have used up their limit and still have jobs.
    for queue in ("without", "with"):
        await node.call("PUT", f"/queues/{queue}", {"rate_limit_per_key": 1, "rate_period": "1m"})
        for key in range(OTHER_KEYS):
            await node.call("PUT", f"/queues/{queue}/keys/other-{key}", {"rate_limit": 0})
    await submit(node, "with", HELD_KEYS * JOBS_PER_HELD_KEY, job_maker("held", HELD_KEYS))
    await drain(node, "with", "complete", HELD_KEYS)
    percentages = []
    for pair in range(PAIRS):
        order = ("with", "without") if pair % 2 else ("without", "with")
        results = {queue: await measure(queue) for queue in order}
        percentages.append(100 * results["with"][0] / results["without"][0])
        texts = (f"{name}: {rate:,.0f} jobs/s, {cpu:.0f} µs of CPU each" for name, (rate, cpu) in results.items())
        print("  " + "; ".join(texts))
    median = statistics.median(percentages)
    result = f"{median:.0f}%, the median of {PAIRS} pairs"
    goal = f"at least {THROUGHPUT_GOAL_PERCENT}%"
    return [check("throughput of other keys", result, median >= THROUGHPUT_GOAL_PERCENT, goal)]


SCENARIOS = {scenario.__name__: scenario for scenario in (steps, sleepers, keys, rates)}


def parse_args():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of steps and jobs (default: 1)")
    parser.add_argument("--scenarios", default=",".join(SCENARIOS), help="default: %(default)s")
    parser.add_argument("server_flags", nargs="*", help="flags for the node, after --")
    args = parser.parse_args()
    args.scenarios = args.scenarios.split(",")
    if not SCENARIOS.keys() >= set(args.scenarios):
        parser.error(f"--scenarios: must be among {', '.join(SCENARIOS)}")
    if args.scale * ITEMS < SAMPLES:
        parser.error(f"--scale: must be at least {SAMPLES / ITEMS:f}")
    if not (BIN / "boomerang").is_file():
        parser.error(f"{BIN / 'boomerang'} is missing; run 'make release', or set BIN")
    return args


async def main(args):
    goals_met = []
    for name in args.scenarios:
        print(f"{name}: {SCENARIOS[name].__doc__}")
        with tempfile.TemporaryDirectory(prefix="boomerang-jobs-") as directory:
            node = Node(directory, args.server_flags)
            try:
                await node.call("GET", "/queues")
                goals_met += await SCENARIOS[name](node, args.scale)
            finally:
                node.stop()
    return 0 if all(goals_met) else 1


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    sys.exit(asyncio.run(main(parse_args())))
