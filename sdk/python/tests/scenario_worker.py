"""The worker and handlers that scenarios use. See sdk/scenarios/README.md."""

from __future__ import annotations

import asyncio
import queue
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any, Optional

import httpx
from mock_http import intercepted
from node import PASSWORD, TIMEOUT

from boomerang_sdk import (
    App,
    AsyncBoomerang,
    AsyncContext,
    AsyncLease,
    AsyncWorker,
    Boomerang,
    ChildFailed,
    Context,
    InvalidSignal,
    Job,
    JobFailure,
    JobRelease,
    Lease,
    MaybeDone,
    Worker,
)

Action = dict[str, Any]


def outlast(ctx: Context | AsyncContext, action: Action) -> Any:
    if ctx.job.claim == 1:
        while not ctx.stopped:
            time.sleep(0.01)
        if action.get("fails"):
            raise ConnectionError("aborted")
    return action["outlast"]


def one() -> int:
    return 1


def fail_at_first(ctx: Any, name: str) -> str:
    if ctx.job.claim == 1:
        raise JobFailure("declined", permanent=True)
    return name


def joined(action: Action, outcomes: list[Any]) -> list[Any]:
    errors = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    if not errors:
        return outcomes
    error: Exception = ExceptionGroup("branches failed", errors)
    for _ in range(2 if action.get("wraps") else 0):
        error, cause = RuntimeError("wrapped"), error
        error.__cause__ = cause
    raise error


def current_actions(job: Job, actions: list[Action]) -> list[Action]:
    return [action for action in actions if action.get("claim", job.claim) == job.claim]


class ScenarioWorker:
    """Runs a `Worker` or `AsyncWorker` on its own thread.

    Scenario steps call `start`, `stop`, `ended`, `next_message`, `open` and `network` by name.
    """

    def __init__(self, client_options: dict[str, Any], is_async: bool) -> None:
        self.client_options = client_options
        self.is_async = is_async
        self.messages: queue.Queue[str] = queue.Queue()
        self.executor = ThreadPoolExecutor(1)
        self.loop = asyncio.new_event_loop()
        self.worker: Any = None
        self.open_gates: set[str] = set()
        self.wakers: list[Callable[[], Any]] = []
        self.network()

    def start(self, password: str = PASSWORD, **options: Any) -> None:
        options = {"load_max": 100, "poll_wait": "100ms", **options}
        client_class: Any = AsyncBoomerang if self.is_async else Boomerang
        client = client_class(**self.client_options | {"password": password})
        if self.is_async:
            self.worker = AsyncWorker(
                intercepted(client, self.send_async),
                {"act": self.act_async, **self.async_steps_app()._handlers(for_async=True)},
                **options,
            )
            self.running = self.executor.submit(
                self.loop.run_until_complete, self.run_async(client)
            )
        else:
            self.worker = Worker(
                intercepted(client, self.send),
                {"act": self.act, **self.steps_app()._handlers(for_async=False)},
                **options,
            )
            self.running = self.executor.submit(self.run, client)

    def run(self, client: Boomerang) -> None:
        with client:
            self.worker.run()

    async def run_async(self, client: AsyncBoomerang) -> None:
        async with client:
            await self.worker.run()

    def stop(self, grace: str) -> None:
        if self.is_async:
            self.loop.call_soon_threadsafe(self.worker.stop, grace)
        else:
            self.worker.stop(grace)

    def ended(self) -> None:
        self.running.result(TIMEOUT)

    def next_message(self) -> str:
        return self.messages.get(timeout=TIMEOUT)

    def open(self, gate: str) -> None:
        self.open_gates.add(gate)
        for wake in list(self.wakers):
            wake()

    def network(self, cut: bool = False, lag_ms: int = 0, lose: list[str] = []) -> None:
        self.cut, self.lag, self.lose = cut, lag_ms / 1_000, list(lose)

    def close(self) -> None:
        if self.worker:
            self.network()
            self.stop("0s")
        self.executor.shutdown()
        self.loop.close()

    def inject_network_fault(self, request: httpx.Request) -> None:
        last_segment = request.url.path.rsplit("/", 1)[1]
        if last_segment in self.lose:
            self.lose.remove(last_segment)
        elif not self.cut:
            return
        raise MaybeDone("network fault injected by the scenario")

    def send(self, request: httpx.Request, send: Callable[[], Any]) -> Any:
        self.inject_network_fault(request)
        response = send()
        time.sleep(self.lag)
        return response

    async def send_async(self, request: httpx.Request, send: Callable[[], Any]) -> Any:
        self.inject_network_fault(request)
        response = await send()
        await asyncio.sleep(self.lag)
        return response

    def act(self, job: Job, lease: Lease) -> Any:
        results: list[Any] = [None]

        # A thread can wait on only one condition, so gates share the monitor that signals stops.
        def wake() -> None:
            with lease._state:
                pass

        def wait_for_gate(gate: str) -> None:
            lease._state.until(lambda: gate in self.open_gates or lease.stopped)
            lease.check()

        self.wakers.append(wake)
        try:
            for wait in self.actions(job, lease, results.append):
                if isinstance(wait, float):
                    lease.sleep(timedelta(seconds=wait))
                elif wait not in self.open_gates:
                    wait_for_gate(wait)
        finally:
            self.post_message(lease.stopped)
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
                while wait not in self.open_gates:
                    await woken.wait()
                    woken.clear()
        finally:
            self.post_message(lease.stopped)
        return results[-1]

    def steps_app(self) -> App:
        app = App()

        @app.job()
        def steps(ctx: Context, actions: list[Action]) -> list[Any]:
            return [perform(ctx, action) for action in current_actions(ctx.job, actions)]

        def perform(ctx: Context, action: Action) -> Any:
            if "outlast" in action:
                with suppress(BaseException):
                    return ctx.step(action["outlast"], outlast, ctx, action)
                return "caught"
            if "overdue_ms" in action:
                ctx.sleep(timedelta(milliseconds=-action["overdue_ms"]))
                return ctx.wait("never", timeout=timedelta(milliseconds=-action["overdue_ms"]))
            while name := action.get("wait_for_number"):
                with suppress(*[InvalidSignal] if action.get("catch") else []):
                    signal = ctx.wait(app.signal(name, int))
                    return signal and signal.payload
            if "join" in action:
                with ThreadPoolExecutor(len(action["join"])) as threads:
                    futures = [
                        threads.submit(ctx.step, name, fail_at_first, ctx, name)
                        for name in action["join"]
                    ]
                ctx.step("clean up", one)
                return joined(action, [future.exception() or future.result() for future in futures])
            if "steps" in action:
                with ThreadPoolExecutor(len(action["steps"])) as threads:
                    return list(
                        threads.map(lambda name: ctx.step(name, str, name), action["steps"])
                    )
            try:
                return self.value_of(action, self.start_step(ctx, steps, action))
            except ChildFailed:
                if action.get("catch"):
                    return "caught"
                raise

        return app

    def async_steps_app(self) -> App:
        app = App()

        @app.job()
        async def steps(ctx: AsyncContext, actions: list[Action]) -> list[Any]:
            return [await perform(ctx, action) for action in current_actions(ctx.job, actions)]

        async def perform(ctx: AsyncContext, action: Action) -> Any:
            if "outlast" in action:
                with suppress(BaseException):
                    return await ctx.step(action["outlast"], outlast, ctx, action)
                return "caught"
            if "overdue_ms" in action:
                await ctx.sleep(timedelta(milliseconds=-action["overdue_ms"]))
                return await ctx.wait(
                    "never", timeout=timedelta(milliseconds=-action["overdue_ms"])
                )
            while name := action.get("wait_for_number"):
                with suppress(*[InvalidSignal] if action.get("catch") else []):
                    signal = await ctx.wait(app.signal(name, int))
                    return signal and signal.payload
            if "join" in action:
                branches = [ctx.step(name, fail_at_first, ctx, name) for name in action["join"]]
                outcomes = await asyncio.gather(*branches, return_exceptions=True)
                await ctx.step("clean up", one)
                return joined(action, outcomes)
            if "steps" in action:
                return await asyncio.gather(
                    *(ctx.step(name, str, name) for name in action["steps"])
                )
            try:
                return self.value_of(action, await self.start_step(ctx, steps, action))
            except ChildFailed:
                if action.get("catch"):
                    return "caught"
                raise

        return app

    def start_step(self, ctx: Any, steps: Any, action: Action) -> Any:
        """Returns the outcome of an action of the `steps` handler, or a coroutine for it."""

        def run() -> Any:
            self.post_message(action["step"])
            return (
                action["returns"] * action["times"] if "times" in action else action.get("returns")
            )

        if "step" in action:
            return ctx.step(action["step"], run)
        if "number" in action:
            return ctx.step(action["number"], one)
        if "sleep" in action:
            return ctx.sleep(action["sleep"])
        if "wait" in action:
            return ctx.wait(action["wait"], timeout=action.get("timeout"))
        if "call" in action:
            return ctx.call(steps, action["call"], queue=ctx.job.queue)
        if "call_all" in action:
            field = "at_first" if "at_first" in action and ctx.job.claim == 1 else "call_all"
            return ctx.call_all(steps, action[field], queue=ctx.job.queue)
        if "snooze" in action:
            ctx.snooze(action["snooze"])
        raise JobFailure(action["fail"], permanent=action.get("permanent", False))

    def value_of(self, action: Action, outcome: Any) -> Any:
        if "wait" in action and outcome:
            return {"payload": outcome.payload}
        return len(outcome) if "times" in action else outcome

    def post_message(self, text: Optional[str]) -> None:
        if text:
            self.messages.put(text)

    def actions(self, job: Job, lease: Any, result: Callable[[Any], None]) -> Iterator[float | str]:
        """Runs the actions in the job's payload.

        Yields seconds to sleep or a gate to wait for, so that both handlers can share this code.
        """
        for action in current_actions(job, job.payload):
            self.post_message(action.get("message"))
            for name, emit in [
                ("log", lease.log),
                ("progress", lease.progress),
                ("result", result),
            ]:
                if name in action:
                    emit(action[name] * action["times"] if "times" in action else action[name])
            if "stderr" in action:
                lease.log(action["stderr"], stderr=True)
            if "describe" in action:
                result([job.correlation_id, job.traceparent, job.progress])
            if "post" in action:
                url = self.client_options["url"][0] + action["post"].replace("JOB", job.id)
                httpx.post(
                    url,
                    json={"token": lease.token},
                    auth=("admin", PASSWORD),
                    timeout=TIMEOUT,
                    verify=False,
                ).raise_for_status()
            for _ in range(action.get("sleep_ms", 0) // 10):
                assert lease.remaining <= timedelta(milliseconds=action["remaining_ms_max"]), (
                    f"too high: {lease.remaining}"
                )
                yield 0.01
            if "gate" in action:
                yield action["gate"]
            if "fail" in action:
                raise JobFailure(
                    action["fail"],
                    permanent=action.get("permanent", False),
                    delay=action.get("delay"),
                )
            if "release" in action:
                raise JobRelease(action["release"], delay=action["delay"], scope=action["scope"])
            if "throw" in action:
                raise TypeError(action["throw"])
