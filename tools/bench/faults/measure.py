"""Measures how applications fare when one of three nodes fails, or restarts on a new address.

docs/operations/performance.md has the method. Exits with status 1 if a call failed, if a call, the
start of a job or a wait for a result was held for over 2 s (3 s behind a proxy), if a job never ran,
if a worker exited or lost a lease, or if an acknowledged task or job does not exist exactly once.
"""

import argparse
import collections
import contextlib
import itertools
import json
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote

from harness import BIN, ROOT, run, until
from testbed import HTTP_PORT, NODES, PEER_PORT, PROXY_NAME, SERVICE_NAME, TCP_PORT, Testbed, node_name

HERE = Path(__file__).resolve().parent
CLIENTS = ("python", "python-async", "typescript", "go", "rust")
NETWORK_FAULTS = ("cut-off", "disappear", "freeze", "link", "no-inbound", "no-outbound", "large-packets")
FAULTS = (*NETWORK_FAULTS, "restart")
PROXIES = ("nginx", "haproxy")
# The ways in which applications reach the nodes. Each has a limit for how long a fault may hold
# (delay) a call, the start of a job, or a wait for a result.
HELD_SECONDS_MAX = {"direct": 2, "nginx": 3, "haproxy": 3, "service": 2}
CALL_SECONDS_GOAL = 1
# The fault "large-packets" drops longer packets.
PACKET_BYTES_MAX = 1400
# The minimum time for which the measurement continues after a fault.
HEALING_SECONDS = 4
RESTARTS = 10
CALLERS = 7
# A tick is an empty job with one attempt. One becomes due at this interval.
TICK_SECONDS = 0.25
# Ticks are created in advance. This must exceed the time for a restart, or for healing.
TICK_LEAD_SECONDS = 90
# A client counts as using a node that gets this share of its packets.
TRAFFIC_SHARE_MIN = 0.2
# A failover needs spare CPU time. If less than this share of it is idle before the first fault,
# the clients are measured in two groups, one after the other.
IDLE_SHARE_MIN = 0.25
IDLE_SAMPLE_SECONDS = 3


def next_node(node):
    return node % len(NODES) + 1


def sample_idle_share():
    def read_ticks():
        # In order: user, nice, system, idle, waiting for I/O, two kinds of interrupts, and stolen.
        return map(int, Path("/proc/stat").read_text().split()[1:9])

    before = read_ticks()
    time.sleep(IDLE_SAMPLE_SECONDS)
    ticks = [new - old for old, new in zip(before, read_ticks())]
    return (ticks[3] + ticks[4]) / sum(ticks)


def build(client, directory):
    """Returns the command of the client's application."""
    if client == "typescript":
        project = ROOT / "sdk/typescript/tsconfig.build.json"
        run("tsc", "--project", project, "--noCheck", "--outDir", directory / "sdk")
        (directory / "sdk/package.json").write_text('{"type": "module"}')
        return ["node", shutil.copy(HERE / "app.mjs", directory)]
    if client == "go":
        run("go", "build", "-buildvcs=false", "-o", directory / "app", cwd=HERE, timeout=600)
        return [directory / "app"]
    if client == "rust":
        return [BIN / "boomerang-bench", "application"]
    return [sys.executable, "-B", HERE / "app.py", client]


class Application:
    """A process that creates tasks and jobs, and runs a worker. Its arguments are a queue, and the
    seconds that each of its jobs runs.

    Its callers repeat these calls:

    0     Create a job.
    1, 2  Create a task.
    3, 4  Create a task with a payload of 2,000 bytes.
    5     Change a setting of the queue QUEUE-settings.
    6     Create an empty job that is due in 0.5 s, and wait until it has succeeded.

    It prints a line of JSON when a call or a job's attempt ends, with `kind` ("create", "change",
    "wait" or "attempt"), `name`, `start` (Unix time), `seconds` and `error` (empty on success).
    Calls, and the tasks and jobs that they create, are named QUEUE/CALLER/NUMBER.
    """

    def __init__(self, add_cleanup, testbed, client, command, names, job_seconds, lease_seconds):
        self.testbed = testbed
        self.client = client
        self.host = testbed.add_host()
        self.queue = f"{client}-{len(testbed.hosts)}"
        self.events = []
        self.parsed_length = 0
        self.next_tick = time.time()
        self.due_time_by_tick = {}
        testbed.call("PUT", f"/v1/queues/{self.queue}", {"lease": f"{lease_seconds}s"})
        self.process = testbed.spawn(
            *(add_cleanup, self.host, *command, self.queue, job_seconds),
            BOOMERANG_URL=",".join(f"https://{name}:{HTTP_PORT}" for name in names),
            BOOMERANG_ADDR=",".join(f"{name}:{TCP_PORT}" for name in names),
            BOOMERANG_TOKEN=testbed.call("POST", "/v1/keys", {"client": "admin"})["key"],
            BOOMERANG_CA=testbed.ca,
            SSL_CERT_FILE=testbed.ca,
            NODE_EXTRA_CA_CERTS=testbed.ca,
            PYTHONPATH=ROOT / "sdk/python/src",
        )
        log = testbed.directory / f"{self.queue}.log"
        add_cleanup(lambda: log.write_text(self.process.output()))

    def create_ticks(self, until_time):
        while self.next_tick < until_time:
            batch = {"queue": self.queue, "jobs": [self.new_tick() for _ in range(100)]}
            response = self.testbed.call("POST", "/v1/jobs/batch", batch)
            assert not response["rejected"], f"ticks were rejected: {response}"

    def new_tick(self):
        self.next_tick += TICK_SECONDS
        name = f"{self.queue}/tick/{len(self.due_time_by_tick)}"
        self.due_time_by_tick[name] = self.next_tick
        return {
            "name": name,
            "idempotency_key": name,
            "handler": "sleep",
            "payload": 0,
            "due": round(self.next_tick * 1000),
            "retry": {"attempts": 1},
        }

    def read_events(self):
        output = self.process.output()
        assert self.process.child.poll() is None, f"{self.client} exited:\n{output[-2000:]}"
        lines = output[self.parsed_length : output.rfind("\n") + 1]
        self.parsed_length += len(lines)
        for line in lines.splitlines():
            if line.startswith('{"'):
                event = SimpleNamespace(**json.loads(line))
                event.end = event.start + event.seconds
                self.events.append(event)

    def has_recovered(self, since):
        """Whether every caller has made a successful call since then, and the worker has polled."""
        self.read_events()
        recent = [event for event in self.events if event.start > since and not event.error]
        # Ticks count as one more caller.
        calls = [event for event in recent if event.kind not in ("attempt", "start") or self.is_tick(event)]
        callers = {event.name.split("/")[1] for event in calls}
        has_waited = any(event.kind == "wait" for event in recent)
        return len(callers) == CALLERS + 1 and has_waited

    def is_tick(self, event):
        return event.name in self.due_time_by_tick

    def summarize(self, start, end):
        """Covers the events that ended in this period, and the ticks that became due in it."""
        events = [event for event in self.events if start <= event.end < end]
        calls = [event for event in events if event.kind in ("create", "change")]
        waits = [event for event in events if event.kind == "wait"]
        attempts = [event for event in self.events if event.kind == "attempt"]
        first_attempts = {attempt.name: attempt for attempt in reversed(attempts)}
        last_attempts = {attempt.name: attempt for attempt in attempts}
        ticks = {name: due for name, due in self.due_time_by_tick.items() if start <= due < end}
        start_delays = [first_attempts[name].start - due for name, due in ticks.items() if name in first_attempts]
        # A wait is held from the time at which its job's handler returned.
        wait_delays = [wait.end - max(wait.start, first_attempts.get(wait.name, wait).end) for wait in waits]
        # An attempt lost its lease if it failed or was repeated. Ignore those of up to a second: a
        # claim whose response was delayed can arrive with an expired lease, and loses no work.
        lost = [
            event
            for event in events
            if event.kind == "attempt" and event.seconds > 1
            if event.error or event is not last_attempts[event.name]
        ]
        return SimpleNamespace(
            calls=len(calls) + len(waits),
            slowest={
                "create": max((call.seconds for call in calls if call.kind == "create"), default=0),
                "state change": max((call.seconds for call in calls if call.kind == "change"), default=0),
                "job start": max(start_delays, default=0),
                "wait": max(wait_delays, default=0),
            },
            errors=[call.error for call in calls + waits if call.error],
            lost_leases=len(lost),
            never_ran=[name for name in ticks if name not in first_attempts],
        )


class Benchmark:
    def __init__(self, args, testbed, commands):
        self.args = args
        self.testbed = testbed
        self.commands = commands
        self.via = None
        self.applications = []
        self.traffic = None
        self.rows = []
        self.acknowledged = set()
        self.started = set()
        self.failures = []

    def run(self):
        self.testbed.start()
        network_faults = [fault for fault in NETWORK_FAULTS if fault in self.args.only]
        # "service" comes last, because names resolve to old addresses for a while after a restart.
        for via in HELD_SECONDS_MAX:
            faults = list(network_faults) if via in self.args.via else []
            if via == "service" and "restart" in self.args.only:
                faults.append("restart")
            # The Rust client does not use HTTP.
            clients = [client for client in self.commands if (client, via) != ("rust", "nginx")]
            if faults and clients:
                self.measure_in_groups(faults, via, clients)
        self.report()
        self.verify()
        for failure in self.failures:
            print(f"FAILED: {failure}")
        return 1 if self.failures else 0

    def measure_in_groups(self, faults, via, clients):
        # Nothing can be measured after the restarts.
        may_split = len(clients) > 1 and "restart" not in faults
        if not self.measure(faults, via, clients, may_split):
            print("Measuring these clients in two groups, because a failover needs spare CPU time")
            self.measure_in_groups(faults, via, clients[::2])
            self.measure_in_groups(faults, via, clients[1::2])

    def measure(self, faults, via, clients, may_split):
        """Returns False, without injecting a fault, if the applications leave too little CPU time."""
        self.via = via
        if via == "direct":
            names = [node_name(node) for node in sorted(NODES, key=lambda node: node != self.args.node)]
        else:
            names = [PROXY_NAME if via in PROXIES else SERVICE_NAME]
        job_seconds = self.args.time + HEALING_SECONDS
        # A worker renews a lease after a third, and stops the handler a tenth before it expires. So
        # a heartbeat may be held for 2.3 s, or for 2.8 s behind a proxy. The Rust worker stops two
        # tenths early, to leave a grace period, and needs another second for the same limits.
        lease_seconds = {client: HELD_SECONDS_MAX[via] + (3 if client == "rust" else 2) for client in clients}
        with contextlib.ExitStack() as stack:
            if via in PROXIES:
                self.testbed.start_proxy(stack.callback, via)
                self.check_reported_address()
            self.applications = [
                Application(stack.callback, self.testbed, client, self.commands[client], names, job_seconds, lease_seconds[client])
                for client in clients
            ]
            self.create_ticks()
            self.wait_for_recovery()
            idle_share = sample_idle_share()
            verdict = "met" if idle_share >= IDLE_SHARE_MIN else "missed"
            print(f"timing: idle CPU, {via}, {'+'.join(clients)}: {idle_share:.0%} (goal {IDLE_SHARE_MIN:.0%}) {verdict}")
            if may_split and verdict == "missed":
                return False
            times = [time.time()]
            for fault in faults:
                if fault == "restart":
                    self.restart_nodes()
                elif self.args.node:
                    self.fail_node(fault, self.args.node)
                else:
                    self.fail_each_node(fault)
                times.append(time.time())
            # Collect the calls that are in flight, and the new attempts after lost leases.
            self.wait_for_recovery()
        for application in self.applications:
            for fault, (start, end) in zip(faults, itertools.pairwise(times)):
                self.rows.append((start, via, fault, application.client, application.summarize(start, end)))
            events = application.events
            self.acknowledged.update(event.name for event in events if event.kind == "create" and not event.error)
            self.started.update(event.name for event in events if event.kind == "attempt")
        return True

    def check_reported_address(self):
        """Makes an audited change through the proxy, which must not be recorded as its author."""
        proxy = self.testbed.proxy_host
        self.testbed.call("POST", "/v1/keys", {"client": "admin"}, host=proxy)
        entries = self.testbed.call("GET", "/v1/audit")["entries"]
        if any(entry.get("address", "").split(":")[0] == proxy for entry in entries):
            self.failures.append(f"{self.via}: the audit log has the proxy's address instead of the caller's")

    def create_ticks(self):
        for application in self.applications:
            application.create_ticks(time.time() + self.args.time + TICK_LEAD_SECONDS)

    def wait_for_recovery(self):
        """Also samples which nodes the applications use afterwards."""
        healed = time.time()
        time.sleep(HEALING_SECONDS - 1)
        for node in NODES:
            self.testbed.wait_until_ready(node)
        self.testbed.take_traffic()
        time.sleep(1)
        for application in self.applications:
            until(f"{application.client} to recover", lambda: application.has_recovered(healed))
        self.traffic = self.testbed.take_traffic()

    def print_progress(self, title, start):
        results = {app.client: app.summarize(start, time.time()) for app in self.applications}
        slowest = ", ".join(f"{client} {max(result.slowest.values()):.2f}" for client, result in results.items())
        print(f"{time.strftime('%T', time.gmtime(start))} {self.via}, {title}; held longest (s): {slowest}")

    def fail_each_node(self, fault):
        """Fails each node in turn. Then fails the node that each unaffected client uses most."""
        # Behind a proxy, the packets do not show which node a client uses.
        unaffected = set() if self.via in PROXIES else set(self.applications)
        # None stands for an extra round, whose node is chosen below.
        for node in [*NODES, *[None] * len(self.applications)]:
            if node is None and not unaffected:
                break
            if node is None:
                packets = self.traffic[next(iter(unaffected)).host]
                node = max(NODES, key=lambda node: packets[self.testbed.addresses[node]])
            for application in self.applications:
                packets = self.traffic[application.host]
                if packets[self.testbed.addresses[node]] > TRAFFIC_SHARE_MIN * packets.total():
                    unaffected.discard(application)
            self.fail_node(fault, node)
        for application in unaffected:
            self.failures.append(f"{self.via}, {fault}: {application.client} never used the node that failed")

    def fail_node(self, fault, node):
        start = time.time()
        self.create_ticks()
        if fault == "freeze":
            process = self.testbed.processes[node].child
            process.send_signal(signal.SIGSTOP)
            time.sleep(self.args.time)
            process.send_signal(signal.SIGCONT)
        else:
            self.testbed.drop_packets(*self.select_packets(fault, node))
            time.sleep(self.args.time)
            if not self.testbed.stop_dropping():
                self.failures.append(f"{self.via}, {fault}: no packet of node {node} was dropped")
        self.wait_for_recovery()
        self.print_progress(f"{fault}, node {node}", start)

    def select_packets(self, fault, node):
        """Returns the arguments of `Testbed.drop_packets`."""
        addresses = self.testbed.addresses
        victim = [addresses[node]]
        peers = [addresses[peer] for peer in NODES if peer != node]

        def both_ways(others):
            return [(victim, others), (others, victim)]

        return {
            "cut-off": (both_ways(peers), ""),
            "disappear": (both_ways(["0.0.0.0/0"]), ""),
            "link": (both_ways([addresses[next_node(node)]]), ""),
            "no-inbound": ([(peers, victim)], f"tcp dport {PEER_PORT}"),
            "no-outbound": ([(victim, peers)], f"tcp dport {PEER_PORT}"),
            "large-packets": (both_ways(peers), f"meta length > {PACKET_BYTES_MAX}"),
        }[fault]

    def restart_nodes(self):
        first_start = time.time()
        for number, node in zip(range(RESTARTS), itertools.cycle(NODES)):
            self.create_ticks()
            start = time.time()
            # A node that only one peer can reach may become a leader when that peer stops.
            self.testbed.restart_on_new_address(node, [next_node(node)] if number % 2 == 0 else [])
            print(f"Node {node} restarted in {time.time() - start:.1f} s")
        self.wait_for_recovery()
        self.print_progress("restart", first_start)

    def report(self):
        print("\n| Via | Fault | Client | Calls | Create | State change | Job start | Wait | Failed | Lost leases | Never ran |")
        print("| --- | --- | --- |" + " ---: |" * 8)
        for _, via, fault, client, result in sorted(self.rows, key=lambda row: row[0]):
            slowest = " | ".join(f"{seconds:.2f} s" for seconds in result.slowest.values())
            print(
                f"| {via} | {fault} | {client} | {result.calls:,} | {slowest} "
                f"| {len(result.errors)} | {result.lost_leases} | {len(result.never_ran)} |"
            )
            problems = [
                f"a {kind} took {seconds:.2f} s"
                for kind, seconds in result.slowest.items()
                if seconds > HELD_SECONDS_MAX[via]
            ]
            if result.lost_leases:
                problems.append(f"{result.lost_leases} leases were lost")
            if result.never_ran:
                problems.append(f"{len(result.never_ran)} jobs never ran, such as {result.never_ran[0]}")
            if result.errors:
                problems.append(f"{len(result.errors)} calls failed, first with {result.errors[0]}")
            if problems:
                self.failures.append(f"{via}, {fault}, {client}: {'; '.join(problems)}")
        results = [result for _, via, *_, result in self.rows if via not in PROXIES]
        if results:
            slowest = max(result.slowest[kind] for result in results for kind in ("create", "state change"))
            verdict = "met" if slowest <= CALL_SECONDS_GOAL else "missed"
            print(f"\ntiming: slowest call: {slowest:.2f} s (goal {CALL_SECONDS_GOAL} s) {verdict}")

    def list_all(self, kind):
        query = "limit=1000"
        while query:
            page = self.testbed.call("GET", f"/v1/{kind}?{query}")
            yield from page[kind]
            query = page.get("next") and f"limit=1000&cursor={quote(page['next'])}"

    def verify(self):
        stored = collections.Counter(task["name"] for task in self.list_all("tasks"))
        failed = set()
        for job in self.list_all("jobs"):
            stored[job["name"]] += 1
            if job["state"] == "failed":
                failed.add(job["name"])
        lost = sorted(self.acknowledged - stored.keys())
        duplicated = [name for name, count in stored.items() if count > 1]
        # This omits ticks, which also fail if their application is killed while it claims them.
        never_ran = sorted((failed & self.acknowledged) - self.started)
        print(f"{len(self.acknowledged):,} created, {len(lost)} lost, {len(duplicated)} duplicated")
        for problem, names in [("were lost", lost), ("were duplicated", duplicated), ("failed without running", never_ran)]:
            if names:
                self.failures.append(f"tasks or jobs {problem}, such as {names[0]}")


def parse_args():
    def add_list(flag, choices, default=None):
        def parse(text):
            if unknown := set(text.split(",")) - set(choices):
                raise argparse.ArgumentTypeError(f"'{unknown.pop()}' is unknown; see --help")
            return text.split(",")

        summary = f"any of {', '.join(choices)}; default: {','.join(default or ['all'])}"
        add(flag, type=parse, default=default or choices, metavar="NAME,...", help=summary)

    parser = argparse.ArgumentParser(prog="tools/bench/faults/run", description=__doc__)
    add = parser.add_argument
    add_list("--only", FAULTS)
    add_list("--clients", CLIENTS)
    add_list("--via", HELD_SECONDS_MAX, default=("direct", *PROXIES))
    add("--node", type=int, choices=NODES, help="the only node that fails; default: each in turn")
    add("--time", type=int, default=4, metavar="SECONDS", help="of each fault, up to 60; default: 4")
    add("--dir", type=Path, help="a new directory in which to keep the data and logs; a failure always keeps them")
    args = parser.parse_args()
    if not 1 <= args.time <= 60:
        parser.error("--time must be from 1 to 60")
    if list(args.clients) == ["rust"] and list(args.via) == ["nginx"]:
        parser.error("--via nginx serves only HTTP, which the Rust client does not use; add another client")
    if args.dir and args.dir.exists():
        parser.error(f"--dir: {args.dir} exists; choose a new directory")
    for program in ["boomerang", *["boomerang-bench"] * ("rust" in args.clients)]:
        if not (BIN / program).is_file():
            parser.error(f"{BIN / program} is missing; run 'make bench-build', or set BIN")
    return args


def main(args):
    sys.stdout.reconfigure(line_buffering=True)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit("interrupted"))
    directory = Path(args.dir or tempfile.mkdtemp(prefix="client-failover-")).resolve()
    directory.mkdir(parents=True, exist_ok=True)
    has_failed = True
    try:
        with contextlib.ExitStack() as stack:
            commands = {client: build(client, directory) for client in args.clients}
            status = Benchmark(args, Testbed(stack.callback, directory), commands).run()
        has_failed = status != 0
    finally:
        if has_failed:
            print(f"The data and logs are in {directory}")
        elif not args.dir:
            shutil.rmtree(directory)
    return status


if __name__ == "__main__":
    sys.exit(main(parse_args()))
