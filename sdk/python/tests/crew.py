"""The worker of a scenario and its handlers, which the README of sdk/scenarios describes."""

from __future__ import annotations

import asyncio
import queue
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Callable, Iterator, Optional

import httpx
from node import PASSWORD

from boomerang_sdk import AsyncBoomerang, AsyncLease, AsyncWorker, Boomerang, Job, JobFailure, Lease, Worker

PATIENCE = 20


class Crew:
    def __init__(self, url: str, is_async: bool) -> None:
        self.url, self.is_async = url, is_async
        self.told: queue.Queue[str] = queue.Queue()
        self.thread = ThreadPoolExecutor(1)
        self.loop = asyncio.new_event_loop()
        self.worker: Any = None
        self.opened: set[str] = set()
        self.wakers: list[Callable[[], Any]] = []
        self.network()

    def start(self, password: str = PASSWORD, **options: Any) -> None:
        options = {"heartbeat_interval": "200ms", "poll_wait": "100ms", **options}
        # Without certificates, which take long to load.
        if self.is_async:
            hooks: Any = {"request": [self.leaves_async], "response": [lambda _: asyncio.sleep(self.lag)]}
            http = httpx.AsyncClient(event_hooks=hooks, verify=False)
            client = AsyncBoomerang(self.url, client="admin", password=password, http=http)
            self.worker = AsyncWorker(client, {"act": self.act_async}, **options)
            self.running = self.thread.submit(self.loop.run_until_complete, self.run_async(http))
        else:
            hooks = {"request": [self.leaves], "response": [lambda _: time.sleep(self.lag)]}
            blocking = Boomerang(self.url, client="admin", password=password, http=httpx.Client(event_hooks=hooks, verify=False))
            self.worker = Worker(blocking, {"act": self.act}, **options)
            self.running = self.thread.submit(self.worker.run)

    async def run_async(self, http: httpx.AsyncClient) -> None:
        async with http:
            await self.worker.run()

    def stop(self, grace: str) -> None:
        if self.is_async:
            self.loop.call_soon_threadsafe(self.worker.stop, grace)
        else:
            self.worker.stop(grace)

    def ended(self) -> None:
        self.running.result(PATIENCE)

    def heard(self) -> str:
        return self.told.get(timeout=PATIENCE)

    def open(self, gate: str) -> None:
        self.opened.add(gate)
        for wake in list(self.wakers):
            wake()

    def network(self, cut: bool = False, lag_ms: int = 0, lose: list[str] = []) -> None:
        self.cut, self.lag, self.lose = cut, lag_ms / 1_000, list(lose)

    def close(self) -> None:
        if self.worker:
            self.network()
            self.stop("0s")
        self.thread.shutdown()
        self.loop.close()

    def leaves(self, request: httpx.Request) -> None:
        last = request.url.path.rsplit("/", 1)[1]
        if last in self.lose:
            self.lose.remove(last)
        elif not self.cut:
            return
        raise httpx.ReadError("as the scenario wants it")

    async def leaves_async(self, request: httpx.Request) -> None:
        self.leaves(request)

    def act(self, job: Job, lease: Lease) -> Any:
        results: list[Any] = [None]

        # A thread waits for one thing at a time, so gates are signalled where a stop is.
        def wake() -> None:
            with lease._state:
                pass

        def wait_at(gate: str) -> None:
            lease._state.until(lambda: gate in self.opened or lease.stopped)
            lease.check()

        self.wakers.append(wake)
        try:
            for wait in self.actions(job, lease, results.append):
                if isinstance(wait, float):
                    lease.sleep(wait)
                elif wait not in self.opened:
                    wait_at(wait)
        finally:
            self.tell(lease.stopped)
        return results[-1]

    async def act_async(self, job: Job, lease: AsyncLease) -> Any:
        results: list[Any] = [None]
        woken = asyncio.Event()
        self.wakers.append(lambda: self.loop.call_soon_threadsafe(woken.set))
        try:
            for wait in self.actions(job, lease, results.append):
                if isinstance(wait, float):
                    await asyncio.sleep(wait)
                    continue
                while wait not in self.opened:
                    await woken.wait()
                    woken.clear()
        finally:
            self.tell(lease.stopped)
        return results[-1]

    def tell(self, text: Optional[str]) -> None:
        if text:
            self.told.put(text)

    def actions(self, job: Job, lease: Any, result: Callable[[Any], None]) -> Iterator[float | str]:
        """Yields the seconds to sleep or the gate to wait at, so that both kinds of handler can use it."""
        assert job.last_run
        for action in job.payload:
            if action.get("run", job.last_run.number) != job.last_run.number:
                continue
            self.tell(action.get("tell"))
            for name, do in [("log", lease.log), ("progress", lease.progress), ("result", result)]:
                if name in action:
                    do(action[name] * action["times"] if "times" in action else action[name])
            if "stderr" in action:
                lease.log(action["stderr"], stderr=True)
            if "describe" in action:
                result([job.correlation_id, job.traceparent, job.progress])
            if "post" in action:
                path = action["post"].replace("JOB", job.id)
                httpx.post(self.url + path, json={"token": lease.token}, auth=("admin", PASSWORD), verify=False).raise_for_status()
            for _ in range(action.get("sleep_ms", 0) // 10):
                assert lease.left * 1_000 <= action["left_ms_max"], f"it counts on {lease.left} s"
                yield 0.01
            if "gate" in action:
                yield action["gate"]
            if "fail" in action:
                raise JobFailure(action["fail"], permanent=action.get("permanent", False), delay=action.get("delay"))
            if "throw" in action:
                raise TypeError(action["throw"])
