"""Runs the programs of sdk/scenarios/programs.py. The argument `async` selects an async handler."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import Any

from boomerang_sdk import App, AsyncContext, Context, JobFailure, StepFailed

Action = dict[str, Any]

OPTIONS: dict[str, Any] = {
    "concurrency": 600,
    "load_max": 100,
    "poll_wait": "500ms",
    "heartbeat_interval": f"{os.environ['HEARTBEAT_SECONDS']}s",
}

responses: dict[int, Future[Any]] = {}
call_ids = itertools.count()
output_lock = threading.Lock()


def read_responses() -> None:
    for line in sys.stdin:
        response = json.loads(line)
        future = responses.pop(response["id"])
        if future.set_running_or_notify_cancel():
            future.set_result(response)
    os._exit(0)


class Attempt:
    def __init__(self, ctx: Any, run: int) -> None:
        self.ctx = ctx
        self.run = run
        self.crashes = False
        # The outcomes of an async handler in order, until a pause makes that depend on timing.
        self.seen: list[str] = []
        self.has_paused = False

    def see(self, action: Action) -> None:
        if not self.has_paused:
            names = (action.get(field) for field in ("key", "sleep", "wait", "call"))
            self.seen.append(next(name for name in names if name))

    def request(self, action: Action) -> Future[Any]:
        with output_lock:
            id = next(call_ids)
            future = responses[id] = Future()
            print(
                json.dumps(
                    {
                        "id": id,
                        "run": self.run,
                        "key": action["key"],
                        "job": self.ctx.job.id,
                        "token": self.ctx.token,
                        "seen": self.seen,
                    }
                ),
                flush=True,
            )
        return future

    def result(self, action: Action, response: dict[str, Any]) -> str:
        self.crashes |= response["crashes"]
        if response["fails"]:
            raise (
                JobFailure("declined", permanent=True)
                if action.get("permanent")
                else ConnectionError("declined")
            )
        return str(action["key"])

    def start(self, action: Action, job: Any, function: Any) -> Any:
        """Returns the outcome of a step, sleep, wait or call, or a coroutine for it."""
        duration = timedelta(milliseconds=action["ms"]) if "ms" in action else None
        if "step" in action:
            steps = (
                self.ctx.with_retry({"attempts": action["attempts"], "interval": "10ms"})
                if "attempts" in action
                else self.ctx
            )
            return steps.step(action["step"], function)
        if "sleep" in action:
            return self.ctx.sleep(duration, name=action["sleep"])
        if "wait" in action:
            return self.ctx.wait(action["wait"], timeout=duration)
        payloads = self.reorder(
            [{"run": self.run, "actions": child} for child in action["children"]]
        )
        return self.ctx.call_all(job, payloads, name=action["call"], timeout=self.ctx.job.timeout)

    def reorder(self, items: list[Any]) -> list[Any]:
        return items if self.ctx.job.claim % 2 else items[::-1]

    def value(self, action: Action, outcome: Any) -> Any:
        if self.crashes:
            raise JobFailure("crashed", permanent=True)
        if "call" in action:
            return self.reorder(outcome)
        return outcome.payload if "wait" in action and outcome else outcome

    def caught(self, action: Action, error: Exception) -> str:
        if self.crashes:
            raise error
        if "hides_error" in action and isinstance(error, StepFailed):
            return "caught"
        return f"caught {error.name if isinstance(error, StepFailed) else repr(error)}"


def serve() -> None:
    app = App()

    @app.job()
    def program(ctx: Context, payload: dict[str, Any]) -> Any:
        return run(Attempt(ctx, payload["run"]), payload["actions"])

    def run(attempt: Attempt, actions: list[Action]) -> list[Any]:
        return [perform(attempt, action) for action in actions]

    def perform(attempt: Attempt, action: Action) -> Any:
        if "try" in action:
            try:
                return run(attempt, action["try"])
            except Exception as error:
                return [attempt.caught(action, error), run(attempt, action["catch"])]
        if "branches" in action:
            with ThreadPoolExecutor(len(action["branches"])) as threads:
                futures = [threads.submit(run, attempt, branch) for branch in action["branches"]]
                return [future.result() for future in futures]
        if "pause" in action:
            return time.sleep(action["pause"] / 1_000)
        return attempt.value(
            action,
            attempt.start(
                action, program, lambda: attempt.result(action, attempt.request(action).result())
            ),
        )

    worker = app.worker(**OPTIONS)
    signal.signal(signal.SIGTERM, lambda *_: worker.stop("0s"))
    worker.run()


async def serve_async() -> None:
    app = App()

    @app.job()
    async def program(ctx: AsyncContext, payload: dict[str, Any]) -> Any:
        return await run(Attempt(ctx, payload["run"]), payload["actions"])

    async def run(attempt: Attempt, actions: list[Action]) -> list[Any]:
        return [await perform(attempt, action) for action in actions]

    async def perform(attempt: Attempt, action: Action) -> Any:
        async def function() -> str:
            return attempt.result(action, await asyncio.wrap_future(attempt.request(action)))

        if "try" in action:
            try:
                return await run(attempt, action["try"])
            except Exception as error:
                return [attempt.caught(action, error), await run(attempt, action["catch"])]
        if "branches" in action:
            return await asyncio.gather(*(run(attempt, branch) for branch in action["branches"]))
        if "pause" in action:
            attempt.has_paused = True
            return await asyncio.sleep(action["pause"] / 1_000)
        try:
            outcome = await attempt.start(action, program, function)
        except StepFailed:
            attempt.see(action)
            raise
        attempt.see(action)
        return attempt.value(action, outcome)

    worker = app.async_worker(**OPTIONS)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop, "0s")
    await worker.run()


if __name__ == "__main__":
    threading.Thread(target=read_responses, daemon=True).start()
    if sys.argv[1:] == ["async"]:
        asyncio.run(serve_async())
    else:
        serve()
