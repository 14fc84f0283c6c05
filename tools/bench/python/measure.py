"""Measures throughput in alternating pairs against one node. Exits with 1 if a goal is missed."""

import argparse
import asyncio
import itertools
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from boomerang_sdk import App, AsyncWorker, Worker
from boomerang_sdk.testing import DevNode

# The description, the base variant, the other variant, and its goal as a percentage of the base.
COMPARISONS = [
    ("typed enqueueing", "create", "enqueue", 85),
    ("typed working", "untyped", "typed", 85),
    ("three steps", "typed", "steps", 30),
]
# The share of additional jobs that run before the clock starts, while connections are opened.
WARM_UP = 0.1
ADDRESS = "ada@example.com"


@dataclass
class Receipt:
    order: int
    to: str


class Measurement:
    """Runs one variant in a queue of its own."""

    def __init__(self, node, flags, variant, queue):
        self.node = node
        self.variant = variant
        self.queue = queue
        self.jobs = flags.jobs
        self.concurrency = flags.concurrency
        self.options = {"queues": queue, "concurrency": flags.concurrency, "poll_wait": "100ms"}
        self.total = flags.jobs + 1 + int(flags.jobs * WARM_UP)
        self.remaining = itertools.count(self.total - 1, -1)
        self.orders = iter(range(self.total))
        self.is_producer = variant in ("create", "enqueue")
        self.worker = None
        node.client.put_queue(queue)
        if not self.is_producer:
            for result in node.client.create_jobs(map(self.untyped_job, self.orders)):
                if isinstance(result, Exception):
                    raise result

    def untyped_job(self, order):
        return {"queue": self.queue, "handler": "bench", "payload": {"order": order, "to": ADDRESS}}

    def finish_one(self, *_):
        remaining = next(self.remaining)
        if remaining == self.jobs:
            self.start = time.perf_counter(), time.process_time()
        if remaining == 0:
            self.rate = self.jobs / (time.perf_counter() - self.start[0])
            self.cpu_micros = 1e6 * (time.process_time() - self.start[1]) / self.jobs
            if self.worker:
                self.worker.stop()

    def run_blocking(self):
        client = self.node.client
        app = App(client)
        steps = "abc" if self.variant == "steps" else ""

        @app.job(queue=self.queue)
        def bench(ctx, receipt: Receipt) -> None:
            for name in steps:
                ctx.step(name, lambda: receipt.order)
            self.finish_one()

        def produce(_):
            for order in self.orders:
                if self.variant == "create":
                    client.create_job(**self.untyped_job(order))
                else:
                    bench.enqueue(Receipt(order, ADDRESS))
                self.finish_one()

        if self.is_producer:
            with ThreadPoolExecutor(self.concurrency) as pool:
                list(pool.map(produce, range(self.concurrency)))
        elif self.variant == "untyped":
            self.worker = Worker(client, {"bench": self.finish_one}, **self.options)
            self.worker.run()
        else:
            self.worker = app.worker(**self.options)
            self.worker.run()

    async def run_async(self):
        app = App(self.node.client)
        client = app.async_client
        steps = "abc" if self.variant == "steps" else ""

        async def order_of(receipt):
            return receipt.order

        @app.job(queue=self.queue)
        async def bench(ctx, receipt: Receipt) -> None:
            for name in steps:
                await ctx.step(name, order_of, receipt)
            self.finish_one()

        async def untyped(job, lease):
            self.finish_one()

        async def produce():
            for order in self.orders:
                if self.variant == "create":
                    await client.create_job(**self.untyped_job(order))
                else:
                    await bench.enqueue_async(Receipt(order, ADDRESS))
                self.finish_one()

        async with client:
            if self.is_producer:
                await asyncio.gather(*(produce() for _ in range(self.concurrency)))
            elif self.variant == "untyped":
                self.worker = AsyncWorker(client, {"bench": untyped}, **self.options)
                await self.worker.run()
            else:
                self.worker = app.async_worker(**self.options)
                await self.worker.run()


def compare(node, flags):
    """Returns whether every goal was met."""
    queues = (f"bench-{number}" for number in itertools.count())
    are_met = True
    for description, base, other, goal in COMPARISONS:
        print(f"{description}:")
        percentages = []
        for pair in range(flags.pairs):
            results = {}
            for variant in (other, base) if pair % 2 else (base, other):
                results[variant] = Measurement(node, flags, variant, next(queues))
                if flags.blocking:
                    results[variant].run_blocking()
                else:
                    asyncio.run(results[variant].run_async())
            percentages.append(100 * results[other].rate / results[base].rate)
            texts = [f"{name}: {result.rate:.0f} jobs/s, {result.cpu_micros:.0f} µs of client CPU each" for name, result in results.items()]
            print(f"  {'; '.join(texts)}", flush=True)
        median = statistics.median(percentages)
        verdict = "" if median >= goal else " MISSED"
        print(f"  throughput: {median:.0f}%, the median of {flags.pairs} pairs (goal: at least {goal}%){verdict}")
        are_met = are_met and median >= goal
    return are_met


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--blocking", action="store_true", help="use threads instead of asyncio")
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--concurrency", type=int, default=256)
    flags = parser.parse_args()
    with DevNode(replay=False) as node:
        sys.exit(0 if compare(node, flags) else 1)


if __name__ == "__main__":
    main()
