"""The measured namespace's client and webhook receiver. They have a process to themselves."""

import asyncio
import collections
import contextlib
import time
from typing import NamedTuple

from common import CONNECTION_ERRORS, DELIVERY_TIMEOUT_SECONDS, HOST, NODES, Http, content_length
from common import describe, sleep_until, timestamp

TASKS_PER_SECOND = 100


class VictimTask(NamedTuple):
    due: float
    # How late the victim's own process was woken to create the task, in seconds.
    wakeup_delay: float
    latency: float
    rejection: str | None


async def run_victim(plan, pipe):
    """Creates tasks at a fixed rate, each due a second later. Sends them, and their arrivals."""
    tasks = {}
    arrivals = {}
    pools = [collections.deque() for _ in plan.http_ports]

    async def receive(reader, writer):
        with contextlib.suppress(*CONNECTION_ERRORS), contextlib.closing(writer):
            while head := await reader.readuntil(b"\r\n\r\n"):
                number = int(await reader.readexactly(content_length(head)))
                arrivals.setdefault(number, time.time())
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async def create(number, planned):
        # A host name that no node has cached shows whether name resolution still works.
        is_named = "silent_name_server" in plan.attacks and number % 50 == 0
        host = f"host{number}.victim.test" if is_named else HOST
        url = f"http://{host}:{receiver.sockets[0].getsockname()[1]}/"
        task = {"payload": str(number), "due": timestamp(planned + 1), "callback": url}
        pool = pools[number % NODES]
        port = plan.http_ports[number % NODES]
        http = pool.popleft() if pool else Http(port, f"Bearer {plan.victim_key}")
        sent = time.time()
        status, text = await http.send("POST", "/v1/tasks", task)
        rejection = None if status == 201 else describe(status, text)
        tasks[number] = VictimTask(planned + 1, sent - planned, time.time() - sent, rejection)
        pool.append(http)

    receiver = await asyncio.start_server(receive, HOST, 0, backlog=1_024)
    first = time.time()
    async with asyncio.TaskGroup() as group:
        for number in range(int((plan.end - 1 - first) * TASKS_PER_SECOND)):
            planned = first + number / TASKS_PER_SECOND
            await sleep_until(planned)
            group.create_task(create(number, planned))
    accepted = {number for number, task in tasks.items() if not task.rejection}
    while accepted - arrivals.keys() and time.time() < plan.end + DELIVERY_TIMEOUT_SECONDS:
        await asyncio.sleep(0.1)
    pipe.send([(task, arrivals.get(number)) for number, task in tasks.items()])
    await asyncio.Future()
