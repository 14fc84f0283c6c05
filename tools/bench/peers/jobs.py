"""Takes one measurement with Boomerang's Python SDK or BullMQ, and prints it as JSON.

Both run the same asyncio code, apart from their adapters. The warm-up uses the measured queue and
worker, because BullMQ opens a pool of connections for each.

Usage: python jobs.py boomerang|bullmq submit|work PORT CONCURRENCY JOBS SECONDS
"""

import asyncio
import json
import math
import os
import secrets
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "sdk/python/src"))

SYSTEM, MODE = sys.argv[1:3]
PORT, CONCURRENCY, JOBS = map(int, sys.argv[3:6])
SECONDS = float(sys.argv[6])
# The warm-up ends at the first of these limits.
WARM_UP_JOBS = math.ceil(JOBS / 10)
WARM_UP_SECONDS = 0.5
# With one of these texts, a payload is about 1 KB of JSON.
TEXTS = [secrets.token_urlsafe(750) for _ in range(4096)]


class BoomerangQueue:
    async def open(self, name):
        from boomerang_sdk import AsyncBoomerang

        self.name = name
        self.client = AsyncBoomerang(f"http://127.0.0.1:{PORT}", client="admin", password="bench")
        await self.client.put_queue(name)

    def submit(self, payload):
        return self.client.create_job(payload, queue=self.name, handler="bench")

    async def waiting(self):
        return (await self.client.get_queue(self.name)).counts.pending

    async def completed(self):
        return (await self.client.get_queue(self.name)).counts.succeeded

    def start_worker(self, handle):
        from boomerang_sdk import AsyncWorker

        async def handler(job, _lease):
            handle(job.payload)

        self.worker = AsyncWorker(self.client, {"bench": handler}, queues=self.name, concurrency=CONCURRENCY)
        self.running = asyncio.create_task(self.worker.run())


class BullQueue:
    OPTIONS = {"connection": f"redis://127.0.0.1:{PORT}"}

    async def open(self, name):
        from bullmq import Queue

        self.queue = Queue(name, dict(self.OPTIONS))
        await self.waiting()

    def submit(self, payload):
        return self.queue.add("bench", payload)

    def waiting(self):
        return self.queue.getJobCountByTypes("waiting")

    def completed(self):
        return self.queue.getJobCountByTypes("completed")

    def start_worker(self, handle):
        from bullmq import Worker

        async def handler(job, _token):
            handle(job.data)

        self.worker = Worker(self.queue.name, handler, {**self.OPTIONS, "concurrency": CONCURRENCY})


def start_clock():
    """Returns a function that describes the throughput since this call, given the number of jobs."""
    started = time.perf_counter()
    cpu_before = time.process_time()

    def read(count):
        elapsed = time.perf_counter() - started
        cpu = time.process_time() - cpu_before
        return {"value": count / elapsed, "count": count, "seconds": elapsed, "client_cpu_us": cpu * 1e6 / count}

    return read


async def submit(queue, count_max, seconds_max):
    stored_before = await queue.waiting()
    read_clock = start_clock()
    deadline = time.perf_counter() + seconds_max
    count = 0

    async def caller():
        nonlocal count
        while count < count_max and time.perf_counter() < deadline:
            count += 1
            await queue.submit({"n": count, "text": TEXTS[count % len(TEXTS)]})

    await asyncio.gather(*(caller() for _ in range(CONCURRENCY)))
    result = read_clock(count)
    if (stored := await queue.waiting() - stored_before) != count:
        sys.exit(f"{SYSTEM}: stored {stored} of {count} jobs")
    return result


async def work(queue):
    """Counts the handler calls between the end of the warm-up and the deadline."""
    handled = []
    finished = asyncio.get_running_loop().create_future()
    read_clock = None
    warm_up_count = 0
    deadline = math.inf

    def handle(payload):
        nonlocal read_clock, warm_up_count, deadline
        if not handled:
            deadline = time.perf_counter() + WARM_UP_SECONDS
        handled.append(payload["n"])
        is_past_deadline = time.perf_counter() > deadline
        if not read_clock:
            if is_past_deadline or len(handled) == WARM_UP_JOBS:
                read_clock = start_clock()
                warm_up_count = len(handled)
                deadline = time.perf_counter() + SECONDS
        elif (is_past_deadline or len(handled) == JOBS) and not finished.done():
            finished.set_result(read_clock(len(handled) - warm_up_count))

    queue.start_worker(handle)
    result = await finished
    while await queue.completed() < warm_up_count + result["count"]:
        await asyncio.sleep(0.001)
    if len(set(handled)) != len(handled):
        sys.exit(f"{SYSTEM}: a job ran twice")
    return result


async def main():
    queue = {"boomerang": BoomerangQueue, "bullmq": BullQueue}[SYSTEM]()
    await queue.open("bench")
    if MODE == "submit":
        await submit(queue, WARM_UP_JOBS, WARM_UP_SECONDS)
        result = await submit(queue, JOBS, SECONDS)
    else:
        result = await work(queue)
    print(json.dumps(result), flush=True)
    # An orderly shutdown would wait for the worker's poll.
    os._exit(0)


asyncio.run(main())
