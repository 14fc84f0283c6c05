"""The attacks. They share one process, which must leave most of the CPU time to the nodes."""

import asyncio
import collections
import contextlib
import functools
import itertools
import json
import os
import re
import resource
import socket
import struct
import time
from typing import NamedTuple

from common import BACKOFF_SECONDS, CONNECTION_ERRORS, HOST, NODES, PREPARATION_SECONDS, REJECTIONS
from common import DELIVERY_TIMEOUT_SECONDS, REQUEST_TIMEOUT_SECONDS, Http, basic, describe
from common import sleep_until, timestamp

CLIENTS = 100
SILENT_RECEIVERS = 128
# How long the attacker keeps a connection that it does not read. This is `--write-timeout`.
HOLD_SECONDS = 10
# How long the attacks that the nodes have not accepted may continue without the others.
ALONE_SECONDS_MAX = 60
LARGE_PAYLOAD = os.urandom(250_000).hex()
RECURRING = {"every": "100ms", "overlap": "allow", "retry": {"attempts": 1}}
# Filled by `@attack`: (function, callers, late) by name.
ATTACKS = {}


def varint(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + varint(number // 128)


def protobuf(fields):
    """Encodes integers and byte strings, given by field number."""
    return b"".join(
        varint(number * 8) + varint(value)
        if isinstance(value, int)
        else varint(number * 8 + 2) + varint(len(value)) + value
        for number, value in fields.items()
    )


def envelope(fields):
    """A frame of the TCP protocol. proto/client.proto has the field numbers."""
    message = protobuf(fields)
    return len(message).to_bytes(4) + message


def handshake(key):
    """An `AuthHandshake` with the API key (field 20) and the protocol version (field 24)."""
    return envelope({2: protobuf({20: key.encode(), 24: 20})})


async def read_session(reader):
    """Reads an `AuthResponse`. Returns its first field, the session ID, or None."""
    message = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
    found = re.match(rb"\x1a[\x80-\xff]*.\x0a(.)", message, re.DOTALL)
    return found and message[found.end() :][: ord(found[1])]


def http2_frame(kind, flags, stream, data=b""):
    return len(data).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + data


def hpack(headers):
    """Encodes headers as literals."""

    def string(text):
        length = bytes([len(text)]) if len(text) < 127 else b"\x7f" + varint(len(text) - 127)
        return length + text.encode()

    return b"".join(b"\0" + string(name) + string(value) for name, value in headers.items())


class TcpInfo(NamedTuple):
    is_established: bool
    # For a listening socket: the connections that wait to be accepted.
    backlog: int


def tcp_info(connection):
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)
    state, backlog = struct.unpack("B23xI", info)
    return TcpInfo(state == 1, backlog)


def attack(callers, late=False):
    """Registers a function that this many callers run concurrently, each with its `Attacker`.

    A `late` attack starts after a third of the time. It holds on to its namespace's share of a
    budget, so an earlier start would keep the other attacks from ever being accepted.
    """

    def register(function):
        ATTACKS[function.__name__] = (function, callers, late)
        return function

    return register


class Attacker(Http):
    """One caller of an attack. The callers are spread over the nodes, clients and 16 addresses."""

    large_task = None

    def __init__(self, plan, number, late, counts, running):
        self.plan = plan
        self.number = number
        self.counts = counts
        self.running = running
        self.start = plan.start + late * (plan.end - plan.start) / 3
        self.key = plan.attacker_keys[number % CLIENTS]
        self.tcp_port = plan.tcp_ports[number % NODES]
        source = f"127.1.0.{1 + number % 16}"
        super().__init__(plan.http_ports[number % NODES], f"Bearer {self.key}", source)

    async def rounds(self, pause=0):
        """Yields round numbers forever, from the attack's start. Callers take turns in a pause."""
        # Multiples of the golden ratio spread any number of callers evenly over the pause.
        await sleep_until(self.start + pause * (self.number * 0.618 % 1))
        for number in itertools.count():
            await self.running.wait()
            yield number
            await asyncio.sleep(pause)

    def count(self, is_accepted):
        self.counts["accepted" if is_accepted else "rejected"] += 1

    async def request(self, method, path, body=b"", expected=(200, 201, 204), **headers):
        """Sends and counts a request. Returns the response, or None after a backoff."""
        self.counts["sent"] += 1
        status, text = await self.send(method, path, body, **headers)
        # A batch reports its rejected items at the end of a successful response.
        if status in expected and not re.search(rb'"rejected":[1-9]', text[-32:]):
            self.count(True)
            return text or b"{}"
        if status in expected + REJECTIONS:
            self.count(False)
        else:
            self.counts["unexpected"] += 1
            self.counts["example"] = describe(status, text)
        await asyncio.sleep(BACKOFF_SECONDS)

    async def store(self, tasks):
        """Creates tasks that are first due at the attack's start."""
        batch = {"tasks": [{"payload": "x", "due": timestamp(self.start), **task} for task in tasks]}
        while not await self.request("POST", "/v1/tasks/batch", batch):
            pass

    async def store_large_task(self):
        """Returns the ID of a task with 500 kB. All callers share it."""
        task = {"payload": LARGE_PAYLOAD, "delay": "1h", "callback": self.silent_url("http", 0)}
        if not Attacker.large_task:
            Attacker.large_task = asyncio.create_task(self.call("POST", "/v1/tasks", task))
        return (await Attacker.large_task)["id"]

    def silent_url(self, scheme, number):
        return f"{scheme}://{silent_host(number % SILENT_RECEIVERS)}:{self.plan.silent_port}"

    @contextlib.asynccontextmanager
    async def connection(self, port, seconds=HOLD_SECONDS):
        """Yields streams with small buffers. A connection error or timeout only ends the block."""
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
            connection.bind((self.source, 0))
            connection.connect_ex((HOST, port))
            reader, writer = await asyncio.open_connection(sock=connection, limit=4_096)
            try:
                async with asyncio.timeout(seconds):
                    yield reader, writer
            except CONNECTION_ERRORS:
                pass
            finally:
                writer.transport.abort()


def silent_host(number):
    return f"127.2.0.{1 + number}"


async def leave_http2_unread(caller, headers, accepted_prefix):
    """Opens 250 streams on each connection, with a flow-control window of zero."""
    block = hpack({":scheme": "http", ":authority": HOST, **headers})
    # A SETTINGS frame that sets INITIAL_WINDOW_SIZE to 0, and one that acknowledges the server's.
    settings = http2_frame(4, 0, 0, struct.pack(">HI", 4, 0)) + http2_frame(4, 1, 0)

    async def send_requests(writer):
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings)
        for first in range(1, 500, 50):
            streams = range(first, first + 50, 2)
            # HEADERS frames with END_STREAM and END_HEADERS. A client's stream IDs are odd.
            writer.write(b"".join(http2_frame(1, 5, stream, block) for stream in streams))
            caller.counts["sent"] += len(streams)
            await asyncio.sleep(0.1)

    async for _ in caller.rounds(pause=2):
        async with caller.connection(caller.port) as (reader, writer):
            sender = asyncio.create_task(send_requests(writer))
            try:
                while True:
                    head = await reader.readexactly(9)
                    data = await reader.readexactly(int.from_bytes(head[:3]))
                    if head[3] == 1:  # HEADERS
                        caller.count(data.startswith(accepted_prefix))
            finally:
                sender.cancel()


@attack(callers=60, late=True)
async def unread_http2_anonymous(caller):
    """Asks for a large document, or for an error that might quote its long path."""
    requests = [("GET", "/v1/openapi.json"), ("PUT", "/v1/tasks/" + "a" * 4_200)]
    method, path = requests[caller.number % 2]
    headers = {":method": method, ":path": path, "accept-encoding": "gzip"}
    await leave_http2_unread(caller, headers, accepted_prefix=b"")


@attack(callers=30, late=True)
async def unread_http2(caller):
    path = f"/v1/tasks/{await caller.store_large_task()}"
    headers = {":method": "GET", ":path": path, "authorization": caller.authorization}
    # 0x88 encodes the status 200.
    await leave_http2_unread(caller, headers, accepted_prefix=b"\x88")


@attack(callers=CLIENTS, late=True)
async def unread_tcp(caller):
    """Reads only the length of the first response, so it counts connections."""
    get_task = protobuf({1: (await caller.store_large_task()).encode()})
    async for _ in caller.rounds(pause=1):
        caller.counts["sent"] += 1
        async with caller.connection(caller.tcp_port) as (reader, writer):
            writer.write(handshake(caller.key))
            session = await read_session(reader) or b""
            writer.write(envelope({1: session, 18: get_task, 20: 1}) * 250)
            caller.count(int.from_bytes(await reader.readexactly(4)) > len(LARGE_PAYLOAD))
            await asyncio.Future()


@attack(callers=400, late=True)
async def slow_bodies(caller):
    """Sends most of an HTTP body or a TCP frame. It is accepted if the node reads all of that."""
    length = 1_000_000
    is_http = caller.number % 2 == 0
    port = caller.port if is_http else caller.tcp_port
    chunk = b" " * (length // 20)
    async for _ in caller.rounds(pause=3):
        caller.counts["sent"] += 1
        async with caller.connection(port, REQUEST_TIMEOUT_SECONDS) as (reader, writer):
            if is_http:
                writer.write(caller.head("POST", "/v1/tasks", length))
            else:
                writer.write(handshake(caller.key))
                await read_session(reader)
                writer.write(length.to_bytes(4))
            try:
                for _ in range(19):
                    writer.write(chunk)
                    await writer.drain()
            except OSError:
                caller.count(False)
                continue
            caller.count(True)
            while not reader.at_eof():
                writer.write(b" ")
                await writer.drain()
                await asyncio.sleep(2)


@attack(callers=CLIENTS, late=True)
async def overlapping_payloads(caller):
    await asyncio.sleep(caller.number / CLIENTS * PREPARATION_SECONDS)
    callback = {"url": caller.silent_url("tcp", caller.number), "timeout": "1h"}
    await caller.store([{**RECURRING, "payload": LARGE_PAYLOAD, "callback": callback}])


@attack(callers=CLIENTS, late=True)
async def silent_receivers(caller):
    await asyncio.sleep(caller.number / CLIENTS * PREPARATION_SECONDS)
    scheme = ["http", "tcp"][caller.number % 2]
    urls = [caller.silent_url(scheme, caller.number + offset) for offset in range(64)]
    await caller.store([{"callback": {"url": url, "timeout": "1h"}} for url in urls])


@attack(callers=CLIENTS)
async def dead_letters(caller):
    """Nothing listens at these addresses."""
    url = f"http://127.3.0.{1 + caller.number}:{caller.plan.silent_port}/"
    await caller.store([{**RECURRING, "payload": LARGE_PAYLOAD[:4_000], "callback": url}])


@attack(callers=CLIENTS)
async def silent_name_server(caller):
    urls = [f"http://host{number}.silent{caller.number}.test/" for number in range(2)]
    await caller.store([{**RECURRING, "callback": url} for url in urls])


@attack(callers=NODES)
async def sessions(caller):
    handshakes = b"".join(map(handshake, caller.plan.attacker_keys))
    async for _ in caller.rounds(pause=0.1):
        async with caller.connection(caller.tcp_port) as (reader, writer):
            writer.write(handshakes * 2)
            caller.counts["sent"] += CLIENTS * 2
            for _ in range(CLIENTS * 2):
                caller.count(await read_session(reader))


@attack(callers=NODES)
async def connections(caller):
    """Keeps 3,000 idle connections open to each node. Every fourth has no credentials."""
    handshakes = [handshake(key) for key in caller.plan.attacker_keys]
    held_max = min(3_000, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2 // NODES)
    held = collections.deque()
    async for round_number in caller.rounds():
        # Plain sockets cost a fraction of the CPU time of asyncio's streams.
        opened = [socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) for _ in range(20)]
        for number, connection in enumerate(opened, round_number * len(opened)):
            caller.counts["sent"] += 1
            with contextlib.suppress(OSError):
                connection.bind((f"127.1.1.{1 + number % 64}", 0))
                connection.connect_ex((HOST, caller.tcp_port if number % 8 else caller.port))
                connection.send(handshakes[number % CLIENTS] if number % 4 else b"")
        await asyncio.sleep(0.1)
        for connection in opened:
            caller.count(tcp_info(connection).is_established)
        held.extend(opened)
        while len(held) > held_max:
            held.popleft().close()


@attack(callers=600)
async def event_streams(caller):
    async for _ in caller.rounds(pause=5):
        caller.counts["sent"] += 1
        async with caller.connection(caller.port, REQUEST_TIMEOUT_SECONDS) as (reader, writer):
            writer.write(caller.head("GET", "/v1/events", accept="text/event-stream"))
            is_accepted = await reader.readexactly(12) == b"HTTP/1.1 200"
            caller.count(is_accepted)
            if is_accepted:
                await asyncio.Future()


@attack(callers=6)
async def yaml_validation(caller):
    """The definition has just under the largest number of YAML nodes."""
    step = b"- id: s%d\n  queue: q\n  payload: [" + b"{a: 1}," * 6_000 + b"]\n"
    text = b"steps:\n" + b"".join(step % number for number in range(5))
    path = "/v1/workflows/large?validate_only=true"
    async for _ in caller.rounds():
        await caller.request("PUT", path, text, content_type="application/yaml")


@attack(callers=200, late=True)
async def workflow_runs(caller):
    """Nested schemas are far larger in memory than in the log. One key keeps the runs few."""
    if caller.number == 0:
        nested = functools.reduce(lambda inner, _: {"properties": {"a": inner}}, range(10), {})
        schema = {"properties": {f"p{number}": nested for number in range(280)}}
        steps = [{"id": f"s{number}", "queue": "q", "output": schema} for number in range(4)]
        await caller.call("PUT", "/v1/workflows/nested", {"input": schema, "steps": steps})
    async for _ in caller.rounds():
        await caller.request("POST", "/v1/runs", {"workflow": "nested", "key": "k", "delay": "1h"})


@attack(callers=24)
async def lists(caller):
    """A filter without matches makes the node scan, and costs the attacker nothing to read."""
    paths = ["tasks?name_part=absent", "tasks/count?name_part=absent", "dead-letters/groups", "jobs"]
    async for _ in caller.rounds(pause=0.05):
        await caller.request("GET", f"/v1/{paths[caller.number % len(paths)]}")


@attack(callers=48, late=True)
async def queue_lists(caller):
    """An empty partition counts toward no quota, but each list reads it."""
    if caller.number == 0:
        for number in range(150):
            await caller.call("PUT", f"/v1/queues/wide-{number}", {"partitions": 64})
    async for _ in caller.rounds():
        await caller.request("GET", ["/v1/queues", "/v1/alarms"][caller.number % 2])


@attack(callers=12)
async def creates(caller):
    """The tasks are due within the timer window, so each also needs a timer."""
    task = {"payload": "x" * 100, "delay": "20m", "callback": caller.silent_url("http", 0)}
    batch = json.dumps({"tasks": [task] * 50}).encode()
    async for _ in caller.rounds():
        await caller.request("POST", "/v1/tasks/batch", batch)


@attack(callers=48)
async def set_passwords(caller):
    async for number in caller.rounds():
        settings = {"password": f"password {number}", "roles": ["viewer"]}
        await caller.request("PUT", "/v1/clients/attacker-extra", settings)


@attack(callers=24)
async def guess_passwords(caller):
    """Moves to a new address after 50 guesses. A guess is accepted if the node checks it."""
    async for number in caller.rounds(pause=0.05):
        if number % 50 == 0:
            caller.close()
            caller.source = f"127.4.{caller.number}.{1 + number // 50 % 250}"
        caller.authorization = basic(["admin", "victim"][caller.number % 2], f"guess {number}")
        await caller.request("GET", "/v1/queues", expected=(401,))


@attack(callers=CLIENTS)
async def job_logs(caller):
    await asyncio.sleep(caller.number / CLIENTS * PREPARATION_SECONDS / 2)
    queue = f"logs-{caller.number}"
    await caller.call("POST", "/v1/jobs", {"queue": queue, "payload": "x", "lease": "1h"})
    poll = {"worker_id": queue, "wait": "5s"}
    while not (leases := (await caller.call("POST", f"/v1/queues/{queue}/poll", poll))["leases"]):
        pass
    chunks = [{"text": LARGE_PAYLOAD[:100_000]}]
    append = {"token": leases[0]["token"], "offset": 0, "chunks": chunks}
    async for _ in caller.rounds(pause=2):
        if await caller.request("POST", f"/v1/jobs/{leases[0]['job']['id']}/logs", append):
            append["offset"] += len(chunks[0]["text"])


@attack(callers=6)
async def queue_names(caller):
    async for number in caller.rounds():
        job = {"queue": f"queue-{caller.number}-{number}", "payload": "x"}
        if created := await caller.request("POST", "/v1/jobs", job):
            await caller.send("POST", f"/v1/jobs/{json.loads(created)['id']}/cancel")


async def run_until_accepted(plan, counts, running):
    """Pauses each attack that the nodes have accepted, until they have accepted all of them.

    The attacks compete for the budgets of one namespace, so a slow machine may reject all requests
    of a valid attack. A broken attack is rejected even alone. Returns the names of those.
    """
    # The victim's last tasks must arrive under the full attack.
    pause_time = plan.end + DELIVERY_TIMEOUT_SECONDS
    while waiting := {name for name, count in counts.items() if not plan.is_accepted(count)}:
        if time.time() > pause_time + ALONE_SECONDS_MAX:
            break
        if time.time() > pause_time:
            for name in counts.keys() - waiting:
                running[name].clear()
        await asyncio.sleep(0.1)
    for event in running.values():
        event.set()
    return waiting


async def run_attacker(plan, pipe):
    """Sends the counts of the measurement, and then continues until it is killed."""
    os.nice(plan.attacker_nice)
    counts = {name: collections.Counter() for name in plan.attacks}
    running = {name: asyncio.Event() for name in plan.attacks}
    tasks = []
    for name in plan.attacks:
        function, callers, late = ATTACKS[name]
        running[name].set()
        for number in range(callers):
            caller = Attacker(plan, number, late, counts[name], running[name])
            tasks.append(asyncio.create_task(function(caller)))
    everything = asyncio.gather(*tasks)
    wakeup_delays = []
    while (planned := time.time() + 0.1) < plan.end:
        await sleep_until(planned)
        wakeup_delays.append(time.time() - planned)
    measured = {name: count.copy() for name, count in counts.items()}
    cpu_seconds = time.process_time()
    never_accepted = await run_until_accepted(plan, counts, running)
    if everything.done():
        # Raises the error of an attack that has failed.
        everything.result()
    pipe.send((measured, never_accepted, cpu_seconds, wakeup_delays))
    await asyncio.Future()
