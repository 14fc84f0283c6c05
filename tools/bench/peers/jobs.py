"""Takes one measurement with Boomerang's Python SDK or BullMQ, and prints it as JSON.

Both run the same asyncio code, apart from their adapters. The method is that of jobs.mjs.

Usage: python jobs.py boomerang|bullmq submit|work PORT CONCURRENCY SECONDS
"""

import asyncio
import itertools
import json
import math
import secrets
import sys
import time

SYSTEM, MODE = sys.argv[1:3]
PORT, CONCURRENCY, SECONDS = int(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5])
# Concurrent calls that fill a queue before its worker starts.
FILL_CONCURRENCY = 32
# With this text, a payload is about 100 bytes of JSON.
TEXT = secrets.token_hex(40)
QUEUE_NAMES = (f"bench-{number}" for number in itertools.count())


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

    async def stop_worker(self):
        self.worker.stop()
        await self.running

    async def close(self):
        await self.client.aclose()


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

    async def stop_worker(self):
        # All jobs have completed. Without `force`, the worker waits for its blocking read to end.
        await self.worker.close(force=True)

    async def close(self):
        await self.queue.close()


async def timed(awaitable):
    """Returns the duration and this process's CPU time, in seconds."""
    started, cpu_before = time.perf_counter(), time.process_time()
    await awaitable
    return time.perf_counter() - started, time.process_time() - cpu_before


async def submit(queue, count, callers):
    numbers = iter(range(count))

    async def caller():
        for n in numbers:
            await queue.submit({"n": n, "text": TEXT})

    times = await timed(asyncio.gather(*(caller() for _ in range(callers))))
    if (stored := await queue.waiting()) != count:
        sys.exit(f"{SYSTEM}: stored {stored} of {count} jobs")
    return times


async def work(queue, count):
    """The time runs from the first handler call until the server has recorded the last completion."""
    handled = []
    first, last = asyncio.Event(), asyncio.Event()

    def handle(payload):
        handled.append(payload["n"])
        first.set()
        if len(handled) == count:
            last.set()

    async def all_completed():
        await last.wait()
        while await queue.completed() < count:
            await asyncio.sleep(0.001)

    queue.start_worker(handle)
    await first.wait()
    times = await timed(all_completed())
    await queue.stop_worker()
    if sorted(handled) != list(range(count)):
        sys.exit(f"{SYSTEM}: a job was lost or ran twice")
    return times


async def run_round(count):
    queue = {"boomerang": BoomerangQueue, "bullmq": BullQueue}[SYSTEM]()
    await queue.open(next(QUEUE_NAMES))
    times = await submit(queue, count, CONCURRENCY if MODE == "submit" else FILL_CONCURRENCY)
    if MODE == "work":
        times = await work(queue, count)
    await queue.close()
    return times


async def main():
    """Warms up with growing rounds, whose rate determines the size of the measured round."""
    count = 4 * CONCURRENCY + 16
    elapsed, _ = await run_round(count)
    while True:
        count = math.ceil(count * min(8, max(1, SECONDS / 3 / elapsed)))
        elapsed, _ = await run_round(count)
        if elapsed >= SECONDS / 6:
            break
    count = max(4 * CONCURRENCY, math.ceil(count * SECONDS / elapsed))
    elapsed, cpu = await run_round(count)
    print(json.dumps({"value": count / elapsed, "count": count, "seconds": elapsed, "client_cpu_us_per_job": cpu * 1e6 / count}))


asyncio.run(main())
