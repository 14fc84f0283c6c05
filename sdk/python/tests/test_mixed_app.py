"""Tests blocking and async functions in one app, under both kinds of worker.

Also tests what must work for each combination: errors in middleware, the codec and `on_failure`.
"""

from __future__ import annotations

import asyncio
import base64
import json
import sys
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from decimal import Decimal
from functools import wraps
from typing import Any

import pytest
from node import TIMEOUT, wait_until
from pydantic import BaseModel, SecretStr

from boomerang_sdk import App, AsyncContext, Context, JobFailed, JobFailure, JobRelease, Workflow
from boomerang_sdk._bridge import on_loop
from boomerang_sdk.testing import DevNode

Serve = Callable[[App], AbstractContextManager[None]]
trail: ContextVar[str] = ContextVar("trail", default="")


class Receipt(BaseModel):
    token: SecretStr
    total: Decimal


RECEIPT = Receipt(token=SecretStr("sk-123"), total=Decimal("9.90"))


def is_on_loop() -> bool:
    return asyncio._get_running_loop() is not None


@pytest.fixture(scope="module")
def dev() -> Iterator[DevNode]:
    with DevNode(replay=False) as node:
        yield node


@pytest.fixture
def queue(dev: DevNode) -> str:
    name = str(uuid.uuid4())
    # Otherwise a lease ends after three heartbeat intervals, and a busy machine pauses for longer.
    dev.client.put_queue(name, on_worker_dead="wait")
    return name


@pytest.fixture(params=["worker", "async_worker"])
def serve(request: pytest.FixtureRequest, dev: DevNode) -> Serve:
    @contextmanager
    def serve_on_loop(app: App) -> Iterator[None]:
        manager = dev.serve_async(app, concurrency=8, heartbeat_interval="300ms")
        on_loop(manager.__aenter__)
        try:
            yield
        finally:
            on_loop(manager.__aexit__, None, None, None)

    if request.param == "async_worker":
        return serve_on_loop
    return lambda app: dev.serve(app, concurrency=8, heartbeat_interval="300ms")


def test_blocking_and_async_functions_call_each_other(
    dev: DevNode, serve: Serve, queue: str
) -> None:
    app = App()
    approval = app.signal("approval", Receipt)

    @app.enqueue_middleware
    async def label(jobs: Any, call_next: Any) -> Any:
        return await call_next([{**job, "labels": {"a": "b"}} for job in jobs])

    @app.enqueue_middleware
    def prioritize(jobs: Any, call_next: Any) -> Any:
        assert not is_on_loop()
        return call_next([{**job, "priority": 3} for job in jobs])

    @app.execute_middleware
    def outer(ctx: Any, payload: Any, call_next: Any) -> Any:
        trail.set(f"{trail.get()}outer={is_on_loop()} ")
        return call_next(payload)

    @app.execute_middleware
    async def inner(ctx: Any, payload: Any, call_next: Any) -> Any:
        trail.set(f"{trail.get()}inner={is_on_loop()} ")
        return await call_next(payload)

    def where() -> str:
        return f"{trail.get()}step={is_on_loop()}"

    async def where_async() -> str:
        return where()

    @app.job(queue=queue)
    async def leaf(ctx: AsyncContext, _: None) -> list[str]:
        await ctx.step("log", ctx.log, "from a thread")
        await ctx.step("progress", ctx.progress, {"pages": 1})
        return [await ctx.step("a", where), await ctx.step("b", lambda: where_async())]

    @app.job(queue=queue)
    def middle(ctx: Context, _: None) -> list[str]:
        return [ctx.step("a", where), ctx.step("b", where_async), *ctx.call(leaf, None)]

    @app.job(queue=queue)
    async def root(ctx: AsyncContext, _: None) -> list[str]:
        signal = await ctx.wait(approval)
        assert signal and signal.payload == RECEIPT
        return await ctx.call(middle, None)

    async def produce() -> list[str]:
        job = await root.enqueue_async(None)
        await job.signal_async(approval, RECEIPT)
        return await job.result_async(timeout="1m")

    expected = [f"outer=False inner=True step={flag}" for flag in (False, True)] * 2
    with serve(app):
        job = root.enqueue(None)
        job.signal(approval, RECEIPT)
        assert job.result(timeout="1m") == asyncio.run(produce()) == expected
    jobs = list(dev.client.list_jobs({"queue": queue}))
    assert [(job.labels, job.priority) for job in jobs] == [({"a": "b"}, 3)] * 6
    assert dev.client.get_job(jobs[0].id).progress == {"pages": 1}
    assert [chunk.text for chunk in dev.client.read_job_log(jobs[0].id)] == ["from a thread\n"]


def test_blocking_app_stays_on_reused_threads(serve: Serve, queue: str) -> None:
    app = App()
    threads: list[int] = []

    @app.execute_middleware
    def note(ctx: Any, payload: Any, call_next: Any) -> Any:
        threads.append(threading.get_native_id())
        return call_next(payload)

    @app.job(queue=queue)
    def work(ctx: Context, _: None) -> None:
        assert threads[-1] == threading.get_native_id() == ctx.step("a", threading.get_native_id)

    with serve(app):
        for _ in range(20):
            work.enqueue(None, retry={"attempts": 1}).result(timeout="1m")
    assert len(set(threads)) < 10


hidden_app = App()
charges: list[int] = []


def charge() -> Receipt:
    charges.append(1)
    return RECEIPT


@hidden_app.job()
async def hidden(ctx: AsyncContext, _: None) -> list[Receipt]:
    return [
        await ctx.step("thread", asyncio.to_thread, charge),
        await ctx.step("lambda", lambda: charge()),
        *await ctx.step("tuple", lambda: (charge(),)),
        await ctx.with_result(Receipt).step("explicit", lambda: charge()),
    ]


@pytest.mark.boomerang_node(app=hidden_app)
def test_hidden_type_survives_replays(boomerang_node: DevNode) -> None:
    job = hidden.enqueue(None)
    assert (job.result(timeout="1m"), len(charges)) == ([RECEIPT] * 4, 4)
    *_, explicit = boomerang_node.client.list_job_steps(job.id)
    assert explicit.result == {"token": "sk-123", "total": "9.90"}


def test_unsupported_annotation_is_refused_before_the_effect(dev: DevNode, queue: str) -> None:
    app = App()

    def measure() -> complex:
        pytest.fail("the function ran")

    @app.job(queue=queue)
    def work(ctx: Context, _: None) -> None:
        with suppress(Exception):
            ctx.step("measure", measure)

    with dev.serve(app), pytest.raises(JobFailed, match=r"'measure' did not run: .*complex"):
        work.enqueue(None).result(timeout="1m")


def test_job_without_a_handler_is_left_to_other_workers(dev: DevNode, queue: str) -> None:
    app = App()
    render = app.declare("render", int, Receipt, queue=f"{queue}-pdf")

    @app.job(queue=queue)
    def parent(ctx: Context, _: None) -> Receipt:
        return ctx.call(render, 1)

    assert (app._queues(), list(app.worker()._handlers)) == ([queue], ["parent"])
    other = App()
    other.declare("render", int, Receipt, queue=render.queue).implement(lambda ctx, _: RECEIPT)
    with dev.serve(app), dev.serve(other):
        assert parent.enqueue(None).result(timeout="1m") == RECEIPT


@pytest.mark.parametrize("kind", ["blocking", "async", "async step", "blocking step"])
def test_stop_reaches_every_kind_of_function(
    dev: DevNode, serve: Serve, queue: str, kind: str
) -> None:
    app = App()
    events: list[str] = []

    def spin(ctx: Any) -> str:
        events.append("started")
        wait_until(lambda: ctx.stopped)
        return "finished"

    async def hang() -> None:
        events.append("started")
        await asyncio.sleep(TIMEOUT * 2)

    @app.execute_middleware
    def observe(ctx: Any, payload: Any, call_next: Any) -> Any:
        try:
            return call_next(payload)
        except Exception:
            events.append("a cancellation is not an error")
            raise
        finally:
            events.append("ended")

    def blocking(ctx: Context, _: None) -> None:
        ctx.step("a", hang) if kind == "async step" else spin(ctx)
        ctx.check()

    async def coroutine(ctx: AsyncContext, _: None) -> None:
        if kind == "blocking step":
            await ctx.step("a", spin, ctx)
        await hang()

    work = app.declare("work", type(None), queue=queue)
    work.implement(blocking if kind in ("blocking", "async step") else coroutine)
    with serve(app):
        job = work.enqueue(None)
        wait_until(lambda: events)
        job.cancel()
        wait_until(lambda: "ended" in events)
    assert events == ["started", "ended"]
    # The effect has happened, so a retry must not repeat it.
    results = [step.result for step in dev.client.list_job_steps(job.id)]
    assert results == (["finished"] if kind == "blocking step" else [])


class Base64:
    """A codec that can fail for chosen values."""

    def __init__(self) -> None:
        self.failures: Counter[tuple[str, str]] = Counter()
        self.decoded: list[Any] = []

    def encode(self, value: Any) -> Any:
        self.fail("encode", value)
        return {"base64": base64.b64encode(json.dumps(value).encode()).decode()}

    def decode(self, value: Any) -> Any:
        if isinstance(value, dict) and "base64" in value:
            value = json.loads(base64.b64decode(value["base64"]))
        self.fail("decode", value)
        self.decoded.append(value)
        return value

    def fail(self, action: str, value: Any) -> None:
        assert value is not None and not is_on_loop()
        if self.failures[action, str(value)]:
            self.failures[action, str(value)] -= 1
            raise OSError("the store is down")


ERRORS = {
    "raise": "KeyError",
    "invalid payload": "invalid payload",
    "invalid result": "invalid result",
    "large result": "the limit is 65536",
    "undecodable payload": "the codec cannot decode the payload: OSError",
    "unencodable result": "the codec cannot encode the result: OSError",
    "failing step": "declined",
    "large step": "cannot store step",
    "error after failing step": "declined",
    "error after progress": "KeyError",
    "timeout": "TimeoutError",
}


@pytest.mark.parametrize("is_async", [False, True])
def test_every_error_reaches_the_middleware(
    dev: DevNode, serve: Serve, queue: str, is_async: bool
) -> None:
    codec = Base64()
    codec.failures.update({("decode", "undecodable payload"): 9, ("encode", "bad"): 9})
    app = App(codec=codec)
    seen: dict[str, list[tuple[str, bool]]] = {case: [] for case in [*ERRORS, "wait"]}

    @app.execute_middleware
    async def observe(ctx: Any, payload: Any, call_next: Any) -> Any:
        try:
            return await call_next(payload)
        except Exception as error:
            seen[ctx.job.labels["case"]].append((repr(error), ctx.will_retry(error)))
            raise

    def decline() -> None:
        raise ConnectionError("declined")

    def start(ctx: Any, case: str) -> Any:
        if "failing step" in case:
            return ctx.with_retry({"attempts": 3, "interval": "1ms"}).step("a", decline)
        if case == "large step":
            return ctx.step("a", lambda: "x" * 60_000)
        if case == "error after progress":
            return ctx.step(f"a{min(len(seen[case]), 1)}", int)
        return ctx.sleep("1ms") if case == "wait" else ctx.step("a", int)

    def finish(ctx: Any, case: str) -> Any:
        while case == "timeout":
            time.sleep(0.01)
            ctx.check()
        if case == "raise" or case.startswith("error after"):
            raise KeyError(case)
        results = {"invalid result": 1, "large result": "x" * 60_000, "unencodable result": "bad"}
        return results.get(case, "")

    def blocking(ctx: Context, case: str) -> Any:
        with suppress(*[JobFailure] * case.startswith("error after")):
            start(ctx, case)
        return finish(ctx, case)

    async def coroutine(ctx: AsyncContext, case: str) -> Any:
        with suppress(*[JobFailure] * case.startswith("error after")):
            await start(ctx, case)
        return await asyncio.to_thread(finish, ctx, case)

    app.declare("work", str, str, queue=queue).implement(coroutine if is_async else blocking)
    with serve(app):
        ids = {
            case: dev.client.create_job(
                17 if case == "invalid payload" else case,
                queue=queue,
                handler="work",
                labels={"case": case},
                retry={"attempts": 1 if case == "timeout" else 2, "interval": "1ms"},
                timeout="2s" if case == "timeout" else "1m",
            ).id
            for case in seen
        }
        states = {case: dev.client.wait_for_job(ids[case], timeout="1m").state for case in ids}
    assert (seen.pop("wait"), states["wait"]) == ([], "succeeded")
    for case, errors in seen.items():
        attempts = len(dev.client.list_job_attempts(ids[case]))
        assert states[case] == "failed", case
        assert [retries for _, retries in errors] == [True] * (attempts - 1) + [False], case
        assert ERRORS[case] in errors[0][0]
    assert len(seen["undecodable payload"]) == len(seen["unencodable result"]) == 2


def test_codec_covers_every_value(dev: DevNode, serve: Serve, queue: str) -> None:
    codec = Base64()
    app = App(codec=codec)
    seen: list[Any] = []
    effects: list[int] = []

    @app.enqueue_middleware
    def observe(jobs: Any, call_next: Any) -> Any:
        seen.extend(job["payload"] for job in jobs)
        return call_next(jobs)

    @app.execute_middleware
    def shout(ctx: Any, payload: Any, call_next: Any) -> Any:
        result = call_next(payload)
        return result if ctx.job.parent else result.upper()

    @app.job(queue=queue)
    def child(ctx: Context, text: str) -> str:
        return f"{text} result"

    def effect() -> str:
        effects.append(1)
        return "step"

    @app.job(queue=queue, retry={"attempts": 5, "interval": "1ms"})
    async def parent(ctx: AsyncContext, text: str) -> str:
        await ctx.step("none", lambda: None)
        try:
            step = await ctx.step("step", effect)
        except Exception:
            step = await ctx.step("fallback", str)
        signal = await ctx.wait("signal")
        return f"{text} {step} {signal and signal.payload} {await ctx.call(child, 'child')}"

    codec.failures.update({("encode", "step"): 2, ("decode", "step"): 1, ("encode", "child"): 1})
    with serve(app):
        job = parent.enqueue("payload")
        job.signal("signal", "signal")
        assert job.result(timeout="1m") == "PAYLOAD STEP SIGNAL CHILD RESULT"
        assert (effects, seen, +codec.failures) == ([1], ["payload", "child", "child"], {})
        plain = dev.client.create_job("curl", queue=queue, handler="child")
        assert child.handle(plain.id).result(timeout="1m") == "CURL RESULT"
        child.put_schedule(queue, "schedule", cron="0 0 1 1 *")
    (child_job,) = dev.client.list_jobs({"parent": job.id})
    steps = {step.name: step.result for step in dev.client.list_job_steps(job.id)}
    assert steps.pop("none") is None and len(steps) == 3
    template = dev.client.get_schedule(queue).job
    assert template
    stored = [job.get().payload, job.get().result, dev.client.get_job(child_job.id).payload]
    assert all(
        list(value) == ["base64"] for value in [*stored, *steps.values(), template["payload"]]
    )
    dev.client.delete_schedule(queue)


def test_replay_decodes_only_the_steps_that_it_reaches(dev: DevNode, queue: str) -> None:
    codec = Base64()
    app = App(codec=codec)

    @app.job(queue=queue)
    def work(ctx: Context, _: None) -> None:
        if not ctx.job.step_count:
            ctx.step("removed", str, "removed")
        ctx.step("kept", str, "kept")
        ctx.sleep("1h")

    with dev.serve(app):
        job = work.enqueue(None)
        dev.advance("2h")
        job.result(timeout="1m")
    assert codec.decoded == ["removed", "kept", "kept"]


def test_codec_decodes_outputs_inside_a_workflow_payload(
    dev: DevNode, serve: Serve, queue: str
) -> None:
    class Wrap:
        def encode(self, value: Any) -> Any:
            return {"wrapped": value}

        def decode(self, value: Any) -> Any:
            is_wrapped = isinstance(value, dict) and "wrapped" in value
            return value["wrapped"] if is_wrapped else json.loads(json.dumps(value))

    app = App(codec=Wrap())
    seen: list[Any] = []

    @app.job(queue=queue)
    def quote(ctx: Context, item: int) -> Any:
        # A plain value that looks encoded must not be decoded again.
        return [{"wrapped": item}]

    @app.job(queue=queue)
    def give_up(ctx: Context, payload: Any) -> None:
        seen.append(payload)

    @app.job(queue=queue)
    def use(ctx: Context, payload: Any) -> None:
        seen.append(payload)
        raise JobFailure("declined", permanent=True)

    flow = Workflow(queue)
    one = flow.step("one", handler=quote, payload=7)
    many = flow.step("many", handler=quote, for_each=2, payload="{{item}}")
    payload = {"a": {"one": one.output()}, "many": many.output(), "plain": [None, 1]}
    flow.step("use", handler=use, after=[one, many], payload=payload, failure_handler="give_up")
    dev.client.put_workflow(flow)
    with serve(app):
        dev.client.create_run(queue)
        wait_until(lambda: len(seen) == 2)
    outputs = [[{"wrapped": item}] for item in (7, 0, 1)]
    assert seen == [{"a": {"one": outputs[0]}, "many": outputs[1:], "plain": [None, 1]}] * 2


@pytest.mark.parametrize("error", [JobFailure, JobRelease])
def test_rejected_delay_fails_the_attempt(
    dev: DevNode, serve: Serve, queue: str, error: Any
) -> None:
    app = App()

    @app.job(queue=queue, retry={"attempts": 1}, lease="2s")
    def work(ctx: Context, _: None) -> None:
        raise error("rate limited", delay="9999d")

    with serve(app), pytest.raises(JobFailed, match=r"rejected.*delay: .*limit.*: rate limited"):
        work.enqueue(None).result(timeout="1m")


def test_async_codec_lifts_the_limit_of_a_fan_out(dev: DevNode, queue: str) -> None:
    class Store(list[Any]):
        async def encode(self, value: Any) -> Any:
            self.append(value)
            return len(self) - 1

        async def decode(self, value: Any) -> Any:
            return self[value]

    def total_with(app: App) -> int:
        @app.job(queue=queue)
        def page(ctx: Context, _: int) -> str:
            return "x" * 65_000

        @app.job(queue=queue)
        def document(ctx: Context, pages: int) -> int:
            return sum(map(len, ctx.call_all(page, range(pages))))

        with dev.serve(app, concurrency=16):
            return document.enqueue(130).result(timeout="1m")

    with pytest.raises(JobFailed, match=r"8388608 bytes.*return less.*codec.*a job of its own"):
        total_with(App())
    assert total_with(App(codec=Store())) == 130 * 65_000


def test_on_failure_runs_after_a_final_failure_or_a_cancellation(dev: DevNode, queue: str) -> None:
    app = App(codec=Base64())
    failures: dict[str, Any] = {}

    @app.job(queue=queue)
    async def give_up(ctx: AsyncContext, name: str) -> None:
        assert name not in failures
        failures[name] = await ctx.step("note", lambda: ctx.job.failure_of)

    @app.job(queue=queue, on_failure=give_up, retry={"attempts": 2})
    def work(ctx: Context, name: str) -> None:
        if name == "cancelled":
            ctx.wait("never")
        if name != "succeeded":
            raise OSError("down")

    @app.job(queue=queue)
    def parent(ctx: Context, _: None) -> None:
        ctx.call(work, "child")

    flow = Workflow(queue)
    flow.step("work", handler=work, payload="workflow")
    dev.client.put_workflow(flow)
    app.schedule(queue, work, "schedule", at=[dev.advance("0s") + timedelta(minutes=10)])
    with dev.serve(app):
        failed, cancelled, _ = work.enqueue_many(["failed", "cancelled", "succeeded"])
        parent.enqueue(None)
        dev.client.create_run(queue)
        dev.advance("1h")
        assert cancelled.get().state == "waiting"
        cancelled.cancel()
        dev.advance("1m")
    assert set(failures) == {"failed", "cancelled", "child", "workflow", "schedule"}
    assert (failures["cancelled"].job_id, failures["cancelled"].state) == (
        cancelled.id,
        "cancelled",
    )
    assert vars(failures["failed"]) == {
        "job_id": failed.id,
        "state": "failed",
        "error": "OSError: down",
    }


def test_lambda_that_needs_the_event_loop_fails_at_once(dev: DevNode, queue: str) -> None:
    app = App()

    async def fetch() -> int:
        return 1

    @wraps(fetch)
    def as_task() -> Any:
        return asyncio.ensure_future(fetch())

    @app.job(queue=queue, retry={"attempts": 3, "interval": "1ms"})
    async def work(ctx: AsyncContext, _: None) -> None:
        assert await ctx.step("decorated", as_task) == 1
        with closing(fetch()) as coroutine:
            await ctx.step("lambda", lambda: asyncio.gather(coroutine))

    with dev.serve(app), pytest.raises(JobFailed, match=r"'lambda' failed.*`async def`") as raised:
        work.enqueue(None).result(timeout="1m")
    assert len(dev.client.list_job_attempts(raised.value.job.id)) == 1


def test_cancelled_blocking_step_keeps_its_result(dev: DevNode, serve: Serve, queue: str) -> None:
    app = App()
    events: list[str] = []

    def slow_charge(cancel: Callable[[], object]) -> str:
        events.append("charged")
        cancel()
        return "receipt"

    @app.job(queue=queue, retry={"attempts": 2, "interval": "1ms"})
    async def work(ctx: AsyncContext, _: None) -> str:
        async def cancel() -> None:
            task.cancel()

        task = asyncio.ensure_future(ctx.step("charge", slow_charge, lambda: on_loop(cancel)))
        try:
            return await task
        except asyncio.CancelledError:
            events.append("cancelled")
            raise TimeoutError from None

    with serve(app):
        assert work.enqueue(None).result(timeout="1m") == "receipt"
    assert events == ["charged", "cancelled"]


def test_step_whose_class_is_not_imported_is_retried(
    dev: DevNode, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = App()
    errors: list[str] = []

    @app.job(queue=queue, retry={"attempts": 2, "interval": "1ms"})
    def work(ctx: Context, _: None) -> None:
        if not ctx.job.step_count:
            stored = {"$type": "lazy:Receipt", "value": {"token": "sk-123", "total": "9.90"}}
            ctx._record([{"kind": "run", "name": "charge", "occurrence": 1, "result": stored}])
        try:
            assert ctx.step("charge", lambda: pytest.fail("it ran again")) == RECEIPT
        except JobFailure as error:
            errors.append(str(error))
            monkeypatch.setitem(sys.modules, "lazy", sys.modules[__name__])

    with dev.serve(app):
        work.enqueue(None).result(timeout="1m")
    (error,) = errors
    assert "lazy:Receipt" in error and "with_result" in error


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize(
    ("outcome", "attempts"),
    [(b"not JSON", 1), (JobFailure("no key", permanent=True), 1), (KeyError("no key"), 2)],
)
def test_broken_codec_ends_the_job(
    dev: DevNode, queue: str, in_step: bool, outcome: object, attempts: int
) -> None:
    class Broken(Base64):
        def encode(self, value: Any) -> Any:
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

    app = App(codec=Broken())

    @app.job(queue=queue, lease="1s", retry={"attempts": 2, "interval": "1ms"})
    def work(ctx: Context, _: None) -> int:
        return ctx.step("a", int) if in_step else 0

    with dev.serve(app), pytest.raises(JobFailed, match="codec") as raised:
        work.enqueue(None).result(timeout="20s")
    assert len(dev.client.list_job_attempts(raised.value.job.id)) == attempts


class Falsy(Exception):
    def __len__(self) -> int:
        return 0


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError


@pytest.mark.parametrize("kind", [Falsy, Unprintable])
def test_odd_exception_fails_like_any_other(
    dev: DevNode, serve: Serve, queue: str, kind: type[Exception]
) -> None:
    app = App()
    seen: list[str] = []

    @app.execute_middleware
    def observe(ctx: Any, payload: Any, call_next: Any) -> Any:
        try:
            return call_next(payload)
        except Exception as error:
            seen.append(getattr(error, "error_type", type(error).__name__))
            raise

    def fail() -> None:
        raise kind

    async def fail_async() -> None:
        raise kind

    @app.job(queue=queue, retry={"attempts": 2, "interval": "1ms"})
    def blocking(ctx: Context, in_step: bool) -> None:
        ctx.step("a", fail_async) if in_step else fail()

    @app.job(queue=queue, retry={"attempts": 2, "interval": "1ms"})
    async def coroutine(ctx: AsyncContext, in_step: bool) -> None:
        await (ctx.step("a", fail) if in_step else fail_async())

    with serve(app):
        for job in [*blocking.enqueue_many([False, True]), *coroutine.enqueue_many([False, True])]:
            with pytest.raises(JobFailed, match=kind.__name__):
                job.result(timeout="1m")
    assert seen == [kind.__name__] * 8


def test_error_during_a_suspension_is_logged(
    dev: DevNode, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = App()

    @app.job(queue=queue)
    async def work(ctx: AsyncContext, _: None) -> None:
        try:
            await ctx.wait("never")
        finally:
            raise ValueError("cleanup")

    with dev.serve(app):
        job = work.enqueue(None)
        wait_until(lambda: job.get().state == "waiting")
    assert caplog.text.count("ValueError: cleanup") == 1
