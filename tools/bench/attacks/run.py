#!/usr/bin/env python3
"""Attacks three nodes from one namespace, and measures the effect on another namespace.

docs/operations/performance.md has the method. Needs Linux and Python 3.15. BIN is the directory of
`boomerang` (default: target/release). Exits with status 1 if a node exceeds its memory limit or
dies, a task of the victim is rejected or lost, the administrator fails, or an attack has no effect.
"""

import argparse
import asyncio
import collections
import contextlib
import fcntl
import multiprocessing
import os
import re
import resource
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
BIN = Path(os.environ.setdefault("BIN", str(TARGET / "release")))

sys.dont_write_bytecode = True
sys.path.append(str(ROOT / "deploy/tests"))
from attacker import ATTACKS, CLIENTS, SILENT_RECEIVERS, run_attacker, silent_host, tcp_info
from common import CONNECTION_ERRORS, HOST, NODES, PREPARATION_SECONDS, Http, Plan, basic, sleep_until
from harness import free_port
from victim import run_victim

LATENESS_GOAL_MS = 100
# Each phase of the benchmark fails after `--time` plus this long.
PHASE_TIMEOUT_SECONDS = 120
# To protect the machine, a node is killed at this multiple of its memory limit.
KILL_FACTOR = 3
QUOTA = {"tasks": 50_000, "payload_bytes": 200_000_000, "registrations_per_second": 2_000}


def child_main(function, plan, pipe):
    async def run_until_parent_exits():
        asyncio.get_running_loop().add_reader(pipe, os._exit, 0)
        await function(plan, pipe)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    asyncio.run(run_until_parent_exits())


def start_child(stack, function, plan):
    """Runs the function in its own process. Returns a future of the result that it sends."""
    pipe, child_pipe = multiprocessing.Pipe()
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=child_main, args=(function, plan, child_pipe))
    process.start()
    stack.callback(process.kill)
    stack.callback(pipe.close)
    return asyncio.create_task(asyncio.to_thread(pipe.recv))


class NameServer(asyncio.DatagramProtocol):
    """Resolves the victim's names to loopback, and ignores all other queries."""

    ignored = 0

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, query, address):
        if b"victim" not in query:
            self.ignored += 1
            return
        # The question follows the 12-byte header: a name that ends with 0, a type and a class.
        question = query[12 : query.index(b"\0", 12) + 5]
        is_ipv4 = question[-4:-2] == b"\0\1"
        header = query[:2] + struct.pack(">5H", 0x8180, 1, is_ipv4, 0, 0)
        # The name is a pointer to the question.
        answer = struct.pack(">3HIH", 0xC00C, 1, 1, 60, 4) + socket.inet_aton(HOST)
        self.transport.sendto(header + question + answer * is_ipv4, address)


def enter_private_network():
    """Restarts this program in Linux namespaces in which it is the name server. Needs no root.

    Returns False if the system does not allow that.
    """
    if "ATTACKS_PRIVATE_NETWORK" not in os.environ:
        unshare = ["unshare", "--map-root-user", "--mount", "--net"]
        trial = [*unshare, "mount", "--bind", "/dev/null", "/etc/resolv.conf"]
        if subprocess.run(trial, capture_output=True).returncode != 0:
            return False
        os.environ["ATTACKS_PRIVATE_NETWORK"] = "1"
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv])
    with socket.socket() as control:
        # SIOCSIFFLAGS with IFF_UP
        fcntl.ioctl(control, 0x8914, struct.pack("16sH22x", b"lo", 1))
    with tempfile.NamedTemporaryFile("w") as file:
        print(f"nameserver {HOST}", file=file, flush=True)
        subprocess.run(["mount", "--bind", file.name, "/etc/resolv.conf"], check=True)
    return True


class Node:
    """A server process. Unlike `cluster run`, this can watch a node's memory while it starts."""

    def __init__(self, number, directory, peers, password, args):
        self.name = f"node {number}"
        self.http_port = free_port()
        self.tcp_port = free_port()
        self.log = directory / f"node-{number}.log"
        self.kill_mib = KILL_FACTOR * args.memory_max
        self.command = [
            *("setpriv", "--pdeathsig=KILL", BIN / "boomerang", "serve"),
            *("--node-id", str(number), "--data-dir", directory / f"node-{number}"),
            *("--http-addr", f"{HOST}:{self.http_port}", "--tcp-addr", f"{HOST}:{self.tcp_port}"),
            *("--peer-addr", peers[number]),
            *("--peers", ",".join(f"{peer}={address}" for peer, address in peers.items())),
            *("--callback-allow", "127.0.0.0/8@*", "--job-logs-max", "64", *args.server_flags),
        ]
        self.environment = {
            **{name: value for name, value in os.environ.items() if "BOOMERANG_" not in name},
            "BOOMERANG_ADMIN_PASSWORD": password,
            "BOOMERANG_CLUSTER_SECRET": password,
            "BOOMERANG_MEMORY_MAX": str(args.memory_max),
        }
        self.start()

    def start(self):
        self.peak_mib = 0
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command, env=self.environment, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def is_running(self):
        return self.process.poll() is None

    async def watch_memory(self):
        while True:
            if self.is_running():
                status = Path(f"/proc/{self.process.pid}/status").read_text()
                if found := re.search(r"VmHWM:\s*(\d+)", status):
                    self.peak_mib = max(self.peak_mib, int(found[1]) / 1024)
                if self.peak_mib > self.kill_mib:
                    self.kill()
            await asyncio.sleep(0.1)


def percentile(values, fraction):
    return sorted(values)[int((len(values) - 1) * fraction)] if values else float("inf")


def summarize(seconds):
    fractions = {"p50": 0.5, "p99": 0.99, "max": 1}
    return ", ".join(f"{name} {percentile(seconds, at) * 1000:.1f}" for name, at in fractions.items())


class Benchmark:
    def __init__(self, args, stack):
        self.args = args
        self.stack = stack
        self.failures = []
        self.password = os.urandom(16).hex()
        directory = args.dir or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.mkdir(parents=True, exist_ok=True)
        peers = {number: f"{HOST}:{free_port()}" for number in range(1, NODES + 1)}
        self.nodes = [Node(number, directory, peers, self.password, args) for number in peers]
        self.watchers = [asyncio.create_task(node.watch_memory()) for node in self.nodes]
        for node in self.nodes:
            stack.callback(node.kill)
        self.admin = self.admin_connection(self.nodes[0])
        self.name_server = NameServer()
        # The kernel completes the connections to these, and nothing reads them.
        self.silent_port = free_port()
        addresses = [(silent_host(number), self.silent_port) for number in range(SILENT_RECEIVERS)]
        self.silent_receivers = [socket.create_server(address, backlog=4_096) for address in addresses]
        for receiver in self.silent_receivers:
            receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)

    def admin_connection(self, node):
        return Http(node.http_port, basic("admin", self.password))

    async def run(self):
        try:
            for self.phase in (self.set_up, self.measure, self.restart_node, self.remove_attacker):
                async with asyncio.timeout(self.args.time + PHASE_TIMEOUT_SECONDS):
                    await self.until_a_node_exits(self.phase())
        except (RuntimeError, *CONNECTION_ERRORS) as error:
            self.failures.append(f"the phase {self.phase.__name__} did not finish: {error!r}")
        self.check_nodes("Peak memory")
        for failure in self.failures:
            print(f"FAILED: {failure}")
        return 1 if self.failures else 0

    async def until_a_node_exits(self, coroutine):
        task = asyncio.create_task(coroutine)
        try:
            while not task.done():
                await asyncio.wait([task], timeout=0.5)
                if not all(node.is_running() for node in self.nodes):
                    raise RuntimeError("a node has exited")
            task.result()
        finally:
            task.cancel()

    def check_nodes(self, title):
        peaks = ", ".join(f"{node.peak_mib:.0f}" for node in self.nodes)
        print(f"{title}: {peaks} MiB (limit {self.args.memory_max})")
        for node in self.nodes:
            if node.peak_mib > self.args.memory_max:
                self.failures.append(f"{title}: {node.name} used {node.peak_mib:.0f} MiB")
            elif not node.is_running():
                last_lines = "\n".join(node.log.read_text(errors="replace").splitlines()[-10:])
                self.failures.append(f"{node.name} exited with {node.process.returncode}:\n{last_lines}")

    async def shards(self):
        return (await self.admin.call("GET", "/v1/shards"))["shards"]

    async def add_client(self, name, roles):
        await self.admin.call("PUT", f"/v1/clients/{name}", {"password": self.password, "roles": roles})
        return (await self.admin.call("POST", "/v1/keys", {"client": name}))["key"]

    async def set_up(self):
        if "silent_name_server" in self.args.attacks:
            loop = asyncio.get_running_loop()
            await loop.create_datagram_endpoint(lambda: self.name_server, local_addr=(HOST, 53))
        for namespace in ("attacker", "victim"):
            await self.admin.call("PUT", f"/v1/namespaces/{namespace}", {})
        if self.args.quota:
            await self.admin.call("PUT", "/v1/namespaces/attacker/quota", QUOTA)
        roles = ["admin@attacker", "producer@attacker", "worker@attacker"]
        attacker_keys = [await self.add_client(f"attacker-{n}", roles) for n in range(CLIENTS)]
        victim_key = await self.add_client("victim", ["producer@victim"])
        # Leader transfers would delay the victim, so wait until they are over.
        while True:
            led = collections.Counter(shard.get("node") for shard in await self.shards())
            if led.keys() == set(range(1, NODES + 1)) and max(led.values()) - min(led.values()) <= 1:
                break
            await asyncio.sleep(0.2)
        start = time.time() + PREPARATION_SECONDS
        self.plan = Plan(
            http_ports=[node.http_port for node in self.nodes],
            tcp_ports=[node.tcp_port for node in self.nodes],
            silent_port=self.silent_port,
            attacker_keys=attacker_keys,
            victim_key=victim_key,
            has_quota=self.args.quota,
            attacks=self.args.attacks,
            attacker_nice=self.args.attacker_nice,
            start=start,
            end=start + self.args.time,
        )

    async def measure(self):
        terms_before = sum(shard["term"] for shard in await self.shards())
        attacker = start_child(self.stack, run_attacker, self.plan)
        victim = start_child(self.stack, run_victim, self.plan)
        exhausted_budgets = collections.defaultdict(set)
        other_alarms = set()
        for second in [*range(0, self.args.time, 5), self.args.time]:
            await sleep_until(self.plan.start + second)
            peaks = ", ".join(f"{node.peak_mib:.0f}" for node in self.nodes)
            print(f"{second:3} s: peak memory so far {peaks} MiB")
            for alarm in (await self.admin.call("GET", "/v1/alarms"))["alarms"]:
                if found := re.match(r"The '(\w+)' budget .*? work of (.+?)\. ", alarm["text"]):
                    budget, tenant = found.groups()
                    exhausted_budgets[tenant].add(budget)
                else:
                    other_alarms.add(alarm["kind"])
        await self.report_attacks(*await attacker)
        for tenant, budgets in sorted(exhausted_budgets.items()):
            print(f"Budgets exhausted for {tenant}: {', '.join(sorted(budgets))}")
        print(f"Other alarms: {', '.join(sorted(other_alarms)) or 'none'}")
        terms = sum(shard.get("term") or 0 for shard in await self.shards())
        print(f"Elections: {terms - terms_before}")
        self.report_victim(await victim)

    async def report_attacks(self, counts, never_accepted, cpu_seconds, wakeup_delays):
        columns = ("sent", "accepted", "rejected", "unexpected")
        print(f"\n{'Attack':24}" + "".join(f"{column:>11}" for column in columns))
        for name, count in counts.items():
            cells = "".join(f"{count[column]:11,}" for column in columns)
            print(f"{name:24}{cells}  {count.get('example', '')}".rstrip())
        for name, count in counts.items():
            if name in never_accepted or count["unexpected"] > count["accepted"] + count["rejected"]:
                self.failures.append(f"the attack {name} was not accepted")
            elif not self.plan.is_accepted(count):
                print(f"UNTESTED  the attack {name} was accepted only after the measurement")
        print(f"\nThe attacker used {cpu_seconds:.1f} s of CPU time")
        # Long delays mean that a lack of CPU time has weakened the attacks.
        print(f"The attacker's own wakeup delay (ms): {summarize(wakeup_delays)}")
        stats = await self.admin.call("GET", "/v1/stats?namespace=attacker")
        connections = sum(tcp_info(receiver).backlog for receiver in self.silent_receivers)
        for effect, amount, causes in [
            ("Connections to silent receivers", connections, {"overlapping_payloads", "silent_receivers"}),
            ("Unanswered DNS queries", self.name_server.ignored, {"silent_name_server"}),
            ("Dead letters", stats["namespace"]["dead_letters"], {"dead_letters"}),
        ]:
            print(f"{effect}: {amount:,}")
            if amount == 0 and causes & counts.keys():
                self.failures.append(f"an attack had no effect: {effect}: 0")

    def report_victim(self, results):
        rejections = collections.Counter(task.rejection for task, _ in results if task.rejection)
        lost = sum(not task.rejection and not arrival for task, arrival in results)
        print(f"\nVictim: {len(results):,} tasks, {rejections.total():,} rejected, {lost:,} lost")
        for rejection, count in rejections.most_common(5):
            print(f"  {count:,} times {rejection}")
        if rejections or lost:
            self.failures.append(f"the victim had {rejections.total()} rejections and lost {lost} tasks")
        # Lateness by 5 s period of the due time. Negative periods precede the attack.
        periods = collections.defaultdict(list)
        for task, arrival in results:
            if not task.rejection:
                period = int((task.due - self.plan.start) // 5 * 5)
                periods[period].append((arrival or float("inf")) - task.due)
        for period, values in sorted(periods.items()):
            print(f"  Lateness from {period:2} s (ms): {summarize(values)}")
        lateness = [value for period, values in periods.items() if period >= 0 for value in values]
        attacked = [task for task, _ in results if task.due >= self.plan.start]
        print(f"Lateness under attack (ms): {summarize(lateness)}")
        print(f"Creation latency (ms): {summarize([task.latency for task in attacked])}")
        print(f"The victim's own wakeup delay (ms): {summarize([task.wakeup_delay for task in attacked])}")
        p99_ms = percentile(lateness, 0.99) * 1000
        name = "p99 lateness under attack" + " with a quota" * self.args.quota
        verdict = "met" if p99_ms < LATENESS_GOAL_MS else "missed"
        print(f"timing: {name}: {p99_ms:.1f} ms (goal {LATENESS_GOAL_MS} ms) {verdict}\n")

    async def restart_node(self):
        """Runs after the victim has stopped, and before the attacker's tasks are cancelled."""
        if not self.args.restart_time:
            return
        self.check_nodes("Peak memory before the restart")
        node = self.nodes[-1]
        node.kill()
        node.start()
        await asyncio.sleep(self.args.restart_time)
        # Only a leader runs the stored attacks.
        while not (led := sum(shard.get("node") == NODES for shard in await self.shards())):
            await asyncio.sleep(1)
        print(f"After kill -9, {node.name} leads {led} shards and has used {node.peak_mib:.0f} MiB")

    async def remove_attacker(self):
        """Logs in on every node with new connections, and removes the clients with their tasks."""
        rejections = collections.Counter()
        cancelled = 0

        async def remove(admin, names):
            nonlocal cancelled
            for name in names:
                result = {"more": True}
                while result["more"]:
                    path = f"/v1/clients/{name}?tasks=cancel"
                    try:
                        result = await admin.call("DELETE", path, rejections=rejections)
                    except RuntimeError as error:
                        # An earlier try, whose response was lost, has removed the client.
                        if ": 404: " not in str(error):
                            raise
                        break
                    cancelled += result["tasks"]

        admins = [self.admin_connection(node) for node in self.nodes]
        try:
            for node, admin in zip(self.nodes, admins):
                began = time.monotonic()
                await admin.call("GET", "/v1/namespaces", rejections=rejections)
                print(f"Administrator's login on {node.name}: {time.monotonic() - began:.2f} s")
            began = time.monotonic()
            # The attacker can add clients for as long as it has one.
            while True:
                page = await admins[0].call("GET", "/v1/clients?limit=1000", rejections=rejections)
                names = [client["name"] for client in page["clients"] if "attacker" in client["name"]]
                if not names:
                    break
                remaining = iter(names)
                await asyncio.gather(*(remove(admin, remaining) for admin in admins))
            print(f"Removing the attacker with {cancelled:,} tasks: {time.monotonic() - began:.1f} s")
        finally:
            for rejection, count in rejections.most_common(5):
                print(f"  The administrator retried {count:,} times after {rejection}")


def parse_args():
    def names(text):
        if unknown := set(text.split(",")) - ATTACKS.keys():
            raise argparse.ArgumentTypeError(f"no attack is named '{unknown.pop()}'; see --help")
        return text.split(",")

    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Attacks: {', '.join(ATTACKS)}")
    add = parser.add_argument
    add("--attacks", type=names, default=list(ATTACKS), metavar="NAME,...", help="default: all")
    add("--without", type=names, default=[], metavar="NAME,...", help="attacks to omit")
    add("--quota", action="store_true", help=f"give the attacker's namespace the quota {QUOTA}")
    add("--time", type=int, default=30, metavar="SECONDS", help="time to measure; default: 30")
    add("--restart-time", type=int, default=10, metavar="SECONDS",
        help="time to watch a restarted node, or 0 for no restart; default: 10")
    add("--memory-max", type=int, default=512, metavar="MIB", help="of each node; default: 512")
    add("--attacker-nice", type=int, default=5, metavar="N",
        help="how much to lower the attacker's CPU priority; default: 5")
    add("--dir", type=Path, help="an empty directory in which to keep the nodes' data and logs")
    add("server_flags", nargs="*", metavar="-- FLAG", help="further flags for the nodes")
    args = parser.parse_args()
    args.attacks = [name for name in args.attacks if name not in args.without]
    if not (BIN / "boomerang").is_file():
        parser.error(f"{BIN / 'boomerang'} is missing; run 'make release', or set BIN")
    return args


async def main(args):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    with contextlib.suppress(asyncio.CancelledError), contextlib.ExitStack() as stack:
        return await Benchmark(args, stack).run()
    return "interrupted"


if __name__ == "__main__":
    arguments = parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    if "silent_name_server" in arguments.attacks and not enter_private_network():
        print("Not run: silent_name_server, because 'unshare --map-root-user' is not permitted")
        arguments.attacks.remove("silent_name_server")
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    sys.exit(asyncio.run(main(arguments)))
